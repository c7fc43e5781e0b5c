// Scenarios in which parts of the cluster cannot reach each other.
import { readDriverLog } from './checks.ts';
import { listLegNodes } from './cluster.ts';
import { withCluster } from './scenario.ts';
import { Writer } from './writer.ts';

it('fences a disconnected primary, which cleans up when it returns and can run the pod again', () =>
  withCluster(async (cluster) => {
    const writer = new Writer(cluster, 'writer');
    await writer.start();
    const oldPrimary = writer.node;

    await writer.restartBy(() => cluster.control('disconnect', oldPrimary));
    expect(writer.node).not.toBe(oldPrimary);
    await writer.waitForWrites();

    await cluster.control('reconnect', oldPrimary);
    await cluster.waitUntil(
      'the old primary has unmounted the volume',
      async () =>
        !(await cluster.runOnNode(oldPrimary, 'cat /proc/mounts')).includes('globalmount'),
    );
    await cluster.waitUntilHealthy();
    await writer.moveTo(oldPrimary);
    expect(writer.findLostWrites()).toEqual([]);
  }));

it('holds writes after the loss of a leg until the API server returns', () =>
  withCluster(async (cluster) => {
    const writer = new Writer(cluster, 'writer');
    await writer.start();
    await cluster.waitUntilHealthy();
    const peer = listLegNodes(await writer.readVolume()).find((node) => node !== writer.node) ?? '';

    await cluster.controlApi('pause');
    await writer.waitForWrites();
    await cluster.control('power-off', peer);
    const [ackedBefore = 0] = writer.countEvents('acked');
    const logLength = readDriverLog(cluster, writer.node, 'agent').length;
    await cluster.waitUntil('the agent has failed to unlist the leg', () =>
      /timeout|timed out|abort/i.test(
        readDriverLog(cluster, writer.node, 'agent').slice(logLength),
      ),
    );
    // The report of a write that completed just before the power failure may have been late.
    expect(writer.countEvents('acked')[0]).toBeLessThanOrEqual(ackedBefore + 1);

    await cluster.controlApi('resume');
    await writer.waitForWrites();
    expect((await writer.readVolume()).status.inSync).toHaveLength(1);
    expect(writer.countEvents('found')).toEqual([1]);
    expect(writer.countEvents('failed')).toEqual([0]);

    await writer.moveTo(writer.node);
    expect(writer.findLostWrites()).toEqual([]);
  }));
