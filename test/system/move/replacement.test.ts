// Follows the sections of docs/tasks/volumes.md that replace a machine or change an address, while a client writes.
// Each test ends with a power cut that only a working witness gets the client through. The tests need root.
import { rmSync } from 'node:fs';

import { TaggedWriter, WriteOracle } from '../../support/nbd/tagged-writer.ts';
import { waitForProgress } from '../../support/process/move-hosts.ts';
import { Prng } from '../../support/util/prng.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { DaemonHost, type HostName } from '../cluster/daemon-host.ts';
import { NetworkSwitch, waitUntil } from '../cluster/host.ts';
import {
  addWitness,
  findMoveCommand,
  followSection,
  setUpPeers,
  waitForWitness,
} from '../qemu/documented.ts';

const MIB = 2 ** 20;
let dir: string;
let network: NetworkSwitch;
let a: DaemonHost;
let b: DaemonHost;
let witness: DaemonHost;
let oracle: WriteOracle;

async function startWriter(host: DaemonHost): Promise<TaggedWriter> {
  const writer = await TaggedWriter.start(host.socket, 'vm1', oracle, new Prng(1));
  await waitForProgress(writer);
  return writer;
}

/** Cuts the power of a machine, and returns a new one with the same name and address, which is off. */
async function destroy(host: DaemonHost): Promise<DaemonHost> {
  await host.powerOff();
  rmSync(host.dir, { recursive: true });
  // The new machine has another MAC address, which the others would take half a minute to learn.
  for (const other of [a, b]) if (other.isOn) await other.sh('ip neighbor flush all');
  return new DaemonHost(dir, host.name as HostName, network);
}

/** Cuts the power of `lost`, and checks that the writer continues on `survivor` without a lost write. */
async function expectTakeover(
  lost: DaemonHost,
  survivor: DaemonHost,
  writer: TaggedWriter,
): Promise<void> {
  await lost.powerOff();
  await waitUntil(`${survivor.name} continues alone`, async () => {
    const { role, state } = await survivor.status();
    return role === 'serve' && state === 'degraded';
  });
  await waitForProgress(writer);
  await writer.stop();
  expect(oracle.findViolations(survivor.getFile('srv/dmiod/vm1.img').subarray(0, MIB))).toEqual([]);
}

beforeEach(async () => {
  network = await NetworkSwitch.start();
  dir = createTempDir();
  [a, b] = [new DaemonHost(dir, 'node-a', network), new DaemonHost(dir, 'node-b', network)];
  witness = new DaemonHost(dir, 'witness', network);
  oracle = new WriteOracle(MIB, 1536);
  await setUpPeers([a, b]);
  await a.sh('dmio create vm1 --on node-a node-b --size 32M');
  await addWitness([a, b], witness);
});

afterEach(async () => {
  await Promise.all([a.powerOff(), b.powerOff(), witness.powerOff()]);
  network.close();
});

it.each(['node-a', 'node-b'])(
  'replaces the dead node-a of a volume that %s served',
  async (server) => {
    if (server === 'node-b') await b.sh('dmio move vm1');
    await waitForWitness([a, b]);
    const writer = await startWriter(b);
    a = await destroy(a);
    await waitUntil('node-b continues alone', async () => (await b.status()).state === 'degraded');
    await a.boot();
    await b.waitForSsh(a);
    await followSection([a, b], 'Replace a dead host');
    await waitForWitness([a, b]);
    await waitForProgress(writer);
    await writer.stop();
    await expectTakeover(b, a, await startWriter(a));
  },
);

it('replaces a dead witness', async () => {
  const writer = await startWriter(b);
  witness = await destroy(witness);
  await waitUntil(
    'node-a misses the witness',
    async () => (await a.status()).conditions.length > 0,
  );
  await addWitness([a, b], witness, 'Replace a dead witness');
  await expectTakeover(a, b, writer);
});

it('replaces the keys of the witness, as SECURITY.md describes', async () => {
  const writer = await startWriter(b);
  const key = b.getFile('etc/dmiod/hosts.key');
  for (const host of [a, b, witness])
    await host.sh('rm -f /etc/dmiod/hosts.key /etc/dmiod/witness.key /etc/etcd/witness.key');
  await a.sh(findMoveCommand('/usr/lib/dmiod/setup witness'));
  expect(b.getFile('etc/dmiod/hosts.key')).not.toEqual(key);
  await waitForWitness([a, b]);
  await expectTakeover(a, b, writer);
});

it('changes the addresses of the serving host and of the witness', async () => {
  await b.sh('dmio move vm1');
  const writer = await startWriter(a);
  b.address = '192.0.2.12';
  a.putFile('etc/hosts', a.getFile('etc/hosts').toString().replace('192.0.2.2', b.address));
  await followSection([a, b], 'Change the address of a host');
  await waitForWitness([a, b]);

  await witness.powerOff();
  witness.address = '192.0.2.13';
  await witness.powerOn();
  await waitUntil(
    'node-a misses the witness',
    async () => (await a.status()).conditions.length > 0,
  );
  await followSection([a, b], 'Change the address of the witness');
  await waitForWitness([a, b]);
  await expectTakeover(b, a, writer);
});
