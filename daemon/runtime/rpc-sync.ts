/** What an operator asks of a running mirror: to compare its legs, to heal now or later; and its counters. */
import { assert } from '../../core/base/assert.ts';
import { ControlError } from '../../core/control/error.ts';
import type { DeviceState, ResyncStatus, ScrubStatus } from '../../core/control/status.ts';
import type { ScrubRepair } from '../../core/mirror/scrub/scrub-report.ts';
import type { ScrubRefusal } from '../../core/mirror/scrub/scrub.ts';
import type { MirrorSet } from '../../core/mirror/mirror.ts';
import { mirrorStatus } from '../../core/mirror/status.ts';
import { reportOf, type IoReport } from '../../core/stats/report.ts';
import type { Assembled } from './build-device.ts';
import { refuseWhileHeld } from './peer-loss.ts';
import { findLeg, setOf } from './rpc-legs.ts';
import { scrubStatusOf } from './status.ts';

export interface ScrubOrder {
  readonly action: 'start' | 'stop' | 'show';
  readonly repair: 'none' | 'majority' | 'from-leg';
  /** With `from-leg`: name or number. */
  readonly from: string | null;
  readonly anew: boolean;
}

export interface ResyncOrder {
  readonly action: 'start' | 'pause';
  readonly minBytesPerSecond: number | null;
  /** 0: no limit. */
  readonly maxBytesPerSecond: number | null;
}

export interface UpkeepAnswer {
  readonly state: DeviceState;
  readonly resync: ResyncStatus | null;
  readonly scrub: ScrubStatus | null;
  readonly minBytesPerSecond: number;
  readonly maxBytesPerSecond: number | null;
}

export interface DeviceStats {
  readonly io: IoReport;
  readonly legs: readonly { readonly index: number; readonly leg: string; readonly io: IoReport }[];
}

/** @throws ControlError no-leg, busy, would-lose-data, bad-argument */
export function orderScrub(parts: Assembled, order: ScrubOrder): UpkeepAnswer {
  const set = setOf(parts);
  const { name, isHeld } = parts.mapped;
  if (order.action === 'stop') {
    if (!set.scrub.stop()) throw new ControlError('io', `no scrub of ${name} is running`);
  } else if (order.action === 'start') {
    refuseWhileHeld(set);
    // It would wait for that, and whoever waits for its findings with it.
    if (isHeld)
      throw new ControlError(
        'busy',
        `cannot scrub ${name}: it is suspended. To resume it, run: dmio resume ${name}`,
      );
    let refusal = set.scrub.begin(repairOf(set, order), order.anew);
    // Two legs are compared, and where they differ the user is asked.
    if (refusal === 'no-majority') refusal = set.scrub.begin('none', order.anew);
    assert(refusal !== 'no-majority', 'a scrub without repair does not need a majority');
    if (refusal !== null) throw refused(name, refusal, order);
  }
  return answerOf(set);
}

/** @throws ControlError bad-argument */
export function orderResync(parts: Assembled, order: ResyncOrder): UpkeepAnswer {
  const set = setOf(parts);
  const { limits } = set.throttle;
  const min = order.minBytesPerSecond ?? limits.min;
  const max = order.maxBytesPerSecond ?? limits.max;
  const highest = max === 0 ? Infinity : max;
  if (highest < min) {
    throw new ControlError(
      'bad-argument',
      `the maximum resync rate of ${set.name} (${highest} bytes/s) must ` +
        `not be below the minimum (${min} bytes/s)`,
    );
  }
  set.throttle.setLimits({ min, max: highest });
  if (order.action === 'pause') set.resync.hold();
  else set.resync.hurry();
  return answerOf(set);
}

export function statsOf({ clients, mirror }: Assembled, withLatencies: boolean): DeviceStats {
  const legs = mirror?.legs ?? [];
  return {
    io: reportOf(clients, withLatencies),
    legs: legs.map(({ slot, name, stats }) => {
      return { index: slot, leg: name, io: reportOf(stats, withLatencies) };
    }),
  };
}

function answerOf(set: MirrorSet): UpkeepAnswer {
  const { state, resync } = mirrorStatus(set);
  const { min, max } = set.throttle.limits;
  const maxBytesPerSecond = max === Infinity ? null : max;
  return { state, resync, scrub: scrubStatusOf(set), minBytesPerSecond: min, maxBytesPerSecond };
}

function repairOf(set: MirrorSet, { repair, from }: ScrubOrder): ScrubRepair {
  return repair === 'from-leg' ? { fromLeg: findLeg(set, from ?? '').slot } : repair;
}

function refused(
  name: string,
  refusal: Exclude<ScrubRefusal, 'no-majority'>,
  { from }: ScrubOrder,
): ControlError {
  switch (refusal) {
    case 'running':
      return new ControlError(
        'busy',
        `a scrub of ${name} is already running. To stop it, run: dmio scrub ${name} --stop`,
      );
    case 'no-second-leg':
      return new ControlError(
        'busy',
        `cannot scrub ${name}: only one leg is in sync, so there is nothing to compare`,
      );
    case 'leg-not-in-sync':
      return new ControlError(
        'would-lose-data',
        `cannot repair ${name} from leg ${from}: the leg is not in sync`,
      );
  }
}
