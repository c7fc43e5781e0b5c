// The life of a volume, and a failover. These scenarios share a cluster to save time.
import { listFiles, listTraces, readDriverLog } from './checks.ts';
import { Cluster, listLegNodes, NODES } from './cluster.ts';
import { Writer } from './writer.ts';

const cluster = new Cluster();
let passedCount = 0;
beforeAll(() => cluster.start());
afterAll(() => cluster.stop(passedCount < 2));

it('binds a claim, follows its pod to a node without a leg, and deletes everything', async () => {
  const writer = new Writer(cluster, 'writer');
  await writer.start();
  const volume = await writer.readVolume();
  const legNodes = listLegNodes(volume);
  expect(new Set(legNodes).size).toBe(2);
  expect(legNodes).toContain(writer.node);

  const nodeWithoutLeg = NODES.find((node) => !legNodes.includes(node)) ?? '';
  await writer.moveTo(nodeWithoutLeg);
  expect(writer.findLostWrites()).toEqual([]);
  expect((await writer.readVolume()).status.primary).toBe(nodeWithoutLeg);
  await cluster.waitUntilHealthy();
  const { name } = volume.metadata;
  expect(await listTraces(cluster, nodeWithoutLeg, name)).not.toEqual([]);

  await cluster.kubectl('delete', 'statefulset,pvc', '--all');
  await cluster.waitUntil('the objects of the volume are gone', async () => {
    const volumes = await cluster.listVolumes();
    return volumes.length + (await cluster.list('/api/v1/persistentvolumes')).length === 0;
  });
  for (const node of NODES) {
    expect(listFiles(cluster, node, name)).toEqual([]);
    expect(await listTraces(cluster, node, name)).toEqual([]);
  }
  passedCount += 1;
});

it('restarts the pod elsewhere when the primary loses power, and resyncs the old leg', async () => {
  await cluster.scheduleOn(...NODES);
  const writer = new Writer(cluster, 'survivor');
  await writer.start();
  await writer.waitForWrites();
  const oldPrimary = writer.node;
  // On the third node, the pod would get a new leg, which might replace the old one.
  await cluster.scheduleOn(...listLegNodes(await writer.readVolume()));

  await writer.restartBy(() => cluster.control('power-off', oldPrimary));
  expect(writer.node).not.toBe(oldPrimary);
  expect(writer.findLostWrites()).toEqual([]);
  const degraded = await writer.readVolume();
  expect(degraded.status.inSync).toHaveLength(1);

  await cluster.control('power-on', oldPrimary);
  await cluster.waitUntilHealthy();
  expect((await writer.readVolume()).spec.legs).toEqual(degraded.spec.legs);
  const reAdd = /"outOfSyncBytes":(\d+).*leg-re-add/.exec(
    readDriverLog(cluster, writer.node, 'agent'),
  );
  // A full resync would have to copy at least the 128 MiB of the volume.
  expect(Number(reAdd?.[1])).toBeLessThan(64 * 2 ** 20);

  // The old primary prefers its own leg for reads, so this checks the result of the resync.
  await writer.moveTo(oldPrimary);
  expect(writer.findLostWrites()).toEqual([]);
  passedCount += 1;
});
