/**
 * The kinds of events that the daemon reports, with the journal message ID and the log level of
 * each.
 */
import type { EventData } from '../../core/control/event-text.ts';

type EventKind = EventData['kind'];

/**
 * The ID of each event, for use with `journalctl MESSAGE_ID=...`. An ID must never change or be
 * reused.
 */
export const JOURNAL_MESSAGE_IDS = {
  'leg-failed': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a01',
  'leg-in-sync': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a02',
  'resync-started': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a03',
  'resync-finished': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a04',
  'device-failed': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a05',
  'leg-added': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a06',
  'leg-re-added': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a07',
  'leg-removed': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a08',
  'scrub-started': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a09',
  'scrub-mismatch': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a0a',
  'scrub-finished': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a0b',
  'device-created': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a0c',
  'device-removed': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a0d',
  'log-failed': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a0e',
  'leg-slow': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a0f',
  'leg-latency-recovered': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a10',
  'leg-corruption': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a11',
  'device-io-suspended': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a20',
  'device-io-resumed': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a21',
  'leg-modified': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a49',
  'device-disconnected': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a4a',
  'snapshot-created': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a50',
  'snapshot-removed': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a51',
  'snapshot-rolled-back': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a52',
  'snapshot-dropped': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a53',
  'checkpoints-dropped': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a54',
  'checkpoints-suspect': 'c1d04be7a93f4e6b8a52f07d3e91b6c8',
  'snapshot-store-nearly-full': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a55',
  'change-tracking-damaged': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a56',
  'snapshot-chunk-unreadable': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a57',
  'transfer-failed': '6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a60',
} as const satisfies Readonly<Record<EventKind, string>>;

/** The events that are logged above the level `info`. */
export const EVENT_LOG_LEVELS: Readonly<Partial<Record<EventKind, 'warn' | 'error'>>> = {
  'device-failed': 'error',
  'device-disconnected': 'error',
  'log-failed': 'error',
  'device-io-suspended': 'warn',
  'leg-failed': 'warn',
  'leg-corruption': 'warn',
  'leg-modified': 'warn',
  'leg-slow': 'warn',
  'scrub-mismatch': 'warn',
  'snapshot-dropped': 'warn',
  'checkpoints-dropped': 'warn',
  'checkpoints-suspect': 'warn',
  'snapshot-store-nearly-full': 'warn',
  'change-tracking-damaged': 'warn',
  'snapshot-chunk-unreadable': 'warn',
  'transfer-failed': 'warn',
};
