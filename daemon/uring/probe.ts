import { IORING_SETUP } from './abi.ts';
import { IoUring } from './ring.ts';
import { MissingFeatureError, SQ_ENTRIES, RingSetupError } from './setup.ts';

export interface RingProbeResult {
  /** 0: the kernel gives us a ring. Else the errno with which it does not. */
  readonly errno: number;
  /** What the kernel's ring lacks that the data plane needs; empty: nothing. */
  readonly missingFeature: string;
  /** The setup flags taken, in words. */
  readonly flags: string;
}

/** Sets a ring up as a data plane has it, and tears it down again: a small one may be had where that is not. */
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
