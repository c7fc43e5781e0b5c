// Replaces the daemons of the earlier version while QEMU's NBD client writes and verifies.
import { dirname, join } from 'node:path';

import { call } from '../../../cli/client/connection.ts';
import { VERSION } from '../../../core/control/version.ts';
import { HOST_OPTIONS, useMoveFixture } from '../../support/process/move-fixture.ts';
import { MoveHost, waitForServer } from '../../support/process/move-hosts.ts';
import { QemuIo } from '../../support/process/qemu-io.ts';
import { DMIOD } from '../../support/process/test-process.ts';
import { EARLIER_BIN, EARLIER_VERSION } from './earlier.ts';

const fixture = useMoveFixture();
const BLOCKS = 16;
let client: QemuIo;
let writes = 0;
afterEach(() => client.kill());

// Until the next release, both builds have the same version.
const EARLIER = { binDir: EARLIER_BIN, version: EARLIER_VERSION };
const CURRENT = { binDir: dirname(DMIOD), version: VERSION };

async function install(host: MoveHost, { binDir, version }: typeof EARLIER): Promise<MoveHost> {
  await host.kill('SIGTERM');
  host.binDir = binDir;
  await host.start();
  expect(await call(host.control, 'version', {})).toMatchObject({ version });
  return host;
}

const startEarlier = (name: string): Promise<MoveHost> =>
  install(new MoveHost(join(fixture.dir, name), HOST_OPTIONS), EARLIER);

async function connect(host: MoveHost): Promise<void> {
  client = await QemuIo.open(host.socket, 'data');
  writes = 0;
  await underLoad(Promise.resolve());
}

/** Checks and overwrites the blocks of the first MiB in turn, until `step` has ended and then once more. */
async function underLoad(step: Promise<unknown>): Promise<void> {
  let end = Infinity;
  const load = async (): Promise<void> => {
    for (; writes < end; writes += 1) {
      const [round, range] = [Math.floor(writes / BLOCKS), `${(writes % BLOCKS) * 64}k 64k`];
      expect(await client.run(`read -P ${round % 256} ${range}`)).toMatch(/^read 65536/);
      expect(await client.run(`write -P ${(round + 1) % 256} ${range}`)).toMatch(/^wrote 65536/);
    }
  };
  await Promise.all([step.finally(() => (end = writes + BLOCKS + 1)), load()]);
}

it('upgrades and downgrades one host, with its snapshots, its backups and an older replica', async () => {
  const [a, replica] = await Promise.all([startEarlier('a'), startEarlier('b')]);
  await a.ok('create data --mirror a.img b.img --size 64M --exclusive');
  await replica.ok('create data --mirror a.img b.img --size 64M');
  await connect(a);
  await a.ok('snapshot create data@before');
  const before = await a.read('data@before');
  const steps = [
    [a, EARLIER],
    [a, CURRENT],
    [replica, CURRENT],
    [a, EARLIER],
    [a, CURRENT],
  ] as const;
  for (const [i, [host, build]] of steps.entries()) {
    await underLoad(install(host, build));
    expect((await a.status()).state).toBe('in-sync');
    await a.ok(`snapshot create data@step${i}`);
    const replicated = await replica.dmio(`replicate nbd+unix:///data?socket=${a.socket} data`);
    expect(replicated).toMatchObject({ code: 0 });
    expect((await replica.read(`data@step${i}`)).equals(await a.read(`data@step${i}`))).toBe(true);
    expect((await a.dmio('backup data backup')).code).toBe(0);
    await a.ok('verify backup');
  }
  expect((await a.read('data@before')).equals(before)).toBe(true);
  expect(await a.ok('scrub data')).toContain('no mismatches');
});

it.each(['serving', 'forwarding'])('upgrades a pair, starting with the %s host', async (role) => {
  const [a, b] = await Promise.all([startEarlier('a'), startEarlier('b')]);
  await a.ok('create data --on a b --size 64M');
  await connect(a);
  const [first, second] = role === 'serving' ? [a, b] : [b, a];
  await underLoad(install(first, CURRENT));
  // Each version must be able to serve, forward to and manage the other.
  for (const host of [b, a]) {
    await waitForServer([a, b]);
    await underLoad(host.ok('move data'));
    expect(await waitForServer([a, b])).toBe(host);
    for (const each of [a, b]) await each.ok('status data --check');
    await host.ok('create more --on a b --size 8M');
    await host.ok('resize more 16M');
    await host.ok('remove more --delete-legs');
  }
  await underLoad(install(second, CURRENT));
  expect(await (await waitForServer([a, b])).ok('scrub data')).toContain('no mismatches');
});
