// The documented recovery after the loss of a cluster. ../kubernetes-api covers snapshots and stale legs.
import { cpSync, mkdirSync, renameSync } from 'node:fs';
import { join } from 'node:path';

import { Cluster } from './cluster.ts';
import { Writer } from './writer.ts';

const old = new Cluster();
const cluster = new Cluster({ nodeCount: 2 });
let hasPassed = false;
afterAll(() => Promise.all([old.stop(!hasPassed), cluster.stop(!hasPassed)]));

const createWriters = (target: Cluster) =>
  [new Writer(target, 'both-legs', { isBlock: true }), new Writer(target, 'one-leg')] as const;

it('restores every flushed write after the loss of etcd and of one node', async () => {
  await old.start();
  const [bothLegs, oneLeg] = createWriters(old);
  await old.kubectl('cordon', 'n3');
  await bothLegs.start();
  await old.kubectl('uncordon', 'n3');
  await old.scheduleOn('n3');
  await oneLeg.start();
  await oneLeg.waitForWrites(10);

  // Everything dies during the writes. Only two data directories remain, on nodes with other names.
  await old.kill();
  for (const [from, to] of Object.entries({ n1: 'n2', n2: 'n1' })) {
    mkdirSync(join(cluster.dir, to, 'lib'), { recursive: true });
    renameSync(join(old.dir, from, 'lib/dmiod-csi'), join(cluster.dir, to, 'lib/dmiod-csi'));
  }
  await cluster.start();
  cpSync(join(old.dir, 'acks'), join(cluster.dir, 'acks'), { recursive: true });

  await expect(cluster.recover()).rejects.toThrow('(default/one-leg-0) WAITS for the legs from n3');
  const writers = createWriters(cluster);
  await writers[0].start();
  expect((await writers[1].readVolume()).status.summary?.state).toBe('Unavailable');
  await cluster.recover('--accept-missing-legs');
  await writers[1].start();
  await cluster.waitUntilHealthy();
  expect(writers.flatMap((writer) => writer.countEvents('found'))).toEqual([2, 2]);
  expect(writers.flatMap((writer) => writer.findLostWrites())).toEqual([]);
  hasPassed = true;
});
