// Nodes that stay Ready while their disk, their port or their objects fail, and legs that move.
import { existsSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import type { V1Lease } from '@kubernetes/client-node';

import { call } from '../../../cli/client/connection.ts';
import { needs } from '../../support/capabilities.ts';
import {
  CUSTOM,
  expectFilled,
  EXT4,
  fill,
  retry,
  useCluster,
} from '../../support/kubernetes/fixture.ts';
import type { TestNode } from '../../support/kubernetes/fixture.ts';
import { describeWorkload, PODS } from '../../support/kubernetes/workload.ts';
import { startDaemon } from '../../support/process/programs.ts';
import { runOrThrow } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

describe('a sick node', () => {
  needs('mounts', 'loop devices', 'FUSE');

  const getCluster = useCluster({ diskMib: 256, hasRelays: true });

  /** Creates an unstaged volume whose first MiB is filled with 1. */
  async function createIdle(name: string, options = {}) {
    const cluster = getCluster();
    await cluster.createVolume(name, options);
    const [first, second, third] = await cluster.getNodesByLeg(name);
    await fill(await first.use(name), 1);
    await first.release(name);
    return { cluster, first, second, third };
  }

  function waitForCondition(node: TestNode, type: string, status: string): Promise<void> {
    return getCluster().waitUntil(`${node.name} has ${type}=${status}`, async () => {
      const conditions = (await getCluster().readNode(node.name))?.status.conditions ?? [];
      return conditions.some((one) => one.type === type && one.status === status);
    });
  }

  const waitForMessage = (name: string, pattern: RegExp) =>
    getCluster().waitForVolume(name, ({ status }) => pattern.test(status.summary?.message ?? ''));
  const listLegNodes = async (name: string) =>
    (await getCluster().readVolume(name)).spec.legs.map(({ node }) => node);

  it('reports the failed disk of an idle volume, which starts without it and replaces its leg', async () => {
    const { cluster, first, second, third } = await createIdle('failed');
    await first.failDisk();
    const { status } = await waitForMessage('failed', /reports: The disk of .* has failed/);
    expect(status.summary?.state).toBe('Degraded');
    await waitForCondition(second, 'SafeToStop', 'False');
    await expectFilled(await second.use('failed'), 1);
    await cluster.restartController('--replace-leg-after=1');
    await cluster.waitForVolume('failed', (volume) => volume.status.summary?.state === 'Healthy');
    await expectFilled(third.listLegFiles('failed')[0] ?? '', 1);
    await Promise.all([cluster.restartController(), first.repairDisk(), second.release('failed')]);
    await first.powerOn();
    await cluster.deleteVolumes('failed');
  });

  it('keeps reporting, and lets pods come and go, while its disk hangs', async () => {
    const { cluster, second } = await createIdle('frozen');
    const others = ['w', 'x', 'y', 'z'];
    for (const name of others) await cluster.createVolume(name, { legs: 1, node: second });
    await runOrThrow('fsfreeze', ['--freeze', `${second.dir}-disk`]);
    try {
      // Each change needs a new label, whose write hangs.
      for (const name of others)
        await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/${name}`, {
          spec: { failover: 'manual' },
        });
      await waitForMessage('frozen', /has not answered for 30 seconds/);
      await fill(await second.use('frozen'), 2);
      await second.release('frozen');
    } finally {
      await runOrThrow('fsfreeze', ['--unfreeze', `${second.dir}-disk`]);
    }
    await cluster.waitUntilHealthy('frozen');
    await expectFilled(second.listLegFiles('frozen')[0] ?? '', 2);
    await cluster.deleteVolumes('frozen', ...others);
  });

  it('stores nothing on another filesystem, until the printed command accepts that', async () => {
    const { cluster, first } = await createIdle('earlier', { legs: 1 });
    const command = `delete dmiodnode ${first.name}`;
    await first.bootWithoutDisk();
    await waitForMessage('earlier', new RegExp(`run: kubectl ${command}`));
    await cluster.createVolume('later', { legs: 1, node: first });
    expect(readdirSync(join(first.rootDataDir, 'legs'))).toEqual([]);
    await cluster.api.kubectl(...command.split(' '));
    await waitForCondition(first, 'CanStore', 'True');

    // The old disk is now the foreign one, although it has an ID.
    await first.repairDisk();
    await first.powerOn();
    await waitForCondition(first, 'CanStore', 'False');
    await cluster.api.kubectl(...command.split(' '));
    await cluster.waitUntilHealthy('earlier');
    await expectFilled(await first.use('earlier'), 1);
    await first.release('earlier');
    await cluster.deleteVolumes('earlier', 'later');
  });

  it('gives up the leg of a new volume if its port is blocked', async () => {
    const cluster = getCluster();
    const [other, blocked, spare] = cluster.nodes;
    // The placement has no other choice, and does not know of the fault yet.
    await spare.setReady(false);
    await cluster.waitUntil('the controller knows that', async () => {
      const answer = await cluster.call<object>('GetCapacity', { parameters: { legs: '3' } });
      return Object.values(answer).includes(0);
    });
    blocked.setPortRule('drop');
    const created = cluster.createVolume('blocked', { node: other });
    await waitForCondition(blocked, 'Reachable', 'False');
    expect(await listLegNodes('blocked')).toContain(blocked.name);
    await Promise.all([spare.setReady(true), created]);
    await cluster.createVolume('second', { node: blocked });
    for (const name of ['blocked', 'second']) {
      await cluster.waitUntilHealthy(name);
      expect(await listLegNodes(name)).not.toContain(blocked.name);
    }
    blocked.setPortRule('accept');
    await cluster.deleteVolumes('blocked', 'second');
  });

  it('keeps its pods and legs while its Node is not Ready or its objects are missing', async () => {
    const { cluster, first, second } = await createIdle('blip');
    const path = await first.use('blip');
    const legs = await listLegNodes('blip');
    await cluster.api.apply(...describeWorkload('blip', first.name));
    /** The controller has seen the earlier changes once it has reacted to a later one. */
    const waitForController = async (name: string) => {
      await cluster.createVolume(name, { legs: 1, node: second });
      await cluster.deleteVolumes(name);
    };
    await first.setReady(false);
    await waitForController('after-blip');
    await cluster.send('DELETE', `/api/v1/nodes/${first.name}`);
    await cluster.send('DELETE', `${CUSTOM}/dmiodnodes/${first.name}`);
    await waitForController('after-deletion');
    await first.join(first.name);
    expect(await cluster.send('GET', `${PODS}/blip`)).toBeDefined();
    expect(await listLegNodes('blip')).toEqual(legs);
    await fill(path, 2);
    await cluster.send('DELETE', `${PODS}/blip?gracePeriodSeconds=0`);
    await first.release('blip');
    await cluster.deleteVolumes('blip');
  });

  it('brings its legs back under a new name, and deletes those of a deleted volume', async () => {
    const { cluster, first } = await createIdle('kept', { legs: 1 });
    await cluster.createVolume('deleted', { node: first });
    const [file = ''] = first.listLegFiles('deleted');
    await first.leave();
    await cluster.deleteVolumes('deleted');
    await first.join('renamed');
    await cluster.waitUntil('the leg is deleted', () => !existsSync(file));
    await cluster.waitUntilHealthy('kept');
    expect(await listLegNodes('kept')).toEqual(['renamed']);
    await expectFilled(await first.use('kept'), 1);
    await first.release('kept');
    await cluster.deleteVolumes('kept');
  });

  it('works under a name of 253 characters, and gets the first leg if the scheduler chooses it', async () => {
    const cluster = getCluster();
    const [, , node] = cluster.nodes;
    const { name } = node;
    const longName = `${'z.'.repeat(126)}z`;
    await node.leave();
    await node.join(longName);
    await cluster.recover();
    const info = await node.call<{ accessibleTopology: { segments: object } }>('NodeGetInfo', {});
    // The kubelet does this when it registers the driver.
    const labels = info.accessibleTopology.segments;
    await cluster.send('PATCH', `/api/v1/nodes/${longName}`, { metadata: { labels } });
    const accessibilityRequirements = { preferred: [info.accessibleTopology] };
    const request = { ...cluster.toCreateRequest('long', { legs: 1 }), accessibilityRequirements };
    await retry(() => cluster.call('CreateVolume', request));
    expect(await listLegNodes('long')).toEqual([longName]);
    await cluster.waitUntil('the node has a guard', async () => {
      const pods = await cluster.send<{ items: object[] }>(
        'GET',
        `${PODS}?fieldSelector=spec.nodeName=${longName}`,
      );
      return pods?.items.length === 1;
    });
    await cluster.deleteVolumes('long');
    await node.leave();
    await node.join(name);
  });

  it('does not use an older copy of a disk, under its old name or under a new one', async () => {
    const { cluster, first, second } = await createIdle('copied');
    await first.use('copied');
    const { name } = first;
    const path = join(first.dir, `data/probe.${name}`);
    const early = readFileSync(path, 'utf8');
    const diskId = readFileSync(join(first.dir, 'data/disk-id'), 'utf8').trim();
    const lease = `/apis/coordination.k8s.io/v1/namespaces/default/leases/dmiod-node-${name}`;
    await cluster.waitUntil('a later probe is published', async () => {
      const found = await cluster.send<V1Lease>('GET', lease);
      return Number(found?.metadata?.annotations?.[`dmiod.io/probes-${diskId}`]) > Number(early);
    });
    await Promise.all([first.powerOff(), second.powerOff()]);
    writeFileSync(path, early);
    await first.powerOn();
    await waitForMessage('copied', /has been rolled back/);
    await expect(first.use('copied')).rejects.toThrow(/no up-to-date leg is available/);
    expect((await cluster.readVolume('copied')).status.inSync).toHaveLength(2);

    await first.leave();
    await first.join('clone');
    await waitForCondition(first, 'CanStore', 'True');
    expect((await cluster.readNode('clone'))?.status.legFiles).toEqual([]);
    expect(await listLegNodes('copied')).toEqual([name, second.name]);
    expect(first.listLegFiles('copied')).toHaveLength(1);
    await second.powerOn();
    await cluster.waitUntil(
      'the volume has failed over',
      async () => !(await cluster.readVolume('copied')).status.staged,
    );
    await expectFilled(await second.use('copied'), 1);
    await second.release('copied');
    await cluster.deleteVolumes('copied');
  });

  it('reports an ext4 whose journal has aborted on a full disk, without a further write', async () => {
    const cluster = getCluster();
    // The lazy initialization of a new ext4 would be a further write.
    const capability = { ...EXT4, mount: { fsType: 'ext4', mountFlags: ['noinit_itable'] } };
    await cluster.createVolume('journal', { capability, legs: 1 });
    const [node] = await cluster.getNodesByLeg('journal');
    const path = await node.use('journal', capability);
    await node.setDiskFull(true);
    // Each commit needs blocks of the journal that the sparse leg has not allocated yet.
    await runOrThrow('sh', ['-c', 'while touch "$0" && sync "$0"; do :; done', path]);
    const whileFull = await waitForMessage('journal', /directory on .* is full/);
    expect(whileFull.status.summary?.state).not.toBe('Healthy');
    await node.setDiskFull(false);
    const { status } = await waitForMessage('journal', /filesystem has failed/);
    expect(status.summary?.state).toBe('Unavailable');
    await node.release('journal');
    await cluster.deleteVolumes('journal');
  });

  it('moves the only leg of an idle volume away from a full disk', async () => {
    const { cluster, first } = await createIdle('cramped', { legs: 1 });
    await first.setDiskFull(true);
    const { status } = await waitForMessage('cramped', /directory on .* is full/);
    expect(status.summary?.state).toBe('Degraded');
    await cluster.restartController('--replace-leg-after=5');
    await cluster.waitUntil('the leg has moved', () => first.listLegFiles('cramped').length === 0);
    const [file = ''] = cluster.nodes.flatMap((node) => node.listLegFiles('cramped'));
    await expectFilled(file, 1);
    await Promise.all([first.setDiskFull(false), cluster.restartController()]);
    await cluster.deleteVolumes('cramped');
  });

  it('keeps the file of a leg that has diverged, and replaces that leg', async () => {
    const { cluster, first, second } = await createIdle('split');
    const [file = ''] = second.listLegFiles('split');
    await second.powerOff();
    await fill(await first.use('split'), 2);
    // Only an administrator can start a mirror from an outdated leg, here with a daemon of their own.
    const dir = createTempDir();
    const daemon = await startDaemon(dir);
    const options = { onPeerLoss: 'continue' } as const;
    await call(join(dir, 'control.sock'), 'assemble', { legs: [file], options, degraded: true });
    const uri = `nbd+unix:///split?socket=${dir}/nbd.sock`;
    await runOrThrow('qemu-io', ['-f', 'raw', '-c', 'write -P 3 0 1M', uri]);
    await daemon.stop('SIGTERM');
    await second.powerOn();
    const { status } = await waitForMessage('split', /has writes that the volume lacks/);
    expect(status.summary?.state).toBe('Healthy');
    await expectFilled(file, 3);
    rmSync(file);
    await waitForMessage('split', /^The legs on .* are in sync$/);
    await first.release('split');
    await cluster.deleteVolumes('split');
  });

  it('gets the only leg of a volume that stays on it', async () => {
    const { cluster, first, second } = await createIdle('follows', { legs: 1 });
    await second.use('follows');
    await cluster.waitUntil('the leg has moved', () => first.listLegFiles('follows').length === 0);
    await expectFilled(second.listLegFiles('follows')[0] ?? '', 1);
    await second.release('follows');
    await cluster.deleteVolumes('follows');
  });
});
