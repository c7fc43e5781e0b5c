import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import type { Bio } from '../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../core/block/op.ts';
import { FALLOC_FL } from '../os/syscalls.ts';

/** Zeros that give the space back. */
const PUNCH_HOLE = FALLOC_FL.PUNCH_HOLE | FALLOC_FL.KEEP_SIZE;
/** Zeros that keep the space. */
const ZERO_RANGE = FALLOC_FL.ZERO_RANGE | FALLOC_FL.KEEP_SIZE;
const ALLOCATE = FALLOC_FL.ALLOCATE;

/** Steps of fallocate that all must succeed. */
type ModeSequence = readonly number[];

/** What to try for each kind of bio, best first. Each ends with a range that reads back as zeros. */
const MODE_SEQUENCES = {
  DISCARD: [[PUNCH_HOLE]],
  UNMAP: [[PUNCH_HOLE], [ZERO_RANGE]],
  /** tmpfs, for one, can punch but not zero: there the hole is filled again. */
  NOUNMAP: [[ZERO_RANGE], [PUNCH_HOLE, ALLOCATE]],
} as const satisfies Readonly<Record<string, readonly ModeSequence[]>>;

/** A signal may interrupt fallocate any number of times; a bug must not become an endless loop. */
const MAX_INTERRUPTIONS = 100;

/** The modes a file has answered "not supported" to; asked once, remembered for all. */
export class UnsupportedFallocModes {
  private readonly modes = new Set<number>();

  add(mode: number): void {
    this.modes.add(mode);
  }

  /** Nothing works at all. */
  addAll(): void {
    this.modes.add(PUNCH_HOLE).add(ZERO_RANGE).add(ALLOCATE);
  }

  allows(sequence: ModeSequence): boolean {
    return sequence.every((mode) => !this.modes.has(mode));
  }

  get canPunch(): boolean {
    return this.allows(MODE_SEQUENCES.DISCARD[0]);
  }

  get canZero(): boolean {
    return MODE_SEQUENCES.UNMAP.some((sequence) => this.allows(sequence));
  }
}

/** `ZeroPlan.next`: call fallocate again, with the plan's `mode`. */
export const ZERO_CONTINUE = -1;

/**
 * The fallocate calls by which one bio's range becomes zeros. The caller makes the call with `mode`
 * and tells `next` how it went.
 */
export class ZeroPlan {
  mode = 0;
  private sequences: readonly ModeSequence[] = [];
  private sequence: ModeSequence = [];
  private step = 0;
  private interruptions = 0;

  /** ZERO_CONTINUE, or EOPNOTSUPP: the caller of the device writes zeros. */
  begin(bio: Bio, unsupported: UnsupportedFallocModes): number {
    this.interruptions = 0;
    this.sequences = selectSequences(bio);
    return this.selectSequence(unsupported);
  }

  /** After a call of fallocate that gave `errno`: ZERO_CONTINUE, or the errno of the whole. */
  next(errno: number, unsupported: UnsupportedFallocModes): number {
    assert(this.step < this.sequence.length, 'the zeroing plan has no steps left');
    switch (errno) {
      case ERRNO.OK:
        this.step += 1;
        if (this.step === this.sequence.length) return ERRNO.OK;
        this.mode = this.sequence[this.step] ?? ALLOCATE;
        return ZERO_CONTINUE;
      case ERRNO.EINTR:
      case ERRNO.EAGAIN:
        this.interruptions += 1;
        return this.interruptions <= MAX_INTERRUPTIONS ? ZERO_CONTINUE : errno;
      case ERRNO.EOPNOTSUPP:
      case ERRNO.ENOSYS:
        unsupported.add(this.mode);
        return this.selectSequence(unsupported);
      default:
        return errno;
    }
  }

  private selectSequence(unsupported: UnsupportedFallocModes): number {
    const sequence = this.sequences.find((candidate) => unsupported.allows(candidate));
    const mode = sequence?.[0];
    if (sequence === undefined || mode === undefined) return ERRNO.EOPNOTSUPP;
    this.sequence = sequence;
    this.step = 0;
    this.mode = mode;
    return ZERO_CONTINUE;
  }
}

/** For opening: does the file system punch at all? The caller asks past the end, where nothing is. */
export const PROBE_MODE = PUNCH_HOLE;

function selectSequences(bio: Bio): readonly ModeSequence[] {
  if (bio.op === REQ_OP.DISCARD) return MODE_SEQUENCES.DISCARD;
  assert(bio.op === REQ_OP.WRITE_ZEROES, 'only DISCARD and WRITE_ZEROES make zeros');
  return (bio.flags & REQ_FLAG.NOUNMAP) === 0 ? MODE_SEQUENCES.UNMAP : MODE_SEQUENCES.NOUNMAP;
}
