// Makes each CSI call through a real socket: the normal case, repeated and concurrent calls, and the
// error codes that the specification requires.
import {
  existsSync,
  readdirSync,
  readFileSync,
  statfsSync,
  statSync,
  writeFileSync,
} from 'node:fs';
import { join } from 'node:path';

import { findMount } from '../../../kubernetes/agent/host.ts';
import { DRIVER, SHARED_TOPOLOGY } from '../../../kubernetes/api/resources.ts';
import { needs } from '../../support/capabilities.ts';
import { runOrThrow } from '../../support/process/run.ts';
import { callCsi } from '../../support/kubernetes/csi-client.ts';
import {
  BLOCK,
  CUSTOM,
  expectFilled,
  EXT4,
  fill,
  MIB,
  retry,
  useCluster,
  XFS,
} from '../../support/kubernetes/fixture.ts';

interface Usage {
  usage: { unit: string; total: number }[];
}

describe('the CSI driver', () => {
  needs('mounts', 'loop devices', 'FUSE');

  const getCluster = useCluster();

  it('identifies itself, and registers with the kubelet', async () => {
    const { socket, nodes } = getCluster();
    expect(await callCsi(socket, 'Identity', 'GetPluginInfo')).toMatchObject({ name: DRIVER });
    expect(await callCsi(socket, 'Identity', 'Probe')).toEqual({ ready: { value: true } });
    const registry = join(nodes[0].dir, `kubelet/plugins_registry/${DRIVER}.sock`);
    const { endpoint } = await callCsi<{ endpoint: string }>(registry, 'Registration', 'GetInfo');
    await callCsi(registry, 'Registration', 'NotifyRegistrationStatus', { pluginRegistered: true });
    expect(await callCsi(endpoint, 'Node', 'NodeGetInfo')).toMatchObject({
      nodeId: 'a',
      accessibleTopology: { segments: SHARED_TOPOLOGY },
    });
    expect(existsSync(join(nodes[0].dir, 'ready'))).toBe(true);
  });

  it('moves a filesystem to a node without a leg, and leaves nothing behind', async () => {
    const cluster = getCluster();
    const claim = { metadata: { name: 'data' }, spec: CLAIM_SPEC };
    await cluster.send('POST', '/api/v1/namespaces/default/persistentvolumeclaims', claim);
    const parameters = {
      'csi.storage.k8s.io/pvc/name': 'data',
      'csi.storage.k8s.io/pvc/namespace': 'default',
    };
    await cluster.createVolume('move', { node: cluster.nodes[2], capability: EXT4, parameters });
    const [first, , other] = await cluster.getNodesByLeg('move');
    expect(first.name).toBe('c');
    writeFileSync(join(await first.use('move', EXT4), 'file'), 'content');
    await first.use('move', EXT4);
    await expect(other.use('move', EXT4)).rejects.toThrow(/FAILED_PRECONDITION.*in use on node c/);
    await cluster.waitUntilHealthy('move');
    expect(await cluster.api.kubectl('get', 'dmiodvolumes', 'move')).toMatch(
      /move +default\/data +32Mi +Healthy +c +true +2\/2/,
    );
    await cluster.waitUntil('the claim has an event', async () =>
      /Normal +Healthy.*are in sync/.test(await cluster.api.kubectl('describe', 'pvc', 'data')),
    );
    await first.release('move');
    await first.release('move');

    // The finalizer keeps the object.
    await cluster.send('DELETE', `${CUSTOM}/dmiodvolumes/move`);
    const path = await other.use('move', EXT4);
    expect(readFileSync(join(path, 'file'), 'utf8')).toBe('content');
    const { usage } = await other.call<Usage>('NodeGetVolumeStats', other.toRequest('move'));
    expect(usage.map(({ unit }) => unit)).toEqual(['BYTES', 'INODES']);
    const deleteVolume = () => cluster.call('DeleteVolume', { volumeId: 'move' });
    await expect(deleteVolume()).rejects.toThrow(/FAILED_PRECONDITION.*in use on node/);
    // The legs must outlive a manual deletion, or the unmount would hang.
    await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/move`, { spec: { deleted: true } });
    await deleteVolume();
    writeFileSync(join(path, 'file'), 'more', { flush: true });
    await other.release('move');
    await cluster.waitUntilGone('move');
    expect(existsSync(path)).toBe(false);
    expect(findMount(other.toRequest('move').stagingTargetPath)).toBeUndefined();
    for (const node of cluster.nodes) {
      expect((await node.daemon.call('ls', {})).devices).toEqual([]);
      expect(readdirSync(join(node.dir, 'data'), { recursive: true }).join()).not.toMatch(/move/);
    }
  });

  it.each([1, 3])('creates a block volume with %i legs once for concurrent calls', async (legs) => {
    const cluster = getCluster();
    const name = `Legs/${legs}`;
    const request = cluster.toCreateRequest(name, { legs, sizeBytes: 20 * MIB + 1 });
    const create = () => cluster.call<{ volume: { volumeId: string } }>('CreateVolume', request);
    const [first, second] = await Promise.all([retry(create), retry(create)]);
    expect(second).toEqual(first);
    expect(first.volume).toMatchObject({
      capacityBytes: 21 * MIB,
      accessibleTopology: [{ segments: SHARED_TOPOLOGY }],
    });
    await expect(cluster.createVolume(name, { legs })).rejects.toThrow(/ALREADY_EXISTS/);
    const { volumeId } = first.volume;
    const [node] = await cluster.getNodesByLeg(volumeId);
    await fill(await node.use(volumeId), 7);
    expect(await node.call('NodeGetVolumeStats', node.toRequest(volumeId))).toMatchObject({
      usage: [{ unit: 'BYTES', total: 21 * MIB }],
      volumeCondition: { abnormal: false },
    });
    await node.release(volumeId);
    const files = cluster.nodes.flatMap((each) => each.listLegFiles(volumeId));
    expect(files).toHaveLength(legs);
    for (const file of files) {
      expect(readFileSync(file).subarray(0, MIB).equals(Buffer.alloc(MIB, 7))).toBe(true);
      expect(statSync(file).blocks * 512).toBeLessThan(8 * MIB);
    }
    await cluster.deleteVolumes(volumeId);
  });

  it('restores an XFS snapshot to a larger volume, and mounts both on one node', async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    await cluster.createVolume('xfs', { node, capability: XFS });
    const source = await node.use('xfs', XFS);
    // The driver has to sync this file.
    writeFileSync(join(source, 'file'), 'old');
    const snapshotId = await cluster.createSnapshot('xfs', 'one');
    writeFileSync(join(source, 'file'), 'new', { flush: true });
    await cluster.createVolume('copy', { snapshotId, capability: XFS, sizeBytes: 400 * MIB });
    expect(readFileSync(join(await node.use('copy', XFS), 'file'), 'utf8')).toBe('old');
    const { usage } = await node.call<Usage>('NodeGetVolumeStats', node.toRequest('copy'));
    expect(usage[0]?.total).toBeGreaterThan(300 * MIB);
    expect(await node.call('NodeExpandVolume', node.toRequest('copy'))).toEqual({
      capacityBytes: 400 * MIB,
    });
    await Promise.all([node.release('xfs'), node.release('copy')]);
    await cluster.deleteVolumes('xfs', 'copy');
  });

  it('lists snapshots in pages, and keeps them after the deletion of their volume', async () => {
    const cluster = getCluster();
    await Promise.all([cluster.createVolume('source'), cluster.createVolume('other')]);
    const [node] = await cluster.getNodesByLeg('source');
    await fill(await node.use('source'), 1);
    const ids = await Promise.all(
      ['s1', 's1', 's2'].map((s) => cluster.createSnapshot('source', s)),
    );
    expect(ids).toEqual(['source@s1', 'source@s1', 'source@s2']);
    await expect(cluster.createSnapshot('other', 's1')).rejects.toThrow(/ALREADY_EXISTS/);
    await fill(node.toRequest('source').targetPath, 2);
    await node.release('source');
    await cluster.call('DeleteVolume', { volumeId: 'source' });

    const list = (args: object) => cluster.call('ListSnapshots', args);
    const toEntry = (snapshotId: string) => ({ snapshot: { snapshotId, readyToUse: true } });
    const page = { entries: [toEntry('source@s1')], nextToken: '1' };
    expect(await list({ maxEntries: 1 })).toMatchObject(page);
    expect(await list({ startingToken: '1' })).toMatchObject({ entries: [toEntry('source@s2')] });
    expect(await list({ sourceVolumeId: 'other' })).not.toHaveProperty('entries');
    await expect(list({ startingToken: 'x' })).rejects.toThrow(/ABORTED/);
    await cluster.createVolume('small', { snapshotId: 'source@s1', sizeBytes: MIB });
    await expectFilled(await node.use('small'), 1);
    await node.release('small');
    await cluster.deleteVolumes('source', 'other', 'small');
  });

  it('keeps a deleted volume for a hold that its agent has not reported', async () => {
    const cluster = getCluster();
    await cluster.createVolume('held');
    const [node] = await cluster.getNodesByLeg('held');
    await fill(await node.use('held'), 1);
    await node.release('held');
    const snapshot = { name: 'held', snapshot: 'evidence' };
    await node.daemon.call('snapshot-create', snapshot);
    await cluster.waitForVolume('held', ({ status }) => !status.staged);
    await node.killAgent();
    await node.daemon.call('snapshot-hold', { ...snapshot, isHeld: true });
    await cluster.call('DeleteVolume', { volumeId: 'held' });
    await node.startAgent();

    const { status } = await cluster.waitForVolume(
      'held',
      (v) => v.status.hasHolds === true && v.status.primary !== '',
    );
    const { daemon } = cluster.nodes.find(({ name }) => name === status.primary) ?? node;
    await cluster.waitUntil(
      'the snapshot is back',
      async () => (await daemon.find('held'))?.snapshots?.count === 1,
    );
    expect(cluster.nodes.flatMap((one) => one.listLegFiles('held'))).toHaveLength(2);
    await daemon.call('snapshot-hold', { ...snapshot, isHeld: false });
    await cluster.waitUntilGone('held');
    expect(cluster.nodes.flatMap((one) => one.listLegFiles('held'))).toEqual([]);
  });

  it('never formats a volume twice, or one with unknown content', async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    await cluster.createVolume('raw', { node });
    await fill(await node.use('raw'), 5);
    await node.release('raw');
    await expect(node.call('NodeStageVolume', node.toRequest('raw', EXT4))).rejects.toThrow(
      /e2fsck/,
    );
    // A backup tool restores the object without its status.
    await cluster.waitForVolume('raw', ({ status }) => !status.staged);
    await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/raw/status`, { status: null });
    await expect(node.use('raw', EXT4)).rejects.toThrow(
      /FAILED_PRECONDITION.*refusing to run mkfs/,
    );
    await expectFilled(await node.use('raw'), 5);
    await node.release('raw');
    await cluster.deleteVolumes('raw');
  });

  it('formats a volume again after an interrupted mkfs.xfs', async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    await cluster.createVolume('half', { node, sizeBytes: 300 * MIB });
    const device = await node.use('half');
    await runOrThrow('mkfs.xfs', ['-K', device]);
    // This sets sb_inprogress, which mkfs.xfs clears only with its last write.
    await runOrThrow('qemu-io', ['-f', 'raw', '-c', 'write -P 1 126 1', device]);
    await node.release('half');
    const { metadata } = await cluster.readVolume('half');
    await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/half/status`, {
      status: { formatMarker: metadata.uid },
    });
    expect(findMount(await node.use('half', XFS))?.type).toBe('xfs');
    await node.release('half');
    await cluster.deleteVolumes('half');
  });

  it('grows a filesystem that an interrupted call has already mounted', async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    await cluster.createVolume('roomy', { node, sizeBytes: 400 * MIB });
    const device = await node.use('roomy');
    await runOrThrow('mkfs.xfs', ['-K', '-d', 'size=300m', device]);
    const request = node.toRequest('roomy', XFS);
    await runOrThrow('mount', ['--mkdir', device, request.stagingTargetPath]);
    await node.call('NodeStageVolume', request);
    const { blocks, bsize } = statfsSync(request.stagingTargetPath);
    expect(blocks * bsize).toBeGreaterThan(300 * MIB);
    await runOrThrow('umount', [request.stagingTargetPath]);
    await node.release('roomy');
    await cluster.deleteVolumes('roomy');
  });

  it('repairs a filesystem before the mount, and honors read-only publications', async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    await cluster.createVolume('read', { node, legs: 1 });
    const device = await node.use('read');
    await runOrThrow('mkfs.ext4', ['-b4096', device]);
    await runOrThrow('debugfs', ['-w', '-R', 'ssv state 3', device]);
    await node.release('read');
    const capability = { ...EXT4, mount: { mountFlags: ['noexec'] } };
    const request = { ...node.toRequest('read', capability), readonly: true };
    await retry(() => node.call('NodePublishVolume', request));
    expect(await runOrThrow('findmnt', ['-no', 'OPTIONS', request.targetPath])).toMatch(
      /^ro,noexec/,
    );
    await node.release('read');

    await retry(() => node.call('NodePublishVolume', { ...request, volumeCapability: BLOCK }));
    expect(await runOrThrow('dumpe2fs', ['-h', device])).toMatch(/state: +clean\n/);
    await expect(fill(device, 1)).rejects.toThrow(/not writable|not permitted|denied/);
    await node.release('read');
    await cluster.deleteVolumes('read');
  });

  it('publishes a single-writer volume once, and reuses its name right after DeleteVolume', async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    for (const [index, type] of [BLOCK, EXT4].entries()) {
      const capability = { ...type, accessMode: { mode: 'SINGLE_NODE_SINGLE_WRITER' } };
      const options = { node, legs: 1, sizeBytes: (32 + index) * MIB };
      await cluster.call('CreateVolume', cluster.toCreateRequest('once', options));
      const request = node.toRequest('once', capability);
      const targetPath = `${await node.use('once', capability)}-2`;
      await node.call('NodePublishVolume', request);
      await expect(node.call('NodePublishVolume', { ...request, targetPath })).rejects.toThrow(
        /FAILED_PRECONDITION.*another pod/,
      );
      await node.release('once');
      await cluster.call('DeleteVolume', request);
    }
    await cluster.waitUntilGone('once');
  });

  const create = { name: 'bad', volumeCapabilities: [BLOCK] };
  const shared = { ...BLOCK, accessMode: { mode: 'MULTI_NODE_MULTI_WRITER' } };
  const absent = { volumeId: 'absent', volumeCapabilities: [BLOCK] };
  const toRange = (requiredBytes: number, limitBytes = 0) => ({
    capacityRange: { requiredBytes, limitBytes },
  });
  it.each([
    ['CreateVolume', { volumeCapabilities: [BLOCK] }, /INVALID_ARGUMENT: name: is required/],
    ['CreateVolume', { name: 'bad' }, /INVALID_ARGUMENT: volumeCapabilities/],
    ['CreateVolume', { ...create, volumeCapabilities: [shared] }, /INVALID_ARG.*ReadWriteOnce/],
    ['CreateVolume', { ...create, parameters: { leg: '2' } }, /INVALID_ARG.*parameter "leg"/],
    ['CreateVolume', { ...create, parameters: { legs: '4' } }, /INVALID_ARG.*parameters.legs/],
    ['CreateVolume', { ...create, ...toRange(MIB, MIB) }, /OUT_OF_RANGE/],
    ['CreateVolume', { ...create, ...toRange(5 * 2 ** 40) }, /OUT_OF_RANGE.*4Ti/],
    ['CreateVolume', { ...create, volumeContentSource: { volume: absent } }, /NOT_FOUND/],
    [
      'CreateVolume',
      { ...create, volumeContentSource: { snapshot: { snapshotId: '?' } } },
      /NOT_F/,
    ],
    ['DeleteVolume', {}, /INVALID_ARGUMENT/],
    ['ValidateVolumeCapabilities', { volumeId: 'absent' }, /INVALID_ARGUMENT/],
    ['ValidateVolumeCapabilities', absent, /NOT_FOUND/],
    ['ControllerExpandVolume', absent, /INVALID_ARGUMENT/],
    ['ControllerExpandVolume', { ...absent, ...toRange(MIB) }, /NOT_FOUND/],
    ['CreateSnapshot', { name: 'bad' }, /INVALID_ARGUMENT/],
    ['CreateSnapshot', { name: 'bad', sourceVolumeId: 'absent' }, /NOT_FOUND/],
    ['DeleteSnapshot', {}, /INVALID_ARGUMENT/],
  ])('refuses %s %j', async (method, request, error) => {
    await expect(getCluster().call(method, request)).rejects.toThrow(error);
  });

  it.each([
    ['NodeStageVolume', 'stagingTargetPath'],
    ['NodeStageVolume', 'volumeCapability'],
    ['NodeUnstageVolume', 'volumeId'],
    ['NodePublishVolume', 'targetPath'],
    ['NodeUnpublishVolume', 'targetPath'],
    ['NodeGetVolumeStats', 'volumePath'],
    ['NodeExpandVolume', 'volumeId'],
  ])('refuses %s without %s', async (method, field) => {
    const [node] = getCluster().nodes;
    const request = { ...node.toRequest('absent'), [field]: undefined };
    await expect(node.call(method, request)).rejects.toThrow(/INVALID_ARGUMENT/);
  });

  it('cannot use a volume that does not exist, but can clean it up', async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    for (const method of ['NodeStageVolume', 'NodeGetVolumeStats', 'NodeExpandVolume'])
      await expect(node.call(method, node.toRequest('absent'))).rejects.toThrow(/NOT_FOUND/);
    await node.release('absent');
    expect(await cluster.call('DeleteVolume', absent)).toEqual({});
    expect(await cluster.call('DeleteSnapshot', { snapshotId: 'absent' })).toEqual({});
  });

  it('says why no node can take a leg', async () => {
    const cluster = getCluster();
    await cluster.nodes[1].setReady(false);
    await cluster.waitUntil('the controller has seen the node', async () => {
      const creation = cluster.createVolume('large', { sizeBytes: 4 * 2 ** 40, legs: 3 });
      return /RESOURCE_EXHAUSTED.*; b is not ready/.test(String(await creation.catch(String)));
    });
    expect(await cluster.api.kubectl('get', 'dmiodnodes', 'a')).toMatch(/^a +True +\S+i .* True/m);
  });
});

const CLAIM_SPEC = { accessModes: ['ReadWriteOnce'], resources: { requests: { storage: '32Mi' } } };
