// Builds the container images of the cluster tests.
import { mkdtempSync, readdirSync, rmSync } from 'node:fs';
import { join, resolve } from 'node:path';

import { build } from 'esbuild';

import { runOrThrow } from '../../support/process/run.ts';
import { ensureRequirements, KUBERNETES_REQUIREMENTS } from '../../support/requirements.ts';
import { VM_REQUIREMENTS } from '../../support/requirements.ts';
import { ROOT } from '../../support/root.ts';
import { buildImage, imageDir } from '../vm/support/image.ts';
import { CACHE_DIR, ensureClusterTools, TOOLS_DIR } from '../../support/kubernetes/tools.ts';

const SCRIPT_DIR = join(ROOT, 'test/system/kubelets');
/** A directory with image archives of the official sidecars, which then replace the stand-in. */
export const SIDECAR_DIR = process.env['DMIOD_SIDECAR_IMAGES'];

/** Returns the directory that `prepareImages` has filled, in this process or in its parent. */
export function getImageDir(): string {
  const dir = process.env['DMIOD_KUBERNETES_IMAGES'];
  if (dir === undefined) throw new Error('the images are missing; run: npm run soak -- kubelets');
  return dir;
}

/**
 * Installs the tools and builds the images, which last until this process exits. Exits with a
 * message if a requirement is not met.
 */
export async function prepareImages({ hasGuest }: { hasGuest: boolean }): Promise<void> {
  try {
    if (process.getuid?.() !== 0)
      throw new Error('The test cluster needs root for its namespaces.');
    const requirements = [...KUBERNETES_REQUIREMENTS, ...(hasGuest ? VM_REQUIREMENTS : [])];
    if (!ensureRequirements(requirements)) process.exit(1);
    ensureClusterTools();
    if (hasGuest) buildImage();
    console.log('building the container images');
    // The clusters, which are in /var/tmp too, use hard links to these files.
    const dir = mkdtempSync('/var/tmp/dmiod-images-');
    process.env['DMIOD_KUBERNETES_IMAGES'] = dir;
    process.on('exit', () => rmSync(dir, { recursive: true, force: true }));
    await bundleSidecar(dir);
    await runScript('build-images.sh', [CACHE_DIR, dir, hasGuest ? imageDir() : '']);
    const archives = SIDECAR_DIR === undefined ? [] : listArchives(SIDECAR_DIR);
    await runScript('unpack-images.sh', [dir, ...archives]);
  } catch (error) {
    console.error(error instanceof Error ? error.message : error);
    process.exit(1);
  }
}

function runScript(name: string, args: readonly string[]): Promise<string> {
  return runOrThrow('env', [`TOOLS=${TOOLS_DIR}`, 'bash', join(SCRIPT_DIR, name), ...args]);
}

function listArchives(dir: string): string[] {
  return readdirSync(dir)
    .filter((file) => file.endsWith('.tar'))
    .map((file) => resolve(dir, file));
}

async function bundleSidecar(outdir: string): Promise<void> {
  await build({
    entryPoints: [join(import.meta.dirname, 'sidecar.js')],
    outdir,
    bundle: true,
    format: 'esm',
    platform: 'node',
    // Bundled CommonJS packages need these, which ES modules do not define.
    banner: {
      js: "import{createRequire as requireFrom}from'node:module';const require=requireFrom(import.meta.url),__dirname=import.meta.dirname;",
    },
    logLevel: 'warning',
  });
}
