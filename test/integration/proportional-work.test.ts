// Counts the I/O of the legs in the documented configurations: empty space must cost almost nothing,
// reads must stay on their host, and a transfer must not wait for each extent.
import { readdirSync, statSync, truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { NbdClient } from '../../cli/local/transfer/nbd-client.ts';
import { NbdSource, parseSourceUri } from '../../cli/local/transfer/nbd-source.ts';
import { holdingState } from '../../cli/local/transfer/plan.ts';
import { transfer } from '../../cli/local/transfer/transfer.ts';
import { at } from '../sim/util/at.ts';
import { needs } from '../support/capabilities.ts';
import { HOST_OPTIONS, useMoveFixture } from '../support/process/move-fixture.ts';
import { MoveHost } from '../support/process/move-hosts.ts';
import { QemuIo } from '../support/process/qemu-io.ts';
import { runProgram } from '../support/process/run.ts';

const [MIB, GIB] = [2 ** 20, 2 ** 30];
const fixture = useMoveFixture();

const start = (name: string) => new MoveHost(join(fixture.dir, name), HOST_OPTIONS).start();

async function runIo(host: MoveHost, ...commands: string[]): Promise<void> {
  const client = await QemuIo.open(host.socket, 'data');
  for (const command of commands)
    expect(await client.run(command)).toMatch(/^(wrote|read|discard) \d/);
  await client.close();
}

async function getLegStats(host: MoveHost) {
  const { devices } = await call(host.control, 'stats', { name: 'data' });
  return devices.flatMap(({ legs }) => legs.map(({ io }) => io));
}

/** Gives a mirror of 64 GiB (131,072 regions) 8 MiB of data, and runs each of the `commands`. */
async function expectLittleWork(host: MoveHost, ...commands: string[]): Promise<void> {
  await runIo(host, 'discard 0 1G', 'write -P 7 20G 8M');
  for (const command of commands) {
    await host.ok(command);
    await call(host.control, 'wait', { name: 'data' });
  }
  expect(await host.ok('scrub data')).not.toMatch(/mismatched/);
  const legs = await getLegStats(host);
  expect(legs.length).toBeGreaterThan(1);
  for (const { read, write, zeroes } of legs) {
    // On a disk, a scrub reads up to 256 MiB at the end of each unwritten range, of which the store has several.
    expect(read.bytes + write.bytes).toBeLessThan(GIB);
    expect(read.requests + write.requests + zeroes.requests).toBeLessThan(20_000);
  }
  await runIo(host, 'read -P 7 20G 8M', 'read -P 0 63G 1M');
}

it('grows, extends and scrubs a thin mirror on files without touching its empty space', async () => {
  const a = await start('a');
  await a.ok(`create data --mirror ${a.dir}/1 ${a.dir}/2 --size 64G`);
  await expectLittleWork(a, 'resize data 128G', `leg add data ${a.dir}/3 --create`);
});

it('does the same on a pair', async () => {
  const [a, b] = await Promise.all([start('a'), start('b')]);
  await a.ok('create data --on a b --size 64G');
  await b.ok(`create spare --linear ${b.dir}/spare --size 200G`);
  await expectLittleWork(a, 'resize data 128G', 'leg add data peer://b/spare');
});

describe('on disks', () => {
  needs('loop devices');
  const disks: string[] = [];
  afterAll(() => disks.forEach((disk) => runProgram('losetup', '--detach', disk)));

  it('reads no empty space, and zeroes it on a used disk', async () => {
    const a = await start('a');
    for (const path of ['1', '2', '3'].map((name) => join(a.dir, name))) {
      writeFileSync(path, Buffer.alloc(8 * MIB, 9));
      truncateSync(path, 100 * GIB);
      disks.push(runProgram('losetup', '--find', '--show', path));
    }
    await a.ok(`create data --mirror ${disks[0]} ${disks[1]} --size 64G --force`);
    await expectLittleWork(a, 'resize data 70G', `leg add data ${disks[2]} --force`);
    await a.ok('set data --read-policy prefer=2');
    await runIo(a, 'read -P 0 0 8M');
  });
});

it('reads from the leg of the serving host, also after a move', async () => {
  const [a, b] = await Promise.all([start('a'), start('b')]);
  await a.ok('create data --on a b --size 32M');
  await runIo(a, 'write -P 7 0 32M');
  await b.ok('move data');
  const before = await getLegStats(b);
  runProgram(
    'qemu-img',
    ...'bench -f raw -c 1000 -d 4 -s 64k'.split(' '),
    `nbd+unix:///data?socket=${b.socket}`,
  );
  const [remote, local = 0] = (await getLegStats(b)).map(
    ({ read }, i) => read.bytes - at(before, i).read.bytes,
  );
  // The other leg still gets probes, and the reads that a busy machine delays.
  expect(remote).toBeLessThan(local / 2);
});

it('backs up and restores a thin mirror with space in proportion to its data', async () => {
  const a = await start('a');
  await a.ok(`create data --mirror ${a.dir}/1 ${a.dir}/2 --size 20G`);
  await runIo(a, 'write -P 7 10G 8M');
  await a.ok(`backup data ${a.dir}/backup`);
  const image = readdirSync(`${a.dir}/backup`).find((name) => name.endsWith('.img'));
  await a.ok(`restore ${a.dir}/backup/${image} copy --mirror ${a.dir}/3`);
  for (const leg of ['1', '3'])
    expect(statSync(join(a.dir, leg)).blocks * 512).toBeLessThan(300 * MIB);
});

it('transfers 2,000 scattered changes in a few round trips', async () => {
  const a = await start('a');
  const uri = `nbd+unix:///data?socket=${a.socket}`;
  await a.ok(`create data --mirror ${a.dir}/1 --size 128M`);
  await a.ok('snapshot create data@old');
  runProgram('qemu-img', ...'bench -f raw -w --pattern 7 -c 2000 -s 4k -S 64k'.split(' '), uri);
  await a.ok('snapshot create data@new');
  const source = await NbdSource.open(parseSourceUri(uri));
  // A request is one round trip later than the latest reply that preceded it.
  let roundTrips = 0;
  const client = NbdClient.prototype as unknown as { send: (request: unknown) => Promise<void> };
  const { send } = client;
  client.send = async function (request) {
    const trip = roundTrips + 1;
    await send.call(this, request);
    roundTrips = Math.max(roundTrips, trip);
  };
  const [done, none] = [() => Promise.resolve(), () => Promise.resolve([])];
  const state = holdingState(at(source.history, 0), source.sizeBytes);
  const target = { state, saveState: done, write: done, zero: done, read: none, listData: none };
  const { writtenBytes } = await transfer(source, target).finally(() => {
    client.send = send;
    source.close();
  });
  expect(writtenBytes).toBeGreaterThanOrEqual(2000 * 4096);
  expect(roundTrips).toBeLessThan(12);
});

it('keeps scattered checksums sparse when a growth moves them', async () => {
  const a = await start('a');
  await a.ok(`create data --mirror ${a.dir}/1 --size 40G`);
  const blocks = Array.from({ length: 39 }, (_, i) => `-P 7 ${1024 * i + 500}M 4k`);
  await runIo(a, ...blocks.map((block) => `write ${block}`));
  await a.ok('resize data 41G');
  expect(statSync(`${a.dir}/1`).blocks * 512).toBeLessThan(10 * MIB);
  await runIo(a, ...blocks.map((block) => `read ${block}`));
});
