// Restores etcd from a backup, which sets back all objects and the resourceVersion.
import { readdirSync, readFileSync } from 'node:fs';
import { basename, join } from 'node:path';

import { buildLabel } from '../../../kubernetes/rules/node.ts';
import { needs } from '../../support/capabilities.ts';
import { CUSTOM, expectFilled, fill, MIB, useCluster } from '../../support/kubernetes/fixture.ts';
import type { TestNode } from '../../support/kubernetes/fixture.ts';
import { runRecoverScript } from '../../support/kubernetes/recovery.ts';

const OUTDATED = /FAILED_PRECONDITION.*is older than the data.*recover\.sh/;

describe('after a restore of etcd', () => {
  needs('mounts', 'loop devices', 'FUSE');

  const getCluster = useCluster();
  const recover = () => runRecoverScript(getCluster(), getCluster().nodes);

  function readLabels(node: TestNode, name: string): string[] {
    const dir = join(node.dir, 'data/labels');
    const files = readdirSync(dir).filter((file) => new RegExp(`^${name}\\..*json$`).test(file));
    return files.map((file) => readFileSync(join(dir, file), 'utf8'));
  }

  /** Returns the names of a volume's leg files, and their labels. */
  function readDisks(name: string): string[] {
    return getCluster().nodes.flatMap((node) => [
      ...node.listLegFiles(name).map((path) => basename(path)),
      ...readLabels(node, name),
    ]);
  }

  async function waitForLabels(name: string): Promise<void> {
    const cluster = getCluster();
    const volume = await cluster.readVolume(name);
    const legs = volume.spec.legs.filter(({ retiring }) => retiring !== true);
    await cluster.waitUntil('the labels are up to date', () => {
      const labels = cluster.nodes.flatMap((node) => readLabels(node, name));
      return legs.every((leg) => labels.includes(`${JSON.stringify(buildLabel(volume, leg))}\n`));
    });
  }

  /** Lets the controller replace a leg, and waits until the new one is in sync. */
  async function replaceLeg(name: string, id = ''): Promise<void> {
    const cluster = getCluster();
    const { legs } = (await cluster.readVolume(name)).spec;
    await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/${name}`, {
      spec: { legs: legs.map((leg) => (leg.id === id ? { ...leg, retiring: true } : leg)) },
    });
    await cluster.waitForVolume(
      name,
      ({ status }) => status.inSync.length === 2 && !status.inSync.includes(id),
    );
  }

  function waitForAdvice(name: string): Promise<unknown> {
    return getCluster().waitForVolume(
      name,
      ({ status: { summary } }) =>
        summary?.state === 'Unavailable' && summary.message.includes('is older than the data'),
    );
  }

  async function stopAll(): Promise<void> {
    await Promise.all([getCluster().killController(), ...getCluster().nodes.map((n) => n.kill())]);
  }

  it('a running driver follows the restored objects, and does not disturb a moved pod', async () => {
    const cluster = getCluster();
    const [a, b] = cluster.nodes;
    await cluster.createVolume('same', { node: a });
    await cluster.createVolume('moved', { node: a });
    const sameDevice = await a.use('same');
    await fill(await a.use('moved'), 1);
    const { metadata } = await cluster.waitUntilHealthy('same');
    cluster.api.backUp();
    await a.release('moved');
    const [, , user] = await cluster.getNodesByLeg('moved');
    const device = await user.use('moved');
    // The restored etcd does not reach this resourceVersion again during the test.
    for (let count = 0; count < 1000; count++) {
      const annotations = { count: String(count) };
      await cluster.send('PATCH', '/api/v1/namespaces/default', { metadata: { annotations } });
    }
    await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/same`, {
      metadata: { annotations: { seen: 'late' } },
    });
    await cluster.createSnapshot('moved', 'late');
    await cluster.api.restore();

    await cluster.createVolume('new', { node: b });
    await waitForAdvice('moved');
    await fill(device, 2);
    await expect(recover()).rejects.toThrow(new RegExp(`moved is IN USE.*node ${user.name}`));
    await fill(device, 3);
    await user.release('moved');
    await recover();
    await expectFilled(await a.use('moved'), 3);
    await fill(sameDevice, 4);
    expect((await cluster.waitUntilHealthy('same')).metadata.uid).toBe(metadata.uid);
    await Promise.all([a.release('moved'), a.release('same')]);
    await cluster.deleteVolumes('same', 'moved', 'new');
  });

  it('volumes that have changed stay untouched until recover.sh rebuilds them', async () => {
    const cluster = getCluster();
    const [a] = cluster.nodes;
    const names = ['replaced', 'grown', 'snapshotted'];
    for (const name of names) {
      await cluster.createVolume(name, { node: a });
      await fill(await a.use(name), 1);
      await a.release(name);
    }
    cluster.api.backUp();
    for (const { id } of (await cluster.readVolume('replaced')).spec.legs) {
      await replaceLeg('replaced', id);
      await cluster.waitUntilHealthy('replaced');
    }
    await cluster.expand('grown', 64 * MIB);
    const snapshotId = await cluster.createSnapshot('snapshotted', 'late');
    for (const name of names) {
      await fill(await a.use(name), 2);
      await waitForLabels(name);
    }
    await stopAll();
    const disks = names.map(readDisks);
    await cluster.api.restore();
    await Promise.all([cluster.restartController(), cluster.recover()]);

    for (const name of names) {
      await waitForAdvice(name);
      await expect(a.use(name)).rejects.toThrow(OUTDATED);
      await expect(cluster.createSnapshot(name, 'refused')).rejects.toThrow(OUTDATED);
    }
    expect(names.map(readDisks)).toEqual(disks);
    await recover();
    await cluster.createVolume('copy', { snapshotId });
    for (const name of [...names, 'copy']) {
      await expectFilled(await a.use(name), name === 'copy' ? 1 : 2);
      await a.release(name);
    }
    expect((await cluster.waitUntilHealthy('grown')).spec.sizeBytes).toBe(64 * MIB);
    await cluster.deleteVolumes('copy', ...names);
  });

  it('a leg that the object does not know keeps a stale listed leg from being served', async () => {
    const cluster = getCluster();
    await cluster.createVolume('stale');
    const [first, second, third] = await cluster.getNodesByLeg('stale');
    await fill(await second.use('stale'), 1);
    await waitForLabels('stale');
    cluster.api.backUp();
    await first.powerOff();
    await replaceLeg('stale', (await cluster.readVolume('stale')).spec.legs[0]?.id);
    await fill(await second.use('stale'), 2);
    await cluster.waitForVolume('stale', ({ status }) =>
      Object.values(status.legs).includes('removed'),
    );
    await waitForLabels('stale');
    await stopAll();
    await cluster.api.restore();

    await Promise.all([cluster.restartController(), third.powerOn()]);
    await waitForAdvice('stale');
    await first.powerOn();
    await expect(first.use('stale')).rejects.toThrow(OUTDATED);
    await second.powerOn();
    await recover();
    await expectFilled(await first.use('stale'), 2);
    await first.release('stale');
    await cluster.deleteVolumes('stale');
  });
});
