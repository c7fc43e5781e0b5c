/*
 * Decides when a RAID 1 mirror must be scrubbed before it counts as redundant again.
 *
 * Reads repair only the corruption that they happen to find. A leg that has returned corrupt data
 * repeatedly probably holds more, so the leg gets the flag `Leg.needsScrub`, which the superblock
 * stores. A scrub starts by itself once such a leg is in sync. Any scrub that checks the leg from
 * the first region to the last clears the flag.
 *
 * A scrub that was stopped or could not check everything is not repeated automatically until the
 * leg is re-added or the mirror restarts, because the repetition might never end.
 */

import type { Timer } from '../../base/ports.ts';
import type { Leg } from '../legs/leg.ts';
import type { RepairContext } from '../state.ts';

/** The number of regions with corrupt data, since the last complete scrub, that sets the flag. */
const CORRUPT_REGIONS_FOR_SCRUB = 2;
/** The delay lets a client that polls for the result of the previous scrub receive that result. */
const START_DELAY_MS = 1000;

/** Maintains `Leg.needsScrub` for the legs of one mirror. */
export class RequiredScrub {
  private readonly mirror: RepairContext;
  private readonly startScrub: () => void;
  private readonly corruptRegionCounts = new WeakMap<Leg, number>();
  /** The `reAddCount` that each leg had when a scrub ended without clearing its flag. */
  private readonly attempts = new WeakMap<Leg, number>();
  /** The legs that have been in sync since the scrub started at region 0, with their `reAddCount`. */
  private readonly checkedLegs = new Map<Leg, number>();
  private timer: Timer | null = null;
  private isShutDown = false;

  /** `startScrub` starts an automatic scrub, unless a scrub is running. */
  constructor(mirror: RepairContext, startScrub: () => void) {
    this.mirror = mirror;
    this.startScrub = startScrub;
  }

  /**
   * Counts a region in which a read found corrupt data on the leg. Returns the number of such
   * regions since the last complete scrub.
   */
  onCorruption(leg: Leg): number {
    const count = (this.corruptRegionCounts.get(leg) ?? 0) + 1;
    this.corruptRegionCounts.set(leg, count);
    if (count < CORRUPT_REGIONS_FOR_SCRUB || leg.needsScrub) return count;
    leg.requireScrub();
    const waiter = { requiredVersion: 0, onCommitted: () => undefined };
    this.mirror.updateQueue.requestBackgroundUpdate(waiter);
    this.kick();
    return count;
  }

  kick(): void {
    if (this.timer !== null || this.isShutDown || !this.isDue) return;
    this.timer = this.mirror.clock.after(START_DELAY_MS, () => {
      this.timer = null;
      if (this.isDue) this.startScrub();
    });
  }

  shutdown(): void {
    this.isShutDown = true;
    this.timer?.cancel();
    this.timer = null;
  }

  /** True if the current scrub can still clear the flag of some leg. */
  get isBeingMet(): boolean {
    return this.mirror.legs.some((leg) => leg.needsScrub && this.isChecked(leg));
  }

  onPassStarted(): void {
    this.checkedLegs.clear();
    for (const leg of this.mirror.legs)
      if (leg.state === 'in-sync') this.checkedLegs.set(leg, leg.reAddCount);
  }

  /**
   * Clears the flag of the legs that the scrub has checked completely. If `hadMismatches` says that
   * an earlier scrub left mismatches, sets the flag on the other legs, because they may hold those.
   */
  onConclusivePass(hadMismatches: boolean): void {
    for (const leg of this.mirror.legs) {
      const isChecked = this.isChecked(leg);
      // A scrub that continued after a restart does not know which legs it has checked.
      const isAbsent = !isChecked && (this.checkedLegs.size > 0 || leg.state !== 'in-sync');
      if (hadMismatches && isAbsent) leg.requireScrub();
      if (!isChecked) continue;
      leg.onScrubbed();
      this.corruptRegionCounts.delete(leg);
      this.attempts.delete(leg);
    }
  }

  onScrubEnded(): void {
    for (const leg of this.mirror.legs)
      if (leg.needsScrub && this.isChecked(leg)) this.attempts.set(leg, leg.reAddCount);
    this.kick();
  }

  private isChecked(leg: Leg): boolean {
    if (leg.state !== 'in-sync') this.checkedLegs.delete(leg);
    return this.checkedLegs.get(leg) === leg.reAddCount;
  }

  private get isDue(): boolean {
    return this.mirror.legs.some(
      (leg) =>
        leg.needsScrub &&
        leg.state === 'in-sync' &&
        leg.device?.limits.readOnly === false &&
        this.attempts.get(leg) !== leg.reAddCount,
    );
  }
}
