// Lint rules for the repository's documentation that ESLint and Prettier do not cover. Each rule
// returns one message per violation. test/unit/repository/conventions.test.ts applies the rules.
import { existsSync, readFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { ROOT } from '../root.ts';
import type { SourceFile } from './sources.ts';

export type Violations = readonly string[];

/** Reports a Markdown page that does not have exactly one first-level heading. */
export function checkSingleTitle({ path, text }: SourceFile): Violations {
  const titles = stripCodeBlocks(text).filter((line) => /^# /.test(line)).length;
  return titles === 1 ? [] : [`${path}: ${titles} first-level headings, one expected`];
}

/** Reports each directory directly below core/ that has source files but no README.md. */
export function checkLayerReadmes(
  sources: readonly SourceFile[],
  pages: readonly SourceFile[],
): Violations {
  const layers = sources.map(({ path }) => /^core\/[^/]+\//.exec(path)?.[0]);
  const wanted = [...new Set(layers.filter((layer) => layer !== undefined))];
  const missing = wanted.filter((layer) => !pages.some(({ path }) => path === `${layer}README.md`));
  return missing.map((layer) => `${layer}README.md: missing`);
}

/** Reports each relative Markdown link whose target file or heading does not exist. */
export function findBrokenLinks({ path, text }: SourceFile): Violations {
  const prose = stripCodeBlocks(text).join('\n');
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
  return stripCodeBlocks(text)
    .flatMap((line) => /^#+ (.+)/.exec(line)?.[1] ?? [])
    .map((heading) =>
      heading
        .toLowerCase()
        .replace(/[^\w -]/g, '')
        .replaceAll(' ', '-'),
    );
}

function splitLines(text: string): string[] {
  return text.replace(/\n$/, '').split('\n');
}

/**
 * Returns the lines outside fenced code blocks, so that a shell comment is not taken for a heading.
 */
function stripCodeBlocks(text: string): string[] {
  let isInFence = false;
  return splitLines(text).filter((line) => {
    if (!/^\s*(?:```|~~~)/.test(line)) return !isInFence;
    isInFence = !isInFence;
    return false;
  });
}
