// The checks of the random test that look at the whole cluster.
import { existsSync, readdirSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { volumeSchema, type Volume } from '../../../kubernetes/api/resources.ts';
import { getListedLegs, LEASE_SECONDS, parseLegId } from '../../../kubernetes/rules/volume.ts';
import { toExportName } from '../../../kubernetes/rules/volume.ts';
import { BLOCK, CUSTOM } from '../../support/kubernetes/fixture.ts';
import type { TestCluster, TestNode } from '../../support/kubernetes/fixture.ts';
import { runOrThrow } from '../../support/process/run.ts';
import { toReadCommands, type Client } from './client.ts';

/** The controller polls the Leases, and then needs two writes. */
const MAX_FALSE_SECONDS = LEASE_SECONDS + 10;

async function listVolumes(cluster: TestCluster): Promise<Volume[]> {
  const list = await cluster.send<{ items: unknown }>('GET', `${CUSTOM}/dmiodvolumes`);
  return volumeSchema.array().parse(list?.items);
}

/** Asks the daemons whether the volume serves I/O with all its legs, and each is on a good node. */
async function isHealthy({ nodes }: TestCluster, { metadata, spec, status }: Volume) {
  const find = (name = '') => nodes.find((node) => node.name === name && node.daemonProcess);
  const mirror = await find(status.primary)
    ?.daemon.find(metadata.name)
    .catch(() => undefined);
  if (mirror === undefined || ['failed', 'suspended', 'starting'].includes(mirror.state))
    return false;
  const ids = mirror.legs.filter((l) => l.state === 'in-sync').map(({ leg }) => parseLegId(leg));
  const good = spec.legs.filter(({ id, node }) => ids.includes(id) && find(node)?.canServeLegs);
  return good.length >= spec.legCount;
}

/** Checks the reports and the pods until `isDone`. The API server and the controller must be running. */
export async function checkReports(
  cluster: TestCluster,
  clients: readonly Client[],
  isDone: () => boolean,
): Promise<void> {
  const trueAtMs = new Map<string, number>();
  while (!isDone()) {
    await sleep(1000);
    for (const { pod } of clients) await pod?.checkDeletion();
    for (const volume of await listVolumes(cluster)) {
      const { status } = volume;
      const { name } = volume.metadata;
      if (status.provisioned) expect(status.inSync).not.toEqual([]);
      const isTrue = status.summary?.state !== 'Healthy' || (await isHealthy(cluster, volume));
      if (isTrue || !trueAtMs.has(name)) trueAtMs.set(name, Date.now());
      if (Date.now() - (trueAtMs.get(name) ?? 0) > 1000 * MAX_FALSE_SECONDS)
        throw new Error(`${name} is falsely reported as Healthy: ${JSON.stringify(status)}`);
    }
  }
}

/**
 * Starts the volume of an idle client on good nodes, if one of those has a listed leg. The first start
 * meets legs that have failed unnoticed, and the second meets legs that have missed a write.
 */
export async function expectStart(
  cluster: TestCluster,
  client: Client,
  goodNodes: readonly TestNode[],
): Promise<void> {
  const listed = getListedLegs(await cluster.readVolume(client.name));
  if (!goodNodes.some(({ name }) => listed.some(({ node }) => node === name))) return;
  await client.visit(goodNodes);
  await client.visit(goodNodes);
}

/** Returns the files and devices on a node that belong to none of `volumes`. */
async function findLeaks(node: TestNode, volumes: readonly Volume[]): Promise<string[]> {
  const list = (dir: string) =>
    ['legs', 'labels']
      .map((sub) => join(dir, sub))
      .filter((path) => existsSync(path))
      .flatMap((path) => readdirSync(path));
  const legs = volumes.flatMap((v) =>
    v.spec.legs.filter((leg) => leg.node === node.name).map((leg) => toExportName(v, leg)),
  );
  const mirrors = volumes.filter((v) => v.status.primary === node.name).map((v) => v.metadata.name);
  const { devices } = await node.daemon.call('ls', {});
  expect({ onRootFilesystem: list(node.rootDataDir) }).toEqual({ onRootFilesystem: [] });
  return [
    ...list(join(node.dir, 'data')).filter((file) => !legs.some((leg) => file.startsWith(leg))),
    ...devices.map(({ name }) => name).filter((name) => ![...legs, ...mirrors].includes(name)),
  ];
}

/** Returns what keeps the cluster from having exactly these volumes, all healthy, and nothing else. */
async function findObstacle(cluster: TestCluster, volumes: readonly Volume[], count: number) {
  for (const volume of volumes) {
    const { metadata, spec, status } = volume;
    const isSettled = status.summary?.state === 'Healthy' && spec.legs.length === spec.legCount;
    if (!isSettled || !(await isHealthy(cluster, volume)))
      return `${metadata.name} is not healthy: ${JSON.stringify([spec, status])}`;
  }
  for (const node of cluster.nodes) {
    const leaks = await findLeaks(node, volumes);
    if (leaks.length > 0) return `${node.name} has leaked ${leaks.join()}`;
  }
  return volumes.length === count ? undefined : `there are ${volumes.length} volumes`;
}

/** Rejects unless each leg has the content of a block volume, or the same filesystem as the others. */
async function compareLegs({ nodes }: TestCluster, { name, image }: Client): Promise<void> {
  const files = nodes.flatMap((node) => node.listLegFiles(name));
  const reads = toReadCommands(image.content).flatMap((command) => ['-c', command]);
  for (const file of files) {
    if (image.capability === BLOCK) await runOrThrow('qemu-io', ['-rU', '-fraw', ...reads, file]);
    else await runOrThrow('cmp', [`--bytes=${image.sizeBytes}`, files[0] ?? '', file]);
  }
}

/** Waits until only the clients' volumes, legs and mirrors exist, and compares the legs. */
export async function expectConverged(cluster: TestCluster, clients: readonly Client[]) {
  let obstacle: string | undefined;
  const formatLegs = (volumes: Volume[]) => JSON.stringify(volumes.map(({ spec }) => spec.legs));
  const isConverged = async () => {
    const volumes = await listVolumes(cluster);
    obstacle = await findObstacle(cluster, volumes, clients.length);
    if (obstacle !== undefined) return false;
    try {
      for (const client of clients) await compareLegs(cluster, client);
      return true;
    } catch (error) {
      // A leg can begin to move to its pod at any time, and is incomplete until its resync ends.
      if (formatLegs(await listVolumes(cluster)) === formatLegs(volumes)) throw error;
      return false;
    }
  };
  await cluster.waitUntil(
    () => `the cluster converges, but ${obstacle}`,
    async () => (await isConverged()) || sleep(500, false),
  );
}
