// The import rule: base <- block <- {dm-io, stats} <- mirror <- dm;  base <- nbd;  {block, dm, nbd, stats} <- export;
// core/control <- base (and zod);  core/* <- daemon;  core/{base,control} <- cli;  all <- test.
// A layer that is not in a row's list may not be imported there, not even for a type.
import { readFileSync } from 'node:fs';
import { posix } from 'node:path';
import ts from 'typescript';

import { ROOT } from '../support/root.ts';
import { readSourceFiles } from '../support/repository/sources.ts';
import type { SourceFile } from '../support/repository/sources.ts';

const SOURCES = [...readSourceFiles('.ts'), ...readSourceFiles('.tsx')];

interface LayerRule {
  /** Other layers it may import; a trailing `*` stands for any rest. Its own layer is always allowed. */
  readonly layers: readonly string[];
  /** `node:*` and packages it may import. */
  readonly packages: readonly string[];
}

const LAYERS: Readonly<Record<string, LayerRule>> = {
  'core/base': { layers: [], packages: [] },
  'core/block': { layers: ['core/base'], packages: [] },
  'core/dm-io': { layers: ['core/base', 'core/block'], packages: [] },
  'core/stats': { layers: ['core/base', 'core/block'], packages: [] },
  'core/mirror': { layers: ['core/base', 'core/block', 'core/dm-io', 'core/stats'], packages: [] },
  'core/dm': { layers: ['core/base', 'core/block', 'core/dm-io', 'core/mirror'], packages: [] },
  'core/nbd': { layers: ['core/base'], packages: [] },
  'core/remote': { layers: ['core/base', 'core/block', 'core/nbd'], packages: [] },
  'core/export': {
    layers: ['core/base', 'core/block', 'core/dm', 'core/nbd', 'core/stats'],
    packages: [],
  },
  'core/control': { layers: ['core/base'], packages: ['zod'] },
  // The library's front door (core/index.ts) re-exports; nothing in core/ may come back through it.
  core: { layers: ['core/*'], packages: [] },
  daemon: { layers: ['core', 'core/*'], packages: ['*'] },
  cli: { layers: ['core/base', 'core/control'], packages: ['*'] },
  test: { layers: ['*'], packages: ['*'] },
};

/** In daemon/, the system-call layer only: everyone else asks it. */
const KOFFI_DIRS = ['daemon/os/', 'daemon/uring/', 'test/'];
/** From cli to daemon, opened when needed: `dmio serve` is a daemon, the others have its eyes. */
const DYNAMIC_IMPORT_EXCEPTIONS = [
  { from: 'cli/commands/serve.ts', to: 'daemon/serve.ts' },
  { from: 'cli/commands/doctor.ts', to: 'daemon/tools/doctor.ts' },
  { from: 'cli/commands/examine.ts', to: 'daemon/tools/examine.ts' },
  { from: 'cli/commands/verify.ts', to: 'daemon/tools/verify.ts' },
];

/** In daemon a folder imports from those before it. All others there are below these, and import none of them. */
const DAEMON_LAYERS = [
  'state',
  'legs',
  'table',
  'runtime',
  'worker',
  'devices',
  'config',
  'control',
  'tools',
  'service',
];

interface Import {
  readonly specifier: string;
  readonly dynamic: boolean;
}

/** Three rules look at each file. */
const importCache = new WeakMap<SourceFile, readonly Import[]>();

function getImports(file: SourceFile): readonly Import[] {
  const imports = importCache.get(file) ?? parseImports(file);
  importCache.set(file, imports);
  return imports;
}

/** Every module a file names: import, export from, import(), import type, require. */
function parseImports({ path, text }: SourceFile): readonly Import[] {
  const imports: Import[] = [];
  const visit = (node: ts.Node): void => {
    if (ts.isImportDeclaration(node) || ts.isExportDeclaration(node)) {
      if (node.moduleSpecifier !== undefined) add(node.moduleSpecifier, false);
    } else if (ts.isImportTypeNode(node)) {
      add(node.argument, false);
    } else if (ts.isExternalModuleReference(node)) {
      add(node.expression, false);
    } else if (ts.isCallExpression(node)) {
      const dynamic = node.expression.kind === ts.SyntaxKind.ImportKeyword;
      const argument = node.arguments[0];
      if ((dynamic || node.expression.getText() === 'require') && argument !== undefined) {
        add(argument, dynamic);
      }
    }
    ts.forEachChild(node, visit);
  };
  const add = (node: ts.Node, dynamic: boolean): void => {
    const literal = ts.isLiteralTypeNode(node) ? node.literal : node;
    if (ts.isStringLiteralLike(literal)) imports.push({ specifier: literal.text, dynamic });
    else imports.push({ specifier: `computed: ${node.getText()}`, dynamic });
  };
  visit(ts.createSourceFile(path, text, ts.ScriptTarget.Latest, true));
  return imports;
}

/** `core/dm-io/io.ts` is of layer `core/dm-io`, `core/index.ts` of `core`, `daemon/...` of `daemon`. */
function getLayer(path: string): string {
  const [top = '', second] = path.split('/').slice(0, -1);
  return top === 'core' && second !== undefined ? `core/${second}` : top;
}

function matchesAny(patterns: readonly string[], name: string): boolean {
  return patterns.some((p) => (p.endsWith('*') ? name.startsWith(p.slice(0, -1)) : name === p));
}

function findViolations(file: SourceFile): readonly string[] {
  const from = getLayer(file.path);
  const rule = LAYERS[from];
  if (rule === undefined) return [`${file.path}: layer "${from}" has no row in LAYERS`];
  return getImports(file)
    .filter((imported) => !isAllowed(file.path, from, rule, imported))
    .map(({ specifier }) => `${file.path}: ${from} may not import ${specifier}`);
}

function isAllowed(path: string, from: string, rule: LayerRule, imported: Import): boolean {
  const { specifier, dynamic } = imported;
  if (specifier.startsWith('computed: ')) return from === 'test';
  if (specifier === 'koffi') return KOFFI_DIRS.some((dir) => path.startsWith(dir));
  // Our own name from inside would walk around the rows.
  if (specifier === 'dmiod' || specifier.startsWith('dmiod/')) return from === 'test';
  if (!specifier.startsWith('.')) return matchesAny(rule.packages, specifier);

  const target = posix.join(posix.dirname(path), specifier);
  if (
    dynamic &&
    DYNAMIC_IMPORT_EXCEPTIONS.some(
      (exception) => path === exception.from && target === exception.to,
    )
  )
    return true;
  const to = getLayer(target);
  return to === from || (to in LAYERS && matchesAny(rule.layers, to));
}

/** Files of core, daemon and cli that come back to themselves by what they import. */
function findImportCycles(sources: readonly SourceFile[]): readonly string[] {
  const product = sources.filter(({ path }) => /^(core|daemon|cli)\//.test(path));
  const imports = new Map(
    product.map((file) => {
      const relativeImports = getImports(file).filter(({ specifier }) => specifier.startsWith('.'));
      const dir = posix.dirname(file.path);
      return [file.path, relativeImports.map(({ specifier }) => posix.join(dir, specifier))];
    }),
  );
  const isInCycle = (path: string): boolean => {
    const reached = new Set([path]);
    for (const from of reached) {
      const next = imports.get(from) ?? [];
      if (next.includes(path)) return true;
      for (const to of next) reached.add(to);
    }
    return false;
  };
  return [...imports.keys()].filter(isInCycle);
}

describe('imports in a circle', () => {
  it('are not there, not even of types', () => {
    expect(findImportCycles(SOURCES)).toEqual([]);
  });

  it('are found over several files, also for a type', () => {
    const sources = [
      { path: 'core/mirror/a.ts', text: "import { b } from './b.ts';" },
      { path: 'core/mirror/b.ts', text: "import type { C } from '../dm/c.ts';" },
      { path: 'core/dm/c.ts', text: "export type { A } from '../mirror/a.ts';" },
      { path: 'daemon/main.ts', text: "import { a } from '../core/mirror/a.ts';" },
    ];
    expect(findImportCycles(sources)).toEqual([
      'core/mirror/a.ts',
      'core/mirror/b.ts',
      'core/dm/c.ts',
    ]);
  });
});

/** Where a file of a folder of daemon imports from a later one. */
function findUpwardImports(file: SourceFile): readonly string[] {
  const getRank = (path: string): number => {
    const [top, dir = '', name] = path.split('/');
    return top === 'daemon' && name !== undefined ? DAEMON_LAYERS.indexOf(dir) : -1;
  };
  if (!/^daemon\/[^/]+\//.test(file.path)) return [];
  return getImports(file)
    .filter(({ specifier }) => specifier.startsWith('.'))
    .map(({ specifier }) => posix.join(posix.dirname(file.path), specifier))
    .filter((target) => getRank(target) > getRank(file.path))
    .map((target) => `${file.path}: may not import ${target}`);
}

describe('the folders of daemon', () => {
  it('import one way', () => {
    expect(SOURCES.flatMap(findUpwardImports)).toEqual([]);
  });

  it.each([
    ['daemon/legs/a.ts', "import type { A } from '../devices/a.ts';"],
    ['daemon/fsio/a.ts', "import { a } from '../state/a.ts';"],
  ])('refuses %s: %s', (path, text) => {
    expect(findUpwardImports({ path, text })).toHaveLength(1);
  });
});

describe('the import rule', () => {
  it('holds in every file', () => {
    const sources = SOURCES.filter(({ path }) => path.includes('/'));
    expect(sources.length).toBeGreaterThan(0);
    expect(sources.flatMap(findViolations)).toEqual([]);
  });

  // The rule would be as green with a broken checker: planted imports, one a row.
  it.each([
    ['core/base/assert.ts', "import { a } from '../block/bio.ts';"],
    ['core/block/bio.ts', "import type { Io } from '../dm-io/io.ts';"],
    ['core/dm-io/io.ts', "export * from '../mirror/set.ts';"],
    ['core/base/assert.ts', "import { a } from '../index.ts';"],
    ['core/base/assert.ts', "import { a } from 'dmiod/core';"],
    ['core/block/bio.ts', "import * as z from 'zod';"],
    ['core/block/bio.ts', "import fs from 'node:fs';"],
    ['core/block/bio.ts', "const fs = await import('node:fs');"],
    ['core/block/bio.ts', "let a: import('node:fs').Stats;"],
    ['core/block/bio.ts', "import fs = require('node:fs');"],
    ['core/block/bio.ts', 'const a = await import(name);'],
    ['core/dm/table.ts', "import { a } from '../../daemon/serve.ts';"],
    ['core/nouveau/a.ts', ''],
    ['daemon/main.ts', "import koffi from 'koffi';"],
    ['daemon/main.ts', "import { a } from '../support/root.ts';"],
    ['cli/main.ts', "const a = await import('../../daemon/serve.ts');"],
    ['cli/commands/serve.ts', "const a = await import('../../daemon/doctor.ts');"],
    ['cli/commands/serve.ts', "import { serve } from '../../daemon/serve.ts';"],
  ])('refuses %s: %s', (path, text) => {
    expect(findViolations({ path, text })).toHaveLength(1);
  });
});

describe('a thread of the data plane', () => {
  const bundle = readFileSync(posix.join(ROOT, 'dist/bin/plane-main.js'), 'utf8');

  it('is one file, with no package in it: each would add to its start', () => {
    // esbuild names each file that it takes in.
    expect(bundle).toContain('// daemon/uring/event-loop.js');
    expect(bundle.match(/^ *\/\/ .*node_modules\/.*|from "\.\/.*|require\("\.\/.*/gm)).toBeNull();
  });

  it('has constants that V8 can fold: each request would pay for reading them', () => {
    expect(bundle.match(/^(var|function) .*/m)).toBeNull();
    // What an `import()` reaches is declared first, and assigned later.
    expect(bundle.match(/.*__esm\(.*/)).toBeNull();
    // So would the fields be (core/tsconfig.json).
    expect(/Session = class \{\s+(\w+)/.exec(bundle)?.[1]).toBe('constructor');
  });
});
