// Tests the clean shutdown of a host whose state directory can no longer be written, with real daemons.
import { appendFileSync, mkdirSync } from 'node:fs';
import { join } from 'node:path';

import { needs } from '../support/capabilities.ts';
import { WriteOracle } from '../support/nbd/tagged-writer.ts';
import { Etcd } from '../support/process/etcd.ts';
import { HOST_OPTIONS, useMoveFixture } from '../support/process/move-fixture.ts';
import { MoveHost, waitForProgress, waitForServer } from '../support/process/move-hosts.ts';
import { QemuIo } from '../support/process/qemu-io.ts';
import { runProgram, runSync } from '../support/process/run.ts';
import { pollUntil } from '../support/util/poll.ts';

needs('mounts');

const fixture = useMoveFixture();
const getStateDir = (): string => join(fixture.dir, 'a/state');

beforeEach(() => {
  mkdirSync(getStateDir(), { recursive: true });
  runProgram('mount', '-t', 'tmpfs', '-o', 'size=8M,mode=700', 'tmpfs', getStateDir());
});
afterEach(() => {
  // A test can leave a second mount on top of the first.
  for (let i = 0; i < 2; i += 1) runSync(fixture.dir, 'umount', '--lazy', getStateDir());
});

/** A read-only bind mount on top works although the daemon has files open for writing. */
function makeReadOnly(): () => void {
  runProgram('mount', '--bind', '-o', 'ro', getStateDir(), getStateDir());
  return () => void runProgram('umount', getStateDir());
}

async function createVolume(server: 'a' | 'b'): Promise<readonly [MoveHost, MoveHost]> {
  const start = (name: string) => new MoveHost(join(fixture.dir, name), HOST_OPTIONS).start();
  const [a, b] = await Promise.all([start('a'), start('b')]);
  await (server === 'a' ? a : b).createVolume();
  await waitForServer([a, b]);
  return [a, b];
}

it.each([
  ['serving', 'a'],
  ['forwarding', 'b'],
] as const)(
  'continues I/O when the %s host shuts down with a read-only state directory',
  async (_, server) => {
    const [a, b] = await createVolume(server);
    const repair = makeReadOnly();
    const oracle = new WriteOracle(2 ** 20);
    const writer = await b.startWriter(oracle);
    await a.ok('leave-peers');
    await a.kill('SIGTERM');
    repair();
    expect(await b.status()).toMatchObject({ role: 'serve', state: 'degraded' });
    await waitForProgress(writer);
    await writer.stop();

    await b.kill();
    await a.start();
    expect((await a.dmio('failover b')).stdout).toContain('no in-sync leg is available');
    await b.start();
    expect(await waitForServer([a, b])).toBe(b);
    await a.waitForStatus(({ role }) => role === 'forward');
    expect(b.daemon?.stderr).not.toContain('full resync');
    expect(oracle.findViolations(await a.read())).toEqual([]);
  },
);

it('returns the right to write of its former clients after a grant that it could not record', async () => {
  const [a, b] = await createVolume('a');
  const guest = await QemuIo.open(a.socket, 'data');
  const repair = makeReadOnly();
  await a.ok('leave-peers');
  await a.kill();
  await guest.kill();
  repair();
  await a.start();
  await a.waitForStatus(({ role }) => role === 'forward');
  // The new forwarder returns the right in its first contacts with the serving host.
  await b.waitForStatus(({ expectedClients }) => expectedClients === undefined);
  const oracle = new WriteOracle(2 ** 20);
  await (await b.startWriter(oracle)).stop();
  expect(oracle.findViolations(await a.read())).toEqual([]);
});

describe('a frozen state directory', () => {
  needs('loop devices');
  afterEach(() => void runSync(fixture.dir, 'fsfreeze', '--unfreeze', getStateDir()));

  it('does not keep the serving host from handing its volume over', async () => {
    const image = join(fixture.dir, 'state.img');
    runProgram('mkfs.ext4', '-q', image, '32M');
    runProgram('mount', '-o', 'loop', image, getStateDir());
    const [a, b] = await createVolume('a');
    const writer = await b.startLightWriter();
    runProgram('fsfreeze', '--freeze', getStateDir());
    await a.ok('leave-peers');
    expect(await b.status()).toMatchObject({ role: 'serve', state: 'degraded' });
    await waitForProgress(writer);
    await writer.stop();
  });
});

it('warns beforehand that a forwarder with a read-only state directory could not take over', async () => {
  const etcd = await new Etcd(join(fixture.dir, 'etcd')).create();
  try {
    const [a, b] = await createVolume('b');
    const waitForConditions = (pattern: RegExp) =>
      pollUntil(async () => pattern.test(JSON.stringify((await a.status()).conditions)), {
        intervalMs: 200,
      });
    for (const host of [a, b]) {
      appendFileSync(join(host.dir, 'dmiod.toml'), etcd.formatConfig());
      host.daemon?.signal('SIGHUP');
    }
    const repair = makeReadOnly();
    await waitForConditions(/host a cannot fail over automatically: cannot record a mirror/);
    expect(await b.ok('status data')).toContain('Host a cannot fail over automatically');
    repair();
    await waitForConditions(/^\[\]$/);
    expect(await a.ok('status data')).toContain('HEALTHY');
  } finally {
    await etcd.kill();
  }
});
