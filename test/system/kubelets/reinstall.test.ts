// Scenarios that replace the driver while volumes exist.
import { withCluster } from './scenario.ts';
import { Writer } from './writer.ts';

it('keeps the key across an upgrade, and all data across an uninstallation', () =>
  withCluster(async (cluster) => {
    const readKey = (): Promise<string> =>
      cluster.kubectl('-n', 'dmiod', 'get', 'secret', 'dmiod-keys', '-o=jsonpath={.data.keys}');
    const writer = new Writer(cluster, 'writer');
    await writer.start();
    await writer.waitForWrites();
    // A loop device on nbdfuse does not survive the node pod. guest.test.ts covers a running writer.
    await writer.stop();
    await cluster.waitUntil(
      'the volume is unstaged',
      async () => !(await writer.readVolume()).status.staged,
    );

    const key = await readKey();
    await cluster.install('metricsPort=10811');
    expect(await readKey()).toBe(key);
    const { metadata, status } = await writer.readVolume();
    const pod = (await cluster.findNodePod(status.primary))?.metadata?.name ?? '';
    const metricsPath = `/api/v1/namespaces/dmiod/pods/${pod}:10811/proxy/metrics`;
    expect(await cluster.kubectl('get', '--raw', metricsPath)).toContain(`"${metadata.name}"`);

    await cluster.helm('uninstall', 'dmiod');
    await cluster.waitUntil(
      'the pods of the driver are gone',
      async () => (await cluster.list('/api/v1/namespaces/dmiod/pods')).length === 0,
    );
    await cluster.install();
    await writer.start();
    expect(writer.findLostWrites()).toEqual([]);
    await cluster.waitUntilHealthy();
  }));
