// What the driver does without an administrator: expired reports, drains, full disks and failed filesystems.
import { readFileSync, statSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { needs } from '../../support/capabilities.ts';
import { callCsi } from '../../support/kubernetes/csi-client.ts';
import {
  CUSTOM,
  expectFilled,
  EXT4,
  fill,
  MIB,
  retry,
  useCluster,
  XFS,
} from '../../support/kubernetes/fixture.ts';
import type { TestNode } from '../../support/kubernetes/fixture.ts';
import { describeWorkload, PODS } from '../../support/kubernetes/workload.ts';
import { findFreePort } from '../../support/process/nbd-servers.ts';
import { runOrThrow } from '../../support/process/run.ts';

const RUNNING = { status: { phase: 'Running' } };

describe('an unattended volume', () => {
  needs('mounts', 'loop devices', 'FUSE');

  const getCluster = useCluster({ diskMib: 512 });

  const waitForMessage = (name: string, pattern: RegExp) =>
    getCluster().waitForVolume(name, ({ status }) => pattern.test(status.summary?.message ?? ''));
  const cordon = ({ name }: TestNode, unschedulable = true) =>
    getCluster().send('PATCH', `/api/v1/nodes/${name}`, { spec: { unschedulable } });

  /** Does what the kubelet would do once the controller has created the pod. */
  function startGuard({ name }: TestNode): Promise<void> {
    const start = () => getCluster().send('PATCH', `${PODS}/dmiod-guard-${name}/status`, RUNNING);
    return getCluster().waitUntil(`${name} has a guard`, async () => (await start()) !== undefined);
  }

  it("is reported and released if its primary's driver pod stays dead", async () => {
    const cluster = getCluster();
    await cluster.createVolume('dead');
    const [first, second] = await cluster.getNodesByLeg('dead');
    await fill(await first.use('dead'), 1);
    await first.kill();
    await first.shortenLease(1);
    await waitForMessage('dead', /in use on ., which is not ready/);
    const readConditions = async ({ name }: TestNode) =>
      (await cluster.readNode(name))?.status.conditions.slice(0, 2).map(({ status }) => status);
    expect(await readConditions(first)).toEqual(['Unknown', 'Unknown']);
    await cluster.waitUntil(
      'the peer is needed',
      async () => (await readConditions(second))?.[1] === 'False',
    );
    await expect(cluster.createVolume('new', { legs: 3 })).rejects.toThrow(/is not ready/);
    await cluster.waitForVolume('dead', ({ status }) => !status.staged);
    await expectFilled(await second.use('dead'), 1);
    expect(await second.call('NodeGetVolumeStats', second.toRequest('dead'))).toMatchObject({
      volumeCondition: { abnormal: true },
    });
    await second.release('dead');
    await cluster.recover();
    await cluster.deleteVolumes('dead');
  });

  it('holds a drain that starts before the death of the other leg is known', async () => {
    const cluster = getCluster();
    await cluster.createVolume('drain');
    const [first, second] = await cluster.getNodesByLeg('drain');
    await Promise.all([startGuard(first), startGuard(second)]);
    const guard = `${PODS}/dmiod-guard-${second.name}`;
    const before = await cluster.send('GET', guard);
    await first.kill();
    await first.shortenLease(15);
    const drain = cluster.api.kubectl('drain', second.name);
    await waitForMessage('drain', /A drain of . waits/);
    expect(await cluster.send('GET', guard)).toEqual(before);
    await first.powerOn();
    await drain;
    expect((await cluster.readVolume('drain')).status.inSync).toHaveLength(2);
    await cordon(second, false);
    await cluster.deleteVolumes('drain');
  });

  it('moves a leg if all its nodes are drained at once', async () => {
    const cluster = getCluster();
    await cluster.createVolume('both');
    const [first, second, third] = await cluster.getNodesByLeg('both');
    await fill(await third.use('both'), 1);
    await Promise.all([startGuard(first), startGuard(second)]);
    const drains = [first, second].map(({ name }) => cluster.api.kubectl('drain', name));
    await Promise.all([...drains, startGuard(third)]);
    await expectFilled(third.listLegFiles('both')[0] ?? '', 1);
    await Promise.all([cordon(first, false), cordon(second, false), third.release('both')]);
    await cluster.deleteVolumes('both');
  });

  it('leaves a full disk, which gets no new legs', async () => {
    const cluster = getCluster();
    await cluster.restartController('--replace-leg-after=5');
    await cluster.createVolume('full');
    const [first, second, third] = await cluster.getNodesByLeg('full');
    const path = await first.use('full');
    await second.setDiskFull(true);
    await waitForMessage('full', new RegExp(`directory on ${second.name} is full`));
    await expect(cluster.createVolume('new', { legs: 3 })).rejects.toThrow(/has only 0Mi left/);
    expect(await cluster.call('GetCapacity', { parameters: { legs: '3' } })).toMatchObject({
      availableCapacity: 0,
    });
    await fill(path, 2, 0, 24);
    await cluster.waitUntil('the leg is gone', () => second.listLegFiles('full').length === 0);
    await expectFilled(third.listLegFiles('full')[0] ?? '', 2, 0, 24);
    await Promise.all([
      second.setDiskFull(false),
      cluster.restartController(),
      first.release('full'),
    ]);
    await cluster.deleteVolumes('full');
  });

  it('shares the space of a node with snapshots only by promise', async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    const measure = async () => {
      const request = { parameters: { legs: '3' } };
      return (await cluster.call<{ availableCapacity: number }>('GetCapacity', request))
        .availableCapacity;
    };
    const countAllocatedMib = () =>
      Math.max(...cluster.nodes.map((n) => statSync(n.listLegFiles('one')[0] ?? '').blocks / 2048));
    const countSnapshots = async () => (await node.daemon.find('one'))?.snapshots?.count;
    for (const name of ['one', 'two'])
      await cluster.createVolume(name, { legs: 3, node, sizeBytes: 120 * MIB });
    // This leaves space for one store of 17 MiB, but not for twice that or for a second store.
    const sizeBytes = (await measure()) - 26 * MIB;
    await cluster.createVolume('rest', { legs: 3, sizeBytes });
    const path = await node.use('one');
    await fill(path, 1, 0, 32);
    await cluster.createSnapshot('one', 'first');
    expect(await measure()).toBeLessThan(17 * MIB);
    const refusal =
      /RESOURCE_EXHAUSTED: a snapshot or clone of volume two needs 17Mi.*node . lacks/;
    await expect(cluster.createSnapshot('two', 'second')).rejects.toThrow(refusal);
    await expect(cluster.createVolume('clone', { cloneOf: 'two' })).rejects.toThrow(refusal);
    await expect(cluster.expand('two', 150 * MIB)).rejects.toThrow(/OUT_OF_RANGE.*lacks/);
    await node.daemon.call('snapshot-create', { name: 'two', label: 'hourly', keep: 1 });
    await cluster.waitUntil("the administrator's snapshot is gone", async () => {
      return (await node.daemon.find('two'))?.snapshots?.count === 0;
    });

    await fill(path, 2, 0, 14);
    const { status } = await cluster.waitForVolume('one', (v) => v.status.storeBytes > 17 * MIB);
    expect(status.storeBytes).toBeLessThan(34 * MIB);
    await cluster.deleteVolumes('rest');
    await fill(path, 2, 0, 32);
    expect(await countSnapshots()).toBe(1);

    await cluster.call('DeleteSnapshot', { snapshotId: 'one@first' });
    await cluster.waitForVolume('one', (v) => v.status.storeBytes === 17 * MIB);
    expect(countAllocatedMib()).toBeLessThan(40);
    await node.daemon.call('snapshot-create', { name: 'one', snapshot: 'manual' });
    await cluster.waitForVolume('one', (v) => v.status.hasOtherSnapshots === true);
    expect(await countSnapshots()).toBe(1);

    // The shrunken mirror accepts a new leg, and starts on another node.
    await node.release('one');
    for (const legCount of [2, 3]) {
      await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/one`, { spec: { legCount } });
      await cluster.waitUntilHealthy('one');
    }
    await expectFilled(await cluster.nodes[1].use('one'), 2, 0, 32);
    await cluster.nodes[1].release('one');
    await cluster.deleteVolumes('one', 'two');
  });

  it('is snapshotted and cloned although it has more than half of the usable space', async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    const sizeBytes = 240 * MIB;
    await cluster.createVolume('large', { node, sizeBytes });
    await fill(await node.use('large'), 1, 0, 40);
    const snapshotId = await cluster.createSnapshot('large', 'first');
    await cluster.createVolume('backup', { cloneOf: 'large', sizeBytes, legs: 1 });
    await expectFilled(await node.use('backup'), 1, 0, 40);
    await Promise.all([node.release('backup'), node.release('large')]);
    await cluster.call('DeleteSnapshot', { snapshotId });
    await cluster.deleteVolumes('large', 'backup');
  });

  it('is not promised the same space as another volume by a second controller', async () => {
    const cluster = getCluster();
    const other = await cluster.startOtherController();
    const creations = [cluster.socket, other.socket].map((socket, index) => {
      const request = cluster.toCreateRequest(`rival${index}`, { legs: 3, sizeBytes: 200 * MIB });
      return retry(() => callCsi(socket, 'Controller', 'CreateVolume', request));
    });
    const results = await Promise.allSettled(creations);
    await other.process.stop('SIGKILL');
    expect(results.map(({ status }) => status).sort()).toEqual(['fulfilled', 'rejected']);
    await cluster.deleteVolumes(`rival${results.findIndex((r) => r.status === 'fulfilled')}`);
  });

  it('appears in the metrics, as does each node', async () => {
    const cluster = getCluster();
    await cluster.createVolume('seen');
    const port = await findFreePort();
    const other = await cluster.startOtherController(`--metrics-port=${port}`);
    let page = '';
    await cluster.waitUntil('the volume is healthy', async () => {
      page = await (await fetch(`http://127.0.0.1:${port}/metrics`)).text();
      return page.includes('dmiod_csi_volume_state{volume="seen",claim="",state="Healthy"} 1\n');
    });
    await other.process.stop('SIGKILL');
    expect(page).toContain('dmiod_csi_node_condition{node="a",condition="Ready"} 1\n');
    await runOrThrow('sh', ['-c', 'printf %s "$0" | promtool check metrics', page]);
    await cluster.deleteVolumes('seen');
  });

  it('follows changes of legCount, and grows with a single leg', async () => {
    const cluster = getCluster();
    await cluster.createVolume('count', { legs: 1 });
    await cluster.expand('count', 40 * MIB);
    const [, node] = await cluster.getNodesByLeg('count');
    await fill(await node.use('count'), 1, 39);
    for (const legCount of [3, 1]) {
      // Corrupt the leg that is going to remain.
      if (legCount === 1) await fill(node.listLegFiles('count')[0] ?? '', 9, 39);
      await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/count`, { spec: { legCount } });
      await cluster.waitUntilHealthy('count');
      expect(cluster.nodes.flatMap((each) => each.listLegFiles('count'))).toHaveLength(legCount);
      await expectFilled(node.listLegFiles('count')[0] ?? '', 1, 39);
    }
    await node.release('count');
    await cluster.deleteVolumes('count');
  });

  it.each([
    ['ext4', EXT4, 'mount -o remount,abort "$0"'],
    ['xfs', XFS, 'xfs_io -x -c shutdown "$0"'],
  ])('gets a new pod and a new mount after %s has failed', async (name, capability, fail) => {
    const cluster = getCluster();
    await cluster.createVolume(name, { capability, legs: 1 });
    const [node] = await cluster.getNodesByLeg(name);
    const request = node.toRequest(name, capability);
    const file = join(await node.use(name, capability), 'file');
    writeFileSync(file, 'old', { flush: true });
    await cluster.api.apply(...describeWorkload(name, node.name));
    await cluster.send('PATCH', `${PODS}/${name}/status`, RUNNING);
    await runOrThrow('sh', ['-c', fail, request.targetPath]);
    await cluster.waitUntil('the pod is being deleted', async () =>
      JSON.stringify(await cluster.send('GET', `${PODS}/${name}`)).includes('deletionTimestamp'),
    );
    expect(await node.call('NodeGetVolumeStats', request)).toMatchObject({
      volumeCondition: { abnormal: true },
    });
    const early = node.call('NodePublishVolume', {
      ...request,
      targetPath: `${request.targetPath}-2`,
    });
    await expect(early).rejects.toThrow(/ABORTED.*filesystem has failed/);
    // The kubelet does not unstage a volume that the next pod already waits for.
    await node.call('NodeUnpublishVolume', request);
    await node.call('NodePublishVolume', request);
    expect(readFileSync(file, 'utf8')).toBe('old');
    writeFileSync(file, 'new', { flush: true });
    await cluster.waitUntilHealthy(name);
    await node.release(name);
    await cluster.deleteVolumes(name);
  });
});
