// `npm run bench -- kubernetes` measures failovers with Kubernetes' default timeouts, and the idle
// cost of a node that runs the mirrors of 50 volumes.
import { loadavg, uptime } from 'node:os';
import { setTimeout as sleep } from 'node:timers/promises';

import { type Cluster, NODES } from './cluster.ts';
import { prepareImages } from './images.ts';
import { withCluster } from './scenario.ts';
import { Writer } from './writer.ts';

const VOLUME_COUNT = 50;
/** The time for bitmaps and checksums to be written, and for garbage to be collected. */
const SETTLE_MS = 45_000;
const IDLE_MS = 60_000;
const PROCESSES = { dmiod: 'bin/dmiod.js', agent: 'dmiod-csi.js agent' };

/** Cuts the power of the primary, and prints the time until the next acknowledged write. */
async function measureFailover(cluster: Cluster, writer: Writer): Promise<void> {
  await cluster.waitUntilHealthy();
  const { node } = writer;
  const powerOffSeconds = uptime();
  let notReadySeconds = 0;
  await writer.restartBy(async () => {
    await cluster.control('power-off', node);
    await cluster.waitUntil(`${node} is not Ready`, async () => !(await cluster.isNodeReady(node)));
    notReadySeconds = uptime();
  });
  const [journal = []] = writer.readJournals();
  const start = journal.findLastIndex(({ event }) => event === 'found');
  const writeSeconds = journal[start + 1]?.uptimeSeconds ?? NaN;
  const [lost] = writer.findLostWrites();
  if (lost !== undefined) throw new Error(lost);
  console.log(
    `failover: ${(notReadySeconds - powerOffSeconds).toFixed(1)} s until the node was not Ready, ` +
      `then ${(writeSeconds - notReadySeconds).toFixed(1)} s until the new pod's first write`,
  );
  await cluster.control('power-on', node);
  await cluster.waitUntilHealthy();
  await cluster.waitForDriver();
}

/** Returns the resident memory of a process on a node, and the CPU time that it has used. */
async function readUsage(cluster: Cluster, node: string, pattern: string) {
  const script = `cd /proc/$(pgrep -f '^/usr/bin/node .*${pattern}'); cat stat status`;
  const text = await cluster.runOnNode(node, script);
  const [userTicks, systemTicks] = text.slice(text.indexOf(') ')).split(' ').slice(12, 14);
  return {
    memoryMib: Number(/^VmRSS:\s*(\d+)/m.exec(text)?.[1]) / 1024,
    // The rest is mostly the Node.js executable, which the two processes share.
    anonymousMib: Number(/^RssAnon:\s*(\d+)/m.exec(text)?.[1]) / 1024,
    cpuMs: 10 * (Number(userTicks) + Number(systemTicks)),
  };
}

/** Prints the cost of a node that is the primary of all volumes and has a leg of each. */
async function measureIdleNode(cluster: Cluster): Promise<void> {
  const [node = ''] = NODES;
  await cluster.scheduleOn(node);
  for (let index = 0; index < VOLUME_COUNT / 10; index++) {
    const writer = new Writer(cluster, `idle${index}`, { volumeCount: 10, pauseSeconds: 3600 });
    await writer.start();
  }
  await cluster.waitUntilHealthy();
  await sleep(SETTLE_MS);
  await Promise.all(
    Object.entries(PROCESSES).map(async ([name, pattern]) => {
      const before = await readUsage(cluster, node, pattern);
      await sleep(IDLE_MS);
      const { memoryMib, anonymousMib, cpuMs } = await readUsage(cluster, node, pattern);
      const percent = ((100 * (cpuMs - before.cpuMs)) / IDLE_MS).toFixed(2);
      console.log(
        `idle with ${VOLUME_COUNT} volumes: ${name} uses ${memoryMib.toFixed(0)} MiB ` +
          `(${anonymousMib.toFixed(0)} MiB anonymous) and ${percent}% of a core`,
      );
    }),
  );
}

/** Prints the times of `rounds` failovers, and then the idle cost. */
export async function measureKubernetes(rounds: number): Promise<void> {
  await prepareImages({ hasGuest: false });
  const options = { nodeGraceSeconds: 50 };
  await withCluster(async (cluster) => {
    const writer = new Writer(cluster, 'writer');
    await writer.start();
    for (let round = 0; round < rounds; round++) await measureFailover(cluster, writer);
  }, options);
  await withCluster(measureIdleNode, options);
  console.log(`load average of the last five minutes: ${loadavg()[1]?.toFixed(1)}`);
}
