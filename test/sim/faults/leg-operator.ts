import type { Prng } from '../../../core/base/prng.ts';
import {
  addLeg,
  detachDevice,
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
 * An operator at work on the legs of a set that serves: adds spares, fails, removes, adds again,
 * replaces. Each answer is held against what a restart would find, and a disk that was given back
 * is scribbled on at once: whoever still believes or writes it shows.
 */
export class LegOperator {
  private readonly sim: Simulation;
  private readonly atlas: FaultAtlas;
  private readonly prng: Prng;
  /** Names of legs that the operator has asked to be gone. */
  private readonly removed = new Set<string>();
  private readonly adding = new Set<string>();
  private reAddCount = 0;
  /** Legs that have been in sync on record while the leg they replace was still there. */
  private readonly syncedReplacements = new Set<string>();

  constructor(sim: Simulation, atlas: FaultAtlas, prng: Prng) {
    this.sim = sim;
    this.atlas = atlas;
    this.prng = prng;
    sim.onEvent = ({ kind, leg }) => {
      if (leg === null) return;
      if (kind === 'leg-removed') this.onLegRemoved(leg);
      // Whoever hears it may take the other legs away.
      if (kind === 'leg-in-sync' && this.findRecordedLeg(leg)?.state !== 'in-sync') {
        this.failCheck(`${leg} is called in sync, a restart would not believe it`);
      }
    };
    sim.onCommit = (before, after) => this.checkReplacementOrder(before, after);
  }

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

  private replace(): void {
    const { legs } = this.sim.daemon.mirror;
    const replaced = this.pickLeg((leg) => legs.every(({ replaces }) => replaces !== leg.slot));
    if (replaced !== null) this.add(replaced);
  }

  private add(replaces: Leg | null): void {
    const { sim, prng } = this;
    const { mirror, loop } = sim.daemon;
    const { disks } = sim;
    const spare = disks.find((disk) => !disk.isOpen && !disk.isTruncated && this.isUnused(disk));
    if (spare === undefined || !hasFreeSlot(mirror)) return;
    if (validateLegDevice(mirror, spare, sim.options.dataOffset) !== null) return;
    spare.open(loop, false);
    const name = spare.name;
    // Until it is answered it may be taken back.
    this.adding.add(name);
    sim.attached.add(name);
    this.removed.delete(name);
    this.syncedReplacements.delete(name);
    const writeMostly = prng.ratio(1, 3);
    sim.log(() => `add ${name}${replaces === null ? '' : ` for ${replaces.name}`}`);
    const options = {
      name,
      startSector: sim.options.dataOffset,
      device: spare,
      writeMostly,
      replaces,
      uuid: (sim.native ?? sim.stateFile).genUuid(),
    };
    addLeg(mirror, options, (errno) => {
      sim.log(() => `add ${name}: errno ${errno}`);
      if (errno !== 0) return;
      const isLeaving = mirror.removingLegs.some((leg) => leg.name === name);
      this.adding.delete(name);
      if (this.findRecordedLeg(name) === undefined && !isLeaving && !this.removed.has(name)) {
        this.failCheck(`${name} was added, not on record`);
      }
    });
  }

  private fail(): void {
    const leg = this.pickLeg(() => true);
    if (leg === null || leg.isRemoving) return;
    const { sim } = this;
    sim.log(() => `fail ${leg.name}`);
    const isAccepted = failLeg(sim.daemon.mirror, leg, (errno) => {
      if (errno !== 0 || leg.isActive) return;
      const state = this.findRecordedLeg(leg.name)?.state;
      if (state === 'in-sync') this.failCheck(`${leg.name} was failed, a restart would believe it`);
    });
    if (!isAccepted) sim.log(() => `fail ${leg.name}: refused`);
  }

  private remove(): void {
    const leg = this.pickLeg((candidate) => !candidate.isRemoving);
    if (leg === null) return;
    const { sim } = this;
    sim.log(() => `remove ${leg.name}`);
    this.removed.add(leg.name);
    const isAccepted = removeLeg(sim.daemon.mirror, leg, (errno) => {
      sim.log(() => `remove ${leg.name}: errno ${errno}`);
      if (errno !== 0 || this.findRecordedLeg(leg.name) === undefined) return;
      this.failCheck(`${leg.name} was removed, a restart would find it`);
    });
    if (!isAccepted) sim.log(() => `remove ${leg.name}: refused`);
  }

  /** As an operator does, or the daemon itself when the device of a leg answers. */
  reAdd(): void {
    // A remote leg is more than its disk: NetworkFaults opens it again.
    const leg = this.pickLeg((candidate) => this.canReopen(candidate) && !this.isRemote(candidate));
    if (leg === null) return;
    const { sim, prng } = this;
    const disk = this.getDisk(leg);
    // Too short to be one: the daemon says so.
    if (disk.isTruncated || validateLegDevice(sim.daemon.mirror, disk, leg.startSector) !== null)
      return;
    detachDevice(leg);
    if (disk.isOpen) disk.close();
    let isUnchanged = !prng.ratio(1, 8);
    if (!isUnchanged) {
      disk.overwrite(FOREIGN_TAG, false);
      sim.hasLostLineage = true;
    }
    disk.open(sim.daemon.loop, false);
    if (sim.native !== null) {
      // Nobody tells us: what it carries does.
      if (isUnchanged && prng.ratio(1, 8)) sim.native.rollBack(getDiskIndex(leg.name), prng);
      const reason = sim.daemon.mirror.checkReturningLeg(
        leg,
        sim.native.readMetadata(getDiskIndex(leg.name)),
      );
      if (reason === null && !isUnchanged)
        this.failCheck(`${leg.name} was overwritten, and passes for the same`);
      if (reason !== null) sim.log(() => `${leg.name} may hold anything: ${reason}`);
      isUnchanged = reason === null;
    }
    sim.present = sim.present.map((isPresent, i) => isPresent || i === getDiskIndex(leg.name));
    sim.log(() => `re-add ${leg.name}, lacks ${leg.outOfSync.count}, same ${String(isUnchanged)}`);
    sim.attached.add(leg.name);
    this.reAddCount += 1;
    const reAddSerial = this.reAddCount;
    reAddLeg(sim.daemon.mirror, leg, disk, isUnchanged, (errno) => {
      if (errno !== 0 || !leg.isActive || reAddSerial !== this.reAddCount) return;
      const state = this.findRecordedLeg(leg.name)?.state;
      if (state === 'failed') this.failCheck(`${leg.name} was added again, not on record`);
    });
  }

  /**
   * As the daemon does: idle, and it is on record that it is out. Until then a restart would believe
   * it, and what a failed flush has lost shows when it is opened again.
   */
  private canReopen(leg: Leg): boolean {
    const isInactive = !leg.isActive && !leg.isRemoving && leg.inFlight === 0;
    return isInactive && this.findRecordedLeg(leg.name)?.state !== 'in-sync';
  }

  /** A removal is done: the disk is somebody else's. */
  private onLegRemoved(name: string): void {
    this.sim.log(() => `${name} is given back`);
    if (this.findRecordedLeg(name) !== undefined)
      this.failCheck(`${name} was given back, but is on record`);
    const disk = at(this.sim.disks, getDiskIndex(name));
    if (disk.isOpen) disk.close();
    disk.overwrite(FOREIGN_TAG + getDiskIndex(name), true);
    // A leg that was not there could not be wiped, nor one that does not take what is written there.
    const isFaulty = this.sim.options.metaFaultEvery > 0 && disk.lastFaultStep >= 0;
    const wasAttached = this.sim.attached.has(name);
    if (
      wasAttached &&
      !isFaulty &&
      this.sim.native?.readMetadata(getDiskIndex(name)).kind === 'superblock'
    ) {
      this.failCheck(`${name} was given back, and calls itself a leg`);
    }
  }

  /** A leg that is replaced leaves when the new one is in sync for certain, not before. */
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
        this.failCheck(`${replaced.path} left before ${replacement.path} was in sync`);
    }
  }

  private failCheck(message: string): never {
    throw new SimFailure('legs', message);
  }

  private findRecordedLeg(name: string): RecordedLeg | undefined {
    return this.sim.durable.getRecordedLegs().find(({ path }) => path === name);
  }

  /** Neither a leg nor on its way out, by what is and by what a restart would find. */
  private isUnused(disk: SimDisk): boolean {
    const { mirror } = this.sim.daemon;
    const isLeg = [...mirror.legs, ...mirror.removingLegs].some(({ name }) => name === disk.name);
    return !isLeg && this.findRecordedLeg(disk.name) === undefined;
  }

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
