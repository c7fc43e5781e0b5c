import { IORING_FEAT, PARAMS, IORING_REGISTER_IOWQ_MAX_WORKERS, IORING_SETUP } from './abi.ts';
import { close, ioUringRegister, ioUringSetup } from './syscall.ts';

/** The kind of legs a ring is best for; it serves the other kind, too. */
export type RingProfile = 'local' | 'remote';

const COMMON_SETUP_FLAGS =
  IORING_SETUP.SINGLE_ISSUER | IORING_SETUP.TASKRUN_FLAG | IORING_SETUP.SUBMIT_ALL;

/** The ways to set a ring up, best first; a kernel that does not know a flag says EINVAL. */
const SETUP_CHOICES: Readonly<Record<RingProfile, readonly number[]>> = {
  local: [
    COMMON_SETUP_FLAGS | IORING_SETUP.DEFER_TASKRUN,
    IORING_SETUP.COOP_TASKRUN | IORING_SETUP.SUBMIT_ALL,
    0,
  ],
  // Any system call brings completions: also those that give the servers of the legs our CPU, between two looks.
  remote: [
    COMMON_SETUP_FLAGS | IORING_SETUP.COOP_TASKRUN,
    IORING_SETUP.COOP_TASKRUN | IORING_SETUP.SUBMIT_ALL,
    0,
  ],
};

/**
 * Helper threads for files, at most: the kernel makes them as they are needed, and ends idle ones. What a stopped
 * file system was given keeps one each, and syncs of all other files need one: the kernel's own limit is
 * four a CPU.
 */
const MAX_IOWQ_WORKERS = 1024;

const EINVAL = 22;

/** Of a data plane's ring. Its completions are eight times as many, all in memory that is locked. */
export const SQ_ENTRIES = 1024;

export class RingSetupError extends Error {
  override readonly name = 'RingSetupError';
  readonly errno: number;

  constructor(errno: number) {
    super(`io_uring_setup failed with errno ${String(errno)}`);
    this.errno = errno;
  }
}

/** There is a ring, but too old a one. */
export class MissingFeatureError extends Error {
  override readonly name = 'MissingFeatureError';
  readonly feature: string;

  constructor(feature: string) {
    super(`this kernel's io_uring lacks ${feature}`);
    this.feature = feature;
  }
}

/** What the data plane cannot do without; EXT_ARG is the youngest (5.11). */
const REQUIRED_FEATURES = {
  SINGLE_MMAP: IORING_FEAT.SINGLE_MMAP,
  NODROP: IORING_FEAT.NODROP,
  FAST_POLL: IORING_FEAT.FAST_POLL,
  EXT_ARG: IORING_FEAT.EXT_ARG,
} as const;

/** Sets a ring up and fills `params`. Throws RingSetupError, MissingFeatureError. */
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
      if (missing === undefined) {
        // An older kernel does not know it, and keeps its limit.
        ioUringRegister(
          result,
          IORING_REGISTER_IOWQ_MAX_WORKERS,
          Uint32Array.of(MAX_IOWQ_WORKERS, 0),
        );
        return { fd: result, flags };
      }
      close(result);
      throw new MissingFeatureError(missing[0]);
    }
    if (result !== -EINVAL) break;
  }
  throw new RingSetupError(-result);
}
