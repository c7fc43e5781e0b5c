// The repository's own lint: what eslint and prettier cannot see. Each rule takes a file and answers
// with its complaints, one line each; tidy.test.ts runs them all and plants a violation for each.
import { existsSync, readFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { ROOT } from './root.ts';
import type { SourceFile } from './sources.ts';

export type Complaints = readonly string[];

const MAX_COLUMNS = 120;

// Written with one letter in brackets, so that the rules do not find themselves.
const BANNED: readonly (readonly [RegExp, string])[] = [
  [/\b(?:TOD[O]|FIXM[E]|XX[X])\b/, 'a promise in a comment: do it, or write an issue'],
  [
    /\b(?:it|test|describe)\.(?:ski[p]|tod[o]|onl[y])\b/,
    'a test that does not run, or silences others',
  ],
  [
    /\b(?:xi[t]|xtes[t]|xdescrib[e]|fi[t]|fdescrib[e])\s*\(/,
    'a test that does not run, or silences others',
  ],
  [/\bas an[y]\b/, 'no `any`: take `unknown` and parse it'],
  [/@ts-(?:ignor[e]|nochec[k])/, 'no error of the compiler is silenced'],
  [/eslint-disabl[e](?!.* -- \S)/, 'a disabled lint rule gives its reason: ` -- why`'],
];

export function bannedWords({ path, text }: SourceFile): Complaints {
  return linesOf(text).flatMap((line, i) =>
    BANNED.filter(([pattern]) => pattern.test(line)).map(
      ([, remedy]) => `${path}:${i + 1}: ${remedy}`,
    ),
  );
}

/** Prettier wraps code; it leaves comments and strings alone. A line that is long only by a string is fine. */
export function longLines({ path, text }: SourceFile): Complaints {
  return linesOf(text)
    .map((line, i) => ({ columns: withoutStrings(line).length, at: `${path}:${i + 1}` }))
    .filter(({ columns }) => columns > MAX_COLUMNS)
    .map(({ at }) => `${at}: over ${MAX_COLUMNS} columns`);
}

/** Whole strings go, and so does what an unclosed backtick opens. A comment's apostrophes do not count. */
function withoutStrings(line: string): string {
  if (/^\s*(?:\/\/|\/?\*)/.test(line)) return line.replace(/https?:\S+/, '');
  return line.replace(/(['"`])(?:\\.|(?!\1).)*\1/g, '').replace(/`.*$/, '');
}

/** A test file may call cases it shares with others: the file they are in is held to the same rule. */
const SHARED_CASES = /\b(?:it|holds)[A-Z]\w*[(]/;
const SHARES_CASES = /\bexport function (?:it|holds)[A-Z]/;

export function testWithoutAssertion({ path, text }: SourceFile): Complaints {
  // A file that runs other test files again asserts what they assert.
  const asserts = /\b(?:expect|assert\w*|suite)\b[.\w]*[(]|\bimport\('[^']+\.test\.ts'\)/;
  const isTest = path.endsWith('.test.ts');
  if (asserts.test(text) || !(isTest || SHARES_CASES.test(text))) return [];
  if (isTest && SHARED_CASES.test(text)) return [];
  return [`${path}: a test file that asserts nothing`];
}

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
