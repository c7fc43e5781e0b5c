/*
 * Chooses the fallocate(2) calls that implement a DISCARD or WRITE_ZEROES bio, for both engines.
 * Filesystems support different modes, so each operation has a list of alternatives, and
 * unsupported modes are remembered per file.
 */

import { assert } from '../../../core/base/assert.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { QueueLimits } from '../../../core/block/limits.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { FALLOC_FL } from '../os/syscalls.ts';

/** Zeroes a range and frees its space. */
const PUNCH_HOLE = FALLOC_FL.PUNCH_HOLE | FALLOC_FL.KEEP_SIZE;
/** Zeroes a range and keeps its space allocated. */
const ZERO_RANGE = FALLOC_FL.ZERO_RANGE | FALLOC_FL.KEEP_SIZE;
const ALLOCATE = FALLOC_FL.ALLOCATE;

/** The modes of consecutive fallocate calls, all of which must succeed. */
type ModeSequence = readonly number[];

/**
 * The alternatives for each operation, best first. Each one leaves a range that reads as zeros.
 * UNMAP and NOUNMAP are WRITE_ZEROES with and without permission to free the space.
 */
const MODE_SEQUENCES = {
  DISCARD: [[PUNCH_HOLE]],
  UNMAP: [[PUNCH_HOLE], [ZERO_RANGE]],
  /**
   * Some filesystems can punch holes but not zero ranges (`shmem_fallocate`, `nfs42_fallocate`). The hole
   * is then reallocated.
   */
  NOUNMAP: [[ZERO_RANGE], [PUNCH_HOLE, ALLOCATE]],
} as const satisfies Readonly<Record<string, readonly ModeSequence[]>>;

/**
 * The fallocate modes that a file has rejected as unsupported, so that later requests do not try
 * them.
 */
export class UnsupportedFallocModes {
  private readonly modes = new Set<number>();
  private readonly isSupported = (mode: number): boolean => !this.modes.has(mode);
  private readonly allows = (sequence: ModeSequence): boolean => sequence.every(this.isSupported);

  /** Starts with the modes that `limits` already rule out. */
  constructor({ isDisk, slowZeroes, maxDiscardSectors, maxWriteZeroesSectors }: QueueLimits) {
    const canPunch = isDisk === true ? slowZeroes !== true : maxDiscardSectors > 0;
    if (!canPunch) this.add(PUNCH_HOLE);
    if (maxWriteZeroesSectors === 0) this.modes.add(PUNCH_HOLE).add(ZERO_RANGE);
  }

  add(mode: number): void {
    this.modes.add(mode);
  }

  /** Returns the first sequence without an unsupported mode. */
  findAllowed(sequences: readonly ModeSequence[]): ModeSequence | undefined {
    return sequences.find(this.allows);
  }

  get canPunch(): boolean {
    return this.isSupported(PUNCH_HOLE);
  }

  get canZero(): boolean {
    return MODE_SEQUENCES.UNMAP.some(this.allows);
  }
}

/**
 * The result of `ZeroPlan.begin` and `ZeroPlan.next` that asks for an fallocate call with the
 * plan's `mode`.
 */
export const ZERO_CONTINUE = -1;

/**
 * Steps through the fallocate calls that zero the range of one bio. The caller makes each call with
 * `mode` and passes the result to `next`.
 */
export class ZeroPlan {
  mode = 0;
  private sequences: readonly ModeSequence[] = [];
  private sequence: ModeSequence = [];
  private step = 0;

  /**
   * Selects the first call for the bio and returns ZERO_CONTINUE. Returns EOPNOTSUPP if no
   * alternative is supported, in which case the sender of a WRITE_ZEROES has to write the zeros
   * itself.
   */
  begin(bio: Bio, unsupported: UnsupportedFallocModes): number {
    this.sequences = selectSequences(bio);
    return this.selectSequence(unsupported);
  }

  /**
   * Advances the plan after a call returned `errno`. Returns ZERO_CONTINUE, or the final errno (0
   * for success). After EOPNOTSUPP or ENOSYS, the mode is added to `unsupported` and the plan switches to the
   * next alternative, or ends with EOPNOTSUPP if none is left.
   */
  next(errno: number, unsupported: UnsupportedFallocModes): number {
    assert(this.step < this.sequence.length, 'the zeroing plan has no steps left');
    switch (errno) {
      case ERRNO.OK:
        this.step += 1;
        if (this.step === this.sequence.length) return ERRNO.OK;
        this.mode = this.sequence[this.step] ?? ALLOCATE;
        return ZERO_CONTINUE;
      case ERRNO.EOPNOTSUPP:
      case ERRNO.ENOSYS:
        unsupported.add(this.mode);
        return this.selectSequence(unsupported);
      default:
        return errno;
    }
  }

  private selectSequence(unsupported: UnsupportedFallocModes): number {
    const sequence = unsupported.findAllowed(this.sequences);
    const mode = sequence?.[0];
    if (sequence === undefined || mode === undefined) return ERRNO.EOPNOTSUPP;
    this.sequence = sequence;
    this.step = 0;
    this.mode = mode;
    return ZERO_CONTINUE;
  }
}

/**
 * The mode that open-file.ts tries beyond the end of a file, to learn whether the filesystem can
 * punch holes.
 */
export const PROBE_MODE = PUNCH_HOLE;

function selectSequences(bio: Bio): readonly ModeSequence[] {
  if (bio.op === REQ_OP.DISCARD) return MODE_SEQUENCES.DISCARD;
  assert(bio.op === REQ_OP.WRITE_ZEROES, 'only DISCARD and WRITE_ZEROES make zeros');
  return (bio.flags & REQ_FLAG.NOUNMAP) === 0 ? MODE_SEQUENCES.UNMAP : MODE_SEQUENCES.NOUNMAP;
}
