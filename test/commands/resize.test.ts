// Online grow: the legs become longer, then the device, under clients that see neither an error nor a wrong byte.
import { readFileSync, truncateSync, writeFileSync } from 'node:fs';

import { bytesOfSectors, sectorsFloor } from '../../core/base/units.ts';
import type { ResizeReport } from '../../core/control/status.ts';
import { nativeDataSectors } from '../../core/mirror/format/layout.ts';
import { Prng } from '../../core/base/prng.ts';
import { COMMAND } from '../../core/nbd/proto.ts';
import { request } from '../support/nbd/messages.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { TagBook, TaggedWriter } from '../support/nbd/tagged-writer.ts';
import {
  MIB,
  log,
  path,
  start,
  kill,
  dmio,
  ok,
  refused,
  inSync,
  status,
  io,
  restart,
} from '../support/daemon/in-process.ts';

function long(mib: number, ...names: readonly string[]): void {
  for (const name of names) {
    writeFileSync(name, '', { flag: 'a' });
    truncateSync(name, mib * MIB);
  }
}

async function resize(...args: readonly string[]): Promise<ResizeReport> {
  return JSON.parse(await ok('resize d', ...args, '--json')) as ResizeReport;
}

/** Bytes of a device on legs so long, with this log. */
function heldBy(mib: number, kind: string): number {
  const sectors = sectorsFloor(mib * MIB);
  return kind === 'native' ? bytesOfSectors(nativeDataSectors(sectors, 1024)) : mib * MIB;
}

it.each(['core', 'native', 'native --metadata external:.', 'disk=log'])(
  'a mirror with the %s log grows with its files under traffic, and stays so over a kill',
  async (kind) => {
    long(4, 'a', 'b');
    await start();
    await ok(`create d --mirror a b --size ${heldBy(4, kind)} --log ${kind}`);
    await inSync('d');
    const book = new TagBook(3 * MIB);
    const client = await TaggedWriter.start(path('nbd.sock'), 'd', book, new Prng(3));
    for (const mib of [8, 12, 24]) {
      long(mib, 'a', 'b');
      const sizeBytes = heldBy(mib, kind);
      expect(await resize()).toMatchObject({ sizeBytes, attached: [], warnings: [] });
      // Holes on both legs: nothing is to be copied, and what looks whether they are alike ends soon.
      if (kind === 'core') expect((await status('d')).state).toBe('in-sync');
      await inSync('d');
      expect((await status('d')).sizeBytes).toBe(sizeBytes);
    }
    const sizeBytes = heldBy(24, kind);
    expect(await resize()).toMatchObject({ beforeBytes: sizeBytes, sizeBytes });
    await io('d', 'write -P 5 18M 4M', 'flush');
    await client.stop();
    expect(client.errors).toEqual(new Map());
    await kill();
    await start();
    // Where the metadata of shorter legs was there are zeros, too.
    await io('d', 'read -P 5 18M 4M', 'read -P 0 5M 12M');
    await inSync('d');
    const [a, b] = ['a', 'b'].map((name) => readFileSync(name).subarray(0, sizeBytes));
    expect(a?.equals(b ?? Buffer.alloc(0))).toBe(true);
  },
);

it.each(['core', 'native'])(
  'a mirror with the %s log that is down to one leg grows',
  async (kind) => {
    long(8, 'a', 'b');
    await start();
    await ok('create d --mirror a b --size', String(heldBy(8, kind)), '--log', kind);
    await inSync('d');
    await ok('leg remove d a');
    long(16, 'b');
    expect(await resize()).toMatchObject({ sizeBytes: heldBy(16, kind) });
    await io('d', 'write -P 5 9M 1M', 'read -P 5 9M 1M');
  },
);

it('what is new of a leg and is no hole is copied from the first', async () => {
  long(8, 'a', 'b');
  await start();
  await ok('create d --mirror a b --log core --assume-clean');
  long(16, 'a');
  writeFileSync('b', Buffer.alloc(8 * MIB, 0x77), { flag: 'a' });
  expect(await resize('--size', '12M')).toMatchObject({ sizeBytes: 12 * MIB });
  await inSync('d');
  await io('d', 'read -P 0 8M 4M');
  const [a, b] = ['a', 'b'].map((name) => readFileSync(name).subarray(0, 12 * MIB));
  expect(a?.equals(b ?? Buffer.alloc(0))).toBe(true);
  await refused(5, /cannot shrink /, 'resize d --size 8M');
  await refused(
    1,
    /cannot resize d to 17 MiB: its legs are too small\. To enlarge the leg files, run: truncate /,
    'resize d --size 17M',
  );
  await refused(2, /./, 'resize d --size 12.5');
  await ok('leg fail d b');
  await refused(5, /leg .*\/b is failed/, 'resize d');
});

it('a linear device grows, clients that come later see it; what cannot says why', async () => {
  long(8, 'a', 'n0', 'n1');
  await start();
  await ok('create d --table', `0 ${(8 * MIB) / 512} linear ${path('a')} 0`);
  const early = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, 'd');
  long(16, 'a');
  expect(await resize()).toMatchObject({ beforeBytes: 8 * MIB, sizeBytes: 16 * MIB });
  await io('d', 'write -P 5 15M 1M');
  // The connection goes on; what it was told of the size NBD cannot take back.
  early.send(request({ type: COMMAND.READ, offset: 15 * MIB, length: 1 }));
  expect([(await early.readReply()).error, (await early.read(1))[0]]).toEqual([0, 5]);
  early.socket.destroy();

  await ok('create z --table', '0 2048 zero');
  await refused(1, 'single linear or mirror target', 'resize z');
  await refused(4, /./, 'resize nope');
});

it('who makes a device longer than the config file says is told so, and at the next start it is', async () => {
  long(20, 'a', 'b');
  await start('[device.d]\nmirror = ["a", "b"]\nsize = "8MiB"\n');
  await inSync('d');
  const words = `the config file specifies size = ${8 * MIB}, but the device has size = ${16 * MIB}. `;
  const warnings = [expect.stringContaining(words)];
  expect(await resize('--size', '16M')).toMatchObject({ sizeBytes: 16 * MIB, warnings });
  await inSync('d');
  await restart();
  expect(await status('d')).toMatchObject({ state: 'in-sync', sizeBytes: 16 * MIB });
  expect(log.lines).toContain(words);
});

it('a mirror whose regions would be too many says by what table it grows, and does', async () => {
  await start();
  await ok('create d --mirror a b --size 3T --region-size 64K --log core --assume-clean');
  long(5 * 2 ** 20, 'a', 'b');
  const { code, stderr } = await dmio('resize d');
  const way =
    /^dmio: cannot resize d: its region size is too small .*: dmio reload d --table '(.*)' && /;
  const larger = way.exec(stderr)?.[1] ?? stderr;
  expect([code, larger]).toEqual([1, expect.stringMatching(/^0 10737418240 mirror core /)]);
  await ok('reload d --table', larger);
});
