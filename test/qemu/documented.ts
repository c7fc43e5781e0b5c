// Takes commands and XML from docs/virtual-machines.md, so that the tests run what the page shows.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../support/root.ts';

const PAGE = readFileSync(join(ROOT, 'docs/virtual-machines.md'), 'utf8');

/** Returns the first match in the page. @throws Error if there is none */
export function findDocumented(pattern: RegExp): string {
  const [text] = pattern.exec(PAGE) ?? [];
  if (text === undefined)
    throw new Error(`docs/virtual-machines.md has no match for ${String(pattern)}`);
  return text;
}
