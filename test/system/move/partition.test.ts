// Follows docs/setup/two-hosts.md on two hosts in network namespaces, which talk over TCP and TLS. A partition
// drops all packets without notice, unlike the killed daemons of move.test.ts. The tests need root.
import { watch } from 'node:fs';
import { join } from 'node:path';

import { Prng } from '../../support/util/prng.ts';
import { DaemonHost } from '../cluster/daemon-host.ts';
import { NetworkSwitch, waitUntil } from '../cluster/host.ts';
import { addWitness, followSection, setUpPeers } from '../qemu/documented.ts';
import { TaggedWriter, WriteOracle } from '../../support/nbd/tagged-writer.ts';
import { waitForProgress, waitForServer } from '../../support/process/move-hosts.ts';
import { QemuIo } from '../../support/process/qemu-io.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const MIB = 2 ** 20;
const LEG_FILE = 'srv/dmiod/vm1.img';
let network: NetworkSwitch;
let a: DaemonHost;
let b: DaemonHost;
let witness: DaemonHost;
let oracle: WriteOracle;

async function startWriter(host: DaemonHost, seed: number): Promise<TaggedWriter> {
  const writer = await TaggedWriter.start(host.socket, 'vm1', oracle, new Prng(seed));
  await waitForProgress(writer);
  return writer;
}

/** Returns true if the host forwards, and reports that the other host does not answer. */
async function hasNoServer(host: DaemonHost): Promise<boolean> {
  const { cause } = await host.status();
  return cause?.code === 'no-serving-host' && cause.detail.startsWith('cannot reach');
}

/** Stops the writers after further progress, and returns what is wrong on the disks of `hosts`. */
async function findViolations(
  writers: readonly TaggedWriter[],
  hosts: readonly DaemonHost[],
): Promise<readonly unknown[]> {
  for (const writer of writers) await waitForProgress(writer);
  for (const writer of writers) await writer.stop();
  return hosts.flatMap((host) => oracle.findViolations(host.getFile(LEG_FILE).subarray(0, MIB)));
}

/** Resolves when the host replaces its record of the device "vm1". */
function waitForRecord({ dir }: DaemonHost): Promise<void> {
  return new Promise((resolve) => {
    const watcher = watch(join(dir, 'lib/dmiod/devices'), (_, file) => {
      if (file !== 'vm1.json') return;
      watcher.close();
      resolve();
    });
  });
}

function waitForInspection(): Promise<void> {
  const connection = new RegExp(`"peer":"${b.address}:\\d+","export":"vm1.leg"`);
  const isConnected = (): boolean => connection.test(a.getFile('log/dmiod.log').toString());
  return waitUntil('node-b opens the leg of node-a', isConnected, 5);
}

beforeEach(async () => {
  network = await NetworkSwitch.start();
  const dir = createTempDir();
  [a, b] = [new DaemonHost(dir, 'node-a', network), new DaemonHost(dir, 'node-b', network)];
  witness = new DaemonHost(dir, 'witness', network);
  oracle = new WriteOracle(MIB, 1536);
  await setUpPeers([a, b]);
  // Both hosts have a writer, which an exclusive device would not admit.
  await a.sh('dmio create vm1 --on node-a node-b --size 32M --no-exclusive');
});

afterEach(async () => {
  await Promise.all([a.powerOff(), b.powerOff(), witness.powerOff()]);
  network.close();
});

it('reports a partition on the forwarding host, refuses to move, and continues afterward', async () => {
  const writers = [await startWriter(a, 1)];
  // The second writer is idle when the partition begins, so that its requests are never acknowledged
  // by TCP. The kernel sends no keepalive probes on such a connection.
  const guest = await QemuIo.open(b.socket, 'vm1');
  await b.disconnectNetwork();
  const written = guest.run('write -P 7 8M 4k');
  await waitUntil('node-b reports the partition', () => hasNoServer(b), 500);
  expect((await b.run('dmio move vm1')).stderr).toContain('cannot reach');
  await b.reconnectNetwork();
  expect(await written).toContain('wrote 4096');
  await guest.close();
  expect(await waitForServer([a, b])).toBe(a);
  expect(await findViolations(writers, [a, b])).toEqual([]);
  expect([a, b].map((host) => host.getFile(LEG_FILE)[8 * MIB])).toEqual([7, 7]);
});

it.each([
  ['the destination inspects the legs', waitForInspection],
  ['the source has recorded the grant', () => waitForRecord(a)],
  ['the destination has claimed the legs', () => waitForRecord(b)],
])('has one server after a partition that begins when %s', async (_, waitForStep) => {
  const writers = [await startWriter(a, 1), await startWriter(b, 2)];
  const step = waitForStep();
  const move = b.run('dmio move vm1');
  await step;
  await b.disconnectNetwork();
  const isNoticed = async (): Promise<boolean> => (await hasNoServer(a)) || hasNoServer(b);
  await waitUntil('a host reports the partition', isNoticed, 500);
  await b.reconnectNetwork();
  const { code } = await move;
  const server = await waitForServer([a, b]);
  expect({ isReportCorrect: code !== 0 || server === b }).toEqual({ isReportCorrect: true });
  for (const writer of writers) await waitForProgress(writer);
  await (server === a ? b : a).sh('dmio move vm1');
  await waitForServer([a, b]);
  expect(await findViolations(writers, [a, b])).toEqual([]);
});

it('fails over after a power cut of the serving host, which later returns as a forwarder', async () => {
  const writer = await startWriter(b, 1);
  await a.powerOff();
  await followSection([a, b], 'Fail over');
  await waitForProgress(writer);
  await a.boot();
  await waitUntil('node-a forwards', async () => (await a.status()).role === 'forward');
  const writers = [writer, await startWriter(a, 2)];
  expect(await waitForServer([a, b])).toBe(b);
  expect(await findViolations(writers, [a, b])).toEqual([]);
});

it('needs no command after a power cut of the serving host, once the documented witness is set up', async () => {
  const writer = await startWriter(b, 1);
  await addWitness([a, b], witness);
  await a.powerOff();
  await waitForProgress(writer);
  await a.boot();
  await waitUntil('node-a forwards', async () => (await a.status()).role === 'forward');
  expect(await waitForServer([a, b])).toBe(b);
  expect(await findViolations([writer], [a, b])).toEqual([]);
});

it.each([
  ['all packets in one direction', ''],
  ['large packets', 'match u16 0x0400 0xfc00 at 2'],
])('continues with the witness if the link loses %s', async (_, match) => {
  const writer = await startWriter(b, 1);
  await addWitness([a, b], witness);
  // The filter sends the packets into a queue that has no space. Bit 10 of the IP length selects those of the MTU.
  await b.sh(`set -e; ip link set eth0 gso_max_segs 1
    tc qdisc add dev eth0 root handle 1: htb
    tc class add dev eth0 parent 1: classid 1:4 htb rate 1gbit quantum 1500
    tc qdisc add dev eth0 parent 1:4 pfifo limit 0
    tc filter add dev eth0 parent 1: protocol ip u32 match ip dst ${a.address} ${match} flowid 1:4`);
  await waitUntil('node-b serves', async () => (await b.status()).role === 'serve');
  await waitForProgress(writer);
  await b.sh('tc qdisc del dev eth0 root');
  await waitUntil('node-a forwards', async () => (await a.status()).role === 'forward');
  expect(await waitForServer([a, b])).toBe(b);
  expect(await findViolations([writer], [a, b])).toEqual([]);
});
