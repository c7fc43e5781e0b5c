/*
 * Tests whether this process can use io_uring. select-engine.ts chooses the I/O engine from the
 * result.
 */

import { IORING_SETUP } from '../../host/data-path/abi.ts';
import { IoUring } from './ring.ts';
import { MissingFeatureError, SQ_ENTRIES, RingSetupError } from './setup.ts';

export interface RingProbeResult {
  /** The errno of io_uring_setup(2), or 0 if the call succeeded. */
  readonly errno: number;
  /**
   * The name of a required IORING_FEAT_* feature that the kernel does not have, or an empty string.
   */
  readonly missingFeature: string;
  /**
   * The names of the setup flags that the kernel accepted, `plain` for none, or empty if the probe
   * failed.
   */
  readonly flags: string;
}

/**
 * Creates and closes a ring, and reports the outcome. The ring has the size that an I/O thread
 * uses, because a smaller ring might fit within RLIMIT_MEMLOCK when the real one does not.
 */
export function probeRing(): RingProbeResult {
  try {
    const ring = new IoUring(SQ_ENTRIES);
    ring.close();
    return { errno: 0, missingFeature: '', flags: formatSetupFlags(ring.setupFlags) };
  } catch (error) {
    if (error instanceof RingSetupError)
      return { errno: error.errno, missingFeature: '', flags: '' };
    if (error instanceof MissingFeatureError) {
      return { errno: 0, missingFeature: error.feature, flags: '' };
    }
    throw error;
  }
}

function formatSetupFlags(flags: number): string {
  const enabled = Object.entries(IORING_SETUP).filter(([, bit]) => (flags & bit) !== 0);
  return enabled.length === 0 ? 'plain' : enabled.map(([name]) => name).join(' ');
}
