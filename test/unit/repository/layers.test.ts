// Enforces the project's layering by parsing the imports of every source file. A layer is a
// directory of core/, or one of daemon/, cli/ and test/. LAYERS lists what each layer may import,
// and type-only imports count too. This file also rejects import cycles, checks the order of the
// directories in daemon/, and inspects the JavaScript bundle of the data plane, the worker thread
// that performs I/O with io_uring.
import { readFileSync } from 'node:fs';
import { posix } from 'node:path';
import ts from 'typescript';

import { ROOT } from '../../support/root.ts';
import { readSourceFiles } from '../../support/repository/sources.ts';
import type { SourceFile } from '../../support/repository/sources.ts';

const SOURCES = [...readSourceFiles('.ts'), ...readSourceFiles('.tsx')];

interface LayerRule {
  /** The other layers that this layer may import. A trailing `*` matches any suffix. */
  readonly layers: readonly string[];
  /** The packages and `node:*` modules that this layer may import. */
  readonly packages: readonly string[];
}

const LAYERS: Readonly<Record<string, LayerRule>> = {
  'core/base': { layers: [], packages: [] },
  'core/block': { layers: ['core/base'], packages: [] },
  'core/dm-io': { layers: ['core/base', 'core/block'], packages: [] },
  'core/stats': { layers: ['core/base', 'core/block'], packages: [] },
  'core/mirror': { layers: ['core/base', 'core/block', 'core/dm-io', 'core/stats'], packages: [] },
  'core/target': {
    layers: ['core/remote', 'core/base', 'core/block', 'core/dm-io', 'core/mirror'],
    packages: [],
  },
  'core/snapshot': { layers: ['core/base', 'core/block', 'core/dm-io'], packages: [] },
  'core/nbd': { layers: ['core/base'], packages: [] },
  'core/remote': { layers: ['core/base', 'core/block', 'core/nbd'], packages: [] },
  'core/handover': { layers: ['core/nbd'], packages: [] },
  'core/failover': { layers: ['core/base', 'core/control'], packages: ['zod'] },
  'core/export': {
    layers: ['core/base', 'core/block', 'core/nbd', 'core/stats'],
    packages: [],
  },
  'core/control': { layers: ['core/base'], packages: ['zod'] },
  // core/index.ts, the library's entry point. It re-exports the layers, and no layer may import it.
  core: { layers: ['core/*'], packages: [] },
  daemon: { layers: ['core', 'core/*'], packages: ['*'] },
  'cli/local': { layers: ['core/*', 'daemon'], packages: ['*'] },
  cli: { layers: ['core/base', 'core/control'], packages: ['*'] },
  kubernetes: { layers: ['core/base', 'core/control', 'core/failover'], packages: ['*'] },
  test: { layers: ['*'], packages: ['*'] },
};

/**
 * The directories that may import koffi, the library through which the daemon makes system calls.
 */
const KOFFI_DIRS = ['daemon/host/os/', 'daemon/host/data-path/', 'test/'];
/** The modules of daemon/ that cli/ and kubernetes/ may import too. They import only Node.js and core/base. */
const SHARED_MODULES = [
  'daemon/host/os/authorities.ts',
  'daemon/host/os/mounts.ts',
  'daemon/host/os/programs.ts',
  'daemon/host/os/redirect.ts',
  'daemon/host/os/space.ts',
  'daemon/host/os/try-read.ts',
  'daemon/state/atomic-file.ts',
];
/** The CLI and the CSI driver also handle leg files, and must use the same checks as the daemon. */
const LEG_PATH_MODULE = 'daemon/host/files/leg-path.ts';
/** The CLI makes the same check of the platform as the daemon and the library. */
const PLATFORM_MODULE = 'daemon/library/platform.ts';
/**
 * The other imports from cli/ to daemon/. These commands run daemon code in the CLI's own process,
 * and must import it dynamically so that other commands do not load it.
 */
const DYNAMIC_IMPORT_EXCEPTIONS = [
  { from: 'cli/commands/serve.ts', to: 'daemon/serve.ts' },
  { from: 'cli/commands/detach.ts', to: 'daemon/host/os/mount-holders.ts' },
];

/**
 * All directories of daemon/, by group. Each may import only from earlier ones, which rules out
 * cycles between directories. Files directly in daemon/ are exempt.
 */
const DAEMON_LAYERS = Object.entries({
  library: ['.'],
  host: ['os', 'data-path', 'log', 'files'],
  nbd: ['tls', 'server', 'remote', 'attach'],
  state: ['spec', '.'],
  legs: ['.', 'inspect'],
  engine: ['uring', 'running-device', 'worker'],
  devices: [
    'monitoring',
    'membership',
    'peers',
    '.',
    'start-plan',
    'startup',
    'create',
    'resize',
    'snapshots',
    'handover',
  ],
  witness: ['.'],
  service: ['config', 'control', 'commands', '.'],
}).flatMap(([group, parts]) => parts.map((part) => posix.join(group, part)));

interface Import {
  readonly specifier: string;
  /** True for a call of `import()`. */
  readonly dynamic: boolean;
  /** True for `import type`, which loads nothing at run time. */
  readonly isTypeOnly: boolean;
}

/** Caches the parsed imports, because three rules examine each file. */
const importCache = new WeakMap<SourceFile, readonly Import[]>();

function getImports(file: SourceFile): readonly Import[] {
  const imports = importCache.get(file) ?? parseImports(file);
  importCache.set(file, imports);
  return imports;
}

/**
 * Returns every module that a file refers to with import, export from, import() or require. A
 * specifier that is not a string literal is returned with the prefix `computed: `.
 */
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
    const isTypeOnly =
      ts.isImportDeclaration(node.parent) &&
      node.parent.importClause?.phaseModifier === ts.SyntaxKind.TypeKeyword;
    const literal = ts.isLiteralTypeNode(node) ? node.literal : node;
    if (ts.isStringLiteralLike(literal))
      imports.push({ specifier: literal.text, dynamic, isTypeOnly });
    else imports.push({ specifier: `computed: ${node.getText()}`, dynamic, isTypeOnly });
  };
  visit(ts.createSourceFile(path, text, ts.ScriptTarget.Latest, true));
  return imports;
}

/**
 * Returns a file's layer: `core/dm-io` for core/dm-io/io.ts, `core` for core/index.ts, `cli/local`, and
 * otherwise the top-level directory.
 */
function getLayer(path: string): string {
  const [top = '', second] = path.split('/').slice(0, -1);
  if (top === 'cli' && second === 'local') return 'cli/local';
  return top === 'core' && second !== undefined ? `core/${second}` : top;
}

/**
 * Returns whether `name` equals one of the patterns. A trailing `*` in a pattern matches any
 * suffix.
 */
function matchesAny(patterns: readonly string[], name: string): boolean {
  return patterns.some((p) => (p.endsWith('*') ? name.startsWith(p.slice(0, -1)) : name === p));
}

/**
 * Returns one message for each import of the file that `isAllowed` rejects, or a single message if
 * LAYERS does not list the file's layer.
 */
function findViolations(file: SourceFile): readonly string[] {
  const from = getLayer(file.path);
  const rule = LAYERS[from];
  if (rule === undefined) return [`${file.path}: layer "${from}" has no row in LAYERS`];
  return getImports(file)
    .filter((imported) => !isAllowed(file.path, from, rule, imported))
    .map(({ specifier }) => `${file.path}: ${from} may not import ${specifier}`);
}

/**
 * Returns whether the file `path` in the layer `from` may have this import. Imports within a layer
 * are allowed, and `rule` decides about other layers and packages, with these exceptions:
 * - Only tests may use a computed specifier or import the package `dmiod` by name.
 * - Only KOFFI_DIRS may import koffi.
 * - In the product, only daemon/host/os/programs.ts may import node:child_process.
 * - The CLI and the CSI driver may import SHARED_MODULES, which may import only Node.js and
 *   core/base, and also LEG_PATH_MODULE and PLATFORM_MODULE.
 * - The CSI driver may import the client of the control socket.
 * - The dynamic imports in DYNAMIC_IMPORT_EXCEPTIONS are allowed, as are those of cli/local by the CLI.
 */
function isAllowed(path: string, from: string, rule: LayerRule, imported: Import): boolean {
  const { specifier, dynamic } = imported;
  if (specifier.startsWith('computed: ')) return from === 'test';
  if (specifier === 'koffi') return KOFFI_DIRS.some((dir) => path.startsWith(dir));
  if (specifier === 'node:child_process')
    return from === 'test' || path === 'daemon/host/os/programs.ts';
  if (SHARED_MODULES.includes(path))
    return specifier.startsWith('node:') || specifier.includes('/core/base/');
  // Importing the package by its own name would bypass the layer rules.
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
  if (from === 'kubernetes' && target === 'cli/client/connection.ts') return true;
  const isShared = [...SHARED_MODULES, LEG_PATH_MODULE, PLATFORM_MODULE].includes(target);
  if (['cli', 'kubernetes'].includes(from) && isShared) return true;
  const to = getLayer(target);
  if (from === 'cli' && to === 'cli/local') return dynamic;
  return to === from || (to in LAYERS && matchesAny(rule.layers, to));
}

/** Returns the files in core/, daemon/ and cli/ that import themselves, directly or indirectly. */
function findImportCycles(sources: readonly SourceFile[]): readonly string[] {
  const product = sources.filter(({ path }) => /^(core|daemon|cli|kubernetes)\//.test(path));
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

describe('import cycles', () => {
  it('do not exist, even among type-only imports', () => {
    expect(findImportCycles(SOURCES)).toEqual([]);
  });

  it('are detected across several files and through type-only imports', () => {
    const sources = [
      { path: 'core/mirror/a.ts', text: "import { b } from './b.ts';" },
      { path: 'core/mirror/b.ts', text: "import type { C } from '../target/c.ts';" },
      { path: 'core/target/c.ts', text: "export type { A } from '../mirror/a.ts';" },
      { path: 'daemon/main.ts', text: "import { a } from '../core/mirror/a.ts';" },
    ];
    expect(findImportCycles(sources)).toEqual([
      'core/mirror/a.ts',
      'core/mirror/b.ts',
      'core/target/c.ts',
    ]);
  });
});

/** Returns one message for each import from a directory that comes later in DAEMON_LAYERS. */
function findUpwardImports(file: SourceFile): readonly string[] {
  const getRank = (path: string): number =>
    DAEMON_LAYERS.findIndex((dir) => posix.dirname(path) === `daemon/${dir}`);
  if (!/^daemon\/[^/]+\//.test(file.path)) return [];
  if (getRank(file.path) < 0) return [`${file.path}: its directory is not in DAEMON_LAYERS`];
  return getImports(file)
    .filter(({ specifier }) => specifier.startsWith('.'))
    .map(({ specifier }) => posix.join(posix.dirname(file.path), specifier))
    .filter((target) => getRank(target) > getRank(file.path))
    .map((target) => `${file.path}: may not import ${target}`);
}

describe('the directory order in daemon/', () => {
  it('holds in every file', () => {
    expect(SOURCES.flatMap(findUpwardImports)).toEqual([]);
  });

  it.each([
    ['daemon/legs/a.ts', "import type { A } from '../devices/a.ts';"],
    ['daemon/host/files/a.ts', "import { a } from '../../state/a.ts';"],
    ['daemon/legs/a.ts', "import { a } from './inspect/a.ts';"],
    ['daemon/devices/unlisted/a.ts', ''],
  ])('rejects %s: %s', (path, text) => {
    expect(findUpwardImports({ path, text })).toHaveLength(1);
  });
});

/** The parts of core/mirror, lowest first. The other files of that directory are above all of them. */
const MIRROR_LAYERS = [
  'bitset.ts',
  'format',
  'region-states.ts',
  'writeback-errors.ts',
  'legs',
  'bitmap',
  'superblock',
  'assemble',
  'background',
  'checksums',
  'zeroing',
  'io',
  'resync',
  'scrub',
];

/** Returns one message for each import of a value from a part that comes later in MIRROR_LAYERS. */
function findUpwardMirrorImports(file: SourceFile): readonly string[] {
  const isInMirror = (path: string): boolean => path.startsWith('core/mirror/');
  const getRank = (path: string): number => {
    const rank = MIRROR_LAYERS.findIndex((part) => part === path.split('/')[2]);
    return rank < 0 ? Infinity : rank;
  };
  if (!isInMirror(file.path)) return [];
  if (getRank(file.path) === Infinity && posix.dirname(file.path) !== 'core/mirror')
    return [`${file.path}: its directory is not in MIRROR_LAYERS`];
  return getImports(file)
    .filter(({ isTypeOnly }) => !isTypeOnly)
    .map(({ specifier }) => posix.join(posix.dirname(file.path), specifier))
    .filter((target) => isInMirror(target) && getRank(target) > getRank(file.path))
    .map((target) => `${file.path}: may import only types from ${target}`);
}

describe('the directory order in core/mirror', () => {
  it('holds in every file', () => {
    expect(SOURCES.flatMap(findUpwardMirrorImports)).toEqual([]);
  });

  it.each([
    ['core/mirror/legs/a.ts', "import { a, type A } from '../resync/a.ts';"],
    ['core/mirror/scrub/a.ts', "import { a } from '../mirror.ts';"],
    ['core/mirror/unlisted/a.ts', ''],
  ])('rejects %s: %s', (path, text) => {
    expect(findUpwardMirrorImports({ path, text })).toHaveLength(1);
  });
});

describe('the layer rule', () => {
  it('holds in every file', () => {
    const sources = SOURCES.filter(({ path }) => path.includes('/'));
    expect(sources.length).toBeGreaterThan(0);
    expect(sources.flatMap(findViolations)).toEqual([]);
  });

  // A broken checker would also pass the test above, so each row is an import that must be
  // rejected.
  it.each([
    ['core/base/assert.ts', "import { a } from '../block/bio.ts';"],
    ['core/block/bio.ts', "import type { Io } from '../dm-io/io.ts';"],
    ['core/dm-io/io.ts', "export * from '../mirror/set.ts';"],
    ['core/base/assert.ts', "import { a } from '../index.ts';"],
    ['core/base/assert.ts', "import { a } from 'dmiod/core';"],
    ['core/block/bio.ts', "import * as z from 'zod';"],
    ['core/block/bio.ts', "import fs from 'node:fs';"],
    ['daemon/legs/blkid.ts', "import { spawn } from 'node:child_process';"],
    ['daemon/host/os/programs.ts', "import { a } from './syscalls.ts';"],
    ['core/block/bio.ts', "const fs = await import('node:fs');"],
    ['core/block/bio.ts', "let a: import('node:fs').Stats;"],
    ['core/block/bio.ts', "import fs = require('node:fs');"],
    ['core/block/bio.ts', 'const a = await import(name);'],
    ['core/target/linear.ts', "import { a } from '../../daemon/serve.ts';"],
    ['cli/commands/backup.ts', "import { a } from '../local/transfer/backup.ts';"],
    ['daemon/serve.ts', "import { a } from '../cli/local/tools/examine.ts';"],
    ['core/nouveau/a.ts', ''],
    ['daemon/main.ts', "import { a } from '../kubernetes/program.ts';"],
    ['kubernetes/main.ts', "import { a } from '../daemon/serve.ts';"],
    ['daemon/main.ts', "import koffi from 'koffi';"],
    ['daemon/main.ts', "import { a } from '../support/root.ts';"],
    ['cli/main.ts', "const a = await import('../../daemon/serve.ts');"],
    ['cli/commands/serve.ts', "const a = await import('../../daemon/doctor.ts');"],
    ['cli/commands/serve.ts', "import { serve } from '../../daemon/serve.ts';"],
  ])('rejects %s: %s', (path, text) => {
    expect(findViolations({ path, text })).toHaveLength(1);
  });
});

it('loads no package but commander when dmio starts', () => {
  const bundles = new Set(['dmio.js']);
  const packages = new Set<string | undefined>();
  for (const name of bundles) {
    const text = readFileSync(posix.join(ROOT, 'dist/bin', name), 'utf8');
    for (const [, chunk = ''] of text.matchAll(/"\.\/(chunk-\w+\.js)";/g)) bundles.add(chunk);
    // esbuild writes a comment with the path of each bundled file.
    for (const match of text.matchAll(/^\/\/ .*node_modules\/([^/]+)/gm)) packages.add(match[1]);
  }
  expect([...packages]).toEqual(['commander']);
});

describe("the bundle of the data plane's worker thread", () => {
  const bundle = readFileSync(posix.join(ROOT, 'dist/bin/plane-main.js'), 'utf8');

  it('is a single file without packages, so that the thread starts quickly', () => {
    // esbuild writes a comment with the path of each bundled file.
    expect(bundle).toContain('// daemon/engine/uring/event-loop.js');
    expect(bundle.match(/^ *\/\/ .*node_modules\/.*|from "\.\/.*|require\("\.\/.*/gm)).toBeNull();
  });

  it('declares constants in a form that V8 can fold into the I/O path', () => {
    expect(bundle.match(/^(var|function) .*/m)).toBeNull();
    // The bundle must not contain esbuild's `__esm` wrapper for dynamically imported modules. The
    // wrapper assigns a module's constants after declaring them, so V8 would treat them as
    // variables.
    expect(bundle.match(/.*__esm\(.*/)).toBeNull();
    // Class fields must not be declared in the class body either, because they would start as
    // undefined and V8 could not treat them as constants (see core/tsconfig.json).
    const firstMember = /Session = class \{\s+(?:\/\*[^]*?\*\/\s+)?(\w+)/.exec(bundle)?.[1];
    expect(firstMember).toBe('constructor');
  });
});
