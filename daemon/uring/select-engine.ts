/** Which engine moves the data: chosen once, with the reason and the remedy for the log. */
import type { LogFields } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import { describeRingSetupError } from './setup-error.ts';

export const ENGINES = ['auto', 'uring', 'node'] as const;

export type EngineOption = (typeof ENGINES)[number];

export type EngineName = 'uring' | 'node';

/** The engine, and the line of the log that says why it is this one. */
export interface SelectedEngine {
  readonly name: EngineName;
  readonly fields: LogFields;
  readonly message: string;
}

/**
 * `auto` takes io_uring where the kernel gives it to us, else Node's fs and sockets: slower, and as
 * complete.
 * @throws ControlError unsupported: `uring` was asked for and cannot be had; why, and what helps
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

/** `ring`: the flags it is set up with, best first; `problem`: why there is none, and what helps. */
type UringProbeResult =
  { readonly ring: string; readonly error?: undefined } | { readonly error: string };

export async function probeUring(): Promise<UringProbeResult> {
  try {
    const { probeRing } = await import('./probe.ts');
    const probe = probeRing();
    if (probe.errno !== 0) return { error: describeRingSetupError(probe.errno) };
    if (probe.missingFeature !== '') {
      return {
        error: `this kernel's io_uring lacks ${probe.missingFeature}; Linux 5.11 or later is required`,
      };
    }
    return { ring: probe.flags };
  } catch (error) {
    const reason = error instanceof Error ? error.message : String(error);
    return { error: `koffi cannot be loaded: ${reason}` };
  }
}
