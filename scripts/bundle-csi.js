// Bundles the CSI driver into dist/csi, and its variant for kernels without the nbd driver into
// dist/csi-test. The driver has its own script and its own list of npm packages, so that gRPC and
// the Kubernetes client stay out of dist/bin and the Debian package.
import { build } from 'esbuild';
import { copyFileSync, readdirSync, statSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

const root = join(import.meta.dirname, '..');
const ENTRIES = {
  'dist/csi': 'dist/kubernetes/main.js',
  'dist/csi-test': 'dist/test/support/kubernetes/fuse-driver/main.js',
};
const SOURCE_DIRS = ['dist/kubernetes', 'dist/test/support/kubernetes/fuse-driver', 'dist/bin'];

const getMtimeMs = (path) => statSync(join(root, path), { throwIfNoEntry: false })?.mtimeMs ?? 0;
const sources = SOURCE_DIRS.flatMap((dir) =>
  readdirSync(join(root, dir), { recursive: true })
    .filter((name) => name.endsWith('.js'))
    .map((name) => join(dir, name)),
);
const changedMs = Math.max(
  ...[...sources, 'scripts/bundle-csi.js', 'package-lock.json'].map(getMtimeMs),
);

for (const [dir, entry] of Object.entries(ENTRIES)) {
  if (getMtimeMs(`${dir}/packages.json`) > changedMs) continue;
  const { metafile } = await build({
    absWorkingDir: root,
    entryPoints: { 'dmiod-csi': entry },
    outdir: dir,
    bundle: true,
    format: 'esm',
    platform: 'node',
    target: 'node26',
    // V8 keeps the source text in memory, with two bytes per character unless all of it is ASCII.
    minifyWhitespace: true,
    legalComments: 'none',
    // Bundled CommonJS packages need these, which ES modules do not define.
    banner: {
      js: "import{createRequire as requireFrom}from'node:module';const require=requireFrom(import.meta.url),__dirname=import.meta.dirname;",
    },
    metafile: true,
    logLevel: 'warning',
  });
  const packages = Object.keys(metafile.outputs[`${dir}/dmiod-csi.js`].inputs).flatMap(
    (input) => /^.*node_modules\/(?:@[^/]+\/)?[^/]+/.exec(input) ?? [],
  );
  writeFileSync(join(root, dir, 'package.json'), JSON.stringify({ type: 'module' }));
  writeFileSync(
    join(root, dir, 'packages.json'),
    JSON.stringify({ bundled: [...new Set(packages)] }),
  );
}

for (const dir of [...Object.keys(ENTRIES), 'dist/kubernetes/csi']) {
  for (const file of ['csi.proto', 'registration.proto'])
    copyFileSync(join(root, 'kubernetes/csi', file), join(root, dir, file));
}
