// Only the markers of CreateVolume permit creating a mirror or a filesystem. These tests replace a
// DmiodVolume with a copy, as an administrator or a backup tool does, and interrupt CreateVolume.
import { existsSync, readFileSync, rmSync, truncateSync, statSync, writeFileSync } from 'node:fs';
import { basename, join } from 'node:path';

import type { DeviceStatus } from '../../../core/control/status.ts';
import { ACCEPT_DATA_LOSS, type Volume } from '../../../kubernetes/api/resources.ts';
import { needs } from '../../support/capabilities.ts';
import {
  CUSTOM,
  expectFilled,
  EXT4,
  fill,
  MIB,
  type TestNode,
  retry,
  useCluster,
} from '../../support/kubernetes/fixture.ts';
import { runOrThrow } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';

const NO_MKFS = /FAILED_PRECONDITION.*refusing to run mkfs/;

describe('a DmiodVolume without a valid marker', () => {
  needs('mounts', 'loop devices', 'FUSE');

  const getCluster = useCluster();

  async function deleteObject(name: string): Promise<void> {
    const cluster = getCluster();
    await cluster.send('DELETE', `${CUSTOM}/dmiodvolumes/${name}`);
    await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/${name}`, {
      metadata: { finalizers: null },
    });
    await cluster.recover();
    // A mirror disappears from the status before its last superblock update, so check the legs too.
    const isRunning = (device: DeviceStatus) =>
      device.name === name || (device.name.startsWith(`${name}.`) && device.connections > 0);
    for (const { daemon } of cluster.nodes) {
      await cluster.waitUntil(
        'the mirror has stopped',
        async () => !(await daemon.call('status', {})).devices.some(isRunning),
      );
    }
  }

  /** Creates an object. The API server assigns a new UID, and drops the status. */
  async function createObject(name: string, spec: object): Promise<void> {
    const type = { apiVersion: CUSTOM.slice('/apis/'.length), kind: 'DmiodVolume' };
    const body = { ...type, metadata: { name }, spec };
    await getCluster().send('POST', `${CUSTOM}/dmiodvolumes`, body);
  }

  /** Returns only the fields that the definition requires. */
  function toMinimalSpec({ sizeBytes, legs }: Pick<Volume['spec'], 'sizeBytes' | 'legs'>): object {
    return { sizeBytes, legs, legCount: 2, failover: 'automatic', verifyReads: false };
  }

  /** Creates a volume, and returns its object as a backup would have seen it during the creation. */
  async function createWithEarlyBackup(name: string, options = {}): Promise<Volume> {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    const held = node.proxy.hold(({ metadata }) => metadata.name === name);
    const created = cluster.createVolume(name, { node, ...options });
    const write = await held;
    const backup = await cluster.readVolume(name);
    await write.answer();
    await created;
    return backup;
  }

  async function waitForOutcome(name: string, refusal: RegExp): Promise<string | undefined> {
    const { status } = await getCluster().waitForVolume(
      name,
      ({ status: { summary } }) =>
        summary?.state === 'Healthy' || refusal.test(summary?.message ?? ''),
    );
    return status.summary?.state;
  }

  /** Waits until a node's label matches `pattern`, and returns the line that recover.sh would send. */
  async function readLabel(node: TestNode, name: string, pattern: RegExp): Promise<string> {
    const path = join(
      node.dir,
      'data/labels',
      `${basename(node.listLegFiles(name)[0] ?? '')}.json`,
    );
    const read = () => (existsSync(path) ? readFileSync(path, 'utf8') : '');
    await getCluster().waitUntil('the label is up to date', () => pattern.test(read()));
    return `${node.name} ${read()}`;
  }

  function recover(labels: string, ...flags: string[]): Promise<string> {
    return runOrThrow('sh', [
      ...['-c', 'printf %s "$0" | env "$@"', labels, `KUBECONFIG=${getCluster().api.kubeconfig}`],
      ...[process.execPath, join(ROOT, 'dist/csi/dmiod-csi.js'), 'recover', ...flags],
    ]);
  }

  it('is recovered from one leg with its snapshot', async () => {
    const cluster = getCluster();
    await cluster.createVolume('kept');
    const [first, second] = await cluster.getNodesByLeg('kept');
    const device = await first.use('kept');
    await fill(device, 1);
    const prefix = 'csi.storage.k8s.io/volumesnapshot';
    const parameters = { [`${prefix}/namespace`]: 'shop', [`${prefix}/name`]: 'monday' };
    await retry(() =>
      cluster.call('CreateSnapshot', { sourceVolumeId: 'kept', name: 's', parameters }),
    );
    await fill(device, 2);
    const label = await readLabel(second, 'kept', /monday/);
    await first.kill();
    rmSync(join(first.dir, 'data'), { recursive: true });
    await deleteObject('kept');

    expect(await recover(label, '--accept-missing-legs')).toContain(
      '"source":{"snapshotHandle":"kept@s"},"volumeSnapshotRef":{"namespace":"shop","name":"monday"}',
    );
    await cluster.waitUntilHealthy('kept');
    await cluster.createVolume('monday', { snapshotId: 'kept@s' });
    for (const [name, byte] of Object.entries({ monday: 1, kept: 2 })) {
      await expectFilled(await second.use(name), byte);
      await second.release(name);
    }
    await cluster.deleteVolumes('monday', 'kept');
  });

  it('is not recovered from a stale leg without consent, and then reports its lost snapshot', async () => {
    const cluster = getCluster();
    await cluster.createVolume('stale');
    const [first, second] = await cluster.getNodesByLeg('stale');
    const device = await first.use('stale');
    const oldLabel = await readLabel(second, 'stale', /inSync/);
    await second.powerOff();
    await fill(device, 2);
    await cluster.createSnapshot('stale', 'missed');
    await first.kill();
    rmSync(join(first.dir, 'data'), { recursive: true });
    await second.powerOn();
    const label = await readLabel(second, 'stale', /missed/);
    await deleteObject('stale');

    await expect(recover(label, '--accept-missing-legs')).rejects.toThrow('STALE');
    await expect(recover(oldLabel)).rejects.toThrow('WAITS');
    const annotation = `${ACCEPT_DATA_LOSS}=${(await cluster.readVolume('stale')).spec.legs[1]?.id}`;
    expect(await waitForOutcome('stale', new RegExp(annotation))).toBe('Unavailable');
    await cluster.api.kubectl('annotate', 'dmiodvolume', 'stale', annotation);
    await cluster.waitForVolume('stale', ({ status }) => status.snapshots['missed']?.lost === true);
    await cluster.deleteVolumes('stale');
  });

  it('stays deleted if a later run finds a label that says so', async () => {
    const cluster = getCluster();
    await cluster.createVolume('late');
    const [first, second] = await cluster.getNodesByLeg('late');
    const oldLabel = await readLabel(second, 'late', /inSync/);
    await cluster.createSnapshot('late', 'kept');
    await retry(() => cluster.call('DeleteVolume', { volumeId: 'late' }));
    const label = await readLabel(first, 'late', /"deleted":true/);
    await first.killAgent();
    await cluster.send('DELETE', `${CUSTOM}/dmiodvolumes/late`);
    await second.killAgent();
    await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/late`, { metadata: { finalizers: null } });

    await expect(recover(oldLabel)).rejects.toThrow('WAITS');
    await expect(recover(oldLabel + label, '--timeout=0')).rejects.toThrow('NOT STARTED');
    const { spec } = await cluster.readVolume('late');
    expect(spec).toMatchObject({ deleted: true, snapshots: ['kept'] });
    await cluster.recover();
    await cluster.deleteVolumes('late');
  });

  it('is not recovered from a leg that the controller has dropped', async () => {
    const cluster = getCluster();
    await cluster.createVolume('dropped', { legs: 1 });
    const [node] = await cluster.getNodesByLeg('dropped');
    const label = await readLabel(node, 'dropped', /inSync/);
    const data = { [basename(node.listLegFiles('dropped')[0] ?? '')]: new Date().toISOString() };
    await cluster.deleteVolumes('dropped');
    const list = '/api/v1/namespaces/default/configmaps/dmiod-dropped-legs';
    await cluster.send('PATCH', list, { data });

    await recover(label, '--timeout=0');
    expect(await cluster.send('GET', `${CUSTOM}/dmiodvolumes/dropped`)).toBeUndefined();
  });

  it('waits if a leg is lost, and copies the survivor after the suggested command', async () => {
    const cluster = getCluster();
    await cluster.createVolume('lost');
    const [first, second, third] = await cluster.getNodesByLeg('lost');
    await fill(await first.use('lost'), 7);
    await first.release('lost');
    const { spec } = await cluster.readVolume('lost');
    await second.kill();
    rmSync(join(second.dir, 'data'), { recursive: true });
    await deleteObject('lost');
    await createObject('lost', toMinimalSpec(spec));

    const annotation = `${ACCEPT_DATA_LOSS}=${spec.legs[0]?.id}`;
    expect(await waitForOutcome('lost', new RegExp(`${annotation}$`))).toBe('Unavailable');
    expect(second.listLegFiles('lost')).toEqual([]);
    await cluster.api.kubectl('annotate', 'dmiodvolume', 'lost', annotation);
    await cluster.waitUntilHealthy('lost');
    await first.powerOff();
    await expectFilled(await third.use('lost'), 7);
    await third.release('lost');
    await cluster.recover();
    await cluster.deleteVolumes('lost');
  });

  it('does not count a blank leg as in sync, even if the backup contains the marker', async () => {
    const cluster = getCluster();
    const { spec } = await createWithEarlyBackup('early');
    const [first, second] = await cluster.getNodesByLeg('early');
    await fill(await first.use('early'), 7);
    await first.release('early');
    await deleteObject('early');
    const [file = ''] = second.listLegFiles('early');
    const { size } = statSync(file);
    truncateSync(file, 0);
    truncateSync(file, size);
    await createObject('early', spec);

    expect(await waitForOutcome('early', /is blank.*Last error.*superblock/)).toBe('Unavailable');
    await expect(cluster.createVolume('early')).rejects.toThrow(/ALREADY_EXISTS.*from a backup/);
    rmSync(file);
    await cluster.api.kubectl(
      'annotate',
      'dmiodvolume',
      'early',
      `${ACCEPT_DATA_LOSS}=${spec.legs[0]?.id}`,
    );
    await cluster.waitUntilHealthy('early');
    await expectFilled(await first.use('early'), 7);
    await first.release('early');
    await cluster.deleteVolumes('early');
  });

  it('does not copy the source of a clone again', async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    await cluster.createVolume('origin');
    const snapshotId = await cluster.createSnapshot('origin', 'blank');
    const { spec } = await createWithEarlyBackup('copy', { snapshotId });
    // The copy of a volume that no pod has used is new too, and gets a filesystem.
    writeFileSync(join(await node.use('copy', EXT4), 'file'), 'content');
    await node.release('copy');
    await deleteObject('copy');
    await createObject('copy', spec);
    expect(await waitForOutcome('copy', /Last error/)).toBe('Healthy');
    expect(readFileSync(join(await node.use('copy', EXT4), 'file'), 'utf8')).toBe('content');
    await node.release('copy');
    await cluster.deleteVolumes('copy', 'origin');
  });

  it.each(['without', 'with'])(
    'is not formatted if its superblock is zeroed, after a restore %s its status',
    async (name) => {
      const cluster = getCluster();
      await cluster.createVolume(name);
      // This backup predates the first mkfs.
      const { spec, status } = await cluster.waitUntilHealthy(name);
      const [node] = await cluster.getNodesByLeg(name);
      await node.use(name, EXT4);
      await node.release(name);
      await fill(await node.use(name), 0);
      await node.release(name);
      await deleteObject(name);
      await Promise.all(cluster.nodes.map((each) => each.killAgent()));
      await createObject(name, spec);
      if (name === 'with')
        await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/${name}/status`, { status });
      await cluster.recover();

      // A repeated CreateVolume finds the volume, and must not give it a marker.
      await cluster.createVolume(name);
      await expect(node.use(name, EXT4)).rejects.toThrow(NO_MKFS);
      await cluster.createVolume('clone', { cloneOf: name });
      await expect(node.use('clone', EXT4)).rejects.toThrow(NO_MKFS);
      await cluster.deleteVolumes('clone', name);
    },
  );

  it('gets its legs and a marker if CreateVolume was interrupted after its first write', async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    await createObject('half', toMinimalSpec({ sizeBytes: 32 * MIB, legs: [] }));
    await cluster.waitForVolume('half', ({ status }) => status.summary !== undefined);
    await cluster.createVolume('half');
    await node.use('half', EXT4);
    expect(await cluster.readVolume('half')).toMatchObject({
      spec: { createMarker: '' },
      status: { formatMarker: '' },
    });
    await node.release('half');
    await cluster.deleteVolumes('half');
  });
});
