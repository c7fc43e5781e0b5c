/** Which engine moves the data: chosen once, with the reason and the remedy for the log. */
import type { LogFields } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import { ringProblem } from './setup-error.ts';

export const ENGINES = ['auto', 'uring', 'node'] as const;

export type Engine = (typeof ENGINES)[number];

export type EngineName = 'uring' | 'node';

/** The engine, and the line of the log that says why it is this one. */
export interface ChosenEngine {
  readonly name: EngineName;
  readonly fields: LogFields;
  readonly message: string;
}

/**
 * `auto` takes io_uring where the kernel gives it to us, else Node's fs and sockets: slower, and as
 * complete.
 * @throws ControlError unsupported: `uring` was asked for and cannot be had; why, and what helps
 */
export async function chooseEngine(wanted: Engine): Promise<ChosenEngine> {
  if (wanted === 'node') {
    const message = 'using the node I/O engine as requested; engine auto may be faster';
    return { name: 'node', fields: { engine: 'node' }, message };
  }
  const found = await probeUring();
  if (found.problem === undefined) {
    const fields = { engine: 'uring', ring: found.ring };
    return { name: 'uring', fields, message: 'using the io_uring I/O engine' };
  }
  const { problem } = found;
  if (wanted === 'uring')
    throw new ControlError('unsupported', `cannot use engine uring: ${problem}`);
  const message = 'using the slower node I/O engine, because io_uring is unavailable';
  return { name: 'node', fields: { engine: 'node', why: problem }, message };
}

/** `ring`: the flags it is set up with, best first; `problem`: why there is none, and what helps. */
type Found = { readonly ring: string; readonly problem?: undefined } | { readonly problem: string };

export async function probeUring(): Promise<Found> {
  try {
    const { probeRing } = await import('./probe.ts');
    const found = probeRing();
    if (found.errno !== 0) return { problem: ringProblem(found.errno) };
    if (found.missing !== '') {
      return {
        problem: `this kernel's io_uring lacks ${found.missing}; Linux 5.11 or later is required`,
      };
    }
    return { ring: found.flags };
  } catch (error) {
    const why = error instanceof Error ? error.message : String(error);
    return { problem: `koffi cannot be loaded: ${why}` };
  }
}
