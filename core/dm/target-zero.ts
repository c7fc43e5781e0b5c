// The device-mapper `zero` target, a block device equivalent of /dev/zero.

import { assert } from '../base/assert.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import { DEFAULT_LIMITS } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import { REQ_OP } from '../block/op.ts';
import { EXTENT_FLAG, type Extent } from '../block/extent.ts';
import { TableError } from './target.ts';
import type { Target, TargetType } from './target.ts';

/**
 * The `zero` target takes no arguments. Reads return zeros, and writes succeed but are discarded.
 */
export const zeroTargetType: TargetType = {
  name: 'zero',
  version: [1, 2, 0],
  parse(_startSector, _sectors, args) {
    if (args.length > 0) {
      throw new TableError(`the zero target takes no arguments, got ${args.length}`);
    }
    return {
      type: zeroTargetType,
      devices: [],
      build: (_devices, environment) => new ZeroTarget(environment.loop),
    };
  },
};

class ZeroTarget implements Target {
  readonly type = zeroTargetType;
  readonly limits = DEFAULT_LIMITS;
  private readonly loop: Loop;

  constructor(loop: Loop) {
    this.loop = loop;
  }

  map(bio: Bio): void {
    if (bio.op === REQ_OP.READ) zeroMemory(bio);
    bio.error = 0;
    this.loop.defer(bio);
  }

  /** Reports the whole range as a hole that reads as zeros. */
  getAllocation(_sector: number, sectors: number, extent: Extent): void {
    extent.set(sectors, EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO);
  }

  table(): string {
    return '';
  }

  status(): string {
    return '';
  }
}

/**
 * Zeroes the first `bio.sectors` sectors of the bio's memory. The vectors may describe more memory
 * than that.
 */
function zeroMemory(bio: Bio): void {
  let restBytes = bio.sectors * SECTOR_SIZE;
  for (let i = 0; i < bio.vecCount && restBytes > 0; i += 1) {
    const vec = bio.vecs[i];
    assert(vec !== undefined, 'the vector count of a bio exceeds its vectors');
    const length = restBytes < vec.length ? restBytes : vec.length;
    vec.page.fill(0, vec.offset, vec.offset + length);
    restBytes -= length;
  }
}
