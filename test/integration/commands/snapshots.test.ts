// Tests `dmio snapshot` together with the rest of the daemon, on both I/O engines. The simulator
// (test/sim/snapshots) covers crashes and I/O errors inside the snapshot layer, and
// integration/snapshots.test.ts covers concurrent writes and SIGKILL.
//
// `runIo` returns the qemu-io commands that failed, each followed by its NBD error (5 is EIO, 1 is
// EPERM).
import {
  closeSync,
  openSync,
  readFileSync,
  renameSync,
  statSync,
  truncateSync,
  utimesSync,
  writeSync,
} from 'node:fs';

import { crc32c } from '../../../core/base/crc32c.ts';
import type {
  SnapshotCreateReport,
  SnapshotDiffReport,
  SnapshotListReport,
} from '../../../core/control/snapshots.ts';
import type { EventsReport } from '../../../core/control/status.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { call, ControlConnection } from '../../../cli/client/connection.ts';
import { expectError } from '../../support/daemon/command-error.ts';
import {
  create,
  createSparseFile,
  DEVICE_BYTES,
  dmio,
  examine,
  expectIo,
  expectPattern,
  kill,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  runIo,
  start,
  status,
  stop,
  waitForSync,
  waitUntil,
  write,
  createLinear,
  exportUri,
} from '../../support/daemon/in-process.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import { describeOnEachEngine } from '../../support/process/programs.ts';
import { runAsync } from '../../support/process/run.ts';

const uri = (name: string): string => `nbd+unix:///${name}?socket=${path('nbd.sock')}`;
const nbdinfo = (...args: readonly string[]) => runAsync(path('.'), 'nbdinfo', ...args);
const connect = (name: string): Promise<RawClient> =>
  RawClient.open({ kind: 'unix', path: path('nbd.sock') }, name);

/** Returns the checkpoints of "data", oldest first. */
async function listCheckpoints(): Promise<SnapshotListReport['devices'][number]['checkpoints']> {
  const report = JSON.parse(await ok('snapshot ls data --json')) as SnapshotListReport;
  return report.devices[0]?.checkpoints ?? [];
}

const listKinds = async (): Promise<string[]> =>
  (await listCheckpoints()).map(({ kind, name }) => `${kind} ${name}`);

async function listEvents(): Promise<EventsReport['events']> {
  return (await call(path('control.sock'), 'events', { name: 'data' })).events;
}

/** Returns the dirty ranges that nbdinfo reports, as offset and length in MiB. */
async function mapChanges(name: string, since: string): Promise<number[][]> {
  const { stdout, stderr } = await nbdinfo(`--map=qemu:dirty-bitmap:${since}`, '--json', uri(name));
  expect(stderr).toBe('');
  const extents = JSON.parse(stdout) as { offset: number; length: number; type: number }[];
  return extents.filter(({ type }) => type === 1).map((e) => [e.offset / MIB, e.length / MIB]);
}

/** Creates "data" with the snapshot "mon" of the byte 1, and then writes 2 to the second MiB. */
async function createWithSnapshot(...args: readonly string[]): Promise<void> {
  await create(...args);
  await write(1, 0, 2);
  await ok('snapshot create data@mon');
  await write(2, 1, 1);
}

/** Checks the state that `createWithSnapshot` has left, and that later writes are still copied. */
async function expectSnapshotIntact(changes = [[1, 1]]): Promise<void> {
  await expectPattern(2, 1, 1);
  expect(await mapChanges('data', 'mon')).toEqual(changes);
  await write(3, 0, 1);
  await expectIo('data@mon', 'read -P 1 0 2M', 'read -P 0 2M 14M');
}

/** Returns the offset in a.img of the first block of the store that is filled with `value`. */
const findInStore = (value: number): number =>
  readFileSync('a.img').indexOf(Buffer.alloc(4096, value), DEVICE_BYTES);

/** Reads one sector on an open connection, and returns the NBD error. */
async function readSector(client: RawClient): Promise<number> {
  client.send(encodeRequest({ type: COMMAND.READ, length: 512 }));
  const { error } = await client.readReply();
  if (error === 0) await client.read(512);
  return error;
}

describeOnEachEngine((engine) => {
  beforeEach(() => start(`engine = "${engine}"\n`));

  it('exports snapshots read-only, with their identity and dirty bitmaps', async () => {
    await createWithSnapshot();
    await ok('snapshot create data@tue --label daily');
    await write(3, 4, 2);
    const [mon, tue] = await listCheckpoints();
    const { stdout } = await nbdinfo('--list', '--json', uri(''));
    const fixed = ['base:allocation', 'x-dmiod:mirror'];
    const time = new Date(tue?.timeMs ?? 0).toISOString();
    expect(JSON.parse(stdout)).toMatchObject({
      exports: [
        {
          'export-name': 'data',
          'export-size': DEVICE_BYTES,
          contexts: [...fixed, 'qemu:dirty-bitmap:mon', 'qemu:dirty-bitmap:tue'],
        },
        { 'export-name': 'data@mon', is_read_only: true, contexts: ['base:allocation'] },
        {
          'export-name': 'data@tue',
          description: `snapshot id=${tue?.id} time=${time} label=daily`,
          contexts: ['base:allocation', 'qemu:dirty-bitmap:mon'],
        },
      ],
    });
    expect(await mapChanges('data@tue', 'mon')).toEqual([[1, 1]]);
    expect(await mapChanges('data', 'tue')).toEqual([[4, 2]]);
    expect(await mapChanges(`data@${mon?.id}`, tue?.id ?? '')).toEqual([[1, 1]]);
    expect((await nbdinfo('--map=qemu:dirty-bitmap:wed', uri('data'))).code).toBe(1);
    expect(await runIo('data@mon', 'write -P 9 0 4k')).toEqual(['write -P 9 0 4k: 1']);
    await expectIo('', 'read -P 3 4M 2M');
  });

  it('keeps snapshots across a crash, assemble and leg replacement', async () => {
    await createWithSnapshot();
    await waitForSync();
    await kill();
    await start();
    await waitForSync();
    await ok('leg replace data a.img c.img --create');
    await waitUntil(async () => (await status()).legs.length === 2);
    await ok('remove data');
    await ok('assemble c.img --degraded');
    expect((await status()).sizeBytes).toBe(DEVICE_BYTES);
    await expectSnapshotIntact();
  });

  it('grows the device and the store, and keeps snapshots', async () => {
    await createWithSnapshot('--snapshot-space', '4M');
    await ok('resize data 24M');
    await waitForSync();
    await ok('resize data --snapshot-space 9M');
    await waitForSync();
    await expectPattern(0, 16, 8);
    await restart();
    expect(await status()).toMatchObject({
      sizeBytes: 24 * MIB,
      snapshots: { storeBytes: 9 * MIB },
    });
    expect((await nbdinfo('--size', uri('data@mon'))).stdout).toBe(`${DEVICE_BYTES}\n`);
    await expectSnapshotIntact([
      [1, 1],
      [16, 8],
    ]);
  });

  it('copies the writes of a device that is stacked on the mirror', async () => {
    await createWithSnapshot();
    await expectError({ code: 'bad-leg' }, 'create big --size 17M --linear', exportUri('data'));
    await ok('create upper --linear', exportUri('data'));
    await restart();
    await expectIo('upper', 'write -P 5 0 1M');
    await expectIo('data@mon', 'read -P 1 0 2M');
    expect(await mapChanges('data', 'mon')).toEqual([[0, 2]]);
    await expectError({ code: 'busy', message: /client/ }, 'snapshot rollback data@mon');
  });

  it('keeps clients of the device and of a snapshot waiting while it is suspended', async () => {
    await createWithSnapshot();
    await ok('suspend data');
    const clients = [write(3, 0, 1), expectIo('data@mon', 'read -P 1 0 2M')];
    await waitUntil(async () => (await status()).connections === 2);
    await expectError({ code: 'busy', message: /dmio resume data/ }, 'snapshot create data@tue');
    await ok('resume data');
    await Promise.all(clients);
    await ok('set data --checksums off');
    await expectSnapshotIntact([[0, 2]]);
  });

  it('drops a snapshot under --keep when the store is full, and fails only its readers', async () => {
    await create('--snapshot-space', '2M');
    await write(1, 0, 4);
    await ok('snapshot create data@mon --label daily --keep 7');
    const reader = await connect('data@mon');
    expect(await readSector(reader)).toBe(0);
    await write(2, 0, 4);
    await expectPattern(2, 0, 4);
    expect(await readSector(reader)).toBe(5);
    reader.socket.destroy();
    expect(await listCheckpoints()).toMatchObject([{ kind: 'bookmark', dropCause: 'store-full' }]);
    expect((await status()).snapshots).toMatchObject({ dropped: ['mon'], droppedCount: 1 });
    const kinds = (await listEvents()).map(({ kind }) => kind);
    expect(kinds.slice(-2)).toEqual(['snapshot-store-nearly-full', 'snapshot-dropped']);
    expect(await mapChanges('data', 'mon')).toEqual([[0, 4]]);
  });

  it('enlarges a store on leg files instead of dropping a snapshot, up to the limit', async () => {
    await create();
    await write(1, 0, 16);
    await ok('snapshot create data@mon --label daily --keep 7');
    expect(await ok('resize data --snapshot-limit 12M')).toContain('4 MiB, and a limit of 12 MiB');
    await restart();
    await write(2, 0, 9);
    await expectIo('data@mon', 'read -P 1 0 16M');
    const grown = (await listEvents()).filter(({ kind }) => kind.startsWith('snapshot-store'));
    expect(grown.map(({ details }) => details)).toEqual(
      [8, 12].map((mib) => ({ storeBytes: mib * MIB })),
    );
    await write(2, 9, 7);
    expect((await status()).snapshots).toMatchObject({ storeBytes: 12 * MIB, dropped: ['mon'] });
  });

  it('removes an empty store, whose space the device can then take', async () => {
    await createWithSnapshot();
    await ok('snapshot remove data@mon');
    await expectError(
      { code: 'would-lose-data', message: /bookmarks/ },
      'resize data --snapshot-space 0',
    );
    await ok('snapshot remove data@mon');
    await ok('resize data --snapshot-space 0');
    expect(await ok('resize data')).toContain('from 16 MiB to 20 MiB');
    await expectIo('data', 'read -P 2 1M 1M', 'read -P 0 16M 4M', 'write -P 3 16M 4M');
    for (const leg of ['a.img', 'b.img']) truncateSync(leg, 32 * MIB);
    await ok('resize data 24M');
    await restart();
    expect(await status()).toMatchObject({ sizeBytes: 24 * MIB, snapshots: null });
    await ok('snapshot create data@tue');
    await write(4, 16, 1);
    await expectIo('data@tue', 'read -P 3 16M 4M');
  });

  it('refuses to disturb clients without --force, and disconnects them with the device', async () => {
    await createWithSnapshot();
    const [client, reader] = [await connect('data'), await connect('data@mon')];
    expect([await readSector(client), await readSector(reader)]).toEqual([0, 0]);
    await expectError({ code: 'busy', message: /clients/ }, 'snapshot rollback data@mon');
    await expectError({ code: 'busy', message: /--force/ }, 'snapshot remove data@mon');
    client.socket.destroy();
    await waitUntil(async () => (await status()).connections === 1);
    await ok('snapshot rollback data@mon');
    await expectPattern(1, 0, 2);
    await expectError({ code: 'busy' }, 'remove data');
    await ok('remove data --force');
    await reader.closed;
  });
});

describe('with the default engine', () => {
  beforeEach(() => start());

  it('adds an allocated store with the first snapshot', async () => {
    await create();
    const outputs = await Promise.all([1, 2].map(() => ok('snapshot create data --label a')));
    expect(outputs.join('').match(/added a snapshot store of 4 MiB/g)).toHaveLength(1);
    expect(await status()).toMatchObject({ state: 'in-sync', snapshots: { count: 2 } });
    expect(statSync('a.img').blocks * 512).toBeGreaterThanOrEqual(4 * MIB);
    await stop();
    const { superblock } = await examine('a.img');
    expect(superblock).toMatchObject({ dataBytes: DEVICE_BYTES, snapshotStoreBytes: 4 * MIB });
    expect(JSON.parse(await ok('verify a.img --json'))).toMatchObject({
      snapshotStoreByte: DEVICE_BYTES,
      wrong: [],
    });
  });

  it.each([
    ['gives freed slots back to the filesystem', [], MIB],
    ['keeps freed slots and added space allocated with --preallocate', ['--preallocate'], 0],
  ])('%s', async (_, flags, freedBytes) => {
    const getAllocatedMib = (): number => (statSync('a.img').blocks * 512) / MIB;
    await ok(`create data --mirror a.img b.img --size 16M ${flags.join(' ')}`.trim());
    await write(1, 0, 2);
    await ok('snapshot create data@mon');
    await write(2, 1, 1);
    const before = getAllocatedMib();
    await ok('snapshot rollback data@mon');
    expect(before - getAllocatedMib()).toBeCloseTo(freedBytes / MIB, 0);
    await ok('resize data 48M');
    expect(getAllocatedMib() >= 48).toBe(freedBytes === 0);
  });

  it('enlarges the store for a rollback that has to preserve a later snapshot', async () => {
    await create();
    await write(1, 0, 2);
    await ok('snapshot create data@mon');
    await write(2, 0, 2);
    await ok('snapshot create data@tue');
    await ok('snapshot rollback data@mon');
    await expectPattern(1, 0, 2);
    await expectIo('data@tue', 'read -P 2 0 2M');
    expect((await status()).snapshots).toMatchObject({ storeBytes: 8 * MIB, usedBytes: 2 * MIB });
  });

  it.each(['re-add', 'remove'])(
    'enlarges the store of a degraded mirror right after "leg %s"',
    async (remedy) => {
      await create();
      await write(1, 0, 16);
      await ok('snapshot create data@mon');
      await ok('leg fail data b.img');
      await write(2, 0, 3);
      await ok(`leg ${remedy} data b.img`);
      if (remedy === 're-add') await waitForSync();
      await write(2, 3, 6);
      await expectIo('data@mon', 'read -P 1 0 16M');
    },
  );

  it('keeps a single snapshot within the default limit while the whole device is overwritten', async () => {
    await create();
    await write(1, 0, 16);
    await ok('snapshot create data@mon');
    await write(2, 0, 16);
    await expectIo('data@mon', 'read -P 1 0 16M');
  });

  it.each(['failed', 'missing'])(
    'adds and grows the store while a leg is %s, and extends that leg when it returns',
    async (state) => {
      await create();
      await write(1, 0, 16);
      if (state === 'failed') await ok('leg fail data b.img');
      else {
        await stop();
        renameSync('b.img', 'b.away');
        await start();
      }
      await ok('snapshot create data@mon');
      await write(2, 0, 8);
      expect((await dmio('status')).stdout).not.toContain('writes will fail');
      await stop();
      if (state === 'missing') renameSync('b.away', 'b.img');
      await start('re-add-delay = 0.1');
      if (state === 'failed') await ok('leg re-add data b.img');
      await waitForSync();
      expect(await ok('scrub data')).toContain('no mismatches');
      await restart();
      await ok('leg fail data a.img');
      await expectIo('data@mon', 'read -P 1 0 16M');
      await expectIo('data', 'read -P 2 0 8M', 'read -P 1 8M 8M');
    },
  );

  it('warns in the status while a leg that is not a file keeps the store from growing', async () => {
    const leg = await createLinear('disk', 32 * MIB);
    await ok(
      `create data --mirror a.img ${leg} --size 16M --snapshot-space 4M --snapshot-limit 8M`,
    );
    await ok('snapshot create data@mon');
    await ok('leg fail data 1');
    expect((await dmio('status')).stdout).toMatch(/store cannot grow while .* is failed/);
    await expectError({ code: 'busy' }, 'resize data --snapshot-space 8M');
  });

  it('warns in the status while the store is nearly full', async () => {
    await create('--snapshot-space', '4M');
    await write(1, 0, 4);
    await ok('snapshot create data@mon');
    await write(2, 0, 3);
    expect(await ok('status')).toMatch(
      /writes will fail.*data@mon \(3 MiB\).*reached its limit[^]*dmio resize data/,
    );
    await ok('resize data --snapshot-space 8M');
    expect(await ok('status')).not.toContain('will lose snapshots');
  });

  it.each(['data', 'data log'])(
    'spares a snapshot of "%s" from --keep until its reader has gone',
    async (devices) => {
      await create();
      await ok('create log --mirror c.img d.img --size 4M --assume-clean');
      await ok('snapshot create data@mon --label daily');
      const reader = await connect('data@mon');
      expect(await readSector(reader)).toBe(0);
      const command = `snapshot create ${devices} --label daily --keep 1`;
      await ok(command);
      expect(await readSector(reader)).toBe(0);
      reader.socket.destroy();
      await waitUntil(async () => (await status()).connections === 0);
      expect(await ok(command)).toContain('removed snapshot data@mon');
    },
  );

  it('changes the chunk size of a store that has only bookmarks', async () => {
    await createWithSnapshot();
    await ok('snapshot remove data@mon');
    await ok('resize data --chunk-size 64K');
    await restart();
    expect(await status()).toMatchObject({
      sizeBytes: DEVICE_BYTES,
      snapshots: { chunkBytes: 65_536 },
    });
    expect(await mapChanges('data', 'mon')).toEqual([[1, 1]]);
  });

  it('applies --keep to one label only, and keeps bookmarks', async () => {
    await create();
    await ok('snapshot create data@manual');
    for (const name of 'abc') await ok(`snapshot create data@${name} --label hourly --keep 2`);
    await ok('snapshot create data@mark --bookmark');
    await ok('snapshot remove data@b --no-bookmark');
    expect(await listKinds()).toEqual([
      'snapshot manual',
      'bookmark a',
      'snapshot c',
      'bookmark mark',
    ]);
    await expectError({ code: 'no-device' }, 'snapshot create absent --if-active');
  });

  it('skips a scheduled snapshot only if the newest one with its label is current', async () => {
    await create();
    const isSkipped = async (args: string): Promise<boolean> =>
      (JSON.parse(await ok(`snapshot create ${args} --json`)) as SnapshotCreateReport).isUnchanged;
    const hourly = 'data --label hourly --keep 24 --if-active';
    expect([await isSkipped(hourly), await isSkipped(hourly)]).toEqual([false, true]);
    expect(await isSkipped('data --label daily --if-active')).toBe(false);
    expect(await isSkipped('data --label hourly --keep 24')).toBe(false);
    expect(await isSkipped('data@named --label hourly --if-active')).toBe(false);
    await restart();
    await ok('report-failure snapshot data hourly unit killed');
    expect(await isSkipped(hourly)).toBe(true);
    expect((await status()).conditions).toEqual([]);
    for (const change of ['snapshot remove data@named', 'resize data --size 20M']) {
      await ok(change);
      expect([change, await isSkipped(hourly)]).toEqual([change, false]);
    }
    await write(1, 0, 1);
    expect(await isSkipped(hourly)).toBe(false);
  });

  it('refuses to remove a held snapshot until it is released', async () => {
    await create();
    for (const name of ['mon', 'tue']) await ok(`snapshot create data@${name}`);
    await ok('snapshot hold data@tue');
    await restart();
    expect(await ok('snapshot ls')).toMatch(/data@tue +snapshot \(held\)/);
    const refusal = { code: 'would-lose-data', message: /dmio snapshot release data@tue/ } as const;
    await expectError(refusal, 'snapshot remove data@tue --force');
    await expectError(refusal, 'snapshot remove data@mon data@tue');
    await expectError({ code: 'no-snapshot' }, 'snapshot remove data@mon data@wed');
    expect(await listKinds()).toEqual(['snapshot mon', 'snapshot tue']);
    await ok('snapshot release data@tue');
    await ok('snapshot remove data@mon data@tue data@mon');
    expect(await listKinds()).toEqual(['bookmark mon', 'bookmark tue']);
    await expectError({ code: 'no-snapshot', message: /is a bookmark/ }, 'snapshot hold data@mon');
  });

  it('reports a dropped snapshot until the loss is acknowledged', async () => {
    await create('--snapshot-space', '2M');
    await write(1, 0, 4);
    await ok('snapshot create data@mon --label daily --keep 7');
    await write(2, 0, 4);
    await ok('snapshot create data@tue');
    await restart();
    expect(await ok('status')).toMatch(/lost 1 snapshot \(mon\)[^]*dmio acknowledge data/);
    expect(await ok('snapshot ls')).toMatch(/data@mon +bookmark \(dropped: store full\)/);
    expect(await ok('acknowledge data')).toContain('lost 1 snapshot (mon)');
    await restart();
    expect((await status()).snapshots).toMatchObject({ dropped: [], bookmarks: 1 });
    expect(await ok('snapshot ls')).not.toContain('data@mon');
    expect(await ok('snapshot ls --all')).toContain('data@mon');
  });

  it('gives the snapshots of a group one name and time, and applies retention to each device', async () => {
    await create();
    await ok('create log --mirror c.img d.img --size 4M --assume-clean');
    for (let i = 0; i < 3; i += 1) await ok('snapshot create data log --label auto --keep 2');
    expect(await ok('snapshot create data log --label auto --keep 2 --if-active')).toContain(
      'has not changed',
    );
    const { devices } = JSON.parse(await ok('snapshot ls --json')) as SnapshotListReport;
    const [data, log] = devices.map(({ checkpoints }) =>
      checkpoints.map(({ name, timeMs, kind }) => ({ name, timeMs, kind })),
    );
    expect(data?.map(({ kind }) => kind)).toEqual(['bookmark', 'snapshot', 'snapshot']);
    expect(log).toEqual(data);
  });

  it('expires only the snapshots with the label of a group', async () => {
    await create();
    await ok('create log --mirror c.img d.img --size 4M --assume-clean');
    await ok('snapshot create data@manual');
    await ok('snapshot create data@other --label daily');
    await ok('snapshot create data@new log@new --label auto --keep 1');
    expect(await listKinds()).toEqual(['snapshot manual', 'snapshot other', 'snapshot new']);
  });

  it('leaves nothing behind and no device paused if one snapshot of a group fails', async () => {
    await create();
    await ok('create log --mirror c.img d.img --size 4M --assume-clean');
    await ok('snapshot create data@old log@old --label auto');
    await expectError({ code: 'bad-argument', message: /twice/ }, 'snapshot create data@a data@b');
    await expectError({ code: 'exists' }, 'snapshot create data@new log@old');
    await ok('suspend log');
    await expectError({ code: 'busy', message: /suspended/ }, 'snapshot create data@new log@new');
    await ok('resume log');
    // An unfinished transfer is noticed only by the snapshot layer, after the writes were paused.
    const transfer = new ControlConnection(path('control.sock'));
    await transfer.call('incoming-open', { name: 'log' });
    await transfer.call('incoming-begin', { name: 'log', sizeBytes: 0, preserveAs: null });
    await expectError({ code: 'busy' }, 'snapshot create data@new log@new --label auto --keep 1');
    transfer.close();
    await write(1, 0, 1);
    expect(await listKinds()).toEqual(['snapshot old']);
  });

  it('joins the pages of a diff', async () => {
    await ok('create data --mirror a.img b.img --size 300M --snapshot-space 4M --chunk-size 4K');
    await ok('snapshot create data@mon');
    await write(1, 255, 2);
    const { ranges } = JSON.parse(await ok('snapshot diff data@mon --json')) as SnapshotDiffReport;
    expect(ranges).toEqual([{ offsetBytes: 255 * MIB, lengthBytes: 2 * MIB }]);
  });

  it('gives enlarged legs to the device, and keeps the size of the store', async () => {
    await createWithSnapshot();
    for (const leg of ['a.img', 'b.img']) truncateSync(leg, 40 * MIB);
    await ok('resize data');
    const { sizeBytes, snapshots } = await status();
    expect(Math.floor((sizeBytes ?? 0) / MIB)).toBe(35);
    expect(Math.floor((snapshots?.storeBytes ?? 0) / MIB)).toBe(4);
    expect(statSync('a.img').size).toBe(40 * MIB);
    await expectIo('data@mon', 'read -P 1 0 2M');
  });

  it('keeps the data of an existing file, and puts the store behind it', async () => {
    createSparseFile('a.img', DEVICE_BYTES);
    createSparseFile('b.img', DEVICE_BYTES);
    overwrite('a.img', DEVICE_BYTES - 512, '\x07'.repeat(512));
    await ok('create data --mirror a.img b.img --from a.img --snapshot-space 2M');
    await ok('snapshot create data@mon');
    await expectIo('data@mon', `read -P 7 ${DEVICE_BYTES - 512} 512`);
  });

  it('serves snapshots from read-only legs without changing them', async () => {
    await createWithSnapshot();
    await ok('remove data');
    const before = readFileSync('a.img');
    await ok('create data --mirror a.img b.img --read-only');
    expect((await status()).sizeBytes).toBe(DEVICE_BYTES);
    await expectIo('data@mon', 'read -P 1 0 2M');
    for (const command of ['create data@tue', 'remove data@mon', 'rollback data@mon'])
      await expectError({ code: 'unsupported', message: /read-only/ }, `snapshot ${command}`);
    await stop();
    expect(readFileSync('a.img').equals(before)).toBe(true);
  });

  it("applies a device's access rules to its snapshots", async () => {
    const config = (rule: string): string => `[device.data]\n${rule}\n`;
    await create();
    await ok('snapshot create data@mon');
    await restart(config('allow = ["uid:54321"]'));
    expect((await nbdinfo('--size', uri('data@mon'))).code).toBe(1);
    await restart(config(`allow-read = ["uid:${process.getuid?.()}"]`));
    expect((await nbdinfo('--size', uri('data@mon'))).stdout).toBe(`${DEVICE_BYTES}\n`);
    expect(JSON.parse(await ok('resize data --json'))).toMatchObject({ warnings: [] });
  });

  it('keeps a client of a device out of its snapshots unless allow-snapshots admits it', async () => {
    await create();
    await ok('snapshot create data@mon');
    await restart('allow-snapshots = ["uid:54321"]\n');
    expect((await nbdinfo('--size', uri('data'))).code).toBe(0);
    expect((await nbdinfo('--size', uri('data@mon'))).code).toBe(1);
    expect((await nbdinfo('--list', uri(''))).stdout).not.toContain('data@');
    await restart(`allow-snapshots = ["uid:${process.getuid?.()}"]\n`);
    expect((await nbdinfo('--size', uri('data@mon'))).code).toBe(0);
  });

  it('drops all checkpoints only if it keeps a leg that another program wrote to', async () => {
    await createWithSnapshot();
    await stop();
    overwrite('b.img', 0, 'outside');
    await start();
    await ok('leg re-add data b.img');
    await waitForSync();
    await expectIo('data@mon', 'read -P 1 0 2M');
    await stop();
    for (const leg of ['a.img', 'b.img']) overwrite(leg, 0, 'outside');
    await start();
    await ok('assemble a.img b.img --adopt a.img');
    expect(await listKinds()).toEqual([]);
    const dropped = (await listEvents()).filter(({ kind }) => kind === 'checkpoints-dropped');
    expect(dropped).toMatchObject([{ details: { cause: 'external-write' } }]);
    await waitForSync();
    await ok('snapshot create data@tue');
    await kill();
    await start();
    expect(await listKinds()).toEqual(['snapshot tue']);
  });

  it.each([
    ['touched', (leg: string) => utimesSync(leg, 1, 1)],
    ['enlarged', (leg: string) => truncateSync(leg, 40 * MIB)],
  ])(
    'keeps the snapshots if the leg files were %s, and a start has verified them',
    async (_, edit) => {
      await createWithSnapshot();
      await stop();
      for (const leg of ['a.img', 'b.img']) edit(leg);
      await start();
      expect(await listKinds()).toEqual(['snapshot mon']);
      expect((await listEvents()).map(({ kind }) => kind)).not.toContain('checkpoints-suspect');
      await waitForSync();
      await kill();
      await start();
      await expectSnapshotIntact([[1, 1]]);
    },
  );

  it.each([
    ['data', 8],
    ['a hole', 12],
  ])('drops the checkpoints after a write to %s beyond the head of the legs', async (_, mib) => {
    await create();
    await write(1, 8, 1);
    await ok('snapshot create data@mon');
    await stop();
    for (const leg of ['a.img', 'b.img']) overwrite(leg, mib * MIB, 'outside');
    await start();
    await ok('assemble a.img b.img --adopt a.img');
    expect(await listKinds()).toEqual([]);
  });

  it('preserves the correct copy of a chunk that is corrupt on one leg', async () => {
    await createWithSnapshot('--read-policy', 'prefer=0');
    overwrite('a.img', 8192, 'corrupt');
    await write(3, 0, 1);
    await expectIo('data@mon', 'read -P 1 0 2M');
  });

  it('serves the correct copy of a block of a snapshot that is corrupt on one leg', async () => {
    await createWithSnapshot('--read-policy', 'prefer=0');
    overwrite('a.img', DEVICE_BYTES + MIB, 'corrupt');
    await expectIo('data@mon', 'read -P 1 0 2M');
  });

  it('rolls back from the correct copy if the store is corrupt on one leg', async () => {
    await createWithSnapshot('--read-policy', 'prefer=0');
    overwrite('a.img', DEVICE_BYTES + MIB, 'corrupt');
    await ok('snapshot rollback data@mon');
    await expectPattern(1, 0, 2);
  });

  it('fails reads and rollbacks of a corrupt snapshot, and skips the chunk with --accept-data-loss', async () => {
    await createWithSnapshot();
    const offset = findInStore(1);
    for (const leg of ['a.img', 'b.img']) overwrite(leg, offset, 'corrupt');
    expect(await runIo('data@mon', 'read -P 1 1M 4k', 'read -P 1 1040k 1008k')).toEqual([
      expect.stringMatching(/^read -P 1 1M 4k.* 5$/),
    ]);
    const refused = await dmio('snapshot rollback data@mon');
    expect([refused.code, refused.stderr]).toEqual([
      1,
      expect.stringContaining('bytes 1048576-1064959'),
    ]);
    await expectPattern(2, 1, 1);
    expect(await ok('snapshot rollback data@mon --accept-data-loss')).toContain(
      'bytes 1048576-1064959',
    );
    await expectIo('data', 'read -P 1 0 1M', 'read -P 2 1M 16k', 'read -P 1 1040k 1008k');
  });

  it.each([
    ['a read', () => runIo('data@mon', 'read -P 1 64k 4k')],
    ['a scrub', () => dmio('scrub data')],
  ])('fails a rollback if %s has found a shared chunk corrupt', async (_, findDamage) => {
    await createWithSnapshot();
    await restart();
    for (const leg of ['a.img', 'b.img']) overwrite(leg, 65_536, 'corrupt');
    await findDamage();
    await expectError({ code: 'io', message: /bytes 65536-81919/ }, 'snapshot rollback data@mon');
    await expectPattern(2, 1, 1);
    expect(await ok('snapshot rollback data@mon --accept-data-loss')).toContain(
      'bytes 65536-81919',
    );
    await expectPattern(1, 1, 1);
  });

  it('rolls back although a shared chunk is corrupt on one leg', async () => {
    await createWithSnapshot();
    await restart();
    overwrite('a.img', 65_536, 'corrupt');
    await dmio('scrub data --dry-run');
    await ok('snapshot rollback data@mon');
    await expectIo('data@mon', 'read -P 1 0 2M');
  });

  it('names the snapshot that owns a bad block, and repairs free slots', async () => {
    await createWithSnapshot('--preallocate');
    await ok('leg fail data b.img');
    overwrite('a.img', findInStore(1), 'corrupt');
    await ok('leg replace data b.img c.img --create');
    await waitUntil(async () => (await status()).cause?.code === 'unrecoverable-corruption');
    expect((await status()).reason).toMatch(/\(sector 2048 of data@mon\).*zero-bad-blocks/);
    await ok('snapshot remove data@mon');
    await waitUntil(async () => (await status()).badBlocks.length === 0);
    await waitForSync();
    await expectPattern(2, 1, 1);
  });

  it('keeps the snapshots if the head of the only leg is corrupt after a crash', async () => {
    await createWithSnapshot('--verify-reads');
    await ok('leg fail data b.img');
    const corruptAndRestart = async (offset: number, text: string): Promise<void> => {
      await ok('suspend data');
      await kill();
      overwrite('a.img', offset, text);
      await start();
      await expectIo('data@mon', 'read -P 1 0 2M');
    };
    await corruptAndRestart(MIB, '\x03');
    expect(await runIo('data', 'read -P 2 1M 4k')).toEqual([expect.stringMatching(/ 5$/)]);
    await corruptAndRestart(MIB + 4096, 'x'.repeat(512));
    expect(await runIo('data', 'read -P 2 1028k 4k')).toEqual([expect.stringMatching(/ 5$/)]);
    expect((await listEvents()).map(({ kind }) => kind)).toContain('checkpoints-suspect');
  });

  it('keeps the store of a stale leg from which a new mirror is created', async () => {
    await createWithSnapshot();
    await ok('leg fail data b.img');
    await ok('remove data');
    await ok('create data --mirror b.img c.img --from b.img --force');
    await waitForSync();
    expect(await status()).toMatchObject({ sizeBytes: DEVICE_BYTES });
    await expectSnapshotIntact([[0, 16]]);
  });

  it('allocates the store on a leg that is added later', async () => {
    await createWithSnapshot();
    await ok('leg add data c.img --create');
    await waitForSync();
    const dataBytes = 2 * MIB;
    const storeBytes = 4 * MIB;
    expect(statSync('c.img').blocks * 512).toBeGreaterThanOrEqual(dataBytes + storeBytes);
  });

  it('lists with --dry-run what --keep removes, and changes nothing', async () => {
    await createWithSnapshot();
    for (const name of ['held', 'read', 'old', 'new'])
      await ok(`snapshot create data@${name} --label auto`);
    await ok('snapshot hold data@held');
    await connect('data@read');
    const before = await ok('snapshot ls --json');
    const line = 'snapshot create data --label auto --keep 2';
    expect(await ok(`${line} --dry-run`)).toBe('would remove snapshot data@old\n');
    expect(await ok(`${line} --dry-run --if-active`)).toBe('would remove nothing\n');
    expect((await dmio('snapshot create data --keep 2 --dry-run')).code).toBe(2);
    expect(await ok('snapshot ls --json')).toBe(before);
    expect((await status()).conditions).toEqual([]);
    expect(JSON.parse(await ok(`${line} --json`))).toMatchObject({ removed: ['old'] });
  });

  it('does not mistake a failed "snapshot remove" for a command about a leg', async () => {
    await createWithSnapshot();
    const { stderr } = await dmio('snapshot remove data@tue');
    expect(stderr).toContain('data@tue');
    expect(stderr).not.toContain('Did you mean');
  });

  it('keeps serving the device if the header of the store is lost', async () => {
    await createWithSnapshot();
    await kill();
    for (const leg of ['a.img', 'b.img']) overwrite(leg, DEVICE_BYTES, '\0'.repeat(MIB / 2));
    await start();
    await expectPattern(2, 1, 1);
    expect(await status()).toMatchObject({ sizeBytes: DEVICE_BYTES, snapshots: { count: 0 } });
    await ok('snapshot create data@mon');
  });

  /** Changes both copies of the store's header on both legs, and corrects the checksums. */
  function editStoreHeader(edit: (header: Buffer) => void): void {
    for (const leg of ['a.img', 'b.img']) {
      const header = readFileSync(leg).subarray(DEVICE_BYTES, DEVICE_BYTES + 4096);
      edit(header);
      header.writeUInt32LE(crc32c(header.subarray(12, header.readUInt32LE(16))) >>> 0, 8);
      const fd = openSync(leg, 'r+');
      for (const copy of [0, 1]) writeSync(fd, header, 0, 4096, DEVICE_BYTES + copy * 192 * 1024);
      closeSync(fd);
    }
  }

  it('fails all I/O instead of bypassing a store of a newer version', async () => {
    await createWithSnapshot();
    await ok('remove data');
    editStoreHeader((header) => header.writeUInt32LE(9, 12));
    await dmio('assemble a.img b.img');
    expect(await status()).toMatchObject({
      state: 'failed',
      cause: { code: 'snapshot-store-unusable' },
    });
    expect(await runIo('data', 'write -P 9 0 4k')).toEqual(['write -P 9 0 4k: 5']);
    await expectError({ code: 'unsupported', message: /version 9/ }, 'snapshot create data@tue');
  });

  it('keeps the device closed after a rollback that cannot finish, until it is abandoned', async () => {
    await createWithSnapshot();
    await ok('remove data');
    // Turn the header's last byte into the intent of a rollback whose snapshot is gone.
    editStoreHeader((header) => {
      const length = header.readUInt32LE(16);
      header.set([1, 0, 0, 0], length - 1);
      header.writeUInt32LE(length + 3, 16);
    });
    await dmio('assemble a.img b.img');
    expect(await status()).toMatchObject({
      state: 'failed',
      cause: { code: 'rollback-unfinished' },
    });
    expect(await runIo('data', 'read -P 1 0 4k')).toEqual(['read -P 1 0 4k: 5']);
    await ok('snapshot rollback --abandon data');
    await expectSnapshotIntact();
  });

  it('answers a request for many fragmented dirty bitmaps in one reply', async () => {
    await create('--snapshot-space', '2M', '--chunk-size', '4K');
    const names = Array.from({ length: 14 }, (_, i) => `qemu:dirty-bitmap:b${i}`);
    for (const i of names.keys()) await ok(`snapshot create data@b${i} --bookmark`);
    await expectIo('data', ...Array.from({ length: 40 }, (_, i) => `write -P 1 ${8 * i}k 4k`));
    const script = `
      for name in ${JSON.stringify(['base:allocation', ...names])}: h.add_meta_context(name)
      h.connect_uri("${uri('data')}")
      h.block_status(2**20, 0, lambda name, offset, extents, error: print(name, *extents[:4]))`;
    const { stdout } = await runAsync(path('.'), 'nbdsh', '-c', script.replaceAll(/^ +/gm, ''));
    expect(stdout.trimEnd().split('\n').slice(1)).toEqual(
      names.map((name) => `${name} 4096 1 4096 0`),
    );
  });

  it('refuses bad requests and changes nothing', async () => {
    await create();
    await ok('create other --mirror c.img d.img --size 1M');
    const { size } = statSync('a.img');
    for (const [line, code, message] of [
      ['snapshot create data@a/b', 'bad-argument', /invalid name: expected 1 to 64/],
      ['snapshot create data@', 'bad-argument', /invalid name/],
      ['snapshot create data@incoming', 'bad-argument', /reserved/],
      ['snapshot create data --keep 2', 'bad-argument', /Add --label/],
      ['snapshot create data --keep-daily 2', 'bad-argument', /Add --label/],
      ['snapshot create dta@mon', 'no-device', /Existing devices/],
      ['snapshot remove data@mon', 'no-snapshot', /has no snapshots/],
      ['snapshot rollback data', 'bad-argument', /expected NAME@SNAPSHOT/],
      ['snapshot diff data@a other@b', 'bad-argument', /same device/],
      ['resize data --snapshot-space 4K', 'bad-argument', /too small/],
      ['resize data --snapshot-space 4M --chunk-size 5K', 'bad-argument', /power of two/],
      ['resize data --chunk-size 64K', 'bad-argument', /requires --snapshot-space/],
      ['resize data --snapshot-limit 8M', 'bad-argument', /requires --snapshot-space/],
      ['resize data 32M --snapshot-space 0', 'bad-argument', /two commands/],
      ['create a@b --mirror e.img f.img --size 1M', 'bad-argument', /reserved for snapshots/],
      [
        'create e --mirror e.img f.img --size 1M --read-only --snapshot-space 4M',
        'bad-argument',
        /requires a writable/,
      ],
    ] as const)
      await expectError({ code, message }, line);
    expect([statSync('a.img').size, (await status()).snapshots]).toEqual([size, null]);
  });

  it('refuses requests that contradict the existing snapshots', async () => {
    await createWithSnapshot();
    await ok('snapshot create data@mark --bookmark');
    for (const [line, code, message] of [
      ['snapshot create data@mon', 'exists', /dmio snapshot remove data@mon/],
      ['snapshot rollback data@tue', 'no-snapshot', /dmio snapshot ls data/],
      ['snapshot rollback data@mark', 'no-snapshot', /is a bookmark/],
      ['attach data@tue', 'no-snapshot', /dmio snapshot ls data/],
      ['resize data --snapshot-space 2M', 'would-lose-data', /cannot shrink/],
      ['resize data --snapshot-space 8M --chunk-size 4K', 'unsupported', /fixed at 16 KiB/],
      ['resize data +4K', 'bad-argument', /must be at least/],
    ] as const)
      await expectError({ code, message }, line);
    await expectSnapshotIntact();
  });

  it('snapshots a mirror with a remote leg, and never rolls back the leg behind its back', async () => {
    await ok('create leg --mirror c.img d.img --size 24M');
    await ok('snapshot create leg@empty');
    await ok(`create data --mirror a.img ${uri('leg')} --size 16M --force`);
    await waitForSync();
    await write(1, 0, 2);
    await ok('snapshot create data@mon');
    await write(2, 1, 1);
    await expectError({ code: 'busy', message: /dmio owner leg/ }, 'snapshot rollback leg@empty');
    await waitForSync();
    await ok('remove data');
    await ok(`assemble ${uri('leg')} --degraded`);
    await expectSnapshotIntact();
    await ok('remove data');
  });

  it('needs spare space on legs that are not files', async () => {
    const createOnDisks = async (name: string, options: string): Promise<void> => {
      const first = await createLinear(`${name}1`, DEVICE_BYTES);
      const second = await createLinear(`${name}2`, DEVICE_BYTES);
      await ok(`create ${name} --mirror ${first} ${second} --assume-clean ${options}`);
    };
    await createOnDisks('full', '');
    const message = /no spare space.*dmio resize full --snapshot-space SIZE/;
    await expectError(
      { code: 'bad-leg', refusal: { code: 'no-spare-space' }, message },
      'snapshot create full@mon',
    );
    await createOnDisks('data', '--snapshot-space 4M');
    expect((await status()).sizeBytes).toBe(((await status('full')).sizeBytes ?? 0) - 4 * MIB);
    await createOnDisks('spare', '--size 8M');
    for (const name of ['data', 'spare']) await ok(`snapshot create ${name}@mon`);
  });
});
