// The calls (rpc.ts) for `dmio scrub`, `dmio resync` and `dmio stats`.
import { assert } from '../../../core/base/assert.ts';
import { ControlError } from '../../../core/control/error.ts';
import type {
  DeviceCounts,
  DeviceState,
  ResyncStatus,
  ScrubStatus,
} from '../../../core/control/status.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { ScrubRepair } from '../../../core/mirror/scrub/scrub-report.ts';
import type { ScrubRefusal } from '../../../core/mirror/scrub/scrub.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import { toIoReport } from '../../../core/stats/report.ts';
import type { BuiltDevice } from './build-device.ts';
import { checkIoNotSuspended } from './peer-loss.ts';
import { requireLeg, requireMirror } from './rpc-legs.ts';
import { getScrubStatus } from './status.ts';

export interface ScrubCommand {
  readonly action: 'start' | 'stop' | 'show';
  readonly repair: ScrubStatus['repair'];
  /** The name or slot number of the source leg if `repair` is `from-leg`. */
  readonly from: string | null;
  /** If true, a `from-leg` repair also accepts the blocks that match their checksums on no leg. */
  readonly acceptDataLoss?: boolean;
  readonly anew: boolean;
}

export interface ResyncCommand {
  readonly action: 'start' | 'pause';
}

/**
 * The state after a command. The rates are the resync limits, and a null maximum means unlimited.
 */
export interface SyncCommandResult {
  readonly state: DeviceState;
  readonly resync: ResyncStatus | null;
  readonly scrub: ScrubStatus | null;
  readonly minBytesPerSecond: number;
  readonly maxBytesPerSecond: number | null;
}

export type DeviceStats = Omit<DeviceCounts, 'name'>;

/**
 * Starts or stops a scrub, or only reports its state (`show`). Does not wait for the scrub to
 * finish. If a `majority` repair is impossible because only two legs are in sync, starts a scrub
 * without a vote instead.
 * @throws ControlError with code `no-leg` if the mirror has no leg `command.from` to repair from
 * @throws ControlError with code `would-lose-data` if that leg is not in sync
 * @throws ControlError with code `busy` if a scrub cannot start because one is already running,
 *   the only in-sync leg has no checksums, or I/O is suspended after the loss of a remote leg
 * @throws ControlError with code `io` if there is no scrub to stop
 */
export function runScrubCommand(parts: BuiltDevice, command: ScrubCommand): SyncCommandResult {
  const mirror = requireMirror(parts);
  const { name } = parts.suspendable;
  if (command.action === 'stop') {
    if (!mirror.scrub.stop()) throw new ControlError('io', `no scrub of ${name} is running`);
  } else if (command.action === 'start') {
    checkIoNotSuspended(mirror);
    let refusal = mirror.scrub.start(toScrubRepair(mirror, command), command.anew);
    // Two legs have no majority, so the user has to decide about any differences.
    if (refusal === 'no-majority') refusal = mirror.scrub.start('checksums', command.anew);
    assert(refusal !== 'no-majority', 'a scrub without a vote does not need a majority');
    if (refusal !== null) throw scrubRefusedError(name, refusal, command);
  }
  return toSyncResult(mirror);
}

/** Pauses or resumes the resync. */
export function runResyncCommand(parts: BuiltDevice, command: ResyncCommand): SyncCommandResult {
  const mirror = requireMirror(parts);
  if (command.action === 'pause') mirror.resync.pauseManually();
  else mirror.resync.resumeManually();
  return toSyncResult(mirror);
}

/**
 * Returns the I/O counters of the device and each leg. `withLatencies` adds the latency histograms.
 */
export function getDeviceStats(
  { clientStats, mirror }: BuiltDevice,
  withLatencies: boolean,
): DeviceStats {
  const legs = mirror?.legs ?? [];
  return {
    io: toIoReport(clientStats, withLatencies),
    ...(mirror?.checksums && { checksumCache: { ...mirror.checksumCacheCounts } }),
    legs: legs.map(({ slot, name, stats }) => {
      return { index: slot, leg: name, io: toIoReport(stats, withLatencies) };
    }),
  };
}

function toSyncResult(mirror: MirrorDevice): SyncCommandResult {
  const { state, resync } = getMirrorStatus(mirror);
  const { min, max } = mirror.throttle.limits;
  const maxBytesPerSecond = max === Infinity ? null : max;
  return {
    state,
    resync,
    scrub: getScrubStatus(mirror),
    minBytesPerSecond: min,
    maxBytesPerSecond,
  };
}

function toScrubRepair(
  mirror: MirrorDevice,
  { repair, from, acceptDataLoss }: ScrubCommand,
): ScrubRepair {
  if (repair !== 'from-leg') return repair;
  return {
    fromLeg: requireLeg(mirror, from ?? '').slot,
    acceptsBadBlocks: acceptDataLoss === true,
  };
}

function scrubRefusedError(
  name: string,
  refusal: Exclude<ScrubRefusal, 'no-majority'>,
  { from }: ScrubCommand,
): ControlError {
  switch (refusal) {
    case 'running':
      return new ControlError(
        'busy',
        `a scrub of ${name} is already running. To stop it, run: dmio scrub ${shellQuote(name)} --stop`,
      );
    case 'no-second-leg':
      return new ControlError(
        'busy',
        `cannot scrub ${name}: only one leg is in sync and there are no checksums, so there is nothing to compare`,
      );
    case 'leg-not-in-sync':
      return new ControlError(
        'would-lose-data',
        `cannot repair ${name} from leg ${from}: the leg is not in sync`,
      );
  }
}
