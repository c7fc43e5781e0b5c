// Tests the commands that manage a volume on all of its hosts, with real daemons.
import {
  chmodSync,
  existsSync,
  lchownSync,
  linkSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  rmdirSync,
  rmSync,
  statSync,
  symlinkSync,
  truncateSync,
  writeFileSync,
} from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { needs, OTHER_UID } from '../support/capabilities.ts';
import { WriteOracle } from '../support/nbd/tagged-writer.ts';
import { HOST_OPTIONS } from '../support/process/move-fixture.ts';
import { type MoveHost, waitForProgress } from '../support/process/move-hosts.ts';
import { getPeerAddress } from '../support/process/peers.ts';
import { QemuIo } from '../support/process/qemu-io.ts';
import { runProgram, runSync } from '../support/process/run.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';

const MIB = 2 ** 20;
const CREATE = 'create data --on a b --size 32M';
const fixture = new SharedHosts({ ...HOST_OPTIONS, clientPort: 10809 });

const listFiles = ({ dir }: MoveHost): string[] => readdirSync(join(dir, 'legs'));

/** Lets the mirror give up the leg on `host` early. Call this only right before that leg is lost. */
async function shortenTimeout(server: MoveHost, host: MoveHost): Promise<void> {
  await server.ok(`set data --leg-timeout peer://${host.name}/data.leg=3`);
}

/** Runs qemu-io commands on the volume, all of which must succeed. */
async function runIo(host: MoveHost, ...commands: string[]): Promise<void> {
  const client = await QemuIo.open(host.socket, 'data');
  for (const command of commands) expect(await client.run(command)).toMatch(/^(wrote|read) \d/);
  await client.close();
}

it('creates, grows, moves and deletes a volume with one command each', async () => {
  const [a, b] = await fixture.start();
  await a.ok(CREATE);
  const options = { exclusive: true, onPeerLoss: 'wait-for-fence' };
  expect(await b.status()).toMatchObject({ role: 'forward', conditions: [], options });
  const oracle = new WriteOracle(MIB);
  const writer = await b.startWriter(oracle);
  await a.ok('resize data 64M');
  await b.ok('move --all');
  await waitForProgress(writer);
  expect((await a.dmio('remove data --delete-legs')).code).toBe(5);
  await writer.stop();
  expect(oracle.findViolations(await b.read())).toEqual([]);
  await runIo(b, 'write -P 5 63M 1M', 'read -P 5 63M 1M');
  await a.ok('snapshot create data@mon');
  await a.ok('snapshot hold data@mon');
  expect((await a.dmio('remove data --delete-legs --force')).stderr).toContain('held snapshot');
  await a.ok('snapshot release data@mon');
  await a.ok('remove data --delete-legs');
  for (const host of [a, b]) {
    expect(listFiles(host)).toEqual([]);
    expect(await host.ok('ls')).not.toContain('data');
  }
});

it('fails a truncated leg file, although the next superblock update would restore its size', async () => {
  const [a, b] = await fixture.start();
  await a.createVolume();
  await runIo(a, 'write -P 1 0 1M');
  truncateSync(join(b.dir, 'legs/data.img'));
  // The two updates write both copies of the superblock.
  for (const flag of ['--no-verify-reads', '--verify-reads']) await a.dmio(`set data ${flag}`);
  await a.waitForStatus(({ state }) => state === 'degraded');
  expect((await a.status()).legs[1]?.state).not.toBe('in-sync');
  await runIo(a, 'read -P 1 0 1M');
});

it('adds and enlarges the snapshot store by itself', async () => {
  const [a] = await fixture.start();
  await a.createVolume();
  await runIo(a, 'write -P 1 0 16M');
  await a.ok('snapshot create data@x');
  await runIo(a, 'write -P 2 0 16M');
  expect((await a.status()).snapshots).toMatchObject({ count: 1, dropped: [] });
  expect((await a.read('data@x'))[0]).toBe(1);
});

it('continues an interrupted creation, and never overwrites the legs of a removed volume', async () => {
  const [a, b] = await fixture.start();
  // A directory in place of the temporary file keeps a host from recording its device.
  for (const { dir } of [a, b]) {
    const blocker = join(dir, 'state/devices/data.json.tmp');
    mkdirSync(blocker);
    expect((await a.dmio(CREATE)).code).toBe(1);
    rmdirSync(blocker);
  }
  // This leaves superblocks without a record, as a crash can.
  await a.ok('remove data');
  await a.ok(CREATE);
  await runIo(a, 'write -P 7 0 4k');
  await b.ok('remove data');
  await a.ok(CREATE);
  for (const host of [b, a]) await host.ok('remove data');
  expect((await a.dmio(CREATE)).code).toBe(5);
  await a.ok('assemble peer://a/data.leg peer://b/data.leg');
  expect((await a.read())[0]).toBe(7);
});

it('overwrites the legs of a removed volume only after zero-superblock', async () => {
  const [a, b] = await fixture.start();
  await a.ok(CREATE);
  await runIo(a, 'write -P 7 0 4k');
  expect((await b.dmio('zero-superblock peer://b/data.leg --force')).code).not.toBe(0);
  for (const host of [b, a]) await host.ok('remove data');
  const { code, stderr } = await a.dmio(`${CREATE} --force`);
  expect(code).toBe(5);
  for (const command of stderr.match(/zero-superblock \S+/g) ?? []) await a.ok(command);
  await a.ok(`${CREATE} --force`);
  expect((await a.read())[0]).toBe(0);
});

it('refuses bad input and an unreachable host, and completes a forced deletion later', async () => {
  const [a, b] = await fixture.start();
  for (const args of ['a b', 'a a --size 1M', 'a x --size 1M', 'a b/../x --size 1M'])
    expect([args, (await a.dmio(`create data --on ${args}`)).code]).toEqual([args, 2]);
  expect((await a.dmio('create data --on a c --size 1M')).stderr).toContain('cannot reach host c');
  await a.ok(CREATE);
  await shortenTimeout(a, b);
  await b.kill();
  expect((await a.dmio('remove data --delete-legs')).stderr).toContain('cannot reach host b');
  expect(await a.ok('remove data --delete-legs --force')).toContain('b/data.leg was not deleted');
  await b.start();
  await a.ok('remove data --delete-legs');
  expect([a, b].flatMap(listFiles)).toEqual([]);
  expect(await b.ok('ls')).not.toContain('data');
});

it('advises replacing a lost leg immediately after a move', async () => {
  const [a, b] = await fixture.start();
  await a.createVolume();
  await shortenTimeout(a, a);
  await a.ok('remove data.leg --force');
  await runIo(a, 'write 0 4k');
  await call(b.control, 'move', { name: 'data' });
  expect((await b.status()).conditions).toMatchObject([{ code: 'leg-down', remedy: 'replace' }]);
});

it('uses an exported disk as a leg, hides all legs from clients, and replaces a lost file', async () => {
  const [a, b] = await fixture.start();
  await a.ok('create data --on a/disk b --size 32M');
  await runIo(a, 'write -P 7 0 4k');
  const canOpen = (host: string, name: string): boolean =>
    runSync(a.dir, 'nbdinfo', '--size', `nbd://${getPeerAddress(host)}/${name}`).code === 0;
  expect([canOpen('b', 'disk'), canOpen('a', 'disk'), canOpen('b', 'data.leg')]).toEqual([
    true,
    false,
    false,
  ]);

  await a.ok('leg fail data 1');
  rmSync(join(b.dir, 'legs'), { recursive: true });
  const replace = 'leg replace data peer://b/data.leg peer://b/data.leg';
  expect((await a.dmio(replace)).stderr).toContain('Mount its disk');
  mkdirSync(join(b.dir, 'legs'));
  await a.ok(replace);
  await a.waitForStatus(({ state }) => state === 'in-sync');
  expect((await b.read('data.leg'))[0]).toBe(7);
  expect(await a.ok('remove data --delete-legs')).toContain('peer://a/disk was not deleted');
  expect((await a.read('disk'))[0]).toBe(7);

  await a.ok('create local --mirror 0.img 1.img --size 1M');
  await a.ok('remove local --delete-legs');
  expect(existsSync(join(a.dir, '1.img'))).toBe(false);
});

function mountSmallDisk({ dir }: MoveHost): void {
  const args = ['--mkdir', '-t', 'tmpfs', '-o', 'size=64M', 'tmpfs', 'legs'];
  expect(runSync(dir, 'mount', ...args).code).toBe(0);
}

describe('a full host', () => {
  needs('mounts');
  afterEach(() => void runSync(fixture.dir, 'umount', '-l', 'b/legs'));

  it('is refused by name, and nothing is left half done', async () => {
    const [a, b] = await fixture.start();
    mountSmallDisk(b);
    await a.createVolume();
    writeFileSync(join(b.dir, 'legs/filler'), Buffer.alloc(56 * MIB));
    for (const line of ['create more --on a b --size 32M', 'resize data 64M'])
      expect((await a.dmio(line)).stderr).toMatch(/host b.* to spare/);
    expect(listFiles(a)).toEqual(['data.img']);
    expect(await a.status()).toMatchObject({ sizeBytes: 32 * MIB, conditions: [] });
  });

  it('fails only the writes that find no space if it has the last leg, and reports that', async () => {
    const [a, b] = await fixture.start();
    mountSmallDisk(b);
    await a.ok('create data --on b --size 32M');
    runSync(b.dir, 'fallocate', '--length', '63M', 'legs/filler');
    const guest = await QemuIo.open(b.socket, 'data');
    expect(await guest.run('write 8M 2M')).toContain('No space left');
    expect((await b.status()).conditions).toContainEqual(
      expect.objectContaining({ code: 'no-space' }),
    );
    rmSync(join(b.dir, 'legs/filler'));
    expect(await guest.run('write 8M 2M')).toMatch(/^wrote/);
    await guest.close();
  });
});

describe('in a directory to which other users can write', () => {
  needs('chown');

  it("creates no leg file through another user's link", async () => {
    const [a] = await fixture.start();
    const [legs, victim] = [join(a.dir, 'legs'), join(fixture.dir, 'victim')];
    mkdirSync(legs);
    chmodSync(legs, 0o777);
    writeFileSync(victim, '');
    symlinkSync(victim, join(legs, 'soft.img'));
    lchownSync(join(legs, 'soft.img'), OTHER_UID, OTHER_UID);
    linkSync(victim, join(legs, 'hard.img'));
    for (const name of ['soft', 'hard']) {
      const { stderr } = await a.dmio(`create ${name} --on a b --size 32M`);
      expect(stderr.replace(/\s+/g, ' ')).toContain('cannot be opened safely');
      expect(statSync(victim).size).toBe(0);
    }
  });
});

describe('a volume on disks', () => {
  needs('loop devices');

  const disks: string[] = [];
  // The kernel detaches a loop device that is still open when it is closed.
  afterEach(() => runProgram('losetup', '--detach', ...disks));

  it('gives a new disk a label, and a plain one after a move', async () => {
    const hosts = await fixture.start();
    const [a, b] = hosts;
    for (const host of hosts) {
      const image = join(host.dir, 'loop.img');
      writeFileSync(image, Buffer.alloc(host === a ? MIB : 0, 7));
      truncateSync(image, 8 * MIB);
      const disk = runProgram('losetup', '--find', '--show', image);
      disks.push(disk);
      await call(host.control, 'create', { name: 'loop', linear: disk });
    }
    await a.ok(
      'create data --mirror peer://a/loop peer://b/loop --from peer://a/loop --on-peer-loss wait-for-fence',
    );
    await a.waitForSync();
    await b.forward();
    await b.ok('move data');
    const { legs, labelAdvice } = await a.status();
    expect(legs.map(({ label }) => label)).toEqual(['absent', 'present']);
    await a.ok(labelAdvice?.command?.replace('dmio ', '') ?? 'no command');
    await a.waitForSync();
    await a.ok('move data');
    await runIo(b, 'read -P 7 0 1M');
    for (const { dir } of hosts) {
      const image = readFileSync(join(dir, 'loop.img'));
      expect([image[0], image.toString('latin1', 4096, 4104), image[MIB]]).toEqual([
        0,
        'DMIOLABL',
        7,
      ]);
    }
  });
});
