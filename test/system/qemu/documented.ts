// Takes commands and XML from the documentation, so that the tests run what the pages show.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import type { ClusterHost } from '../cluster/host.ts';
import { ROOT } from '../../support/root.ts';

/** Returns the first match in a page of docs/. @throws Error if there is none */
export function findDocumented(pattern: RegExp, page = 'virtual-machines.md'): string {
  const [text] = pattern.exec(readFileSync(join(ROOT, 'docs', page), 'utf8')) ?? [];
  if (text === undefined) throw new Error(`docs/${page} has no match for ${String(pattern)}`);
  return text;
}

/** Returns the first command of docs/moving.md that starts with `start`. */
export function findMoveCommand(start: string): string {
  return findDocumented(new RegExp(`(?<=\\$  )${start}.*`), 'moving.md');
}

/** Runs that command in bash, because the page uses brace expansion. */
export function runMoveCommand(host: ClusterHost, start: string): Promise<string> {
  return host.sh(`bash -e <<'END'\n${findMoveCommand(start)}\nEND`);
}
