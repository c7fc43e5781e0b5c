// Tests the takeover of a mirror between two hosts. Each host is a real daemon that exports one
// disk, and the two disks are the legs (copies) of the mirror. Only one host may own a leg at a
// time, so assembling the mirror on one host must lock out the other.
//
// `TaggedWriter` clients record their writes in a `WriteOracle`, against which the disks are
// checked. test/unit/net/owners.test.ts covers the ownership rule itself, and test/system/cluster covers
// takeovers that Pacemaker decides.
//
// To assemble a mirror is to start it from its metadata. That metadata is at the end of each leg.
// To fence a host is to make sure that it can no longer write.
import { cpSync, mkdirSync, readdirSync, rmSync, writeFileSync, existsSync } from 'node:fs';
import { hostname } from 'node:os';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { Prng } from '../support/util/prng.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { readLegData } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import { createSparseFile } from '../support/process/nbd-servers.ts';
import { runAsync, type RunResult } from '../support/process/run.ts';
import { DMIO, type TestProcess } from '../support/process/test-process.ts';
import { WriteOracle, TaggedWriter } from '../support/nbd/tagged-writer.ts';
import { createTempDir } from '../support/util/temp-dir.ts';
import { pollUntil } from '../support/util/poll.ts';

const MIB = 2 ** 20;

/** A simulated host: a daemon in its own directory that exports the 65 MiB device "disk". */
class Host {
  readonly dir: string;
  /** The NBD URI of this host's disk. */
  readonly leg: string;
  private daemon: TestProcess | undefined;

  /** Creates the directory, the disk file and the config file. Does not start the daemon. */
  constructor(dir: string) {
    this.dir = dir;
    this.leg = `nbd+unix:///disk?socket=${dir}/nbd.sock`;
    mkdirSync(dir);
    createSparseFile(join(dir, 'disk.img'), 65 * MIB);
    writeFileSync(join(dir, 'dmiod.toml'), 're-add-delay = 1\n');
  }

  /** Starts the daemon, also after `kill`, and waits until it is ready. */
  async start(): Promise<this> {
    const isFirst = !existsSync(join(this.dir, 'state'));
    this.daemon = await startDaemon(this.dir, '--config', 'dmiod.toml');
    if (isFirst)
      await call(join(this.dir, 'control.sock'), 'create', {
        name: 'disk',
        linear: join(this.dir, 'disk.img'),
      });
    return this;
  }

  /** Kills the daemon with SIGKILL, which simulates a crash of the host. */
  async kill(): Promise<void> {
    await this.daemon?.stop('SIGKILL');
  }

  /** Stops the daemon in an orderly way. */
  async stop(): Promise<void> {
    await this.daemon?.stop('SIGTERM');
  }

  /** Returns whether an ordinary NBD client can overwrite the start of this host's disk. */
  async isDiskWritable(): Promise<boolean> {
    const args = ['-f', 'raw', '-c', 'write -P 0x66 0 4k', this.leg];
    return (await runAsync(this.dir, 'qemu-io', ...args)).code === 0;
  }

  /** Runs a `dmio` command against this host's daemon. `line` is split at spaces. */
  dmio(line: string): Promise<RunResult> {
    const args = ['--control', 'control.sock', ...line.split(' ')];
    return runAsync(this.dir, process.execPath, DMIO, ...args);
  }

  /**
   * Runs a `dmio` command, checks that it succeeds with an empty stderr, and returns its stdout.
   */
  async ok(line: string): Promise<string> {
    const { code, stdout, stderr } = await this.dmio(line);
    expect({ code, stderr }).toEqual({ code: 0, stderr: '' });
    return stdout;
  }

  /** Returns the status of the mirror "data" on this host. */
  async status(): Promise<DeviceStatus> {
    const { devices } = await call(join(this.dir, 'control.sock'), 'status', { name: 'data' });
    return devices[0] as DeviceStatus;
  }

  /**
   * Starts a client on the mirror, and returns it, still writing, after 100 acknowledged writes.
   */
  async startWriter(oracle: WriteOracle): Promise<TaggedWriter> {
    const socket = join(this.dir, 'nbd.sock');
    const writer = await TaggedWriter.start(socket, 'data', oracle, new Prng(oracle.nextTag()));
    await pollUntil(() => writer.acknowledged >= 100);
    return writer;
  }

  /**
   * Runs a client until at least 100 writes are acknowledged, stops it, and checks that it got no
   * errors.
   */
  async write(oracle: WriteOracle): Promise<void> {
    const writer = await this.startWriter(oracle);
    await writer.stop();
    expect(writer.errors).toEqual(new Map());
  }

  /** The first MiB of this host's disk, which is the range that the clients write. */
  get data(): Buffer {
    return readLegData(join(this.dir, 'disk.img'), MIB);
  }
}

async function startTwoHosts(): Promise<readonly [Host, Host]> {
  const dir = createTempDir();
  return Promise.all([new Host(join(dir, 'a')).start(), new Host(join(dir, 'b')).start()]);
}

/**
 * Creates the 64 MiB mirror "data" on `host`, and waits until it is in sync. `legs` may end with
 * options of `dmio create`.
 */
async function create(host: Host, ...legs: readonly string[]): Promise<void> {
  await host.ok(`create data --size 64M --region-size 64K --mirror ${legs.join(' ')}`);
  await host.ok('wait data --in-sync');
}

it('assemble takes over under traffic, and the previous host stays locked out after a restart', async () => {
  const [a, b] = await startTwoHosts();
  await create(a, a.leg, b.leg);
  const oracle = new WriteOracle(MIB);
  const oldWriter = await a.startWriter(oracle);
  // Host b runs commands that are refused (exit code 5 means busy or unsafe). They must not lock
  // out host a, which owns the legs.
  expect((await b.dmio(`assemble ${a.leg} ${b.leg} --name disk`)).code).toBe(5);
  expect((await b.dmio(`create other --mirror ${a.leg} ${b.leg}`)).code).toBe(5);
  const serve = `serve --mirror ${a.leg} ${b.leg} --size 1G --socket private.sock --control own.sock`;
  expect((await b.dmio(serve)).stderr).toContain(
    'does not match the existing mirror on these legs',
  );
  expect((await a.status()).state).toBe('in-sync');
  expect(oldWriter.errors).toEqual(new Map());

  await b.ok(`assemble ${b.leg} ${a.leg}`);
  await pollUntil(async () => (await a.status()).cause?.code === 'taken-over', {
    intervalMs: 20,
  });
  await oldWriter.stop();
  expect((await a.status()).state).toBe('failed');
  await b.write(oracle);
  await b.ok('wait data --in-sync');
  expect(oracle.findViolations(a.data)).toEqual([]);
  expect(oracle.findViolations(b.data)).toEqual([]);

  await b.ok('remove data');
  await a.kill();
  await a.start();
  await pollUntil(
    async () => (await a.status()).reason?.includes('is owned by another host') === true,
    { intervalMs: 20 },
  );
  await a.ok(`assemble ${a.leg} ${b.leg}`);
  await a.write(oracle);
  expect(await a.ok('scrub data')).toContain('no mismatches');
});

it('does not rewind a leg while the host of its mirror is down', async () => {
  const [a, b] = await startTwoHosts();
  await b.ok('create lower --mirror x.img y.img --size 65M --snapshot-space 4M');
  await b.ok('snapshot create lower@blank');
  await create(a, a.leg, b.leg.replace('/disk?', '/lower?'));
  await a.kill();
  await pollUntil(async () => (await b.ok('owner lower')).includes('disconnected'));
  const { code, stderr } = await b.dmio('snapshot rollback lower@blank');
  expect([code, stderr]).toEqual([5, expect.stringContaining('another mirror uses it as a leg')]);
});

it('takes over from a dead host with only the leg of the new host', async () => {
  const [a, b] = await startTwoHosts();
  await create(a, a.leg, b.leg);
  const oracle = new WriteOracle(MIB);
  await a.write(oracle);
  await a.kill();
  await b.ok(`assemble ${b.leg} --degraded`);
  await b.write(oracle);
  await a.start();
  expect((await a.status()).reason).toContain(`${b.leg} is owned by another host`);
  await b.ok(`leg re-add data ${a.leg}`);
  await b.ok('wait data --in-sync');
  expect(oracle.findViolations(a.data)).toEqual([]);
});

it('waits for an unreachable host, continues after fencing, and re-adds the leg automatically', async () => {
  const [a, b] = await startTwoHosts();
  await create(a, a.leg, b.leg);
  await a.ok('remove data');
  const assemble = `assemble ${a.leg} ${b.leg} --on-peer-loss wait-for-fence`;
  await a.ok(assemble);
  const oracle = new WriteOracle(MIB);
  const oldWriter = await a.startWriter(oracle);
  await a.kill();
  await oldWriter.stop();
  // With the policy `continue`, `dmio assemble` refuses a leg whose address is unreachable (exit
  // code 4), because the address may be a typo. It accepts such a leg with the policy that is stored
  // in the superblock, which suspends I/O until the other host returns or is fenced.
  expect((await b.dmio(`assemble ${a.leg} ${b.leg} --on-peer-loss continue`)).code).toBe(4);
  await b.ok(`assemble ${a.leg} ${b.leg}`);
  expect((await b.status()).waitsFor).toEqual([a.leg]);
  await b.ok('confirm-fenced data');
  await b.write(oracle);
  expect((await b.status()).legs[0]?.outOfSyncBytes).toBeLessThan(32 * MIB);

  rmSync(join(a.dir, 'state/devices/data.json'));
  await a.start();
  expect((await a.dmio('status data')).code).toBe(4);
  await b.ok('wait data --in-sync');
  expect(oracle.findViolations(a.data)).toEqual([]);
  expect(oracle.findViolations(b.data)).toEqual([]);
});

it('lets no other client write to a leg until its mirror or the leg is removed', async () => {
  const [a, b] = await startTwoHosts();
  await create(a, a.leg, b.leg);
  expect(await b.isDiskWritable()).toBe(false);
  await a.kill();
  expect(await b.isDiskWritable()).toBe(false);
  expect(await b.ok('owner')).toContain('which is disconnected');
  const view = call(join(b.dir, 'control.sock'), 'create', { name: 'view', linear: b.leg });
  await expect(view).rejects.toThrow('it belongs to a mirror on host');
  expect(b.data.every((byte) => byte === 0)).toBe(true);

  await a.start();
  expect((await b.dmio('owner disk --clear')).code).toBe(5);
  await a.ok(`leg remove data ${b.leg}`);
  expect(await b.isDiskWritable()).toBe(true);
  expect(await a.isDiskWritable()).toBe(false);
  await a.ok('remove data');
  expect(await a.isDiskWritable()).toBe(true);
});

it('refuses to overwrite a leg of a running mirror, even by force', async () => {
  const [a, b] = await startTwoHosts();
  await create(a, a.leg, b.leg);
  const oracle = new WriteOracle(MIB);
  await a.write(oracle);
  await b.ok(`create other --mirror ${b.dir}/x.img ${b.dir}/y.img --size 8M`);
  for (const line of [
    `create two --mirror ${a.leg} ${b.leg}`,
    `create two --mirror ${a.leg} ${b.leg} --force`,
    `create two --mirror ${b.dir}/new.img ${b.leg} --size 8M --force`,
    `leg add other ${a.leg}`,
    `leg add other ${a.leg} --force`,
    `leg replace other 0 ${a.leg} --force`,
  ]) {
    const { code, stderr } = await b.dmio(line);
    expect({ line, code, stderr }).toEqual({
      line,
      code: 5,
      stderr: expect.stringContaining('is in use by a running mirror on host') as unknown,
    });
  }
  expect((await b.dmio(`zero-superblock ${a.leg} --force`)).code).not.toBe(0);
  await a.write(oracle);
  expect((await a.status()).state).toBe('in-sync');
  expect([a, b].flatMap(({ data }) => oracle.findViolations(data))).toEqual([]);

  // The remedy that the message gives for a failed host.
  await b.ok('owner disk --clear --force');
  await b.ok(`zero-superblock ${b.leg} --force`);
  await b.ok(`create two --mirror ${b.leg} --force`);
});

it('starts with a leg on its own socket after a shutdown and after a crash', async () => {
  const [a, b] = await startTwoHosts();
  await create(a, a.leg, b.leg, '--on-peer-loss wait-for-fence');
  const oracle = new WriteOracle(MIB);
  for (const end of ['stop', 'kill'] as const) {
    await a.write(oracle);
    await a[end]();
    await a.start();
    expect((await a.status()).legs.map(({ state }) => state)).toEqual(['in-sync', 'in-sync']);
  }
  expect(await a.ok('events data')).not.toContain('leg-failed');
  expect(oracle.findViolations(a.data)).toEqual([]);
});

it('refuses a clone of a running host, and frees the leg of a lost host on request', async () => {
  const [a, b] = await startTwoHosts();
  await create(a, `${b.leg}&timeout=2`, 'local.img');
  const clone = new Host(join(createTempDir(), 'clone'));
  cpSync(join(a.dir, 'state'), join(clone.dir, 'state'), { recursive: true });
  const oracle = new WriteOracle(MIB);
  const writer = await a.startWriter(oracle);
  await clone.start();
  expect((await clone.status()).reason).toContain("a copy of this host's state directory");
  await clone.ok('remove data');
  await writer.stop();
  expect(writer.errors).toEqual(new Map());
  expect((await a.status()).state).toBe('in-sync');
  expect(await b.isDiskWritable()).toBe(false);

  await a.kill();
  await pollUntil(async () => (await b.ok('owner')).includes('disconnected'));
  expect(await b.ok('owner disk --clear')).toContain('disk has no owner');
  expect(await b.isDiskWritable()).toBe(true);
});

it('orders takeovers by the epoch that the caller gives', async () => {
  const [a, b] = await startTwoHosts();
  await create(a, a.leg, b.leg, '--epoch 5');
  for (const epoch of [4, 5]) {
    const refused = await b.dmio(`assemble ${a.leg} ${b.leg} --epoch ${epoch}`);
    expect(refused.stderr).toContain('has already used epoch 5');
    expect(refused.code).toBe(5);
  }
  await a.write(new WriteOracle(MIB));
  await b.ok(`assemble ${a.leg} ${b.leg} --epoch 6`);
  expect([(await a.status()).epoch, (await b.status()).epoch]).toEqual([5, 6]);
  expect(JSON.parse(await a.ok('--json owner disk'))).toEqual({
    exports: [{ name: 'disk', state: 'connected', host: hostname(), epoch: 6 }],
  });
  const local = await a.dmio('create other --size 1M --mirror x.img y.img --epoch 1');
  expect(local.stderr).toContain('cannot enforce --epoch');
});

it('never raises a given epoch to add a leg, even by force or after a restart', async () => {
  const [a, b] = await startTwoHosts();
  await b.ok(`create newer --size 32M --assume-clean --epoch 5 --mirror ${b.leg}`);
  await b.ok('remove newer');
  await b.ok(`zero-superblock ${b.leg}`);
  await a.ok(`create data --size 32M --assume-clean --epoch 1 --mirror ${a.leg}`);
  const expectRefusal = async (): Promise<void> => {
    const { code, stderr } = await a.dmio(`leg add data ${b.leg} --force`);
    expect(stderr).toContain('has already used epoch 5');
    expect(code).toBe(5);
  };
  await expectRefusal();
  await a.stop();
  await a.start();
  await expectRefusal();
  await a.write(new WriteOracle(MIB));
  await b.ok('owner disk --clear --reset-epoch');
  await a.ok(`leg add data ${b.leg} --force`);
  expect(await b.ok('owner disk')).toContain('(writer epoch 1), which is connected');
});

it('deletes the owner file of a removed device with --reset-epoch', async () => {
  const [a, b] = await startTwoHosts();
  const listOwnerFiles = (): string[] =>
    readdirSync(join(b.dir, 'state'), { recursive: true, encoding: 'utf8' }).filter((file) =>
      /^owners\/|\+owner/.test(file),
    );
  await create(a, a.leg, b.leg);
  await a.ok('remove data');
  expect((await b.dmio('remove disk')).code).toBe(0);
  expect(listOwnerFiles()).toHaveLength(2);
  expect(await b.ok('owner disk --clear --reset-epoch')).toBe('disk has no owner.\n');
  expect(listOwnerFiles()).toEqual([]);
  for (const name of ['disk', '../owners/disk'])
    expect((await b.dmio(`owner ${name} --clear --reset-epoch`)).code).toBe(4);
});

it('takes over no leg if the server of one leg cannot record the new owner', async () => {
  const [a, b] = await startTwoHosts();
  await create(a, a.leg, b.leg);
  mkdirSync(join(b.dir, 'state/owners/disk.json.tmp'));
  const refused = await b.dmio(`assemble ${a.leg} ${b.leg}`);
  expect(refused.stderr).toContain('cannot record the new owner');
  await a.write(new WriteOracle(MIB));
  expect((await a.status()).state).toBe('in-sync');
});

it('continues on two local legs when its remote leg is taken over', async () => {
  const [a, b] = await startTwoHosts();
  await create(a, 'one.img', 'two.img', b.leg);
  const oracle = new WriteOracle(MIB);
  const writer = await a.startWriter(oracle);
  await b.ok('owner disk --clear --force');
  await pollUntil(async () => (await a.status()).legs[2]?.state === 'failed');
  await writer.stop();
  expect(writer.errors).toEqual(new Map());
  await a.ok(`leg re-add data ${b.leg} --force`);
  await a.ok('wait data --in-sync');

  await a.stop();
  await b.ok('owner disk --clear');
  await a.start();
  await a.write(oracle);
  expect((await a.status()).legs.map(({ state }) => state)).toEqual([
    'in-sync',
    'in-sync',
    'missing',
  ]);
  expect(oracle.findViolations(readLegData(join(a.dir, 'one.img'), MIB))).toEqual([]);
});

it('does not restart on its local leg after a takeover, until it is assembled again', async () => {
  const [a, b] = await startTwoHosts();
  await create(a, 'local.img', b.leg);
  // Unflushed writes make the remote leg fail as soon as its connection is lost, so the local leg
  // records that failure before host a learns of the takeover.
  const writer = await a.startWriter(new WriteOracle(MIB));
  await b.ok(`assemble ${b.leg} --degraded`);
  await pollUntil(async () => (await a.status()).cause?.code === 'taken-over');
  await writer.stop();
  await a.stop();
  await a.start();
  expect((await a.status()).state).toBe('failed');
  expect((await a.dmio('resume data')).code).toBe(5);

  await b.ok('remove data');
  await a.ok('assemble local.img --degraded');
  await a.stop();
  await a.start();
  // The released remote leg may already have been re-added.
  expect(['degraded', 'resyncing', 'in-sync']).toContain((await a.status()).state);
});

it('refuses leg commands after a takeover, and does not suggest starting the mirror again', async () => {
  const [a, b] = await startTwoHosts();
  await create(a, a.leg, b.leg);
  await b.ok('owner disk --clear --force');
  await pollUntil(async () => (await a.status()).cause?.code === 'taken-over');
  const { code, stderr } = await a.dmio(`leg re-add data ${b.leg} --force`);
  expect(code).toBe(5);
  expect(stderr).toContain('dmio owner --clear was run');
  expect(await a.ok('remove data')).not.toContain('dmio assemble');
});

it.each(['remove data', 'leg remove data 1'])(
  '%s warns if an export stays read-only because its server is down',
  async (command) => {
    const [a, b] = await startTwoHosts();
    await create(a, 'local.img', `${b.leg}&timeout=2`);
    await b.kill();
    expect(await a.ok(command)).toMatch(/cannot release leg .*\s+dmio owner NAME --clear/);
  },
);
