import type { Prng } from '../../../core/base/prng.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { FaultAtlas } from './atlas.ts';
import { at } from '../util/at.ts';
import { SimFailure } from '../harness/failure.ts';
import type { Simulation } from '../harness/simulation.ts';

/**
 * Devices of legs that become shorter while they serve, and as long as before later on: what was behind the cut
 * is not there any more. As long as a restart would believe the leg it stays cut, since nobody could know: the
 * first request behind the cut is answered ENXIO, and puts the leg out for good, lacking everything.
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

  injectFault(): void {
    const { sim, prng } = this;
    const leg = prng.below(sim.disks.length);
    if (!this.atlas.isExpendable(leg)) return;
    const disk = at(sim.disks, leg);
    if (disk.isTruncated) {
      this.restoreSize(leg);
      return;
    }
    // One that is out is nobody's to watch: what it holds when it is back is not the daemon's to know.
    if (!sim.durable.getTrustedLegs().includes(leg) || !disk.isOpen) return;
    const truncatedAt = sim.options.dataOffset + prng.below(sim.options.sectors);
    disk.faults.truncatedAt = truncatedAt;
    sim.log(() => `leg ${leg} is cut at ${truncatedAt}`);
  }

  /** Faults have stopped: what is cut is noticed by a write that goes to all of them. */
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
      throw new SimFailure('legs', `leg ${truncatedLeg} is too short, and called in sync`);
    for (const [leg, { isTruncated }] of sim.disks.entries())
      if (isTruncated) this.restoreSize(leg);
  }

  private restoreSize(leg: number): void {
    const { sim } = this;
    const disk = at(sim.disks, leg);
    if (
      sim.durable.getTrustedLegs().includes(leg) ||
      !disk.faults.hasReportedTruncation ||
      disk.inFlight > 0
    )
      return;
    sim.log(() => `leg ${leg} is as long as before`);
    disk.restoreSize();
  }
}
