// The programs as they are run: dist/bin, a few files instead of three hundred modules, so that a start takes half
// the time. What is in dist/core, dist/daemon and dist/cli is the same code, for tests and for `dmiod/core`.
import { build } from 'esbuild';
import { chmodSync, copyFileSync, readFileSync, readdirSync, rmSync } from 'node:fs';
import { statSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

const dist = join(import.meta.dirname, '../dist');
const bin = join(dist, 'bin');

/** Programs by their names; threads by their modules' names, as `new URL('./NAME.js', import.meta.url)` finds them. */
const ENTRIES = {
  dmiod: 'daemon/main.js',
  dmio: 'cli/main.js',
  demo: 'daemon/demo.js',
  'terminator-main': 'daemon/tls/terminator-main.js',
  'tunnel-main': 'daemon/tls/tunnel-main.js',
};

const FOR_NODE = {
  absWorkingDir: dist,
  bundle: true,
  format: 'esm',
  platform: 'node',
  target: 'node20.19',
  // Loaded by `require` where they are needed: machine code, and what only a terminal is shown.
  external: ['koffi', 'pino-pretty'],
  // For packages that are CommonJS.
  banner: {
    js: "import{createRequire as requireFrom}from'node:module';const require=requireFrom(import.meta.url);",
  },
  logLevel: 'warning',
};

const changed = Math.max(
  newestOf(['core', 'daemon', 'cli']),
  statSync(import.meta.filename).mtimeMs,
);

if (changed > newestOf(['bin'])) {
  rmSync(bin, { recursive: true, force: true });
  await build({ ...FOR_NODE, entryPoints: ENTRIES, outdir: bin, splitting: true });
  await bundlePlane();
  await bundlePage();
  for (const program of ['dmiod', 'dmio']) {
    chmodSync(join(bin, `${program}.js`), 0o755);
    // `./dmio`: what a reader of README.md types here.
    const link = join(dist, '..', program);
    rmSync(link, { force: true });
    symlinkSync(`dist/bin/${program}.js`, link);
  }
}

/** A thread of the data plane, by itself: of a chunk that it shared it would load all, zod too, before it starts. */
async function bundlePlane() {
  await build({
    ...FOR_NODE,
    entryPoints: ['daemon/worker/plane-main.js'],
    outdir: bin,
    // esbuild makes a `var` of each `const`. Only inside a function does V8 see that it never changes, and fold it.
    format: 'iife',
    define: { 'import.meta.url': 'importMetaUrl' },
    banner: { js: `${FOR_NODE.banner.js}const importMetaUrl=import.meta.url;` },
  });
}

/** The page in Cockpit, in a folder as Cockpit wants it. */
async function bundlePage() {
  const source = join(dist, '../cli/page');
  const cockpit = join(dist, 'cockpit');
  rmSync(cockpit, { recursive: true, force: true });
  await build({
    entryPoints: { index: join(dist, 'cli/page/main.js') },
    outdir: cockpit,
    bundle: true,
    minify: true,
    format: 'esm',
    platform: 'browser',
    target: 'es2022',
    logLevel: 'warning',
  });
  const styles = [join(dist, '../node_modules/uplot/dist/uPlot.min.css'), join(source, 'page.css')];
  writeFileSync(
    join(cockpit, 'index.css'),
    styles.map((file) => readFileSync(file, 'utf8')).join(''),
  );
  for (const file of ['index.html', 'manifest.json']) {
    copyFileSync(join(source, file), join(cockpit, file));
  }
}

/** When the last of the files below these folders was written; 0 if there is none. */
function newestOf(folders) {
  let newest = 0;
  for (const folder of folders) {
    for (const path of filesBelow(join(dist, folder))) {
      newest = Math.max(newest, statSync(path).mtimeMs);
    }
  }
  return newest;
}

function filesBelow(folder) {
  try {
    const entries = readdirSync(folder, { recursive: true, withFileTypes: true });
    return entries
      .filter((entry) => entry.isFile())
      .map((entry) => join(entry.parentPath, entry.name));
  } catch (error) {
    if (error.code === 'ENOENT') return [];
    throw error;
  }
}
