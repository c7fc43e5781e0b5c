// Tests growing a running device with `dmio resize` after its legs (the files that store its data)
// were enlarged. Connected clients must see no errors.
import { readFileSync, rmdirSync, truncateSync, writeFileSync } from 'node:fs';

import { sectorsToBytes, sectorsFloor } from '../../../core/base/units.ts';
import type { ResizeReport } from '../../../core/control/status.ts';
import { computeDataSectors } from '../../../core/mirror/format/layout.ts';
import { Prng } from '../../support/util/prng.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import { WriteOracle, TaggedWriter } from '../../support/nbd/tagged-writer.ts';
import {
  MIB,
  path,
  start,
  kill,
  ok,
  expectRefused,
  waitForSync,
  status,
  expectIo,
  restart,
  blockRecordWrites,
} from '../../support/daemon/in-process.ts';
import { IS_LONG_RUN } from '../../support/long-run.ts';
import { serveWithBadSector } from '../../support/process/bad-sector.ts';

/** Sets the size of each file to `mib` MiB, and creates missing files. */
function setFileSizes(mib: number, ...names: readonly string[]): void {
  for (const name of names) {
    writeFileSync(name, '', { flag: 'a' });
    truncateSync(name, mib * MIB);
  }
}

/**
 * Runs `dmio resize` on the device "d", checks that it succeeds, and returns its JSON report.
 * Without a size in `args`, the device grows to fill its legs.
 */
async function resize(...args: readonly string[]): Promise<ResizeReport> {
  return JSON.parse(await ok('resize d', ...args, '--json')) as ResizeReport;
}

/**
 * Returns the size in bytes of a mirror whose legs have `mib` MiB each.
 */
function computeDataBytes(mib: number): number {
  const sectors = sectorsFloor(mib * MIB);
  return sectorsToBytes(computeDataSectors(sectors, 1024));
}

it('grows a mirror under traffic, and keeps the size after a crash', async () => {
  setFileSizes(4, 'a', 'b');
  await start();
  await ok(`create d --mirror a b --size ${computeDataBytes(4)}`);
  await waitForSync('d');
  const oracle = new WriteOracle(3 * MIB);
  const client = await TaggedWriter.start(path('nbd.sock'), 'd', oracle, new Prng(3));
  for (const mib of [8, 12, 24]) {
    setFileSizes(mib, 'a', 'b');
    const sizeBytes = computeDataBytes(mib);
    expect(await resize()).toMatchObject({ sizeBytes, attached: [], warnings: [] });
    await waitForSync('d');
    expect((await status('d')).sizeBytes).toBe(sizeBytes);
  }
  const sizeBytes = computeDataBytes(24);
  expect(await resize()).toMatchObject({ beforeBytes: sizeBytes, sizeBytes });
  await expectIo('d', 'write -P 5 18M 4M', 'flush');
  await client.stop();
  expect(client.errors).toEqual(new Map());
  expect(client.acknowledged).toBeGreaterThan(0);
  await kill();
  await start();
  // The old metadata was at the former end of each leg, which is now part of the data area. That
  // range must also read as zeros.
  await expectIo('d', 'read -P 5 18M 4M', 'read -P 0 5M 12M');
  await waitForSync('d');
  const [a, b] = ['a', 'b'].map((name) => readFileSync(name).subarray(0, sizeBytes));
  expect(oracle.findViolations(a ?? Buffer.alloc(0))).toEqual([]);
  expect(a?.equals(b ?? Buffer.alloc(0))).toBe(true);
});

it('grows a mirror that has only one leg left', async () => {
  setFileSizes(8, 'a', 'b');
  await start();
  await ok(`create d --mirror a b --size ${computeDataBytes(8)}`);
  await waitForSync('d');
  await ok('leg remove d a');
  setFileSizes(16, 'b');
  expect(await resize()).toMatchObject({ sizeBytes: computeDataBytes(16) });
  await expectIo('d', 'write -P 5 9M 1M', 'read -P 5 9M 1M');
});

it('zeroes new space that is not a hole, and refuses invalid resizes', async () => {
  setFileSizes(8, 'a', 'b');
  await start();
  await ok('create d --mirror a b --assume-clean');
  setFileSizes(16, 'a');
  writeFileSync('b', Buffer.alloc(8 * MIB, 0x77), { flag: 'a' });
  expect(await resize('--size', '12M')).toMatchObject({ sizeBytes: 12 * MIB });
  await waitForSync('d');
  await expectIo('d', 'read -P 0 8M 4M');
  const [a, b] = ['a', 'b'].map((name) => readFileSync(name).subarray(0, 12 * MIB));
  expect(a?.equals(b ?? Buffer.alloc(0))).toBe(true);
  await expectRefused(5, /cannot shrink /, 'resize d --size 8M');
  await expectRefused(2, /./, 'resize d --size 12.5');
  await ok('leg fail d b');
  await expectRefused(5, /leg .*\/b is failed/, 'resize d');
});

it('grows a linear device for new and existing clients, and refuses an unknown device', async () => {
  setFileSizes(8, 'a', 'n0', 'n1');
  await start();
  await ok('create d --linear a');
  const existingClient = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, 'd');
  setFileSizes(16, 'a');
  expect(await resize()).toMatchObject({ beforeBytes: 8 * MIB, sizeBytes: 16 * MIB });
  await expectIo('d', 'write -P 5 15M 1M');
  // NBD cannot announce the new size to an existing connection, but that connection can access the
  // new space.
  existingClient.send(encodeRequest({ type: COMMAND.READ, offset: 15 * MIB, length: 1 }));
  expect((await existingClient.readReply()).error).toBe(0);
  expect((await existingClient.read(1))[0]).toBe(5);
  existingClient.socket.destroy();

  await expectRefused(4, /./, 'resize nope');
});

it('grows the bitmap together with the mirror', async () => {
  await start();
  await ok('create d --mirror a b --size 4M --region-size 64K --assume-clean');
  expect(await resize('300M')).toMatchObject({ sizeBytes: 300 * MIB });
  await waitForSync('d');
  await restart();
  await ok('leg fail d b');
  await expectIo('d', 'write -P 5 299M 64k');
  await restart();
  const { sizeBytes, legs } = await status('d');
  expect(sizeBytes).toBe(300 * MIB);
  expect(legs.map(({ outOfSyncBytes }) => outOfSyncBytes)).toEqual([0, 64 * 1024]);
});

it('refuses a size that would need too many regions', async () => {
  // A mirror close to the limit has 50 million regions, and takes half a minute to start and stop.
  const sizeBytes = IS_LONG_RUN ? 3 * 2 ** 40 : 4 * MIB;
  await start();
  await ok(`create d --mirror a b --size ${sizeBytes} --region-size 64K --assume-clean`);
  await expectRefused(1, /its region size is too small .* create it again/, 'resize d 5T');
  expect((await status('d')).sizeBytes).toBe(sizeBytes);
});

it('keeps the old mirror, even across a crash, if the device record cannot be written', async () => {
  setFileSizes(4, 'a', 'b');
  await start();
  await ok('create d --mirror a b --assume-clean');
  setFileSizes(8, 'a', 'b');
  const blockingDir = await blockRecordWrites('d');
  await expectRefused(1, 'cannot write the device record of d: EISDIR', 'resize d');
  expect(await status('d')).toMatchObject({ state: 'in-sync', sizeBytes: 4 * MIB });
  rmdirSync(blockingDir);
  await ok('leg fail d a');
  await expectIo('d', 'write -P 5 0 1M');
  await kill();
  await start();
  const legs = [{ state: 'stale' }, { state: 'in-sync' }];
  expect(await status('d')).toMatchObject({ legs, sizeBytes: 4 * MIB });
  await expectIo('d', 'read -P 5 0 1M');
});

it('does not resync the other legs from a first leg that cannot read a block', async () => {
  setFileSizes(8, 'a', 'b');
  await start();
  const bad = await serveWithBadSector(path('a'), 9);
  await ok(`create d --mirror ${bad.uri} b --write-mostly b --size 4M --assume-clean`);
  await expectIo('d', 'write -P 1 0 4M');
  await ok('resync d --pause');
  bad.damage();
  await expectIo('d', 'read -P 1 0 64k');
  expect(await resize()).toMatchObject({ sizeBytes: computeDataBytes(8) });
  expect((await status('d')).legs[0]?.outOfSyncBytes).toBeGreaterThan(0);
  await ok('resync d');
  await waitForSync('d');
  await expectIo('d', 'read -P 1 0 4M');
});

it.each(['--mirror a b', '--linear a'])(
  'extends the leg files of a device that was created with %s',
  async (legs) => {
    await start();
    await ok(`create d ${legs} --size 4M`);
    await expectIo('d', 'write -P 1 0 4M');
    await resize('+4K');
    await waitForSync('d');
    await resize('9M');
    await restart();
    await expectIo('d', 'read -P 1 0 4M', 'read -P 0 4M 5M');
    expect(await ok('remove d')).toContain('To start it again');
  },
);
