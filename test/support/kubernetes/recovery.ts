// Runs kubernetes/recover.sh against a TestCluster.
import { mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { runOrThrow } from '../process/run.ts';
import { ROOT } from '../root.ts';
import type { TestCluster, TestNode } from './fixture.ts';
import { ensureTool } from './tools.ts';

/**
 * Resolves with the script's output if it succeeds. The driver has no pods here, so a wrapper around
 * kubectl runs the commands of `kubectl exec` locally, with the controller's permissions.
 */
export function runRecoverScript(
  { dir, api }: TestCluster,
  nodes: readonly TestNode[],
  ...flags: readonly string[]
): Promise<string> {
  const bin = join(dir, 'bin');
  const toCase = (node: TestNode) =>
    `*" pod/${node.name} "*) export NODE_NAME=${node.name} DATA_DIR=${node.dir}/data ;;`;
  const scripts = {
    kubectl: `case " $* " in
      *" get pods "*) exec echo ${nodes.map(({ name }) => `pod/${name}`).join(' ')} ;;
      ${nodes.map(toCase).join('\n')}
      *" deployment/"*) export KUBECONFIG=${dir}/controller.conf ;;
      *) exec ${ensureTool('kubectl')} --kubeconfig ${api.kubeconfig} --cache-dir ${bin}/cache "$@" ;;
      esac
      until [ "$1" = -- ]; do shift; done; shift; exec "$@"`,
    'dmiod-csi': `exec ${process.execPath} ${join(ROOT, 'dist/csi/dmiod-csi.js')} "$@"`,
  };
  mkdirSync(bin, { recursive: true });
  for (const [name, text] of Object.entries(scripts))
    writeFileSync(join(bin, name), `#!/bin/sh\n${text}\n`, { mode: 0o755 });
  const script = join(ROOT, 'kubernetes/recover.sh');
  return runOrThrow('env', [`PATH=${bin}:${process.env['PATH']}`, script, ...flags]);
}
