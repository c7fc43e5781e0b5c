// A node upgrade by a tool that knows nothing about the driver.
import { NODES } from './cluster.ts';
import { withCluster } from './scenario.ts';
import { Writer } from './writer.ts';

const DRAIN = ['drain', '--ignore-daemonsets', '--delete-emptydir-data', '--timeout=400s'];

it('drains and restarts every node in turn under a writing pod', () =>
  withCluster(async (cluster) => {
    const writer = new Writer(cluster, 'writer', { volumeCount: 2 });
    await writer.start();
    for (const node of NODES) {
      // The previous node is still booting, and its legs are stale.
      await cluster.kubectl(...DRAIN, node);
      await cluster.control('power-off', node);
      // These writes would hang if the drain had released a volume's last in-sync leg.
      await writer.waitForWrites();
      await cluster.control('power-on', node);
      await cluster.kubectl('uncordon', node);
    }
    await cluster.waitUntilHealthy();
    await writer.restartBy(() => cluster.kubectl('delete', 'pod', writer.podName));
    expect(writer.findLostWrites()).toEqual([]);
    expect(writer.countEvents('failed')).toEqual([0, 0]);
  }));
