// Tests the project's ESLint restrictions (scripts/eslint-rules.js). "Hot files" are on the
// per-request I/O path and must not use syntax that allocates. Code in core/ must not use Node's
// APIs, real time or randomness.
//
// A mistyped selector matches nothing and fails silently, so each restriction is tested on a line
// that it must reject. Linting the repository covers the code that must be accepted.
import { existsSync } from 'node:fs';
import { join } from 'node:path';
import { pathToFileURL } from 'node:url';

import { Linter } from 'eslint';
import tseslint from 'typescript-eslint';

import { ROOT } from '../../support/root.ts';

interface EslintConfigModule {
  readonly HOT_FILES: readonly string[];
  readonly blindCatchSyntax: object;
  readonly coreRules: Linter.RulesRecord;
  readonly legPathConfig: { readonly rules: Linter.RulesRecord };
  /**
   * Returns the syntax that hot files must not use. `calls` replaces the list of banned method
   * names, which are separated by `|`.
   */
  hotSyntax(calls?: string): readonly object[];
}
const eslintConfig = (await import(
  pathToFileURL(join(ROOT, 'scripts/eslint-rules.js')).href
)) as EslintConfigModule;

/**
 * Lints a TypeScript snippet and returns the number of rule violations. Fails the test if the
 * snippet does not parse.
 */
function countLintErrors(code: string, rules: Linter.RulesRecord): number {
  const parser = tseslint.parser as Linter.Parser;
  const config: Linter.Config = { files: ['**/*.ts'], languageOptions: { parser }, rules };
  const messages = new Linter().verify(code, config, { filename: 'a.ts' });
  expect(messages.filter(({ fatal }) => fatal)).toEqual([]);
  return messages.length;
}

describe('the rules for hot files', () => {
  const rules: Linter.RulesRecord = {
    'no-restricted-syntax': ['error', ...eslintConfig.hotSyntax()],
  };

  it.each([
    'function f() { return () => 1; }',
    'class A { m() { function g() {} } }',
    'class A { m() { return { a: 1 }; } }',
    'const f = () => [1];',
    'class A { m() { return new B(); } }',
    'class A { m() { this.pool = new Pool(4, () => new B(this)); } }',
    'const make = () => new B();',
    'class A { m(bio: Bio) { this.g(...args); } }',
    'function f(...rest: number[]) {}',
    'function f() { for (const a of b) a(); }',
    'function f() { const [a] = b; }',
    'function f([a]: number[]) {}',
    'function f(a = {}) {}',
    'async function f() {}',
    'function f() { return 1n; }',
    ...['subarray', 'slice', 'map', 'filter', 'bind'].map(
      (call) => `function f() { a.${call}(b); }`,
    ),
    // A constructor may allocate, but the body of a closure that it creates may not.
    'class A { constructor() { this.done = () => { this.list = [1]; }; } }',
  ])('reject %s', (code) => {
    expect(countLintErrors(code, rules)).toBeGreaterThan(0);
  });

  it('can exempt target.map(bio) without allowing the other banned calls', () => {
    const table: Linter.RulesRecord = {
      'no-restricted-syntax': ['error', ...eslintConfig.hotSyntax('subarray|slice|filter|bind')],
    };
    expect(countLintErrors('function f() { target.map(bio); }', table)).toBe(0);
    expect(countLintErrors('function f() { a.slice(1); }', table)).toBe(1);
  });

  it('list each file once, by its path in core/ or daemon/', () => {
    expect(new Set(eslintConfig.HOT_FILES).size).toBe(eslintConfig.HOT_FILES.length);
    for (const path of eslintConfig.HOT_FILES)
      expect(path).toMatch(/^(core|daemon)\/(?:[a-z-]+\/)+[a-z-]+\.ts$/);
  });

  // ESLint silently ignores a pattern without a match, so a moved file would lose its restrictions.
  it('list only files that exist', () => {
    expect(eslintConfig.HOT_FILES.filter((path) => !existsSync(join(ROOT, path)))).toEqual([]);
  });
});

describe('the rules for core/', () => {
  it.each([
    "import fs from 'node:fs';",
    "import type { Stats } from 'fs';",
    "export * from 'node:fs/promises';",
    'process.exit(1);',
    'const a = Buffer.alloc(1);',
    'setTimeout(f, 1);',
    'setImmediate(f);',
    'queueMicrotask(f);',
    'const now = Date.now();',
    'const now = new Date();',
    'const now = performance.now();',
    'console.log(1);',
    'globalThis.a = 1;',
    'const a = Math.random();',
    'const { random } = Math;',
  ])('reject %s', (code) => {
    expect(countLintErrors(code, eslintConfig.coreRules)).toBeGreaterThan(0);
  });
});

it.each([
  "import { open } from 'node:fs/promises';",
  "import { unlinkSync as remove } from 'fs';",
  "import * as files from 'node:fs';",
  "import files from 'node:fs/promises';",
  'promisify(fs.open);',
  'fs.promises.truncate(path);',
])('the rules for the paths of legs reject %s', (code) => {
  expect(countLintErrors(code, eslintConfig.legPathConfig.rules)).toBeGreaterThan(0);
});

describe('the rule for catch handlers', () => {
  const rules: Linter.RulesRecord = {
    'no-restricted-syntax': ['error', eslintConfig.blindCatchSyntax],
  };

  it.each(['try { f(); } catch {}', 'p.catch(() => null);', 'p.then(f, () => null);'])(
    'rejects %s',
    (code) => {
      expect(countLintErrors(code, rules)).toBe(1);
    },
  );
});
