// Installs the programs of the Kubernetes tests into a cache outside the repository. Debian has no
// Kubernetes server, so that comes from conda-forge.
import { spawnSync } from 'node:child_process';
import { createHash } from 'node:crypto';
import { existsSync, readFileSync } from 'node:fs';
import { homedir } from 'node:os';
import { join } from 'node:path';

import { CHILD_ENV } from '../process/run.ts';
import { buildSearchPath, findExecutable } from '../requirements.ts';
import { ROOT } from '../root.ts';

const INSTALL_SCRIPT = join(ROOT, 'test/support/kubernetes/install-tools.sh');

/** The cache of tools and base images. DMIOD_KUBERNETES_CACHE overrides the default. */
export const CACHE_DIR =
  process.env['DMIOD_KUBERNETES_CACHE'] ??
  join(process.getuid?.() === 0 ? '/var/cache' : join(homedir(), '.cache'), 'dmiod-kubernetes');

/** The name includes a hash of the script, so that a change of versions takes effect. */
export const TOOLS_DIR = join(
  CACHE_DIR,
  `tools-${createHash('sha256').update(readFileSync(INSTALL_SCRIPT)).digest('hex').slice(0, 12)}`,
);

const MICROMAMBA_HINT =
  'The Kubernetes tests install Kubernetes, etcd and Helm from conda-forge with micromamba, which ' +
  'is not on PATH. It is a single executable. Install it, then run the tests again:\n' +
  'https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html';

/**
 * Returns the path of a program from conda-forge. The first call on a machine installs all of them,
 * which needs 700 MiB.
 * @throws Error with instructions if micromamba is missing.
 */
export function ensureTool(
  name: 'etcd' | 'helm' | 'kube-apiserver' | 'kube-controller-manager' | 'kubectl' | 'kubelet',
): string {
  if (!existsSync(join(TOOLS_DIR, 'conda.done'))) {
    if (findExecutable('micromamba', buildSearchPath(process.env['PATH'])) === undefined) {
      throw new Error(MICROMAMBA_HINT);
    }
    install('conda');
  }
  return join(TOOLS_DIR, 'conda/bin', name);
}

/** Installs everything that a cluster with kubelets needs into TOOLS_DIR. */
export function ensureClusterTools(): void {
  ensureTool('kubelet');
  install('debian');
}

function install(source: 'conda' | 'debian'): void {
  const { status, stdout, stderr } = spawnSync('bash', [INSTALL_SCRIPT, TOOLS_DIR, source], {
    encoding: 'utf8',
  });
  if (status !== 0) {
    throw new Error(`cannot install the ${source} packages in ${TOOLS_DIR}:\n${stdout}${stderr}`);
  }
}

/** A PATH with which the programs of this machine behave like those in the driver's image. */
export const IMAGE_PATH = `${ROOT}/test/support/kubernetes/bin:${CHILD_ENV.PATH}`;
