/**
 * Selects the daemon's I/O engine at startup: `uring` (io_uring) or `node` (Node's own file and
 * socket functions).
 */
import type { LogFields } from '../../../core/base/ports.ts';
import { ControlError, getErrorMessage } from '../../../core/control/error.ts';
import { describeRingSetupError } from './setup-error.ts';

export const ENGINES = ['auto', 'uring', 'node'] as const;

export type EngineOption = (typeof ENGINES)[number];

export type EngineName = 'uring' | 'node';

export interface SelectedEngine {
  readonly name: EngineName;
  readonly fields: LogFields;
  readonly message: string;
}

/**
 * Resolves the `--engine` option. `auto` selects io_uring if it is available, and otherwise the
 * node engine, which is slower but has the same features.
 * @throws ControlError with code `unsupported` if `uring` was requested but is unavailable. The
 *   message gives the reason.
 */
export async function selectEngine(requested: EngineOption): Promise<SelectedEngine> {
  if (requested === 'node') {
    const message = 'using the node I/O engine as requested; engine auto may be faster';
    return { name: 'node', fields: { engine: 'node' }, message };
  }
  const probe = await probeUring();
  if (probe.error === undefined) {
    const fields = { engine: 'uring', ring: probe.ring };
    return { name: 'uring', fields, message: 'using the io_uring I/O engine' };
  }
  const { error } = probe;
  if (requested === 'uring')
    throw new ControlError('unsupported', `cannot use engine uring: ${error}`);
  const message = 'using the slower node I/O engine, because io_uring is unavailable';
  return { name: 'node', fields: { engine: 'node', why: error }, message };
}

/**
 * Either the names of the io_uring setup flags that the kernel accepted (`ring`), or the reason why
 * io_uring is unavailable (`error`).
 */
type UringProbeResult =
  { readonly ring: string; readonly error?: undefined } | { readonly error: string };

/**
 * Tests whether io_uring is usable. The probe is imported dynamically, so that a failure to load
 * koffi (the FFI library) is reported as a result too.
 */
export async function probeUring(): Promise<UringProbeResult> {
  try {
    const { probeRing } = await import('./probe.ts');
    const probe = probeRing();
    if (probe.errno !== 0) return { error: describeRingSetupError(probe.errno) };
    if (probe.missingFeature !== '') {
      return {
        error: `this kernel's io_uring does not support ${probe.missingFeature}; Linux 5.11 or later is required`,
      };
    }
    return { ring: probe.flags };
  } catch (error) {
    const reason = getErrorMessage(error);
    return { error: `koffi cannot be loaded: ${reason}` };
  }
}
