/*
 * Creates the io_uring instance of an I/O thread with the best flags that the running kernel
 * supports. ring.ts maps and uses the ring.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import {
  IORING_FEAT,
  PARAMS,
  IORING_REGISTER_IOWQ_MAX_WORKERS,
  IORING_SETUP,
} from '../../host/data-path/abi.ts';
import { close, ioUringRegister, ioUringSetup } from '../../host/data-path/syscall.ts';

/**
 * The kind of legs that a ring is tuned for: local files and disks, or remote NBD exports. Either
 * profile works for both kinds.
 */
export type RingProfile = 'local' | 'remote';

const COMMON_SETUP_FLAGS =
  IORING_SETUP.SINGLE_ISSUER | IORING_SETUP.TASKRUN_FLAG | IORING_SETUP.SUBMIT_ALL;

/**
 * The setup flags to try for each profile, best first. A kernel rejects unknown flags with EINVAL.
 */
const SETUP_CHOICES: Readonly<Record<RingProfile, readonly number[]>> = {
  local: [
    COMMON_SETUP_FLAGS | IORING_SETUP.DEFER_TASKRUN,
    IORING_SETUP.COOP_TASKRUN | IORING_SETUP.SUBMIT_ALL,
    0,
  ],
  // Without DEFER_TASKRUN, any system call delivers completions. That includes the sched_yield(2)
  // that the event loop calls while busy-polling, to let NBD servers on the same CPU run.
  remote: [
    COMMON_SETUP_FLAGS | IORING_SETUP.COOP_TASKRUN,
    IORING_SETUP.COOP_TASKRUN | IORING_SETUP.SUBMIT_ALL,
    0,
  ],
};

/**
 * The submission queue size of an I/O thread. The completion queue is eight times as large, and
 * both count as locked memory.
 */
export const SQ_ENTRIES = 1024;

/** Thrown when io_uring_setup(2) fails. */
export class RingSetupError extends Error {
  override readonly name = 'RingSetupError';
  readonly errno: number;

  constructor(errno: number) {
    super(`io_uring_setup failed with errno ${String(errno)}`);
    this.errno = errno;
  }
}

/** Thrown when the kernel supports io_uring but not one of the required features. */
export class MissingFeatureError extends Error {
  override readonly name = 'MissingFeatureError';
  readonly feature: string;

  constructor(feature: string) {
    super(`this kernel's io_uring does not support ${feature}`);
    this.feature = feature;
  }
}

/** The features that an I/O thread requires. EXT_ARG is the newest (Linux 5.11). */
const REQUIRED_FEATURES = {
  SINGLE_MMAP: IORING_FEAT.SINGLE_MMAP,
  NODROP: IORING_FEAT.NODROP,
  FAST_POLL: IORING_FEAT.FAST_POLL,
  EXT_ARG: IORING_FEAT.EXT_ARG,
} as const;

/**
 * Creates a ring with the first flags of the profile that the kernel accepts, and returns its
 * descriptor and those flags. The kernel fills in `params`, a struct io_uring_params.
 * @throws RingSetupError if io_uring_setup(2) fails.
 * @throws MissingFeatureError if a required feature is missing.
 */
export function setupRing(
  entries: number,
  params: Uint8Array,
  profile: RingProfile,
): { fd: number; flags: number } {
  const view = new DataView(params.buffer);
  let result = 0;
  for (const flags of SETUP_CHOICES[profile]) {
    params.fill(0);
    view.setUint32(PARAMS.flags, flags | IORING_SETUP.CQSIZE | IORING_SETUP.CLAMP, true);
    view.setUint32(PARAMS.cqEntries, entries * 8, true);
    result = ioUringSetup(entries, params);
    if (result >= 0) {
      const features = view.getUint32(PARAMS.features, true);
      const missing = Object.entries(REQUIRED_FEATURES).find(([, bit]) => (features & bit) === 0);
      if (missing === undefined) return { fd: result, flags };
      close(result);
      throw new MissingFeatureError(missing[0]);
    }
    if (result !== -ERRNO.EINVAL) break;
  }
  throw new RingSetupError(-result);
}

const MIN_WORKERS = 8;
/** The limit falls only after this many submissions, so that a changing load needs few system calls. */
const SUBMISSIONS_PER_PERIOD = 64;

/**
 * Keeps the limit on a ring's kernel workers above the number of its disk operations in flight, and at
 * most twice their recent peak. kernel-workers.ts gives the reason.
 */
export class WorkerLimit {
  private readonly fd: number;
  private readonly argument = new Uint32Array(2);
  private limit = 0;
  private peak = 0;
  private submissions = 0;

  constructor(fd: number) {
    this.fd = fd;
  }

  /** Adjusts the limit. Call this before each submission, and include the new operations in the count. */
  update(diskOpsInFlight: number): void {
    this.peak = Math.max(this.peak, diskOpsInFlight);
    this.submissions += 1;
    if (this.peak < this.limit && this.submissions < SUBMISSIONS_PER_PERIOD) return;
    const limit = Math.max(MIN_WORKERS, 1 << (32 - Math.clz32(this.peak)));
    this.peak = diskOpsInFlight;
    this.submissions = 0;
    if (limit === this.limit) return;
    this.limit = limit;
    // The kernel overwrites both values with the previous limits.
    this.argument[0] = limit;
    this.argument[1] = 0;
    // Kernels before 5.15 reject this call and keep their default limit.
    ioUringRegister(this.fd, IORING_REGISTER_IOWQ_MAX_WORKERS, this.argument);
  }
}
