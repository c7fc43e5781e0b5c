// Tests that a mirror of remote legs knows its holes. The legs are sparse files that the same daemon
// exports, as on a Kubernetes node.
import { statSync } from 'node:fs';

import { call } from '../../../cli/client/connection.ts';
import type { ReplicationReport } from '../../../core/control/transfers.ts';
import {
  MIB,
  createSparseFile,
  expectIo,
  ok,
  overwrite,
  path,
  start,
  waitForSync,
  write,
} from '../../support/daemon/in-process.ts';
import { uri } from '../../support/daemon/receive.ts';
import { runAsync } from '../../support/process/run.ts';

const LEG_BYTES = 512 * MIB;
const KIB = 1024;

async function exportLeg(name: string): Promise<string> {
  createSparseFile(`${name}.img`, LEG_BYTES);
  await ok(`create ${name} --linear ${name}.img`);
  return uri(name);
}

async function createMirror(name: string, legs: readonly string[]): Promise<void> {
  const uris = await Promise.all(legs.map(exportLeg));
  await ok(`create ${name} --size 128M --snapshot-space 128M --assume-clean --mirror`, ...uris);
}

/** Returns the ranges that nbdinfo reports as data, as offset and length in KiB. */
async function mapData(name: string): Promise<number[][]> {
  const { stdout, stderr } = await runAsync(path('.'), 'nbdinfo', '--map', '--json', uri(name));
  expect(stderr).toBe('');
  const extents = JSON.parse(stdout) as { offset: number; length: number; type: number }[];
  return extents.filter(({ type }) => type === 0).map((e) => [e.offset / KIB, e.length / KIB]);
}

const getAllocatedMib = (leg: string): number => (statSync(path(`${leg}.img`)).blocks * 512) / MIB;

it.each(['node', 'auto'])(
  'reports the holes of a mirror and its snapshot (%s engine)',
  async (engine) => {
    await start(`engine = "${engine}"\n`);
    await createMirror('data', ['a', 'b']);
    // These are more extents than one reply of a leg's server describes.
    const written = Array.from({ length: 100 }, (_, i) => [i * 1024, 64]);
    await expectIo('data', ...written.map(([offset]) => `write -P 1 ${offset}k 64k`));
    await ok('snapshot create data@mon');
    expect(
      (await runAsync(path('.'), 'qemu-io', '-f', 'raw', '-c', 'write -z -u 0 64k', uri('data')))
        .code,
    ).toBe(0);
    await write(2, 120, 1);
    expect(await mapData('data@mon')).toEqual(written);
    expect((await mapData('data')).slice(-2)).toEqual([written.at(-1), [120 * KIB, KIB]]);
  },
);

it('reports data where only one leg has a hole', async () => {
  await start();
  await createMirror('data', ['a', 'b']);
  overwrite('a.img', MIB, 'x'.repeat(64 * KIB));
  overwrite('b.img', 2 * MIB, 'x'.repeat(64 * KIB));
  expect(await mapData('data')).toEqual([
    [KIB, 64],
    [2 * KIB, 64],
  ]);
});

it('transfers only the data to an added leg and to a new replica', async () => {
  await start();
  await createMirror('data', ['a']);
  await write(1, 64, 2);
  await ok('snapshot create data@mon');
  await ok('leg add data', await exportLeg('b'));
  await waitForSync();
  expect(getAllocatedMib('b')).toBeLessThan(4);

  await createMirror('copy', ['c', 'd']);
  const before = await countLegBytes('c');
  const report = JSON.parse(
    await ok(`replicate ${uri('data@mon')} copy --json`),
  ) as ReplicationReport;
  expect(report).toMatchObject({ readBytes: 2 * MIB, zeroedBytes: 0 });
  expect((await countLegBytes('c')) - before).toBeLessThan(8 * MIB);
  expect(getAllocatedMib('c')).toBeLessThan(4);
  await expectIo('copy', 'read -P 0 0 1M', 'read -P 1 64M 2M');
});

/** Returns the bytes that have been read from and written to the export of a leg. */
async function countLegBytes(leg: string): Promise<number> {
  const { devices } = await call(path('control.sock'), 'stats', { name: leg });
  return devices.reduce((sum, { io }) => sum + io.read.bytes + io.write.bytes, 0);
}
