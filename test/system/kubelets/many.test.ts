// The failover of many volumes at once.
import { NODES } from './cluster.ts';
import { withCluster } from './scenario.ts';
import { Writer } from './writer.ts';

it('fails over fifty volumes whose primary loses power', () =>
  withCluster(
    async (cluster) => {
      const [node = ''] = NODES;
      const options = { volumeCount: 10, size: '32Mi', pauseSeconds: 2 };
      const writers = ['a', 'b', 'c', 'd', 'e'].map((name) => new Writer(cluster, name, options));
      await cluster.scheduleOn(node);
      for (const writer of writers) await writer.start();
      await cluster.scheduleOn(...NODES);
      await cluster.waitUntilHealthy();
      expect(await cluster.listVolumes()).toHaveLength(50);

      const powerOff = cluster.control('power-off', node);
      await Promise.all(writers.map((writer) => writer.restartBy(() => powerOff)));
      expect(writers.flatMap((writer) => writer.findLostWrites())).toEqual([]);

      await cluster.control('power-on', node);
      await cluster.waitUntilHealthy();
    },
    { nodeGraceSeconds: 50 },
  ));
