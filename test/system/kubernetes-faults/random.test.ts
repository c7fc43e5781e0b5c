/**
 * Mixes random CSI calls with random faults, for DMIOD_TEST_MINUTES (default 20).
 *
 * In each round, one client works with block volumes and one with filesystems, while one or two
 * faults come and go. The test checks the following:
 *
 * - Every read returns the last flushed write.
 * - No volume is reported as Healthy for long unless it is.
 * - A pod is deleted only if its node has seemed dead, or its filesystem has failed.
 * - A third, idle volume starts while the faults last, if one of its listed legs is on a good node.
 * - Afterward, every volume becomes Healthy without help, its legs agree, and no other leg file exists.
 *
 * The seed determines the choices, but not their timing.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { needs } from '../../support/capabilities.ts';
import { BLOCK, EXT4, useCluster, XFS } from '../../support/kubernetes/fixture.ts';
import type { TestCluster } from '../../support/kubernetes/fixture.ts';
import { SEED } from '../../support/long-run.ts';
import { Prng } from '../../support/util/prng.ts';
import { checkReports, expectConverged, expectStart } from './checks.ts';
import { Client } from './client.ts';
import { CONTROLLER_FLAG, FaultInjector } from './faults.ts';

const MINUTES = Number(process.env['DMIOD_TEST_MINUTES'] ?? 20);
/** The check of the start prolongs a fault, so the shortest faults go without it. */
const MIN_START_CHECK_SECONDS = 8;

async function runRound(
  cluster: TestCluster,
  faults: FaultInjector,
  workers: readonly Client[],
  idle: Client,
): Promise<void> {
  const clients = [...workers, idle];
  const checkDuring = async (work: Promise<unknown>) => {
    let isDone = false;
    const checked = checkReports(cluster, clients, () => isDone);
    await Promise.all([checked, work.finally(() => (isDone = true))]);
  };
  const round = { hasFaults: true };
  const runFaults = async () => {
    const { seconds, outage, goodNodes } = await faults.begin();
    const waits = [sleep(1000 * seconds)];
    if (outage === '' && seconds >= MIN_START_CHECK_SECONDS)
      waits.push(expectStart(cluster, idle, goodNodes));
    await (outage === '' ? checkDuring(Promise.all(waits)) : Promise.all(waits));
    await faults.end();
  };
  const ended = runFaults().finally(() => (round.hasFaults = false));
  const work = workers.map(async (client) => {
    while (round.hasFaults) await client.step().then(() => sleep(700));
    await client.settle();
  });
  const converged = Promise.all([ended, ...work]).then(() => expectConverged(cluster, clients));
  await Promise.all([converged, ended.then(() => checkDuring(converged))]);
}

describe('the CSI driver', () => {
  needs('mounts', 'loop devices', 'FUSE');

  const getCluster = useCluster({ diskMib: 3072, hasRelays: true });

  it(
    `keeps the data, reports the truth and converges (seed ${SEED})`,
    async () => {
      const cluster = getCluster();
      await cluster.restartController(CONTROLLER_FLAG);
      const random = new Prng(SEED);
      const faults = new FaultInjector(cluster, random);
      const createClient = (prefix: string, ...capabilities: object[]) =>
        new Client({ cluster, faults, prefix, capabilities, seed: random.u32() });
      const workers = [createClient('block', BLOCK), createClient('fs', EXT4, EXT4, XFS)];
      const idle = createClient('idle', BLOCK);
      await Promise.all([...workers.map((client) => client.replace()), idle.replace(2)]);
      for (const endMs = Date.now() + MINUTES * 60_000; Date.now() < endMs;)
        await runRound(cluster, faults, workers, idle);
      for (const client of [...workers, idle]) await client.read().then(() => client.delete());
      await expectConverged(cluster, []);
    },
    (MINUTES + 10) * 60_000,
  );
});
