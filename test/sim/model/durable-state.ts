import { at } from '../util/at.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import type { LegState } from '../../../core/mirror/legs/leg.ts';
import { listInSyncDisks } from '../devices/native-legs.ts';
import type { Simulation } from '../harness/simulation.ts';

/** A leg as a restart would find it. */
export interface RecordedLeg {
  readonly path: string;
  readonly state: LegState;
}

/** What a restart would find of the set: by the record, or with the native log by the legs. */
export class DurableState {
  private readonly sim: Simulation;

  constructor(sim: Simulation) {
    this.sim = sim;
  }

  /** Legs that a restart would find, and how they would stand. */
  getRecordedLegs(): readonly RecordedLeg[] {
    if (this.sim.native === null) {
      return this.sim.stateFile.superblock.legs.map(({ name, state }) => ({ path: name, state }));
    }
    const assembly = this.sim.native.planAssembly(this.sim.disks.map((_, i) => i));
    if (assembly.kind === 'refused') return [];
    return assembly.legs.map(({ entry, input, state }) => ({
      path: input === null ? entry.name : at(this.sim.disks, input).name,
      state: state === 'in-sync' ? 'in-sync' : entry.state,
    }));
  }

  /** By what is durable the set was stopped with all members equal. */
  isClean(): boolean {
    if (this.sim.native === null) return this.sim.stateFile.superblock.clean;
    const assembly = this.sim.native.planAssembly(this.sim.disks.map((_, i) => i));
    return assembly.kind === 'assembled' && assembly.isClean;
  }

  /** Legs that a restart would believe, by what is durable now or may be in a moment. */
  getTrustedLegs(): readonly number[] {
    if (this.sim.native !== null) return this.sim.native.getTrustedLegs();
    const { superblock, pendingUpdate } = this.sim.stateFile;
    const inSyncEntries = [...superblock.legs, ...(pendingUpdate?.legs ?? [])].filter(
      ({ state }) => state === 'in-sync',
    );
    const names = inSyncEntries.map((leg) => getDiskIndex('name' in leg ? leg.name : leg.path));
    return this.sim.disks.flatMap((_, i) => (names.includes(i) ? [i] : []));
  }

  /** Legs that every restart from now on takes for members; a crash may still undo who has just joined. */
  getSafelyInSyncLegs(): readonly number[] {
    const all = this.sim.disks.map((_, i) => i);
    const { native } = this.sim;
    if (native === null) return all;
    const afterPowerCut = listInSyncDisks(native.planAssembly(all, true), all);
    return listInSyncDisks(native.planAssembly(all), all).filter((i) => afterPowerCut.includes(i));
  }

  /** An operator adds a leg again that is out: it has to be filled from the start. */
  requestReAdd(leg: number): void {
    (this.sim.native ?? this.sim.stateFile).reAddRequests.add(leg);
  }

  /**
   * A server lost power and the daemon died before it could know: the next one believes the leg, and what
   * no flush had covered may be gone, as if all had lost power.
   */
  hasUndetectedLoss(): boolean {
    const trusted = this.getTrustedLegs();
    return this.sim.remoteSites.some(
      (site, disk) => site?.hasLostCache === true && trusted.includes(disk),
    );
  }
}
