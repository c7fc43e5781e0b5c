// Tests how `dmio resize` divides new space between a device and its snapshot store, and ends a wait for space.
import {
  createLinear,
  expectIo,
  expectPattern,
  MIB,
  ok,
  start,
  status,
  waitUntil,
  write,
} from '../support/daemon/in-process.ts';

beforeEach(() => start());

async function readSizes(): Promise<number[]> {
  const { sizeBytes, snapshots } = await status();
  return [sizeBytes ?? 0, snapshots?.storeBytes ?? 0].map((bytes) => Math.floor(bytes / MIB));
}

it.each([
  ['', [80, 15]],
  ['50M', [50, 10]],
  ['85M', [85, 10]],
  ['50M --snapshot-space 30M', [50, 30]],
])(
  'divides the new space of legs that it cannot extend, with the size "%s"',
  async (size, expected) => {
    const disks = [await createLinear('d1', 96 * MIB), await createLinear('d2', 96 * MIB)];
    await ok('create data --assume-clean --size 25M --snapshot-space 5M --mirror', ...disks);
    await write(7, 0, 2);
    await ok('snapshot create data@mon');
    await write(8, 0, 2);
    for (let run = 0; run < 2; run += 1) {
      await ok(`resize data ${size}`.trim());
      expect(await readSizes()).toEqual(expected);
    }
    await ok('snapshot rollback data@mon');
    await expectPattern(7, 0, 2);
  },
);

it('leaves a store on files alone, because it can grow later', async () => {
  await ok('create data --assume-clean --size 25M --snapshot-space 5M --mirror a.img b.img');
  await ok('resize data 100M');
  expect(await readSizes()).toEqual([100, 5]);
});

it('lets the writes to a full store wait until the cluster manager has enlarged it, even without a leg', async () => {
  const legs = [await createLinear('d1', 32 * MIB), await createLinear('d2', 32 * MIB)];
  const managed = '--epoch 1 --on-peer-loss wait-for-fence';
  const store = '--snapshot-space 4M --snapshot-limit 16M';
  await ok(`create data --assume-clean --size 8M ${managed} ${store} --mirror`, ...legs);
  await write(7, 0, 8);
  await ok('snapshot create data@mon');
  await ok('leg fail data 1');
  const burst = write(8, 0, 8);
  await waitUntil(async () => {
    const { snapshots } = await status();
    return snapshots?.count === 0 || snapshots?.usedBytes === snapshots?.capacityBytes;
  });
  expect((await status()).conditions.map(({ code }) => code)).not.toContain('snapshot-store-full');
  await ok('resize data --snapshot-space 16M');
  await burst;
  await ok('leg re-add data 1');
  await expectIo('data@mon', 'read -P 7 0 8M');
});
