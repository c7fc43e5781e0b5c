/*
 * Tells the simulator's checkers and scenarios what a restarted daemon would find in the metadata.
 * Legs are identified by their index in `sim.disks`.
 */

import { at } from '../util/at.ts';
import type { LegState } from '../../../core/mirror/legs/leg.ts';
import { listInSyncDisks } from '../devices/formatted-legs.ts';
import type { Simulation } from '../harness/simulation.ts';

/** The path and state of a leg as a restart would find them. */
export interface RecordedLeg {
  readonly path: string;
  readonly state: LegState;
}

/**
 * A view of the mirror's persistent state. The view predicts what a startup with all disks would
 * conclude from them (an "assembly"). A leg is "trusted" if a restart could treat it as in sync.
 */
export class DurableState {
  private readonly sim: Simulation;

  constructor(sim: Simulation) {
    this.sim = sim;
  }

  /** Returns the legs that a restart would find, or an empty list if assembly would be refused. */
  getRecordedLegs(): readonly RecordedLeg[] {
    const assembly = this.sim.native.planAssembly(this.sim.disks.map((_, i) => i));
    if (assembly.kind === 'refused') return [];
    return assembly.legs.map(({ entry, input, state }) => ({
      path: input === null ? entry.name : at(this.sim.disks, input).name,
      state: state === 'in-sync' ? 'in-sync' : entry.state,
    }));
  }

  /** Returns true if the metadata records a clean shutdown, with all in-sync legs identical. */
  isClean(): boolean {
    const assembly = this.sim.native.planAssembly(this.sim.disks.map((_, i) => i));
    return assembly.kind === 'assembled' && assembly.isClean;
  }

  /**
   * Returns the legs that a restart could treat as in-sync, according to metadata that is durable
   * or is being written.
   */
  getTrustedLegs(): readonly number[] {
    return this.sim.native.getTrustedLegs();
  }

  /**
   * Returns the legs that a restart would treat as in-sync both with and without a power cut. This
   * excludes a leg that has just become in-sync, if a power cut could undo that change.
   */
  getSafelyInSyncLegs(): readonly number[] {
    const all = this.sim.disks.map((_, i) => i);
    const { native } = this.sim;
    const afterPowerCut = listInSyncDisks(native.planAssembly(all, true), all);
    return listInSyncDisks(native.planAssembly(all), all).filter((i) => afterPowerCut.includes(i));
  }

  /**
   * Asks the next assembly to re-add the leg. If the leg is stale at that time, it starts to
   * resync.
   */
  requestReAdd(leg: number): void {
    this.sim.native.reAddRequests.add(leg);
  }

  /**
   * Returns true if the NBD server of a trusted leg has lost its write cache without the daemon
   * noticing. If the daemon dies now, the next daemon trusts that leg, so unflushed writes may be
   * lost as if all legs had lost power.
   */
  hasUndetectedLoss(): boolean {
    const trusted = this.getTrustedLegs();
    return this.sim.remoteSites.some(
      (site, disk) => site?.hasLostCache === true && trusted.includes(disk),
    );
  }
}
