// Online grow: the legs become longer, then the device, under clients that see neither an error nor a wrong byte.
import { readFileSync, truncateSync, writeFileSync } from 'node:fs';

import { sectorsToBytes, sectorsFloor } from '../../core/base/units.ts';
import type { ResizeReport } from '../../core/control/status.ts';
import { computeDataSectors } from '../../core/mirror/format/layout.ts';
import { Prng } from '../../core/base/prng.ts';
import { COMMAND } from '../../core/nbd/proto.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { WriteOracle, TaggedWriter } from '../support/nbd/tagged-writer.ts';
import {
  MIB,
  log,
  path,
  start,
  kill,
  dmio,
  ok,
  expectRefused,
  waitForSync,
  status,
  expectIo,
  restart,
} from '../support/daemon/in-process.ts';

function setFileSizes(mib: number, ...names: readonly string[]): void {
  for (const name of names) {
    writeFileSync(name, '', { flag: 'a' });
    truncateSync(name, mib * MIB);
  }
}

async function resize(...args: readonly string[]): Promise<ResizeReport> {
  return JSON.parse(await ok('resize d', ...args, '--json')) as ResizeReport;
}

/** Bytes of a device on legs so long, with this log. */
function computeDataBytes(mib: number, logType: string): number {
  const sectors = sectorsFloor(mib * MIB);
  return logType === 'native' ? sectorsToBytes(computeDataSectors(sectors, 1024)) : mib * MIB;
}

it.each(['core', 'native', 'native --metadata external:.', 'disk=log'])(
  'a mirror with the %s log grows with its files under traffic, and stays so over a kill',
  async (logType) => {
    setFileSizes(4, 'a', 'b');
    await start();
    await ok(`create d --mirror a b --size ${computeDataBytes(4, logType)} --log ${logType}`);
    await waitForSync('d');
    const tags = new WriteOracle(3 * MIB);
    const client = await TaggedWriter.start(path('nbd.sock'), 'd', tags, new Prng(3));
    for (const mib of [8, 12, 24]) {
      setFileSizes(mib, 'a', 'b');
      const sizeBytes = computeDataBytes(mib, logType);
      expect(await resize()).toMatchObject({ sizeBytes, attached: [], warnings: [] });
      // Holes on both legs: nothing is to be copied, and what looks whether they are alike ends soon.
      if (logType === 'core') expect((await status('d')).state).toBe('in-sync');
      await waitForSync('d');
      expect((await status('d')).sizeBytes).toBe(sizeBytes);
    }
    const sizeBytes = computeDataBytes(24, logType);
    expect(await resize()).toMatchObject({ beforeBytes: sizeBytes, sizeBytes });
    await expectIo('d', 'write -P 5 18M 4M', 'flush');
    await client.stop();
    expect(client.errors).toEqual(new Map());
    await kill();
    await start();
    // Where the metadata of shorter legs was there are zeros, too.
    await expectIo('d', 'read -P 5 18M 4M', 'read -P 0 5M 12M');
    await waitForSync('d');
    const [a, b] = ['a', 'b'].map((name) => readFileSync(name).subarray(0, sizeBytes));
    expect(a?.equals(b ?? Buffer.alloc(0))).toBe(true);
  },
);

it.each(['core', 'native'])(
  'a mirror with the %s log that is down to one leg grows',
  async (logType) => {
    setFileSizes(8, 'a', 'b');
    await start();
    await ok(
      'create d --mirror a b --size',
      String(computeDataBytes(8, logType)),
      '--log',
      logType,
    );
    await waitForSync('d');
    await ok('leg remove d a');
    setFileSizes(16, 'b');
    expect(await resize()).toMatchObject({ sizeBytes: computeDataBytes(16, logType) });
    await expectIo('d', 'write -P 5 9M 1M', 'read -P 5 9M 1M');
  },
);

it('what is new of a leg and is no hole is copied from the first', async () => {
  setFileSizes(8, 'a', 'b');
  await start();
  await ok('create d --mirror a b --log core --assume-clean');
  setFileSizes(16, 'a');
  writeFileSync('b', Buffer.alloc(8 * MIB, 0x77), { flag: 'a' });
  expect(await resize('--size', '12M')).toMatchObject({ sizeBytes: 12 * MIB });
  await waitForSync('d');
  await expectIo('d', 'read -P 0 8M 4M');
  const [a, b] = ['a', 'b'].map((name) => readFileSync(name).subarray(0, 12 * MIB));
  expect(a?.equals(b ?? Buffer.alloc(0))).toBe(true);
  await expectRefused(5, /cannot shrink /, 'resize d --size 8M');
  await expectRefused(
    1,
    /cannot resize d to 17 MiB: its legs are too small\. To enlarge the leg files, run: truncate /,
    'resize d --size 17M',
  );
  await expectRefused(2, /./, 'resize d --size 12.5');
  await ok('leg fail d b');
  await expectRefused(5, /leg .*\/b is failed/, 'resize d');
});

it('a linear device grows, clients that come later see it; what cannot says why', async () => {
  setFileSizes(8, 'a', 'n0', 'n1');
  await start();
  await ok('create d --table', `0 ${(8 * MIB) / 512} linear ${path('a')} 0`);
  const existingClient = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, 'd');
  setFileSizes(16, 'a');
  expect(await resize()).toMatchObject({ beforeBytes: 8 * MIB, sizeBytes: 16 * MIB });
  await expectIo('d', 'write -P 5 15M 1M');
  // The connection goes on; what it was told of the size NBD cannot take back.
  existingClient.send(encodeRequest({ type: COMMAND.READ, offset: 15 * MIB, length: 1 }));
  expect([(await existingClient.readReply()).error, (await existingClient.read(1))[0]]).toEqual([
    0, 5,
  ]);
  existingClient.socket.destroy();

  await ok('create z --table', '0 2048 zero');
  await expectRefused(1, 'single linear or mirror target', 'resize z');
  await expectRefused(4, /./, 'resize nope');
});

it('who makes a device longer than the config file says is told so, and at the next start it is', async () => {
  setFileSizes(20, 'a', 'b');
  await start('[device.d]\nmirror = ["a", "b"]\nsize = "8MiB"\n');
  await waitForSync('d');
  const message = `the config file specifies size = ${8 * MIB}, but the device has size = ${16 * MIB}. `;
  const warnings = [expect.stringContaining(message)];
  expect(await resize('--size', '16M')).toMatchObject({ sizeBytes: 16 * MIB, warnings });
  await waitForSync('d');
  await restart();
  expect(await status('d')).toMatchObject({ state: 'in-sync', sizeBytes: 16 * MIB });
  expect(log.lines).toContain(message);
});

it('a mirror whose regions would be too many says by what table it grows, and does', async () => {
  await start();
  await ok('create d --mirror a b --size 3T --region-size 64K --log core --assume-clean');
  setFileSizes(5 * 2 ** 20, 'a', 'b');
  const { code, stderr } = await dmio('resize d');
  const hint =
    /^dmio: cannot resize d: its region size is too small .*: dmio reload d --table '(.*)' && /;
  const largerTable = hint.exec(stderr)?.[1] ?? stderr;
  expect([code, largerTable]).toEqual([1, expect.stringMatching(/^0 10737418240 mirror core /)]);
  await ok('reload d --table', largerTable);
});
