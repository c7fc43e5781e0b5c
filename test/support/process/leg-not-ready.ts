// Recognizes the temporary refusal of a `dmio` command that tests should retry.

import { parseJson, type ReplyError } from '../../../core/control/reply.ts';
import type { RunResult } from './run.ts';

/**
 * Returns true if a `dmio --json` command was refused with the code `leg-not-ready`. The daemon
 * uses this code if a mirror leg does not respond yet, or if requests from before the leg's failure
 * may still be in flight. Returns false for any other result, including errors that are not JSON.
 */
export function isLegNotReady({ stderr }: RunResult): boolean {
  const output = parseJson(stderr) as { readonly error?: ReplyError } | undefined;
  return output?.error?.refusal?.code === 'leg-not-ready';
}
