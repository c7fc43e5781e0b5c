/**
 * Declares each event once, with its journal message ID, its log level, whether it raises an alert,
 * and its message. Programs decide by an event's kind and fields, and never parse the message. The
 * fields of the events that a mirror or the snapshot layer raises are in core/base.
 */
import type {
  MirrorEventData,
  MismatchFound,
  ResyncOutcome,
  ScrubOutcome,
} from '../base/events.ts';
import { formatBytes, sectorsToBytes, pluralize } from '../base/units.ts';
import { describeScrubFailure } from './device-text.ts';
import { describeDeviceReason } from './problems.ts';
import { describeLegReason, describeSlowdown } from './leg-text.ts';
import type { LegReason, ProtocolError } from '../base/reasons.ts';
import { shellQuote } from './shell-quote.ts';
import { describeFullStore, type SnapshotEventData } from './snapshots.ts';
import type { DeviceReason, ErrorInfo, LegState } from './status.ts';
import type { OrphanJobEventData, TransferEventData } from './transfers.ts';

type DaemonEventData =
  | {
      readonly kind: 'device-created';
      readonly leg: null;
      readonly how: 'created' | 'assembled' | 'restarted';
    }
  | { readonly kind: 'device-removed'; readonly leg: null }
  /** The mirror has moved here from `host` (role `serve`), or from here to `host` (role `forward`). */
  | {
      readonly kind: 'device-moved';
      readonly leg: null;
      readonly role: 'serve' | 'forward';
      readonly host: string;
    }
  /** Another program has disconnected `nbd`, the /dev/nbdN as which the device was attached. */
  | { readonly kind: 'device-disconnected'; readonly leg: null; readonly nbd: string }
  /** The kernel has failed I/O on `nbd`, the /dev/nbdN as which the device is attached. */
  | { readonly kind: 'attachment-io-errors'; readonly leg: null; readonly nbd: string }
  /** The server has closed the connection of `client`, because that client violated the NBD protocol. */
  | {
      readonly kind: 'client-dropped';
      readonly leg: null;
      readonly client: string;
      readonly cause: ProtocolError;
    }
  /**
   * Another program has written to the leg, and a resync is about to discard those writes.
   * `hasIntactLeg` is false if that happened to all in-sync legs, so that the first leg wins.
   */
  | { readonly kind: 'leg-modified'; readonly leg: string; readonly hasIntactLeg: boolean }
  | {
      readonly kind: 'device-failed';
      readonly leg: null;
      readonly cause:
        | { readonly code: 'start-failed'; readonly error: ErrorInfo }
        | Extract<DeviceReason, { code: 'all-legs-failed' }>
        | { readonly code: 'data-plane-died'; readonly detail: string };
    }
  /** A re-add was refused, because the leg has run separately from this mirror. */
  | { readonly kind: 'split-brain'; readonly leg: string }
  /** The device started without this leg. */
  | {
      readonly kind: 'leg-failed';
      readonly leg: string;
      readonly cause: LegReason | null;
      readonly stateAtStart: LegState;
    };

export type EventData =
  MirrorEventData | DaemonEventData | SnapshotEventData | TransferEventData | OrphanJobEventData;

interface EventType<Event> {
  /** For `journalctl MESSAGE_ID=...`. */
  readonly messageId: string;
  readonly level: 'info' | 'warn' | 'error';
  /** Whether `dmio monitor` reports the event itself. It reports any resulting condition anyway. */
  readonly alert: 'quiet' | 'alert';
  readonly describe: (event: Event, device: string) => string;
}

/** @param id the last byte of the message ID, which must never change or be reused */
function define<Event>(
  id: number,
  level: EventType<Event>['level'],
  alert: EventType<Event>['alert'],
  describe: EventType<Event>['describe'],
): EventType<Event> {
  const messageId = `6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a${id.toString(16).padStart(2, '0')}`;
  return { messageId, level, alert, describe };
}

export const EVENT_TYPES: {
  readonly [K in EventData['kind']]: EventType<EventData & { kind: K }>;
} = {
  'leg-failed': define(0x01, 'warn', 'alert', describeLegFailure),
  'leg-in-sync': define(0x02, 'info', 'alert', ({ leg }) => `leg ${leg} is in sync`),
  'leg-added': define(0x06, 'info', 'quiet', ({ leg }) => `leg ${leg} was added`),
  'leg-re-added': define(0x07, 'info', 'quiet', ({ leg }) => `leg ${leg} was re-added`),
  'leg-removed': define(0x08, 'info', 'quiet', ({ leg }) => `leg ${leg} was removed`),
  'leg-slow': define(
    0x0f,
    'warn',
    'alert',
    (slow) => `leg ${slow.leg} has slowed down, and is ${describeSlowdown(slow)}`,
  ),
  'leg-latency-recovered': define(
    0x10,
    'info',
    'alert',
    ({ leg }) => `leg ${leg} is no longer slow, or is idle`,
  ),
  'leg-corruption': define(0x11, 'warn', 'alert', describeCorruption),
  'legs-conflict': define(
    0xa2,
    'error',
    'alert',
    ({ sector }) =>
      `the legs hold conflicting versions of sector ${sector}, probably because a disk has lost a write. Reads of that sector fail until you choose a leg`,
  ),
  'leg-repaired': define(
    0x7b,
    'warn',
    'quiet',
    ({ leg }) =>
      `leg ${leg} had unreadable or corrupt sectors, which dmiod repaired from another leg. If this recurs, replace the disk`,
  ),
  'split-brain': define(
    0x7c,
    'error',
    'quiet',
    ({ leg }) =>
      `leg ${leg} has run separately, and may hold writes that the mirror does not have (split brain)`,
  ),
  'leg-modified': define(0x49, 'warn', 'alert', ({ leg, hasIntactLeg }) =>
    hasIntactLeg
      ? `leg ${leg} was modified outside the mirror, or has lost writes. The mirror continues from the other legs`
      : `leg ${leg} may have been modified outside the mirror, like every in-sync leg. Where the legs differ, a resync overwrites all but one of them`,
  ),
  'resync-started': define(0x03, 'info', 'quiet', () => 'resync started'),
  'resync-finished': define(0x04, 'info', 'quiet', describeResyncOutcome),
  'scrub-started': define(0x09, 'info', 'quiet', ({ repairs, firstRegion }) => {
    const from = firstRegion === 0 ? '' : ` at region ${firstRegion}`;
    return `${repairs ? 'scrub' : 'scrub without repair'} started${from}`;
  }),
  'scrub-mismatch': define(0x0a, 'warn', 'alert', describeMismatch),
  'scrub-finished': define(0x0b, 'info', 'quiet', describeScrubOutcome),
  'device-created': define(
    0x0c,
    'info',
    'quiet',
    ({ how }, device) =>
      `device ${device} was ${how === 'assembled' ? 'assembled from its legs' : how}`,
  ),
  'device-removed': define(0x0d, 'info', 'quiet', (_, device) => `device ${device} was removed`),
  'device-moved': define(
    0x7a,
    'info',
    'quiet',
    ({ role, host }, device) =>
      `device ${device} has moved ${role === 'serve' ? 'here from' : 'to'} host ${host}`,
  ),
  'device-failed': define(0x05, 'error', 'alert', ({ cause }, device) => {
    if (cause.code === 'start-failed')
      return `device ${device} failed to start: ${cause.error.message}`;
    if (cause.code === 'data-plane-died')
      return `device ${device} failed because its I/O thread crashed: ${cause.detail}`;
    return describeDeviceReason(cause, device);
  }),
  'device-disconnected': define(
    0x4a,
    'error',
    'alert',
    ({ nbd }, device) =>
      `another program disconnected ${nbd}, so a filesystem on it may have failed. Unmount that filesystem, and then run: dmio attach ${shellQuote(device)}`,
  ),
  'attachment-io-errors': define(
    0x90,
    'error',
    'alert',
    ({ nbd }) => `I/O on ${nbd} has failed, so a filesystem on it may be read-only or shut down`,
  ),
  'client-dropped': define(
    0xb0,
    'warn',
    'alert',
    ({ client, cause }) =>
      `the connection of ${client} was closed because of an NBD protocol error: ${PROTOCOL_ERROR_TEXTS[cause]}. Check that client for I/O errors`,
  ),
  'device-io-suspended': define(
    0x20,
    'warn',
    'alert',
    ({ leg }) =>
      `I/O is suspended to prevent split brain: leg ${leg} was lost, and another host could take over from that leg`,
  ),
  'device-io-resumed': define(0x21, 'info', 'alert', () => 'I/O has resumed'),
  'snapshot-created': define(
    0x50,
    'info',
    'quiet',
    ({ checkpoint, name }, device) => `${checkpoint} ${device}@${name} was created`,
  ),
  'snapshot-failed': define(
    0x59,
    'warn',
    'quiet',
    ({ label, error }) =>
      `a scheduled snapshot${label === '' ? '' : ` (${label})`} has failed: ${error}`,
  ),
  'snapshot-removed': define(
    0x51,
    'info',
    'quiet',
    ({ checkpoint, name }, device) => `${checkpoint} ${device}@${name} was removed`,
  ),
  'snapshot-rolled-back': define(
    0x52,
    'info',
    'quiet',
    ({ name }, device) => `device ${device} was rolled back to snapshot ${name}`,
  ),
  'snapshot-dropped': define(0x53, 'warn', 'alert', ({ name, cause }, device) => {
    return `snapshot ${device}@${name} was dropped because ${DROP_CAUSES[cause]}`;
  }),
  'checkpoints-dropped': define(
    0x54,
    'warn',
    'alert',
    ({ cause }) =>
      `all snapshots and bookmarks were dropped because ${DROP_CAUSES[cause]}. The next backup cannot be incremental`,
  ),
  'checkpoints-suspect': define(
    0x58,
    'warn',
    'alert',
    () =>
      `${DROP_CAUSES['external-write']}, so all blocks count as changed. The snapshots were kept. ` +
      'If a leg was really written to, and not only touched, enlarged or damaged, they include that write: remove them',
  ),
  'snapshot-store-nearly-full': define(
    0x55,
    'warn',
    'alert',
    ({ usedBytes, capacityBytes, kept }, device) =>
      `the snapshot store is nearly full (${formatBytes(usedBytes)} of ${formatBytes(capacityBytes)}). ` +
      describeFullStore(device, kept),
  ),
  'snapshot-store-grown': define(
    0x5f,
    'info',
    'quiet',
    ({ storeBytes }) =>
      `the snapshot store was enlarged automatically to ${formatBytes(storeBytes)}`,
  ),
  'change-tracking-damaged': define(
    0x56,
    'warn',
    'alert',
    () =>
      'part of the changed-block tracking data is damaged, so the affected blocks count as changed',
  ),
  'snapshot-store-damaged': define(
    0x6a,
    'warn',
    'alert',
    ({ name, lostBytes }, device) =>
      `the snapshot store is damaged on all legs, so up to ${formatBytes(lostBytes)} of ${device}@${name} ` +
      'and of older snapshots return an I/O error. Everything else in the snapshots is intact',
  ),
  'snapshot-chunk-unreadable': define(
    0x57,
    'warn',
    'alert',
    ({ sector }) =>
      `no leg could read the old data at sector ${sector}, so snapshots return an I/O error there`,
  ),
  'transfer-failed': define(
    0x60,
    'warn',
    'alert',
    ({ transfer, error }) => `the ${transfer} failed: ${error}`,
  ),
  'job-without-device': define(
    0xc7,
    'warn',
    'alert',
    ({ job }, device) =>
      `a scheduled ${job} has failed, because this host has no device named ${device}. Correct or disable that job. To list the devices, run: dmio ls`,
  ),
};

/** Returns the declaration of the event `kind`, or undefined if there is no such event. */
export function findEventType(kind: string): Omit<EventType<never>, 'describe'> | undefined {
  return Object.hasOwn(EVENT_TYPES, kind) ? EVENT_TYPES[kind as EventData['kind']] : undefined;
}

export function describeEvent(event: EventData, device: string): string {
  // The compiler cannot see that the row for `event.kind` accepts `event`.
  return (EVENT_TYPES[event.kind] as EventType<EventData>).describe(event, device);
}

const PROTOCOL_ERROR_TEXTS: Readonly<Record<ProtocolError, string>> = {
  'invalid-magic': 'a request has a wrong magic number',
  'payload-too-large': 'a request announces far more data than the protocol allows',
};

const DROP_CAUSES = {
  'store-full': 'the snapshot store is full',
  'store-damaged': 'the snapshot store is damaged',
  'store-io-error': 'the snapshot store could not be written',
  'external-write': 'another program may have written to the legs',
} as const;

function describeLegFailure(event: Extract<EventData, { kind: 'leg-failed' }>): string {
  const reason = event.cause === null ? '' : `: ${describeLegReason(event.cause)}`;
  if ('stateAtStart' in event)
    return `started without leg ${event.leg}, which is ${event.stateAtStart}${reason}`;
  if (event.cause.code === 'failed-manually') return `leg ${event.leg} was failed manually`;
  if (!event.isKept) return `leg ${event.leg} failed${reason}`;
  if (event.cause.code === 'last-copy-deleted') return `leg ${event.leg} is failing${reason}`;
  return `leg ${event.leg} is failing${reason}. It stays in the mirror because no other leg responds`;
}

function describeCorruption(event: Extract<EventData, { kind: 'leg-corruption' }>): string {
  const repair = event.isRepairable
    ? 'another leg has a good copy'
    : 'no other leg has a good copy';
  const cause =
    event.mayBeInterruptedWrite === true ? ', from corruption or an interrupted write' : '';
  return `leg ${event.leg} has a checksum mismatch at sector ${event.sector}${cause}; ${repair}`;
}

function describeResyncOutcome(outcome: ResyncOutcome): string {
  const { skippedRegions, unreadable, hasMoreUnreadable, unreachableLegs } = outcome;
  const skipped = `, ${pluralize(skippedRegions, 'region')} skipped`;
  const summary = `resync finished${skippedRegions === 0 ? '' : skipped}`;
  if (unreachableLegs.length > 0) {
    return `${summary}: no source leg is reachable (${unreachableLegs.join(', ')})`;
  }
  if (unreadable.length === 0) return summary;
  const ranges = unreadable.map(
    ({ firstSector, sectors }) => `${firstSector}-${firstSector + sectors - 1}`,
  );
  return `${summary}: no leg can read sectors ${ranges.join(', ')}${hasMoreUnreadable ? ' and others' : ''}. Overwriting these sectors repairs them`;
}

function describeMismatch({
  sector,
  sectors,
  groups,
  correctLeg,
  noCorrectCopy,
  repaired,
}: MismatchFound): string {
  const where = sectors === 1 ? `sector ${sector}` : `sectors ${sector}-${sector + sectors - 1}`;
  const sides = groups.map((legs) => legs.join(' = ')).join(' differs from ');
  const summary = `mismatch at ${where} (byte ${sectorsToBytes(sector)}): ${sides}`;
  if (groups.length === 0) return `no in-sync leg can read ${where}`;
  if (noCorrectCopy === true) {
    const end = repaired ? ', and a forced repair accepted the data' : '';
    return `corruption at ${where} (byte ${sectorsToBytes(sector)}): no in-sync leg matches the checksums${end}`;
  }
  const correct =
    correctLeg === null ? '' : `; ${correctLeg} is correct according to its checksums`;
  return `${summary}${correct}${repaired ? ' (repaired)' : ''}`;
}

function describeScrubOutcome(scrub: ScrubOutcome): string {
  const { outcome, failure, mismatchedSectors, unreadableSectors, outOfSyncSectors } = scrub;
  const isClean = mismatchedSectors === 0 && unreadableSectors === 0;
  const parts = [
    isClean
      ? 'no mismatches'
      : `${pluralize(scrub.mismatchedRanges, 'mismatch', 'mismatches')} in ${pluralize(mismatchedSectors, 'sector')}`,
  ];
  if (!isClean && scrub.repairs)
    parts.push(`${pluralize(scrub.repairedSectors, 'sector')} repaired`);
  if (unreadableSectors > 0)
    parts.push(`${pluralize(unreadableSectors, 'sector')} unreadable on at least one leg`);
  if (outOfSyncSectors > 0)
    parts.push(`${pluralize(outOfSyncSectors, 'sector')} out of sync and not compared`);
  const why = failure === null ? '' : ` (${describeScrubFailure(failure)})`;
  const end = scrub.incomplete === true ? 'incomplete (not every leg was read)' : 'finished';
  return `scrub ${outcome === 'done' ? end : outcome}${why}: ${parts.join(', ')}`;
}
