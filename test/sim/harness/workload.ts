// Generates the random client requests of a simulator run.

import type { Prng } from '../../support/util/prng.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { SimOptions } from './options.ts';

/** A client request without its data. */
export interface OpSpec {
  readonly op: ReqOp;
  readonly flags: number;
  readonly sector: number;
  readonly sectors: number;
}

/**
 * A stream of random client requests, aligned to the largest block size of any disk, or only to
 * sectors if the NBD clients are configured as unaligned. `options.hotPercent` of the requests
 * start in the first four blocks, so that requests overlap.
 */
export class Workload {
  private readonly options: SimOptions;
  private readonly prng: Prng;
  private readonly blockSectors: number;

  constructor(options: SimOptions, prng: Prng) {
    this.options = options;
    this.prng = prng;
    const isUnaligned = options.clients?.isUnaligned === true;
    this.blockSectors = isUnaligned ? 1 : Math.max(...options.blockSizes) / 512;
  }

  /** Returns a random request, with the operation chosen according to `options.weights`. */
  next(): OpSpec {
    const { weights, fuaPercent } = this.options;
    const { prng } = this;
    let roll = prng.below(
      weights.read + weights.write + weights.zeroes + weights.discard + weights.flush,
    );
    roll -= weights.flush;
    if (roll < 0) return { op: REQ_OP.FLUSH, flags: 0, sector: 0, sectors: 0 };
    const range = this.pickRange();
    roll -= weights.read;
    if (roll < 0) return { op: REQ_OP.READ, flags: 0, ...range };
    const flags = prng.below(100) < fuaPercent ? REQ_FLAG.FUA : REQ_FLAG.NONE;
    roll -= weights.write;
    if (roll < 0) return { op: REQ_OP.WRITE, flags, ...range };
    roll -= weights.zeroes;
    return { op: roll < 0 ? REQ_OP.WRITE_ZEROES : REQ_OP.DISCARD, flags, ...range };
  }

  /**
   * Returns a one-block write to the first region. Such writes test that client I/O cannot starve a
   * resync (invariant I9).
   */
  hotWrite(): OpSpec {
    const { regionSectors, sectors } = this.options;
    const blocks = Math.min(regionSectors, sectors) / this.blockSectors;
    const sector = this.prng.below(blocks) * this.blockSectors;
    return { op: REQ_OP.WRITE, flags: 0, sector, sectors: this.blockSectors };
  }

  /**
   * Returns a random aligned range within the mirror, of at most `options.maxOpSectors`. At least a
   * third of the ranges are a single block.
   */
  private pickRange(): { sector: number; sectors: number } {
    const { sectors, maxOpSectors, hotPercent } = this.options;
    const { prng, blockSectors } = this;
    const blocks = sectors / blockSectors;
    const maxBlocks = Math.max(1, Math.min(blocks, maxOpSectors / blockSectors));
    const count = prng.ratio(1, 3) ? 1 : prng.between(1, maxBlocks);
    const isHot = prng.below(100) < hotPercent;
    const first = isHot ? Math.min(prng.below(4), blocks - 1) : prng.below(blocks);
    const length = Math.min(count, blocks - first);
    return { sector: first * blockSectors, sectors: length * blockSectors };
  }
}
