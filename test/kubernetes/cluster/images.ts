// Builds the container images of the cluster tests.
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';

import { build } from 'esbuild';

import { runOrThrow } from '../../support/process/run.ts';
import { ensureRequirements, KUBERNETES_REQUIREMENTS } from '../../support/requirements.ts';
import { VM_REQUIREMENTS } from '../../support/requirements.ts';
import { ROOT } from '../../support/root.ts';
import { buildImage, imageDir } from '../../vm/support/image.ts';
import { CACHE_DIR, ensureClusterTools } from '../support/tools.ts';

/** The directory for the image archives. */
export const IMAGE_DIR = join(ROOT, 'var/kubernetes-images');

/** Installs the tools and builds the images. Exits with a message if a requirement is not met. */
export async function prepareImages({ hasGuest }: { hasGuest: boolean }): Promise<void> {
  try {
    if (process.getuid?.() !== 0) throw new Error('The test cluster needs root for its namespaces.');
    const requirements = [...KUBERNETES_REQUIREMENTS, ...(hasGuest ? VM_REQUIREMENTS : [])];
    if (!ensureRequirements(requirements)) process.exit(1);
    ensureClusterTools();
    if (hasGuest) buildImage();
    console.log(`building the container images in ${IMAGE_DIR}`);
    mkdirSync(IMAGE_DIR, { recursive: true });
    await bundleSidecar();
    const script = join(ROOT, 'test/kubernetes/cluster/build-images.sh');
    await runOrThrow('bash', [script, CACHE_DIR, IMAGE_DIR, hasGuest ? imageDir() : '']);
  } catch (error) {
    console.error(error instanceof Error ? error.message : error);
    process.exit(1);
  }
}

async function bundleSidecar(): Promise<void> {
  await build({
    entryPoints: [join(import.meta.dirname, 'sidecar.js')],
    outdir: IMAGE_DIR,
    bundle: true,
    format: 'esm',
    platform: 'node',
    // Bundled CommonJS packages need `require`, which ES modules do not define.
    banner: {
      js: "import{createRequire as requireFrom}from'node:module';const require=requireFrom(import.meta.url);",
    },
    logLevel: 'warning',
  });
}
