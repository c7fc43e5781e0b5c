/*
 * The fault atlas decides where the simulator may inject disk faults, so that the checkers know
 * whether a correct mirror must survive them. `SimOptions.atlas` selects one of four modes:
 *
 * - `calm`: no faults.
 * - `anchor`: one leg, the anchor, has no faults, and the others may have any.
 * - `latent`: reads may fail on any leg, but every block remains readable on some in-sync leg.
 * - `broken`: any fault on any leg. Clients may then see errors, but never wrong data.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import type { Prng } from '../../support/util/prng.ts';
import { at } from '../util/at.ts';
import type { SimDisk } from '../devices/disk.ts';
import type { FaultKind } from './disk-faults.ts';
import type { SimOptions } from '../harness/options.ts';
import type { Simulation } from '../harness/simulation.ts';

/**
 * The number of read faults per run in `latent` mode. It is limited because the mirror ejects a leg
 * with too many read errors.
 */
const MAX_READ_ERRORS = 15;

/**
 * Injects disk faults. Except in `broken` mode, a good copy of every sector remains, so any client
 * error is a bug in the mirror.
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

  /**
   * Returns whether the leg may be failed manually, stalled, or missing at startup. This holds for
   * every leg in `broken` mode, for no leg in `latent` mode, and otherwise for every leg except
   * `options.anchor`.
   */
  isExpendable(leg: number): boolean {
    const { atlas, anchor } = this.options;
    return atlas === 'broken' || ((atlas === 'anchor' || atlas === 'calm') && leg !== anchor);
  }

  /**
   * Picks a random leg and makes it hang for minutes, or ends its stall. Returns a description for
   * the trace, which is `nothing` if the leg is not expendable.
   */
  toggleStall(prng: Prng): string {
    const leg = prng.below(this.disks.length);
    if (!this.isExpendable(leg)) return 'nothing';
    const { faults } = at(this.disks, leg);
    faults.stallUs = faults.stallUs > 0 ? 0 : prng.pick([100, 300, 1000]) * 1_000_000;
    return faults.stallUs > 0 ? `leg ${leg} is stuck` : `leg ${leg} responds again`;
  }

  /**
   * Injects a fault into a random leg if the mode allows it. Returns a description for the trace.
   */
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

  /**
   * Adds one random fault to the disk and returns a description. The fault is a temporary or
   * permanent error for one type of request, a range of bad blocks, or a new latency factor.
   */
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

  /**
   * Adds bad blocks or one or two read errors to the leg, and returns a description. Returns
   * `nothing` instead if no other in-sync leg can read the affected sectors, if `MAX_READ_ERRORS`
   * is reached, or if a request that an earlier fault may have hit is still in flight. Also adds
   * the other in-sync legs to `sim.redundantLegs`, which tells the checkers that the data now
   * depends on them.
   */
  private injectReadFault(sim: Simulation, leg: number): string {
    const { first, last } = this.pickRange();
    const oldestSubmitStep = sim.getOldestSubmitStep();
    // Inject no new fault while a request that an earlier fault may have hit is in flight. A read
    // never retries a leg on which it has already failed, so a second fault could leave the read
    // with no leg to try.
    const isPastLastFault = this.disks.every((disk) => disk.lastFaultStep < oldestSubmitStep);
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

  /** Returns the other legs that are in sync now and would also be after any restart. */
  private listOtherInSyncLegs(sim: Simulation, leg: number): readonly number[] {
    const { legs } = sim.daemon.mirror;
    return sim.durable
      .getSafelyInSyncLegs()
      .filter((other) => other !== leg && at(legs, other).state === 'in-sync');
  }

  /**
   * Returns whether every logical block of the mirror that overlaps the sector range is fully
   * readable on at least one of `disks`.
   */
  private isReadableOnAny(disks: readonly number[], first: number, last: number): boolean {
    const blockSectors = Math.max(...this.options.blockSizes) / 512;
    for (let start = first - (first % blockSectors); start <= last; start += blockSectors) {
      if (!disks.some((disk) => !at(this.disks, disk).faults.isUnreadable(start, blockSectors)))
        return false;
    }
    return true;
  }

  /**
   * Returns a random inclusive range of disk sectors in the data area. A quarter of the ranges
   * extend to its end.
   */
  private pickRange(): { first: number; last: number } {
    const { sectors } = this.options;
    const first = this.prng.below(sectors);
    const length = this.prng.pick([1, 1, 8, sectors]);
    return { first, last: Math.min(sectors, first + length) - 1 };
  }
}
