// Inspects the nodes of a test cluster from outside the driver.
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import type { Cluster } from './cluster.ts';

/** Lists the mounts, loop devices and dmiod devices of a volume on a node. */
export async function listTraces(cluster: Cluster, node: string, name: string): Promise<string[]> {
  const output = [
    await cluster.runOnNode(node, `grep -e globalmount -e ${name} /proc/self/mounts || true`),
    await cluster.runInDriver(
      node,
      'dmiod',
      `dmio status --json | grep '"name": *"${name}' || true`,
    ),
  ];
  return output.flatMap((text) => text.split('\n')).filter((line) => line !== '');
}

/** Lists the files in a node's data directory whose path includes the name of a volume. */
export function listFiles(cluster: Cluster, node: string, name: string): string[] {
  const dir = join(cluster.dir, node, 'lib/dmiod-csi');
  return readdirSync(dir, { recursive: true, encoding: 'utf8' }).filter((f) => f.includes(name));
}

/** Returns everything that the current pod's container of the driver has logged on a node. */
export function readDriverLog(cluster: Cluster, node: string, container: string): string {
  const dir = join(cluster.dir, node, 'log/pods');
  return readdirSync(dir, { recursive: true, encoding: 'utf8' })
    .filter((file) => new RegExp(`^dmiod_dmiod-node-[^/]+/${container}/`).test(file))
    .map((file) => readFileSync(join(dir, file), 'utf8'))
    .join('');
}
