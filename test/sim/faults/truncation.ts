/*
 * Simulates leg devices that are truncated while the mirror uses them and are later extended to
 * their old size. A leg is "trusted" if the stored metadata lists it as in sync, so that a restart
 * would read from it.
 */

import type { Prng } from '../../support/util/prng.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { FaultAtlas } from './atlas.ts';
import { at } from '../util/at.ts';
import { SimFailure } from '../harness/failure.ts';
import type { Simulation } from '../harness/simulation.ts';
import { isAnchorOutOfSync } from '../checkers/i10-last-copy.ts';

/**
 * Truncates and restores "expendable" legs, which are those that the fault policy (`FaultAtlas`)
 * allows to fail. The data after the truncation point is lost.
 *
 * The first request that reaches past that point fails with SECTORS_MISSING, and the mirror must then eject
 * the leg and require a full resync. The size is restored only when the leg is no longer trusted.
 * Otherwise the lost range would read as zeros without an error, and the mirror could not detect
 * the loss.
 */
export class TruncationFaults {
  private readonly sim: Simulation;
  private readonly atlas: FaultAtlas;
  private readonly prng: Prng;

  constructor(sim: Simulation, atlas: FaultAtlas, prng: Prng) {
    this.sim = sim;
    this.atlas = atlas;
    this.prng = prng;
  }

  /**
   * Picks a random leg and truncates it, or tries to restore it if it is already truncated. Does
   * nothing if the leg is not expendable. Only a trusted leg whose disk is open is truncated.
   */
  injectFault(): void {
    const { sim, prng } = this;
    const leg = prng.below(sim.disks.length);
    if (!this.atlas.isExpendable(leg)) return;
    const disk = at(sim.disks, leg);
    if (disk.isTruncated) {
      this.restoreSize(leg);
      return;
    }
    // Truncate only a leg that is trusted and open. The mirror sends no I/O to an ejected leg, so
    // it could not notice a truncation there.
    if (!sim.durable.getTrustedLegs().includes(leg) || !disk.isOpen) return;
    // A crash can leave the anchor out of sync, and this leg may then be the last copy.
    const isAnchorRecorded = sim.durable.getSafelyInSyncLegs().includes(sim.options.anchor);
    if (isAnchorOutOfSync(sim) || !isAnchorRecorded) return;
    const truncatedAt = prng.below(sim.options.sectors);
    disk.faults.truncatedAt = truncatedAt;
    sim.log(() => `leg ${leg} is truncated at sector ${truncatedAt}`);
  }

  /**
   * Tries to restore the size of every truncated leg, at the end of a run. First writes the
   * mirror's last block, so that the mirror notices every truncated leg.
   * @throws SimFailure if a truncated leg is still recorded as in sync afterward.
   */
  finish(): void {
    const { sim } = this;
    if (!sim.disks.some(({ isTruncated }) => isTruncated)) return;
    sim.runUntilIdle();
    const sectors = sim.daemon.mirror.blockSectors;
    const sector = sim.options.sectors - sectors;
    sim.submit({ op: REQ_OP.WRITE, flags: REQ_FLAG.NONE, sector, sectors });
    sim.runUntilIdle();
    const truncatedLeg = sim.disks.findIndex(
      ({ isTruncated }, leg) => isTruncated && sim.durable.getTrustedLegs().includes(leg),
    );
    if (truncatedLeg >= 0)
      throw new SimFailure('legs', `leg ${truncatedLeg} is truncated, but recorded as in sync`);
    for (const [leg, { isTruncated }] of sim.disks.entries())
      if (isTruncated) this.restoreSize(leg);
  }

  /**
   * Restores the leg's size if the leg has reported SECTORS_MISSING, is idle, and is no longer recorded as in
   * sync.
   */
  private restoreSize(leg: number): void {
    const { sim } = this;
    const disk = at(sim.disks, leg);
    if (
      sim.durable.getTrustedLegs().includes(leg) ||
      !disk.faults.hasReportedTruncation ||
      disk.inFlight > 0
    )
      return;
    sim.log(() => `leg ${leg} has its original size again`);
    disk.restoreSize();
  }
}
