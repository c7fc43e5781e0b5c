// The repository's own lint: what eslint and prettier cannot see. Each rule takes a file and answers
// with its complaints, one line each; repository/conventions.test.ts runs them all and plants a violation for each.
import { existsSync, readFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { ROOT } from '../root.ts';
import type { SourceFile } from './sources.ts';

export type Complaints = readonly string[];

export function oneTitle({ path, text }: SourceFile): Complaints {
  const titles = proseOf(text).filter((line) => /^# /.test(line)).length;
  return titles === 1 ? [] : [`${path}: ${titles} first-level headings, one expected`];
}

/** Reports each directory directly below core/ that has source files but no README.md. */
export function layerReadmes(
  sources: readonly SourceFile[],
  pages: readonly SourceFile[],
): Complaints {
  const layers = sources.map(({ path }) => /^core\/[^/]+\//.exec(path)?.[0]);
  const wanted = [...new Set(layers.filter((layer) => layer !== undefined))];
  const missing = wanted.filter((layer) => !pages.some(({ path }) => path === `${layer}README.md`));
  return missing.map((layer) => `${layer}README.md: missing`);
}

/** Reports each relative Markdown link whose target file or heading does not exist. */
export function findBrokenLinks({ path, text }: SourceFile): Complaints {
  const prose = proseOf(text).join('\n');
  const links = prose.matchAll(/\]\((?!\w+:)([^)#\s]*)(?:#([^)\s]+))?\)/g);
  return [...links].flatMap(([link, file = '', anchor]) => {
    const target = join(ROOT, file === '' ? path : join(dirname(path), file));
    const resolves =
      existsSync(target) &&
      (anchor === undefined || listAnchors(readFileSync(target, 'utf8')).includes(anchor));
    return resolves ? [] : [`${path}: broken link ${link.slice(1)}`];
  });
}

/** Returns the anchors of a page's headings as GitHub derives them: "## I/O hangs" becomes "io-hangs". */
function listAnchors(text: string): string[] {
  return proseOf(text)
    .flatMap((line) => /^#+ (.+)/.exec(line)?.[1] ?? [])
    .map((heading) =>
      heading
        .toLowerCase()
        .replace(/[^\w -]/g, '')
        .replaceAll(' ', '-'),
    );
}

function linesOf(text: string): string[] {
  return text.replace(/\n$/, '').split('\n');
}

/** The lines of a page outside fenced code, where a `#` is a heading. */
function proseOf(text: string): string[] {
  let fenced = false;
  return linesOf(text).filter((line) => {
    if (!/^\s*(?:```|~~~)/.test(line)) return !fenced;
    fenced = !fenced;
    return false;
  });
}
