import { parseJson, type ReplyError } from '../../../core/control/reply.ts';
import type { RunResult } from './run.ts';

/** Returns true if a `dmio --json` command was refused only because a leg is not ready yet. */
export function isLegNotReady({ stderr }: RunResult): boolean {
  const output = parseJson(stderr) as { readonly error?: ReplyError } | undefined;
  return output?.error?.refusal?.code === 'leg-not-ready';
}
