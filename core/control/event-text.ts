/**
 * Turns typed events into the messages that `dmio events` and alerts show. Events are raised by a
 * RAID 1 mirror (`MirrorEventData`) or by the daemon. Programs decide by an event's kind and
 * fields, and never parse these texts. A leg is one copy of a mirror's data.
 */
import type {
  MirrorEventData,
  MismatchFound,
  ResyncOutcome,
  ScrubOutcome,
} from '../base/events.ts';
import { sectorsToBytes } from '../base/units.ts';
import { describeDeviceReason, describeScrubFailure } from './device-text.ts';
import { parseStackedDeviceName } from './leg-name.ts';
import { describeLegReason, describeSlowdown } from './leg-text.ts';
import type { LegReason } from '../base/reasons.ts';
import { shellQuote } from './shell-quote.ts';
import { describeSnapshotEvent, type SnapshotEventData } from './snapshots.ts';
import type { ErrorInfo, LegState } from './status.ts';
import type { TransferEventData } from './transfers.ts';

/** An event that the daemon itself raises. */
type DaemonEventData =
  | {
      readonly kind: 'device-created';
      readonly leg: null;
      readonly how: 'created' | 'assembled' | 'restarted';
    }
  | { readonly kind: 'device-removed'; readonly leg: null }
  /** Another program has disconnected `nbd`, the /dev/nbdN as which the device was attached. */
  | { readonly kind: 'device-disconnected'; readonly leg: null; readonly nbd: string }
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
        | { readonly code: 'data-plane-died'; readonly detail: string };
    }
  /** The device started without this leg. */
  | {
      readonly kind: 'leg-failed';
      readonly leg: string;
      readonly cause: LegReason | null;
      readonly stateAtStart: LegState;
    };

export type EventData = MirrorEventData | DaemonEventData | SnapshotEventData | TransferEventData;

/** Returns the message for an event of `device`. */
export function describeEvent(event: EventData, device: string): string {
  switch (event.kind) {
    case 'device-created':
      return `device ${device} was ${{ created: 'created', assembled: 'assembled from its legs', restarted: 'restarted' }[event.how]}`;
    case 'device-removed':
      return `device ${device} was removed`;
    case 'device-disconnected':
      return `another program disconnected ${event.nbd}, so a filesystem on it may have failed. Unmount that filesystem, and then run: dmio attach ${shellQuote(device)}`;
    case 'leg-modified':
      return event.hasIntactLeg
        ? `leg ${event.leg} ${parseStackedDeviceName(event.leg) === undefined ? 'was' : 'may have been'} modified outside the mirror. A full resync from the other legs discards those changes`
        : `leg ${event.leg} may have been modified outside the mirror, like every in-sync leg. Where the legs differ, a resync overwrites all but one of them`;
    case 'device-failed':
      if (event.cause.code === 'start-failed') {
        return `device ${device} failed to start: ${event.cause.error.message}`;
      }
      if (event.cause.code === 'data-plane-died')
        return `device ${device} failed because its I/O thread crashed: ${event.cause.detail}. Restart dmiod to recover`;
      return describeDeviceReason(event.cause, device);
    case 'device-io-suspended':
      return `I/O is suspended to prevent split brain: leg ${event.leg} was lost, and another host could take over from that leg`;
    case 'device-io-resumed':
      return 'I/O has resumed';
    case 'leg-failed':
      return describeLegFailure(event);
    case 'leg-in-sync':
      return `leg ${event.leg} is in sync`;
    case 'leg-added':
      return `leg ${event.leg} was added`;
    case 'leg-re-added':
      return `leg ${event.leg} was re-added`;
    case 'leg-removed':
      return `leg ${event.leg} was removed`;
    case 'leg-slow':
      return `leg ${event.leg} is ${describeSlowdown(event)}`;
    case 'leg-latency-recovered':
      return `leg ${event.leg} is no longer slow`;
    case 'leg-corruption':
      return describeCorruption(event);
    case 'log-failed':
      return `cannot ${event.operation} the dirty log ${event.logDevice}: ${event.errno}. Client writes fail with this error`;
    case 'resync-started':
      return 'resync started';
    case 'resync-finished':
      return describeResyncOutcome(event);
    case 'scrub-started': {
      const from = event.firstRegion === 0 ? '' : ` at region ${event.firstRegion}`;
      return `${event.repairs ? 'scrub with repair' : 'scrub'} started${from}`;
    }
    case 'scrub-mismatch':
      return describeMismatch(event);
    case 'scrub-finished':
      return describeScrubOutcome(event);
    case 'snapshot-created':
    case 'snapshot-removed':
    case 'snapshot-rolled-back':
    case 'snapshot-dropped':
    case 'checkpoints-dropped':
    case 'checkpoints-suspect':
    case 'snapshot-store-nearly-full':
    case 'change-tracking-damaged':
    case 'snapshot-chunk-unreadable':
      return describeSnapshotEvent(event, device);
    case 'transfer-failed':
      return `the ${event.transfer} failed: ${event.error}`;
  }
}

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
  const repair = event.isRepairable ? 'repairing from another leg' : 'no other leg has a good copy';
  const cause =
    event.mayBeInterruptedWrite === true ? ', from corruption or an interrupted write' : '';
  return `leg ${event.leg} has a checksum mismatch at sector ${event.sector}${cause}; ${repair}`;
}

/**
 * Describes a finished resync. If regions (the units of the write-intent bitmap) were skipped, adds
 * their number and, if known, the cause: unreachable source legs, or else the sectors that no leg
 * could read.
 */
function describeResyncOutcome(outcome: ResyncOutcome): string {
  const { skippedRegions, unreadable, hasMoreUnreadable, unreachableLegs } = outcome;
  if (skippedRegions === 0) return 'resync finished';
  const summary = `resync finished, ${skippedRegions} region${skippedRegions === 1 ? '' : 's'} skipped`;
  if (unreachableLegs.length > 0) {
    return `${summary}: no source leg is reachable (${unreachableLegs.join(', ')})`;
  }
  if (unreadable.length === 0) return summary;
  const ranges = unreadable.map(
    ({ firstSector, sectors }) => `${firstSector}-${firstSector + sectors - 1}`,
  );
  return `${summary}: no leg can read sectors ${ranges.join(', ')}${hasMoreUnreadable ? ' and others' : ''}. Overwriting these sectors repairs them`;
}

/**
 * Describes a range in which a scrub (a comparison of the in-sync legs) found that the legs differ.
 * Each entry of `groups` lists legs that agree with each other. The text names the leg whose data
 * matches the checksums, if known, and says whether the range was repaired. `overridden` means that
 * the operator forced a repair from another leg, which overwrote the matching data.
 */
function describeMismatch({
  sector,
  sectors,
  groups,
  correctLeg,
  overridden,
  noCorrectCopy,
  repaired,
}: MismatchFound): string {
  const where = sectors === 1 ? `sector ${sector}` : `sectors ${sector}-${sector + sectors - 1}`;
  const sides = groups.map((legs) => legs.join(' = ')).join(' differs from ');
  const summary = `mismatch at ${where} (byte ${sectorsToBytes(sector)}): ${sides}`;
  if (noCorrectCopy === true) {
    const end = repaired ? ', and a forced repair accepted the data' : '';
    return `corruption at ${where} (byte ${sectorsToBytes(sector)}): no in-sync leg matches the checksums${end}`;
  }
  if (overridden === true && repaired)
    return `${summary}; ${correctLeg} matched its checksums, but a forced repair overwrote it`;
  const correct =
    correctLeg === null ? '' : `; ${correctLeg} is correct according to its checksums`;
  return `${summary}${correct}${repaired ? ' (repaired)' : ''}`;
}

/** Describes how a scrub ended and what the scrub found. */
function describeScrubOutcome(scrub: ScrubOutcome): string {
  const { outcome, failure, mismatchedSectors, unreadableSectors, outOfSyncSectors } = scrub;
  const isClean = mismatchedSectors === 0 && unreadableSectors === 0;
  const parts = [
    isClean
      ? 'no mismatches'
      : `${scrub.mismatchedRanges} ${scrub.mismatchedRanges === 1 ? 'mismatch' : 'mismatches'} in ${mismatchedSectors} sectors`,
  ];
  if (!isClean && scrub.repairs) parts.push(`${scrub.repairedSectors} sectors repaired`);
  if (unreadableSectors > 0)
    parts.push(`${unreadableSectors} sectors unreadable on at least one leg`);
  if (outOfSyncSectors > 0)
    parts.push(`${outOfSyncSectors} sectors not compared because they are out of sync`);
  const why = failure === null ? '' : ` (${describeScrubFailure(failure)})`;
  return `scrub ${outcome === 'done' ? 'finished' : outcome}${why}: ${parts.join(', ')}`;
}
