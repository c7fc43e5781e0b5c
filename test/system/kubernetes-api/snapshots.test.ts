// Snapshots, restores, clones and expansion, with real daemons and agents.
import { statSync } from 'node:fs';

import { needs } from '../../support/capabilities.ts';
import { findFreePort } from '../../support/process/nbd-servers.ts';
import { pauseProcess } from '../../support/process/test-process.ts';
import {
  expectFilled,
  fill,
  MIB,
  useCluster,
  type TestNode,
} from '../../support/kubernetes/fixture.ts';

describe('the content of a volume', () => {
  needs('mounts', 'loop devices', 'FUSE');

  const getCluster = useCluster();

  /** Checks the first MiB of a volume, and that its last MiB is writable. */
  async function expectContent(node: TestNode, name: string, byte: number, sizeMib: number) {
    const path = await node.use(name);
    await expectFilled(path, byte);
    await fill(path, 9, sizeMib - 1);
    await node.release(name);
  }

  it.each(['staged', 'unstaged'])(
    'is restored, cloned and expanded while it is %s (scenario 7)',
    async (name) => {
      const cluster = getCluster();
      await cluster.createVolume(name);
      const [first, , third] = await cluster.getNodesByLeg(name);
      const write = async (byte: number) => {
        await fill(await third.use(name), byte);
        if (name === 'unstaged') await third.release(name);
      };
      await write(1);
      const snapshotId = await cluster.createSnapshot(name, 'one');
      await write(2);
      await cluster.createVolume('clone', { cloneOf: name });
      await cluster.expand(name, 100 * MIB);
      await cluster.createVolume('restored', { snapshotId, sizeBytes: 64 * MIB });
      await third.release(name);
      await expectContent(first, name, 2, 100);
      await expectContent(first, 'clone', 2, 32);
      await expectContent(first, 'restored', 1, 64);
      await cluster.waitForVolume(name, (v) => String(Object.keys(v.status.snapshots)) === 'one');
      await cluster.waitUntil('the received snapshot is gone', async () => {
        const mirror = await first.daemon.find('restored');
        return mirror?.snapshots?.count === 0 && mirror.transfers.length === 0;
      });
      await cluster.deleteVolumes(name, 'clone', 'restored');
    },
  );

  it('is copied across the death of the primary, and expanded afterward (scenario 7)', async () => {
    const cluster = getCluster();
    await cluster.createVolume('death');
    const [first, second] = await cluster.getNodesByLeg('death');
    await fill(await first.use('death'), 1);
    await first.release('death');
    const snapshotId = await cluster.createSnapshot('death', 'one');
    // The primary dies after the controller has asked for the work.
    await first.killAgent();
    const later = cluster.createSnapshot('death', 'two');
    await cluster.waitForVolume('death', ({ spec }) => spec.snapshots.includes('two'));
    await first.powerOff();
    expect(await later).toBe('death@two');
    await cluster.createVolume('restored', { snapshotId });
    await cluster.createVolume('clone', { cloneOf: 'death' });
    await expectContent(second, 'restored', 1, 32);
    await expectContent(second, 'clone', 1, 32);
    const expansion = cluster.expand('death', 1024 * MIB);
    await cluster.waitForVolume('death', ({ status }) =>
      /expansion waits/.test(status.summary?.message ?? ''),
    );
    await first.powerOn();
    await expansion;
    await expectContent(first, 'death', 1, 1024);
    await cluster.deleteVolumes('death', 'clone', 'restored');
  });

  it('survives a takeover between the growth of the legs and the resize', async () => {
    const cluster = getCluster();
    await cluster.createVolume('grown');
    const [first, second, third] = await cluster.getNodesByLeg('grown');
    await fill(await third.use('grown'), 1);
    await third.killAgent();
    const expansion = cluster.expand('grown', 2048 * MIB);
    for (const node of [first, second]) {
      await cluster.waitUntil('the export has grown', async () => {
        const { devices } = await node.daemon.call('ls', {});
        return devices.some(({ sizeBytes }) => (sizeBytes ?? 0) > 2048 * MIB);
      });
    }
    await Promise.all([third.powerOff(), second.powerOff()]);
    await cluster.waitForVolume('grown', ({ status }) => status.inSync.length === 1);
    // Under a new address, only its superblock identifies the grown leg.
    second.port = await findFreePort();
    await second.powerOn();
    await expansion;
    await expectContent(second, 'grown', 1, 2048);
    const [file = ''] = second.listLegFiles('grown');
    expect(statSync(file).blocks * 512).toBeLessThan(64 * MIB);
    await cluster.recover();
    await cluster.deleteVolumes('grown');
  });

  it("resumes a restore after the death of the source's primary (scenario 7)", async () => {
    const cluster = getCluster();
    await cluster.createVolume('source');
    const [first, second, third] = await cluster.getNodesByLeg('source');
    await fill(await first.use('source'), 1);
    await first.release('source');
    const snapshotId = await cluster.createSnapshot('source', 'one');
    pauseProcess(first.daemonProcess?.pid ?? NaN);
    const restore = cluster.createVolume('resumed', { snapshotId, node: third, legs: 1 });
    await cluster.waitUntil('the mirror runs', async () => !!(await third.daemon.find('resumed')));
    await cluster.waitForVolume('resumed', ({ status }) => status.inSync.length === 1);
    await expect(cluster.call('DeleteSnapshot', { snapshotId })).rejects.toThrow(/PRECONDITION/);
    await first.powerOff();
    await restore;
    await expectContent(second, 'resumed', 1, 32);
    await cluster.recover();
    await cluster.deleteVolumes('source', 'resumed');
  });

  it('can be overwritten without losing a snapshot, even while it is degraded (scenario 8)', async () => {
    const cluster = getCluster();
    await cluster.createVolume('full');
    const [first, second, third] = await cluster.getNodesByLeg('full');
    const path = await first.use('full');
    await fill(path, 1, 0, 32);
    const snapshotId = await cluster.createSnapshot('full', 'one');
    await fill(path, 2, 0, 32);
    await cluster.createSnapshot('full', 'two');
    // The store has grown from 8 to 64 MiB, and has to grow again without one of the legs.
    await second.powerOff();
    await fill(path, 3, 0, 24);
    await cluster.createSnapshot('full', 'three');
    await fill(path, 4, 0, 32);
    await cluster.createVolume('intact', { snapshotId });
    await expectFilled(await third.use('intact'), 1, 0, 32);
    await third.release('intact');

    await first.release('full');
    await cluster.recover();
    await cluster.waitUntilHealthy('full');
    await expectFilled(await second.use('full'), 4, 0, 32);
    await second.release('full');
    await cluster.deleteVolumes('full', 'intact');
  });
});
