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
import { cpSync, mkdirSync, readdirSync, rmSync } from 'node:fs';
import { hostname } from 'node:os';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { Prng } from '../support/util/prng.ts';
import type { CommandArgs } from '../../core/control/commands.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { readLegData } from '../support/process/sandbox.ts';
import { HOST_OPTIONS } from '../support/process/move-fixture.ts';
import { MoveHost } from '../support/process/move-hosts.ts';
import { runAsync } from '../support/process/run.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';
import { WriteOracle, TaggedWriter } from '../support/nbd/tagged-writer.ts';
import { pollUntil } from '../support/util/poll.ts';

const MIB = 2 ** 20;
const OPTIONS = { ...HOST_OPTIONS, diskBytes: 65 * MIB, hasNoPeers: true };
const fixture = new SharedHosts(OPTIONS);

/** Returns whether an ordinary NBD client can overwrite the start of the host's disk. */
async function isDiskWritable({ dir, leg }: MoveHost): Promise<boolean> {
  return (await runAsync(dir, 'qemu-io', '-f', 'raw', '-c', 'write -P 0x66 0 4k', leg)).code === 0;
}

/** Starts a client on the mirror, and returns it, still writing, after 100 acknowledged writes. */
async function startWriter({ socket }: MoveHost, oracle: WriteOracle): Promise<TaggedWriter> {
  const writer = await TaggedWriter.start(socket, 'data', oracle, new Prng(oracle.nextTag()));
  await pollUntil(() => writer.acknowledged >= 100);
  return writer;
}

/** Runs a client until at least 100 writes are acknowledged, and checks that it got no errors. */
async function write(host: MoveHost, oracle: WriteOracle): Promise<void> {
  const writer = await startWriter(host, oracle);
  await writer.stop();
  expect(writer.errors).toEqual(new Map());
}

/** Returns the first MiB of the host's disk, which is the range that the clients write. */
const readDisk = ({ dir }: MoveHost): Buffer => readLegData(join(dir, 'disk.img'), MIB);

/** Waits until the host has noticed that the owner of its export `name` is gone. */
function waitForDisconnect({ control }: MoveHost, name: string): Promise<void> {
  const getState = async () => (await call(control, 'owner', { name })).exports[0]?.state;
  return pollUntil(async () => (await getState()) === 'disconnected', { intervalMs: 50 });
}

/**
 * Creates the 64 MiB mirror "data" on `host`, and waits until it is in sync. A leg is a URI or a
 * file in the host's directory.
 */
async function create(
  host: MoveHost,
  legs: readonly string[],
  args: Partial<CommandArgs<'create'>> = {},
): Promise<void> {
  const mirror = legs.map((leg) => (isLegUri(leg) ? leg : join(host.dir, leg)));
  const layout = { sizeBytes: 64 * MIB, regionSizeBytes: 2 ** 16 };
  await call(host.control, 'create', { name: 'data', mirror, ...layout, ...args });
  await host.waitForSync();
}

it('assemble takes over under traffic, and the previous host stays locked out after a restart', async () => {
  const [a, b] = await fixture.start();
  await create(a, [a.leg, b.leg]);
  const oracle = new WriteOracle(MIB);
  const oldWriter = await startWriter(a, oracle);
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
  await a.waitForStatus(({ cause }) => cause?.code === 'taken-over');
  await oldWriter.stop();
  expect((await a.status()).state).toBe('failed');
  await write(b, oracle);
  await b.waitForSync();
  expect(oracle.findViolations(readDisk(a))).toEqual([]);
  expect(oracle.findViolations(readDisk(b))).toEqual([]);

  await b.ok('remove data');
  await a.kill();
  await a.start();
  await a.waitForStatus(({ reason }) => reason?.includes('is owned by another host') === true);
  await a.ok(`assemble ${a.leg} ${b.leg}`);
  await write(a, oracle);
  expect(await a.ok('scrub data')).toContain('no mismatches');
});

it('does not rewind a leg while the host of its mirror is down', async () => {
  const [a, b] = await fixture.start();
  await b.ok('create lower --mirror x.img y.img --size 65M --snapshot-space 4M');
  await b.ok('snapshot create lower@blank');
  await create(a, [a.leg, b.leg.replace('/disk?', '/lower?')]);
  await a.kill();
  await waitForDisconnect(b, 'lower');
  const { code, stderr } = await b.dmio('snapshot rollback lower@blank');
  expect([code, stderr]).toEqual([5, expect.stringContaining('another mirror uses it as a leg')]);
});

it('takes over from a dead host with only the leg of the new host', async () => {
  const [a, b] = await fixture.start();
  await create(a, [a.leg, b.leg]);
  const oracle = new WriteOracle(MIB);
  await write(a, oracle);
  await a.kill();
  await b.ok(`assemble ${b.leg} --degraded`);
  await write(b, oracle);
  await a.start();
  expect((await a.status()).reason).toContain(`${b.leg} is owned by another host`);
  await b.ok(`leg re-add data ${a.leg}`);
  await b.waitForSync();
  expect(oracle.findViolations(readDisk(a))).toEqual([]);
});

it('waits for an unreachable host, continues after fencing, and re-adds the leg automatically', async () => {
  const [a, b] = await fixture.start();
  await create(a, [a.leg, b.leg]);
  await a.ok('remove data');
  const assemble = `assemble ${a.leg} ${b.leg} --on-peer-loss wait-for-fence`;
  await a.ok(assemble);
  const oracle = new WriteOracle(MIB);
  const oldWriter = await startWriter(a, oracle);
  await a.kill();
  await oldWriter.stop();
  // With the policy `continue`, `dmio assemble` refuses a leg whose address is unreachable (exit
  // code 4), because the address may be a typo. It accepts such a leg with the policy that is stored
  // in the superblock, which suspends I/O until the other host returns or is fenced.
  expect((await b.dmio(`assemble ${a.leg} ${b.leg} --on-peer-loss continue`)).code).toBe(4);
  await b.ok(`assemble ${a.leg} ${b.leg}`);
  expect((await b.status()).waitsFor).toEqual([a.leg]);
  await b.ok('confirm-fenced data');
  await write(b, oracle);
  expect((await b.status()).legs[0]?.outOfSyncBytes).toBeLessThan(32 * MIB);

  rmSync(join(a.dir, 'state/devices/data.json'));
  await a.start();
  expect((await a.dmio('status data')).code).toBe(4);
  await b.waitForSync();
  expect(oracle.findViolations(readDisk(a))).toEqual([]);
  expect(oracle.findViolations(readDisk(b))).toEqual([]);
});

it('lets no other client write to a leg until its mirror or the leg is removed', async () => {
  const [a, b] = await fixture.start();
  await create(a, [a.leg, b.leg]);
  expect(await isDiskWritable(b)).toBe(false);
  await a.kill();
  expect(await isDiskWritable(b)).toBe(false);
  expect(await b.ok('owner')).toContain('which is disconnected');
  const view = call(join(b.dir, 'control.sock'), 'create', { name: 'view', linear: b.leg });
  await expect(view).rejects.toThrow('it belongs to a mirror on host');
  expect(readDisk(b).every((byte) => byte === 0)).toBe(true);

  await a.start();
  expect((await b.dmio('owner disk --clear')).code).toBe(5);
  await a.ok(`leg remove data ${b.leg}`);
  expect(await isDiskWritable(b)).toBe(true);
  expect(await isDiskWritable(a)).toBe(false);
  await a.ok('remove data');
  expect(await isDiskWritable(a)).toBe(true);
});

it('refuses to overwrite a leg of a running mirror, even by force', async () => {
  const [a, b] = await fixture.start();
  await create(a, [a.leg, b.leg]);
  const oracle = new WriteOracle(MIB);
  await write(a, oracle);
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
  await write(a, oracle);
  expect((await a.status()).state).toBe('in-sync');
  expect([a, b].flatMap((host) => oracle.findViolations(readDisk(host)))).toEqual([]);

  // The remedy that the message gives for a failed host.
  await b.ok('owner disk --clear --force');
  await b.ok(`zero-superblock ${b.leg} --force`);
  await b.ok(`create two --mirror ${b.leg} --force`);
});

it('starts with a leg on its own socket after a shutdown and after a crash', async () => {
  const [a, b] = await fixture.start();
  await create(a, [a.leg, b.leg], { options: { onPeerLoss: 'wait-for-fence' } });
  const oracle = new WriteOracle(MIB);
  for (const signal of ['SIGTERM', 'SIGKILL'] as const) {
    await write(a, oracle);
    await a.kill(signal);
    await a.start();
    expect((await a.status()).legs.map(({ state }) => state)).toEqual(['in-sync', 'in-sync']);
  }
  expect(await a.ok('events data')).not.toContain('leg-failed');
  expect(oracle.findViolations(readDisk(a))).toEqual([]);
});

it('refuses a clone of a running host, and frees the leg of a lost host on request', async () => {
  const [a, b] = await fixture.start();
  await create(a, [`${b.leg}&timeout=2`, 'local.img']);
  const clone = new MoveHost(join(fixture.dir, 'clone'), OPTIONS);
  cpSync(join(a.dir, 'state'), join(clone.dir, 'state'), { recursive: true });
  const oracle = new WriteOracle(MIB);
  const writer = await startWriter(a, oracle);
  await clone.start();
  expect((await clone.status()).reason).toContain("a copy of this host's state directory");
  await clone.ok('remove data');
  await writer.stop();
  expect(writer.errors).toEqual(new Map());
  expect((await a.status()).state).toBe('in-sync');
  expect(await isDiskWritable(b)).toBe(false);

  await a.kill();
  await waitForDisconnect(b, 'disk');
  expect(await b.ok('owner disk --clear')).toContain('disk has no owner');
  expect(await isDiskWritable(b)).toBe(true);
});

it('orders takeovers by the epoch that the caller gives', async () => {
  const [a, b] = await fixture.start();
  await a.ok(`create data --size 64M --epoch 5 --mirror ${a.leg} ${b.leg}`);
  await a.waitForSync();
  for (const epoch of [4, 5]) {
    const refused = await b.dmio(`assemble ${a.leg} ${b.leg} --epoch ${epoch}`);
    expect(refused.stderr).toContain('has already used epoch 5');
    expect(refused.code).toBe(5);
  }
  await write(a, new WriteOracle(MIB));
  await b.ok(`assemble ${a.leg} ${b.leg} --epoch 6`);
  expect([(await a.status()).epoch, (await b.status()).epoch]).toEqual([5, 6]);
  expect(JSON.parse(await a.ok('--json owner disk'))).toEqual({
    exports: [{ name: 'disk', state: 'connected', host: hostname(), epoch: 6 }],
  });
  const local = await a.dmio('create other --size 1M --mirror x.img y.img --epoch 1');
  expect(local.stderr).toContain('cannot enforce --epoch');
});

it('never raises a given epoch to add a leg, even by force or after a restart', async () => {
  const [a, b] = await fixture.start();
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
  await a.kill('SIGTERM');
  await a.start();
  await expectRefusal();
  await write(a, new WriteOracle(MIB));
  await b.ok('owner disk --clear --reset-epoch');
  await a.ok(`leg add data ${b.leg} --force`);
  expect(await b.ok('owner disk')).toContain('(writer epoch 1), which is connected');
});

it('deletes the owner file of a removed device with --reset-epoch', async () => {
  const [a, b] = await fixture.start();
  const listOwnerFiles = (): string[] =>
    readdirSync(join(b.dir, 'state'), { recursive: true, encoding: 'utf8' }).filter((file) =>
      /^owners\/|\+owner/.test(file),
    );
  await create(a, [a.leg, b.leg]);
  await a.ok('remove data');
  expect((await b.dmio('remove disk')).code).toBe(0);
  expect(listOwnerFiles()).toHaveLength(2);
  expect(await b.ok('owner disk --clear --reset-epoch')).toBe('disk has no owner.\n');
  expect(listOwnerFiles()).toEqual([]);
  for (const name of ['disk', '../owners/disk'])
    expect((await b.dmio(`owner ${name} --clear --reset-epoch`)).code).toBe(4);
});

it('takes over no leg if the server of one leg cannot record the new owner', async () => {
  const [a, b] = await fixture.start();
  await create(a, [a.leg, b.leg]);
  mkdirSync(join(b.dir, 'state/owners/disk.json.tmp'));
  const refused = await b.dmio(`assemble ${a.leg} ${b.leg}`);
  expect(refused.stderr).toContain('cannot record the new owner');
  await write(a, new WriteOracle(MIB));
  expect((await a.status()).state).toBe('in-sync');
});

it('continues on two local legs when its remote leg is taken over', async () => {
  const [a, b] = await fixture.start();
  await create(a, ['one.img', 'two.img', b.leg]);
  const oracle = new WriteOracle(MIB);
  const writer = await startWriter(a, oracle);
  await b.ok('owner disk --clear --force');
  await a.waitForStatus(({ legs }) => legs[2]?.state === 'failed');
  await writer.stop();
  expect(writer.errors).toEqual(new Map());
  await a.ok(`leg re-add data ${b.leg} --force`);
  await a.waitForSync();

  await a.kill('SIGTERM');
  await b.ok('owner disk --clear');
  await a.start();
  await write(a, oracle);
  expect((await a.status()).legs.map(({ state }) => state)).toEqual([
    'in-sync',
    'in-sync',
    'missing',
  ]);
  expect(oracle.findViolations(readLegData(join(a.dir, 'one.img'), MIB))).toEqual([]);
});

it('does not restart on its local leg after a takeover, until it is assembled again', async () => {
  const [a, b] = await fixture.start();
  await create(a, ['local.img', b.leg]);
  // Unflushed writes make the remote leg fail as soon as its connection is lost, so the local leg
  // records that failure before host a learns of the takeover.
  const writer = await startWriter(a, new WriteOracle(MIB));
  await b.ok(`assemble ${b.leg} --degraded`);
  await a.waitForStatus(({ cause }) => cause?.code === 'taken-over');
  await writer.stop();
  await a.kill('SIGTERM');
  await a.start();
  expect((await a.status()).state).toBe('failed');
  expect((await a.dmio('resume data')).code).toBe(5);

  await b.ok('remove data');
  await a.ok('assemble local.img --degraded');
  await a.kill('SIGTERM');
  await a.start();
  // The released remote leg may already have been re-added.
  expect(['degraded', 'resyncing', 'in-sync']).toContain((await a.status()).state);
});

it('refuses leg commands after a takeover, and does not suggest starting the mirror again', async () => {
  const [a, b] = await fixture.start();
  await create(a, [a.leg, b.leg]);
  await b.ok('owner disk --clear --force');
  await a.waitForStatus(({ cause }) => cause?.code === 'taken-over');
  const { code, stderr } = await a.dmio(`leg re-add data ${b.leg} --force`);
  expect(code).toBe(5);
  expect(stderr).toContain('dmio owner --clear was run');
  expect(await a.ok('remove data')).not.toContain('dmio assemble');
});

it.each(['remove data', 'leg remove data 1'])(
  '%s warns if an export stays read-only because its server is down',
  async (command) => {
    const [a, b] = await fixture.start();
    await create(a, ['local.img', `${b.leg}&timeout=2`]);
    await b.kill();
    expect(await a.ok(command)).toMatch(/cannot release leg .*\s+dmio owner NAME --clear/);
  },
);
