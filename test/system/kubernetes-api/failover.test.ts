// Failover and the replacement of legs, with real daemons and agents.
import { existsSync, readFileSync, rmSync, statSync, truncateSync } from 'node:fs';
import { join } from 'node:path';

import { ACCEPT_DATA_LOSS } from '../../../kubernetes/api/resources.ts';
import { needs } from '../../support/capabilities.ts';
import { findFreePort } from '../../support/process/nbd-servers.ts';
import { runProgram } from '../../support/process/run.ts';
import { pauseProcess } from '../../support/process/test-process.ts';
import {
  CUSTOM,
  expectFilled,
  fill,
  useCluster,
  type TestNode,
} from '../../support/kubernetes/fixture.ts';
import { describeWorkload, PODS } from '../../support/kubernetes/workload.ts';

describe('a volume', () => {
  needs('mounts', 'loop devices', 'FUSE');

  const getCluster = useCluster();

  /** Creates a volume that is in use on the node of its first leg, and fills its first MiB with 1. */
  async function createInUse(name: string, options = {}) {
    const cluster = getCluster();
    await cluster.createVolume(name, options);
    const [first, second, third] = await cluster.getNodesByLeg(name);
    const path = await first.use(name);
    await fill(path, 1);
    return { cluster, first, second, third, path };
  }

  /** Stages the volume on `node` once the controller has released it from a node that is not Ready. */
  async function failOverTo(node: TestNode, name: string): Promise<string> {
    await getCluster().waitForVolume(name, ({ status }) => !status.staged);
    return node.use(name);
  }

  async function finish(node: TestNode, name: string): Promise<void> {
    await getCluster().recover();
    await getCluster().waitUntilHealthy(name);
    await node.release(name);
    await getCluster().deleteVolumes(name);
  }

  it('fences a primary that keeps running, which cleans up when it returns', async () => {
    const { cluster, first, third, path } = await createInUse('fence');
    await first.killAgent();
    await first.skipSilence();
    await fill(await failOverTo(third, 'fence'), 2);
    const refused = expect(fill(path, 3)).rejects.toThrow(/error/);
    await first.startAgent();
    await refused;
    await first.release('fence');
    await expectFilled(third.toRequest('fence').targetPath, 2);
    await cluster.recover();
    await cluster.waitUntilHealthy('fence');
    await third.release('fence');
    await expectFilled(await first.use('fence'), 2);
    await finish(first, 'fence');
  });

  it.each([
    ['automatic', /Failover .*Deleted pod automatic/],
    ['manual', /FailoverWaits .*policy is manual/],
  ])('handles the pod of a dead node with the policy %s', async (name, event) => {
    const claim = {
      'csi.storage.k8s.io/pvc/name': name,
      'csi.storage.k8s.io/pvc/namespace': 'default',
    };
    const parameters = { failover: name, ...claim };
    const { cluster, first, second } = await createInUse(name, { parameters });
    await cluster.api.apply(...describeWorkload(name, first.name));
    await first.powerOff();
    await cluster.waitUntil('the claim has the event', async () =>
      event.test(await cluster.api.kubectl('describe', 'pvc', name)),
    );
    expect((await cluster.send('GET', `${PODS}/${name}`)) !== undefined).toBe(name === 'manual');
    if (name === 'manual') expect((await cluster.readVolume(name)).status.staged).toBe(true);
    await cluster.send('DELETE', `${PODS}/${name}?gracePeriodSeconds=0`);
    await expectFilled(await failOverTo(second, name), 1);
    await finish(second, name);
  });

  it("leaves a pod with another driver's volume, and lists no PersistentVolumes to find that out", async () => {
    const claim = {
      'csi.storage.k8s.io/pvc/name': 'mixed',
      'csi.storage.k8s.io/pvc/namespace': 'default',
    };
    const { cluster, first, second } = await createInUse('mixed', { parameters: claim });
    const setForeignMode = (mode: string) =>
      cluster.send('PATCH', '/api/v1/persistentvolumes/foreign', { spec: { accessModes: [mode] } });
    const countLists = async (): Promise<{ pods: number; pvs: number }> => {
      const page = await cluster.api.kubectl('get', '--raw', '/metrics');
      const count = (resource: string): number => {
        const line = `^apiserver_request_total.*resource="${resource}",scope="cluster".*"LIST".* (\\d+)$`;
        return Number(new RegExp(line, 'm').exec(page)?.[1]);
      };
      return { pods: count('pods'), pvs: count('persistentvolumes') };
    };
    await cluster.api.apply(...describeWorkload('mixed', first.name, 'foreign'));
    await first.powerOff();
    await cluster.waitUntil('the claim has the event', async () =>
      /FailoverWaits .*another driver/.test(await cluster.api.kubectl('describe', 'pvc', 'mixed')),
    );
    const before = await countLists();
    await cluster.waitUntil(
      'three more attempts',
      async () => (await countLists()).pods >= before.pods + 3,
    );
    // The cache starts again with a list after 30 quiet seconds.
    expect((await countLists()).pvs - before.pvs).toBeLessThan(2);
    await setForeignMode('ReadWriteMany');
    await expectFilled(await failOverTo(second, 'mixed'), 1);
    expect(await cluster.send('GET', `${PODS}/mixed`)).toBeUndefined();
    await finish(second, 'mixed');
  });

  it('refuses a stale leg until a listed leg returns, or the loss is accepted (scenario 5)', async () => {
    const { cluster, first, second, path } = await createInUse('stale');
    const makeSecondStale = async (device: string, byte: number) => {
      await second.powerOff();
      await fill(device, byte);
      await first.powerOff();
      await second.powerOn();
      await cluster.waitForVolume('stale', ({ status }) => !status.staged);
      const refusal = new RegExp(`FAILED_PRECONDITION.*Bring back one of .*: ${first.name}`);
      await expect(second.use('stale')).rejects.toThrow(refusal);
    };
    await makeSecondStale(path, 2);
    await first.powerOn();
    await cluster.waitUntilHealthy('stale');
    await expectFilled(await second.use('stale'), 2);
    await second.release('stale');

    await makeSecondStale(await first.use('stale'), 3);
    const { spec } = await cluster.waitForVolume('stale', ({ status }) =>
      /accept-data-loss/.test(status.summary?.message ?? ''),
    );
    const annotation = `${ACCEPT_DATA_LOSS}=${spec.legs[1]?.id}`;
    await cluster.api.kubectl('annotate', 'dmiodvolume', 'stale', annotation);
    await cluster.waitForVolume('stale', ({ metadata }) => metadata.annotations === undefined);
    await expectFilled(await second.use('stale'), 2);
    await finish(second, 'stale');
  });

  it('recovers if the loss was accepted for a leg whose resync had been interrupted', async () => {
    const { cluster, first, second, path } = await createInUse('partial');
    await second.powerOff();
    await fill(path, 2, 0, 16);
    const options = { resyncMinRate: 4096, resyncMaxRate: 4096 };
    await first.daemon.call('set', { name: 'partial', options });
    await second.powerOn();
    await cluster.waitForVolume('partial', ({ status }) => status.resyncing.length > 0);
    // A write is acknowledged only after the superblocks have recorded the resync.
    await fill(path, 3);
    await first.powerOff();
    const { spec } = await cluster.waitForVolume('partial', ({ status }) => !status.staged);
    const annotation = `${ACCEPT_DATA_LOSS}=${spec.legs[1]?.id}`;
    await cluster.api.kubectl('annotate', 'dmiodvolume', 'partial', annotation);
    const advice = new RegExp(`needs a leg on one of these nodes: ${first.name}.*no in-sync leg`);
    await cluster.waitForVolume('partial', ({ status }) =>
      advice.test(status.summary?.message ?? ''),
    );

    await first.powerOn();
    await expectFilled(await second.use('partial'), 3);
    await finish(second, 'partial');
  });

  it('is created again if its primary died while only one leg had a superblock', async () => {
    const cluster = getCluster();
    const [first] = cluster.nodes;
    const held = first.proxy.hold(({ status }) => status.inSync.length > 0);
    const created = cluster.createVolume('torn', { node: first });
    await held;
    await first.kill();
    for (const path of first.listLegFiles('torn')) {
      const { size } = statSync(path);
      truncateSync(path, 0);
      truncateSync(path, size);
    }
    rmSync(join(first.dir, 'data/state/devices/torn.json'));
    await first.powerOn();
    await created;
    expect((await cluster.readVolume('torn')).spec.createMarker).toBe('');
    await fill(await first.use('torn'), 1);
    await finish(first, 'torn');
  });

  it('resyncs a leg that has its filesystem but has lost its superblock', async () => {
    const { cluster, first, second, path } = await createInUse('erased');
    await second.kill();
    await fill(path, 2);
    const [file = ''] = second.listLegFiles('erased');
    const { size } = statSync(file);
    truncateSync(file, 0);
    runProgram('mke2fs', '-qF', file, '1M');
    truncateSync(file, size);
    await second.powerOn();
    await cluster.recover();
    await cluster.waitUntilHealthy('erased');
    expect(readFileSync(file)[1024]).toBe(2);
    await finish(first, 'erased');
  });

  it('names the remedy if its only leg has a new address', async () => {
    const { cluster, first, second } = await createInUse('moved', { legs: 1 });
    await first.release('moved');
    await second.use('moved');
    await first.kill();
    first.port = await findFreePort();
    await first.powerOn();
    const { status } = await cluster.waitForVolume('moved', (volume) =>
      (volume.status.summary?.message ?? '').endsWith('dmio remove --force moved'),
    );
    expect(status.summary?.state).toBe('Unavailable');
    await second.daemon.remove('moved');
    await second.release('moved');
    await expectFilled(await second.use('moved'), 1);
    await finish(second, 'moved');
  });

  it('is scrubbed after a month, which repairs one corrupt leg and reports two', async () => {
    const { cluster, first, second, path } = await createInUse('scrub');
    await fill(path, 2, 1);
    const [a = '', b = ''] = [first, second].flatMap((node) => node.listLegFiles('scrub'));
    await fill(a, 9, 0, 2);
    await fill(b, 8, 1);
    const status = { scrubTimeMs: Date.now() - 31 * 86_400_000 };
    await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/scrub/status`, { status });
    await cluster.waitForVolume('scrub', (volume) =>
      (volume.status.summary?.message ?? '').includes('could not repair 1048576 bytes'),
    );
    await expectFilled(a, 1);
    await finish(first, 'scrub');
  });

  it('does not serve a stale leg if the listed leg only seems to be available', async () => {
    const { cluster, first, second, path } = await createInUse('seems');
    await second.powerOff();
    await fill(path, 2);
    await first.release('seems');
    await first.kill();
    await second.powerOn();
    const stage = second.call('NodeStageVolume', second.toRequest('seems'));
    await expect(stage).rejects.toThrow(/ABORTED.*no up-to-date leg/);
    await cluster.recover();
    await expectFilled(await second.use('seems'), 2);
    await finish(second, 'seems');
  });

  describe('whose agent is interrupted (scenario 6)', () => {
    it.each([
      ['before', false],
      ['after', true],
    ])('survives a kill %s the write of a takeover', async (name, isDelivered) => {
      const { first, third } = await createInUse(name);
      await first.release(name);
      const held = third.proxy.hold(({ status }) => status.primary === third.name);
      const stage = third.call('NodeStageVolume', third.toRequest(name)).catch(() => undefined);
      const write = await held;
      await third.killAgent();
      await stage;
      if (isDelivered) await write.deliver();
      await third.startAgent();
      await expectFilled(await third.use(name), 1);
      if (!isDelivered) expect(await write.deliver()).toBe(409);
      await finish(third, name);
    });

    it('acknowledges nothing until the loss of a leg is recorded and confirmed', async () => {
      const { cluster, first, second, path } = await createInUse('record');
      const holdUnlisting = () => first.proxy.hold(({ status }) => status.inSync.length === 1);
      const expectWaiting = async () =>
        expect((await first.daemon.find('record'))?.waitsFor).toHaveLength(1);
      let held = holdUnlisting();
      await second.kill();
      const writing = fill(path, 2);
      const delayed = await held;
      await expectWaiting();
      // The first request is delayed, the reply to the second is lost, and the third kills the agent.
      held = holdUnlisting();
      delayed.disconnect();
      const unanswered = await held;
      held = holdUnlisting();
      await unanswered.deliver();
      unanswered.disconnect();
      const last = await held;
      await first.killAgent();
      await last.deliver();
      await expectWaiting();
      await first.startAgent();
      await writing;
      expect((await cluster.readVolume('record')).status.inSync).toHaveLength(1);
      expect(await delayed.deliver()).toBe(409);

      // A request that lists the resynced leg arrives only after the leg has been lost again.
      const listing = first.proxy.hold(({ status }) => status.inSync.length === 2);
      await second.powerOn();
      const late = await listing;
      await first.killAgent();
      await second.kill();
      const rewriting = fill(path, 3);
      await cluster.waitUntil('the mirror waits', async () => {
        return (await first.daemon.find('record'))?.waitsFor.length === 1;
      });
      await first.startAgent();
      await rewriting;
      expect(await late.deliver()).toBe(409);
      await finish(first, 'record');
    });

    it('ignores an agent that was stopped during a takeover', async () => {
      const { cluster, first, second, third } = await createInUse('stop');
      await first.release('stop');
      const held = third.proxy.hold(({ status }) => status.primary === third.name);
      const stage = third.call('NodeStageVolume', third.toRequest('stop')).catch(String);
      const write = await held;
      pauseProcess(third.agentProcess?.pid ?? NaN);
      expect(await write.answer()).toBe(200);
      await third.skipSilence();
      const path = await failOverTo(second, 'stop');
      await fill(path, 2);
      // The agent now assembles with its old epoch.
      third.agentProcess?.signal('SIGCONT');
      expect(await stage).toMatch(/UNAVAILABLE/);
      await fill(path, 3);
      expect((await cluster.readVolume('stop')).status.primary).toBe(second.name);
      await finish(second, 'stop');
    });
  });

  it('regains its legs after an evacuation, a wipe and a new address (scenario 9)', async () => {
    const { cluster, first, second, third, path } = await createInUse('legs');
    const snapshotId = await cluster.createSnapshot('legs', 'early');
    await fill(path, 2);
    const setEvacuate = (evacuate: boolean) =>
      cluster.send('PATCH', `${CUSTOM}/dmiodnodes/${first.name}`, { spec: { evacuate } });
    await setEvacuate(true);
    await cluster.waitUntil('the leg is gone', () => first.listLegFiles('legs').length === 0);
    const { spec } = await cluster.waitUntilHealthy('legs');
    expect(spec.legs.map(({ node }) => node)).toEqual([second.name, third.name]);

    await second.kill();
    rmSync(join(second.dir, 'data'), { recursive: true });
    await second.powerOn();
    await cluster.waitForVolume('legs', (v) => v.spec.legs.every((l) => l.id !== spec.legs[0]?.id));
    await cluster.waitUntilHealthy('legs');

    await third.kill();
    rmSync(join(third.dir, 'ready'));
    await fill(path, 3, 1);
    third.port = await findFreePort();
    await third.powerOn();
    await cluster.waitUntil('the node is ready', () => existsSync(join(third.dir, 'ready')));
    expect((await cluster.readVolume('legs')).status.inSync).toHaveLength(2);
    await first.release('legs');
    // Any earlier, a leg would follow the pod back to this node.
    await setEvacuate(false);

    await cluster.createVolume('early', { snapshotId });
    await expectFilled(await second.use('early'), 1);
    await second.release('early');
    await expectFilled(await third.use('legs'), 3, 1);
    await cluster.deleteVolumes('early');
    await finish(third, 'legs');
  });

  it('replaces a leg that stays down, and deletes its file when the node returns', async () => {
    const { cluster, first, second, third, path } = await createInUse('down');
    await cluster.restartController('--replace-leg-after=3');
    await second.powerOff();
    await fill(path, 2);
    await cluster.waitForVolume('down', ({ status }) =>
      Object.values(status.legs).includes('removed'),
    );
    await cluster.restartController();
    expect(third.listLegFiles('down')).toHaveLength(1);
    await cluster.recover();
    await cluster.waitUntil('the leg is gone', () => second.listLegFiles('down').length === 0);
    await first.powerOff();
    await expectFilled(await failOverTo(third, 'down'), 2);
    await finish(third, 'down');
  });

  it('starts from one of three legs, and re-adds the other two', async () => {
    const { first, second, third } = await createInUse('three', { legs: 3 });
    await Promise.all([first.powerOff(), second.powerOff()]);
    const path = await failOverTo(third, 'three');
    await expectFilled(path, 1);
    await fill(path, 2);
    await finish(third, 'three');
  });

  it('moves its only leg off an evacuated node', async () => {
    const { cluster, first } = await createInUse('single', { legs: 1 });
    await first.release('single');
    const setEvacuate = (evacuate: boolean) =>
      cluster.send('PATCH', `${CUSTOM}/dmiodnodes/${first.name}`, { spec: { evacuate } });
    const isSafeToStop = async () =>
      (await cluster.readNode(first.name))?.status.conditions[1]?.status === 'True';
    await cluster.waitUntil('the node is needed', async () => !(await isSafeToStop()));
    await setEvacuate(true);
    await cluster.waitUntil('the node is safe to stop', isSafeToStop);
    await cluster.waitUntilHealthy('single');
    await setEvacuate(false);
    await first.powerOff();
    const [node] = await cluster.getNodesByLeg('single');
    await expectFilled(await node.use('single'), 1);
    await finish(node, 'single');
  });
});
