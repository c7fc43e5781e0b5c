// Records in dist/packages.json which npm packages dmiod ships, while scripts/bundle.js builds the
// bundles. The installation (files.js) and the copyright file (list-licenses.js) use these lists.
import { build as runEsbuild } from 'esbuild';
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { join, relative, resolve } from 'node:path';
import { ROOT } from './files.js';

const bundled = new Set();
const fonts = new Set();

/** Runs esbuild with `options`, and records the npm packages and fonts in its output. */
export async function build(options) {
  const result = await runEsbuild({ ...options, metafile: true });
  for (const { inputs } of Object.values(result.metafile.outputs)) {
    for (const input of Object.keys(inputs)) {
      const path = relative(ROOT, resolve(options.absWorkingDir ?? '.', input));
      const dir = /^.*node_modules\/(?:@[^/]+\/)?[^/]+/.exec(path)?.[0];
      if (dir !== undefined) bundled.add(dir);
      if (/\.(woff2?|[ot]tf)$/.test(path)) fonts.add(path);
    }
  }
  return result;
}

/**
 * Writes dist/packages.json. Its keys `bundled` and `fonts` list what `build` has recorded, and
 * `external` lists the packages named in `externalNames` and their required dependencies. Each entry is
 * a path relative to the project root.
 */
export function writePackageLists(externalNames) {
  const external = new Set(externalNames.map((name) => findPackage(name, '.')));
  // The loop also visits the entries that it adds.
  for (const dir of external) {
    const manifest = JSON.parse(readFileSync(join(ROOT, dir, 'package.json'), 'utf8'));
    for (const name of Object.keys(manifest.dependencies ?? {}))
      external.add(findPackage(name, dir));
  }
  const lists = { bundled: [...bundled], external: [...external], fonts: [...fonts] };
  writeFileSync(join(ROOT, 'dist/packages.json'), JSON.stringify(lists));
}

/** Returns the directory from which the code in `dir` loads the package `name`. */
function findPackage(name, dir) {
  return createRequire(join(ROOT, dir, 'package.json'))
    .resolve.paths(name)
    .map((modules) => relative(ROOT, join(modules, name)))
    .find((path) => path.startsWith('node_modules/') && existsSync(join(ROOT, path)));
}
