/*
 * Simulates an administrator changing the legs of a running mirror. A leg is "recorded" if the
 * durable metadata lists it, which means that a restart would find it. The operator touches only
 * "expendable" legs, which `FaultAtlas` (the policy for where faults may be injected) selects. That
 * normally excludes one fault-free leg, so that a good copy of the data remains. In the `broken`
 * fault mode, every leg is expendable.
 */

import type { Prng } from '../../support/util/prng.ts';
import {
  addLeg,
  failLeg,
  hasFreeSlot,
  validateLegDevice,
  reAddLeg,
  removeLeg,
} from '../../../core/mirror/legs/membership.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import type { FaultAtlas } from './atlas.ts';
import { at } from '../util/at.ts';
import { FOREIGN_TAG } from '../model/content.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import type { SimDisk } from '../devices/disk.ts';
import { SimFailure } from '../harness/failure.ts';
import type { RecordedLeg } from '../model/durable-state.ts';
import type { Simulation } from '../harness/simulation.ts';

/**
 * Adds, fails, removes, re-adds and replaces legs at random, and checks each reported success
 * against the durable metadata. A removed disk is overwritten at once, so that any further use of
 * it is detected. The constructor takes over the hooks `sim.onEvent` and `sim.onCommit` for these
 * checks, and a failed check throws `SimFailure`.
 */
export class LegOperator {
  private readonly sim: Simulation;
  private readonly atlas: FaultAtlas;
  private readonly prng: Prng;
  /** The names of the legs whose removal the operator has requested. */
  private readonly removed = new Set<string>();
  private readonly adding = new Set<string>();
  private reAddCount = 0;
  /**
   * The replacement legs that were recorded as in sync while the leg that they replace was still
   * listed.
   */
  private readonly syncedReplacements = new Set<string>();

  constructor(sim: Simulation, atlas: FaultAtlas, prng: Prng) {
    this.sim = sim;
    this.atlas = atlas;
    this.prng = prng;
    sim.onEvent = ({ kind, leg }) => {
      if (leg === null) return;
      if (kind === 'leg-removed') this.onLegRemoved(leg);
      // A leg must be recorded as in sync before the mirror announces `leg-in-sync`, because an
      // administrator may react by removing the other legs.
      if (kind === 'leg-in-sync' && this.findRecordedLeg(leg)?.state !== 'in-sync') {
        this.failCheck(`${leg} is reported as in sync, but not recorded as in sync`);
      }
    };
    sim.onCommit = (before, after) => this.checkReplacementOrder(before, after);
  }

  /**
   * Starts one random change, without waiting for it. A re-add is twice as likely as each of the
   * others. Does nothing if no leg or spare is suitable for the chosen change.
   */
  runRandomAction(): void {
    const reAdd = (): void => this.reAdd();
    const actions = [
      () => this.add(null),
      () => this.fail(),
      () => this.remove(),
      reAdd,
      reAdd,
      () => this.replace(),
    ];
    this.prng.pick(actions)();
  }

  /** Adds a spare as the replacement for a random expendable leg that has no replacement yet. */
  private replace(): void {
    const { legs } = this.sim.daemon.mirror;
    const replaced = this.pickLeg((leg) => legs.every(({ replaces }) => replaces !== leg.slot));
    if (replaced !== null) this.add(replaced);
  }

  /**
   * Adds an unused spare disk, if there is one, optionally as the replacement for a leg. Does
   * nothing if the mirror is full or the spare is incompatible. When the add succeeds, checks that
   * the new leg is recorded, unless it is already being removed.
   */
  private add(replaces: Leg | null): void {
    const { sim, prng } = this;
    const { mirror, loop } = sim.daemon;
    const { disks } = sim;
    const spare = disks.find((disk) => !disk.isOpen && !disk.isTruncated && this.isUnused(disk));
    if (spare === undefined || !hasFreeSlot(mirror)) return;
    if (validateLegDevice(mirror, spare) !== null) return;
    spare.open(loop, false);
    const name = spare.name;
    // Track the leg in `adding` until the add has succeeded, so that `checkReplacementOrder` does
    // not complain if the leg disappears from the metadata again.
    this.adding.add(name);
    sim.attached.add(name);
    this.removed.delete(name);
    this.syncedReplacements.delete(name);
    const writeMostly = prng.ratio(1, 3);
    sim.log(() => `add ${name}${replaces === null ? '' : ` for ${replaces.name}`}`);
    const options = {
      name,
      device: spare,
      writeMostly,
      replaces,
      uuid: sim.native.genUuid(),
    };
    addLeg(mirror, options, (errno) => {
      sim.log(() => `add ${name}: errno ${errno}`);
      if (errno !== 0) return;
      const isLeaving = mirror.removingLegs.some((leg) => leg.name === name);
      this.adding.delete(name);
      if (this.findRecordedLeg(name) === undefined && !isLeaving && !this.removed.has(name)) {
        this.failCheck(`${name} was added, but is not recorded`);
      }
    });
  }

  /**
   * Asks the mirror to fail a random expendable leg, as `dmio leg fail` does. On success, checks
   * that the leg is no longer recorded as in sync, unless it has been re-added in the meantime.
   */
  private fail(): void {
    const leg = this.pickLeg(() => true);
    if (leg === null || leg.isRemoving) return;
    const { sim } = this;
    sim.log(() => `fail ${leg.name}`);
    const isAccepted = failLeg(sim.daemon.mirror, leg, (errno) => {
      if (errno !== 0 || leg.isActive) return;
      const state = this.findRecordedLeg(leg.name)?.state;
      if (state === 'in-sync') this.failCheck(`${leg.name} was failed, but is recorded as in sync`);
    });
    if (!isAccepted) sim.log(() => `fail ${leg.name}: refused`);
  }

  /**
   * Asks the mirror to remove a random expendable leg. On success, checks that the leg is no longer
   * recorded.
   */
  private remove(): void {
    const leg = this.pickLeg((candidate) => !candidate.isRemoving);
    if (leg === null) return;
    const { sim } = this;
    sim.log(() => `remove ${leg.name}`);
    this.removed.add(leg.name);
    const isAccepted = removeLeg(sim.daemon.mirror, leg, (errno) => {
      sim.log(() => `remove ${leg.name}: errno ${errno}`);
      if (errno !== 0 || this.findRecordedLeg(leg.name) === undefined) return;
      this.failCheck(`${leg.name} was removed, but is still recorded`);
    });
    if (!isAccepted) sim.log(() => `remove ${leg.name}: refused`);
  }

  /**
   * Re-adds a random ejected local leg, as an operator or the automatic re-add would. Sometimes the
   * disk is first overwritten or restored from an old image. With on-leg metadata, checks that the
   * mirror does not take an overwritten disk for unchanged. On success, checks that the leg is no
   * longer recorded as failed.
   */
  reAdd(): void {
    // Pick only a local leg. Remote legs need new connections, so `NetworkFaults` re-adds them.
    const leg = this.pickLeg((candidate) => this.canReopen(candidate) && !this.isRemote(candidate));
    if (leg === null) return;
    const { sim, prng } = this;
    const disk = this.getDisk(leg);
    // Do not re-add a truncated or incompatible device, because the daemon would reject it.
    if (disk.isTruncated || validateLegDevice(sim.daemon.mirror, disk) !== null) return;
    leg.detachDevice();
    if (disk.isOpen) disk.close();
    const index = getDiskIndex(leg.name);
    let isUnchanged = !prng.ratio(1, 8);
    if (!isUnchanged) {
      disk.overwrite(FOREIGN_TAG, false);
      sim.hasLostLineage = true;
    }
    disk.open(sim.daemon.loop, false);
    // Let the mirror work out from the superblock whether the disk is unchanged. Sometimes roll an
    // unchanged disk back first.
    if (isUnchanged && prng.ratio(1, 8)) sim.native.rollBack(index, prng);
    const metadata = sim.native.readMetadata(index);
    const reason = sim.daemon.superblockStore.findFullResyncReason(leg, metadata);
    if (reason === null) sim.daemon.superblockStore.adoptSuperblock(leg, metadata);
    if (reason === null && !isUnchanged)
      this.failCheck(`${leg.name} was overwritten, but is accepted as unchanged`);
    if (reason !== null) sim.log(() => `${leg.name} needs a full resync: ${reason}`);
    isUnchanged = reason === null;
    sim.present = sim.present.map((isPresent, i) => isPresent || i === index);
    sim.log(
      () =>
        `re-add ${leg.name}, ${leg.outOfSync.count} out of sync, unchanged ${String(isUnchanged)}`,
    );
    sim.attached.add(leg.name);
    sim.native.withdrawChecksums(index);
    this.reAddCount += 1;
    const reAddSerial = this.reAddCount;
    reAddLeg(sim.daemon.mirror, leg, disk, isUnchanged, (errno) => {
      if (errno !== 0 || !leg.storesMetadata || reAddSerial !== this.reAddCount) return;
      const state = this.findRecordedLeg(leg.name)?.state;
      if (state === 'failed') this.failCheck(`${leg.name} was re-added, but is recorded as failed`);
    });
  }

  /**
   * Returns whether the daemon would reopen the leg: it is out of service, has no I/O in flight,
   * and is no longer recorded as in sync. Reopening evicts the cached blocks that a failed flush
   * never wrote, so the disk then returns older data. If the leg were still recorded as in sync, a
   * restart would serve that older data to clients.
   */
  private canReopen(leg: Leg): boolean {
    const isInactive = !leg.isActive && !leg.isRemoving && leg.inFlight === 0;
    return isInactive && this.findRecordedLeg(leg.name)?.state !== 'in-sync';
  }

  /**
   * Checks that a removed leg is no longer recorded, closes its disk and overwrites its data. Also
   * checks that the mirror has wiped the superblock, unless the leg was missing or injected faults
   * may have prevented that.
   */
  private onLegRemoved(name: string): void {
    this.sim.log(() => `${name} is released`);
    if (this.findRecordedLeg(name) !== undefined)
      this.failCheck(`${name} was released, but is still recorded`);
    const disk = at(this.sim.disks, getDiskIndex(name));
    if (disk.isOpen) disk.close();
    disk.overwrite(FOREIGN_TAG + getDiskIndex(name), true);
    // Check that the mirror wiped the released leg's superblock, unless the leg was missing or may
    // have failed metadata writes.
    const isFaulty =
      disk.isTruncated || (this.sim.options.metaFaultEvery > 0 && disk.lastFaultStep >= 0);
    const wasAttached = this.sim.attached.has(name);
    if (
      wasAttached &&
      !isFaulty &&
      this.sim.native.readMetadata(getDiskIndex(name)).kind === 'superblock'
    ) {
      this.failCheck(`${name} was released, but still has a superblock`);
    }
  }

  /**
   * Checks that a replaced leg leaves the metadata only after its replacement has been recorded as
   * in sync. `before` and `after` are consecutive durable versions of the leg states. Legs that the
   * operator removed explicitly or is still adding are exempt.
   */
  private checkReplacementOrder(before: SuperblockUpdate, after: SuperblockUpdate): void {
    for (const { path, state, replaces } of after.legs) {
      if (replaces !== null && state === 'in-sync') this.syncedReplacements.add(path);
    }
    for (const replaced of before.legs) {
      const isGone = !after.legs.some(({ path }) => path === replaced.path);
      if (!isGone || this.removed.has(replaced.path) || this.adding.has(replaced.path)) continue;
      const replacement = before.legs.find(({ replaces }) => replaces === replaced.slot);
      if (replacement === undefined) continue;
      const wasInSync =
        replacement.state === 'in-sync' || this.syncedReplacements.has(replacement.path);
      if (!wasInSync)
        this.failCheck(`${replaced.path} was removed before ${replacement.path} was in sync`);
    }
  }

  private failCheck(message: string): never {
    throw new SimFailure('legs', message);
  }

  private findRecordedLeg(name: string): RecordedLeg | undefined {
    return this.sim.durable.getRecordedLegs().find(({ path }) => path === name);
  }

  /**
   * Returns whether the disk is neither a leg nor being removed, both in the running mirror and in
   * the durable metadata.
   */
  private isUnused(disk: SimDisk): boolean {
    const { mirror } = this.sim.daemon;
    const isLeg = [...mirror.legs, ...mirror.removingLegs].some(({ name }) => name === disk.name);
    return !isLeg && this.findRecordedLeg(disk.name) === undefined;
  }

  /** Returns a random expendable leg that satisfies `isEligible`, or null if there is none. */
  private pickLeg(isEligible: (leg: Leg) => boolean): Leg | null {
    const { mirror } = this.sim.daemon;
    const eligible = mirror.legs.filter(
      (leg) => this.atlas.isExpendable(getDiskIndex(leg.name)) && isEligible(leg),
    );
    return eligible.length === 0 ? null : this.prng.pick(eligible);
  }

  private isRemote(leg: Leg): boolean {
    return (this.sim.remoteSites[getDiskIndex(leg.name)] ?? null) !== null;
  }

  private getDisk(leg: Leg): SimDisk {
    return at(this.sim.disks, getDiskIndex(leg.name));
  }
}
