// Bundles the compiled code into the executables in dist/bin and the Cockpit page in dist/cockpit.
// Loading a few bundles instead of about three hundred modules halves the startup time. The
// unbundled code in dist/core, dist/daemon and dist/cli remains in use for tests and for the
// dm-io library. The script also creates the links ./dmio and ./dmiod. It does nothing if
// dist/bin is up to date.
import { chmodSync, copyFileSync, readdirSync, rmSync } from 'node:fs';
import { statSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';
import { build, writePackageLists } from './system/packages.js';

const dist = join(import.meta.dirname, '../dist');
const bin = join(dist, 'bin');

/**
 * Maps each bundle name to its entry point. A worker thread's bundle keeps the name of its module,
 * so that `new URL('./NAME.js', import.meta.url)` still finds it.
 */
const ENTRIES = {
  dmiod: 'daemon/main.js',
  dmio: 'cli/main.js',
  demo: 'daemon/demo.js',
  'seek-main': 'daemon/host/os/seek-main.js',
  'handshake-main': 'daemon/nbd/tls/handshake-main.js',
};

const NODE_BUILD_OPTIONS = {
  absWorkingDir: dist,
  bundle: true,
  format: 'esm',
  platform: 'node',
  target: 'node26',
  // These are loaded on demand with `require`: koffi has native code, and pino-pretty is needed
  // only on a terminal.
  external: ['koffi', 'pino-pretty'],
  // Bundled CommonJS packages need `require`, which ES modules do not define.
  banner: {
    js: "import{createRequire as requireFrom}from'node:module';const require=requireFrom(import.meta.url);",
  },
  logLevel: 'warning',
};

const changed = Math.max(
  // The page's style sheet and HTML file are bundled from the source directory.
  getNewestMtimeMs(['core', 'daemon', 'cli', '../cli/page']),
  statSync(import.meta.filename).mtimeMs,
);

if (changed > getNewestMtimeMs(['bin'])) {
  rmSync(bin, { recursive: true, force: true });
  await build({ ...NODE_BUILD_OPTIONS, entryPoints: ENTRIES, outdir: bin, splitting: true });
  await bundleDataPlane();
  await bundlePage();
  writePackageLists(NODE_BUILD_OPTIONS.external);
  for (const program of ['dmiod', 'dmio']) {
    chmodSync(join(bin, `${program}.js`), 0o755);
    // Create ./dmio and ./dmiod in the project root, as used in README.md.
    const link = join(dist, '..', program);
    rmSync(link, { force: true });
    symlinkSync(`dist/bin/${program}.js`, link);
  }
}

/**
 * Bundles the data plane, the worker thread that performs the I/O, as one self-contained file. If
 * the thread shared code files with the other bundles, it would have to load unneeded code,
 * including the zod validation library, before it could start.
 */
async function bundleDataPlane() {
  await build({
    ...NODE_BUILD_OPTIONS,
    entryPoints: ['daemon/engine/worker/plane-main.js'],
    outdir: bin,
    // esbuild turns each top-level `const` into a `var`. V8 can treat such a variable as a constant
    // only inside a function, so wrap the bundle in one.
    format: 'iife',
    define: { 'import.meta.url': 'importMetaUrl' },
    banner: { js: `${NODE_BUILD_OPTIONS.banner.js}const importMetaUrl=import.meta.url;` },
  });
}

/**
 * Replaces dist/cockpit with dmiod's page for Cockpit, the web console for Linux servers: the
 * script, style sheet, fonts, HTML file and manifest.
 */
async function bundlePage() {
  const source = join(dist, '../cli/page');
  const cockpit = join(dist, 'cockpit');
  rmSync(cockpit, { recursive: true, force: true });
  // PatternFly's components import their own style sheets, so page.css must come after them.
  const imports = [
    '@patternfly/react-core/dist/styles/base.css',
    'uplot/dist/uPlot.min.css',
    join(dist, 'cli/page/main.js'),
    join(source, 'page.css'),
  ];
  await build({
    absWorkingDir: join(dist, '..'),
    stdin: {
      contents: imports.map((path) => `import ${JSON.stringify(path)};`).join(''),
      resolveDir: source,
    },
    outfile: join(cockpit, 'index.js'),
    bundle: true,
    minify: true,
    format: 'esm',
    platform: 'browser',
    target: 'es2022',
    loader: { '.woff2': 'file' },
    assetNames: '[name]',
    // The page uses neither PatternFly's background images nor its icon font. Icons are inline SVG.
    external: ['*.svg', '*pficon.woff2'],
    logLevel: 'warning',
  });
  for (const file of ['index.html', 'manifest.json']) {
    copyFileSync(join(source, file), join(cockpit, file));
  }
}

/**
 * Returns the latest modification time, in milliseconds, of any file in these subdirectories of
 * dist/, or 0 if there are no files.
 */
function getNewestMtimeMs(dirs) {
  let newest = 0;
  for (const dir of dirs) {
    for (const path of listFiles(join(dist, dir))) {
      newest = Math.max(newest, statSync(path).mtimeMs);
    }
  }
  return newest;
}

/** Lists all files in a directory tree. A missing directory counts as empty. */
function listFiles(dir) {
  try {
    const entries = readdirSync(dir, { recursive: true, withFileTypes: true });
    return entries
      .filter((entry) => entry.isFile())
      .map((entry) => join(entry.parentPath, entry.name));
  } catch (error) {
    if (error.code === 'ENOENT') return [];
    throw error;
  }
}
