import { ERRNO } from '../../../core/base/errno.ts';
import type { Prng } from '../../../core/base/prng.ts';
import { at } from '../util/at.ts';
import type { SimDisk } from '../devices/disk.ts';
import type { FaultKind } from './disk-faults.ts';
import type { SimOptions } from '../harness/options.ts';
import type { Simulation } from '../harness/simulation.ts';

/** Read errors a leg may give in one life before the core puts it out. */
const MAX_READ_ERRORS = 15;

/**
 * Plants faults such that one good copy of every sector is left (but for the broken atlas). So any
 * wrong byte and any error a client sees is ours.
 */
export class FaultAtlas {
  private readonly options: SimOptions;
  private readonly disks: readonly SimDisk[];
  private readonly prng: Prng;
  private readFaultBudget = MAX_READ_ERRORS;

  constructor(options: SimOptions, disks: readonly SimDisk[], prng: Prng) {
    this.options = options;
    this.disks = disks;
    this.prng = prng;
  }

  /** May this leg be failed by hand, or be absent at a start? */
  isExpendable(leg: number): boolean {
    const { atlas, anchor } = this.options;
    return atlas === 'broken' || ((atlas === 'anchor' || atlas === 'calm') && leg !== anchor);
  }

  /** A leg does not answer any more, or does again. What it was, for the trace. */
  toggleStall(prng: Prng): string {
    const leg = prng.below(this.disks.length);
    if (!this.isExpendable(leg)) return 'nothing';
    const { faults } = at(this.disks, leg);
    faults.stallUs = faults.stallUs > 0 ? 0 : prng.pick([100, 300, 1000]) * 1_000_000;
    return faults.stallUs > 0 ? `leg ${leg} is stuck` : `leg ${leg} answers again`;
  }

  /** What was planted, for the trace. */
  injectFault(sim: Simulation): string {
    const leg = this.prng.below(this.disks.length);
    const disk = at(this.disks, leg);
    switch (this.options.atlas) {
      case 'calm':
        return 'nothing';
      case 'latent':
        return this.injectReadFault(sim, leg);
      case 'anchor':
        return leg === this.options.anchor ? 'nothing' : this.injectAnyFault(disk);
      case 'broken':
        return this.injectAnyFault(disk);
    }
  }

  private injectAnyFault(disk: SimDisk): string {
    const { prng } = this;
    const kind = prng.pick(['read', 'read', 'latent', 'write', 'flush', 'zeroes', 'slow'] as const);
    const { first, last } = this.pickRange();
    if (kind === 'slow') {
      disk.faults.latencyFactor = prng.pick([1, 10, 100]);
    } else if (kind === 'latent') {
      disk.faults.addBadBlocks(first, last);
    } else {
      const errno = this.pickErrno(kind);
      const remaining = prng.pick([1, 1, 2, 5, Infinity]);
      disk.faults.add({ kind, first, last, errno, remaining });
    }
    return `${kind} on ${disk.name} ${first}..${last}`;
  }

  private pickErrno(kind: FaultKind): number {
    if (kind === 'zeroes') return ERRNO.EOPNOTSUPP;
    return kind === 'write' && this.prng.ratio(1, 3) ? ERRNO.ENOSPC : ERRNO.EIO;
  }

  /** A read fault, only where another member can read the sectors. */
  private injectReadFault(sim: Simulation, leg: number): string {
    const { first, last } = this.pickRange();
    const oldestCall = sim.getOldestSubmitStep();
    // A leg that has just failed a read may be asked no more by it: it covers nothing yet.
    const isPastLastFault = this.disks.every((disk) => disk.lastFaultStep < oldestCall);
    if (!isPastLastFault || this.readFaultBudget === 0) return 'nothing';
    const others = this.listOtherInSyncLegs(sim, leg);
    if (!this.isReadableOnAny(others, first, last)) return 'nothing';
    for (const other of others) sim.redundantLegs.add(other);
    this.readFaultBudget -= 1;
    const { faults } = at(this.disks, leg);
    if (this.prng.ratio(1, 2)) {
      faults.addBadBlocks(first, last);
      return `latent on ${leg} ${first}..${last}`;
    }
    const remaining = this.prng.between(1, 2);
    faults.add({ kind: 'read', first, last, errno: ERRNO.EIO, remaining });
    return `read on ${leg} ${first}..${last}`;
  }

  /** Other members, which any restart from now on takes for members too. */
  private listOtherInSyncLegs(sim: Simulation, leg: number): readonly number[] {
    const { legs } = sim.daemon.mirror;
    return sim.durable
      .getSafelyInSyncLegs()
      .filter((other) => other !== leg && at(legs, other).state === 'in-sync');
  }

  /** Each block of the set that the range touches can be read as a whole from one of these disks. */
  private isReadableOnAny(disks: readonly number[], first: number, last: number): boolean {
    const blockSectors = Math.max(...this.options.blockSizes) / 512;
    for (let start = first - (first % blockSectors); start <= last; start += blockSectors) {
      if (!disks.some((disk) => !at(this.disks, disk).faults.isUnreadable(start, blockSectors)))
        return false;
    }
    return true;
  }

  /** Disk sectors; long ones now and then. */
  private pickRange(): { first: number; last: number } {
    const { dataOffset, sectors } = this.options;
    const start = this.prng.below(sectors);
    const length = this.prng.pick([1, 1, 8, sectors]);
    const first = dataOffset + start;
    return { first, last: Math.min(dataOffset + sectors, first + length) - 1 };
  }
}
