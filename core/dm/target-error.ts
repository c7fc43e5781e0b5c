// The device-mapper `error` target, which fails all I/O to its range of sectors.

import { ERRNO } from '../base/errno.ts';
import type { Bio } from '../block/bio.ts';
import { DEFAULT_LIMITS } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import { REQ_OP } from '../block/op.ts';
import { TableError } from './target.ts';
import type { Target, TargetType } from './target.ts';

/**
 * The `error` target takes no arguments. Every operation fails with EIO except FLUSH, which
 * succeeds because the target holds no data that could be lost. The kernel likewise sends no
 * flushes to this target.
 */
export const errorTargetType: TargetType = {
  name: 'error',
  version: [1, 6, 0],
  parse(_startSector, _sectors, args) {
    if (args.length > 0) {
      throw new TableError(`the error target takes no arguments, got ${args.length}`);
    }
    return {
      type: errorTargetType,
      devices: [],
      build: (_devices, environment) => new ErrorTarget(environment.loop),
    };
  },
};

class ErrorTarget implements Target {
  readonly type = errorTargetType;
  /**
   * Advertises every operation, so that DISCARD and WRITE_ZEROES fail with EIO instead of
   * EOPNOTSUPP.
   */
  readonly limits = DEFAULT_LIMITS;
  private readonly loop: Loop;

  constructor(loop: Loop) {
    this.loop = loop;
  }

  map(bio: Bio): void {
    bio.error = bio.op === REQ_OP.FLUSH ? ERRNO.OK : ERRNO.EIO;
    this.loop.defer(bio);
  }

  table(): string {
    return '';
  }

  status(): string {
    return '';
  }
}
