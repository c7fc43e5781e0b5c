// Tests that a bad sector in the ranges which the daemon inspects costs a leg neither its place in the mirror
// nor a full resync. test/integration/slow-bad-sector.test.ts covers disks that report the error late.
import { locateChecksums } from '../../../core/mirror/format/layout.ts';
import {
  createSparseFile,
  expectIo,
  MIB,
  ok,
  path,
  readLegData,
  reAddLeg,
  start,
  status,
  waitForSync,
  waitUntil,
} from '../../support/daemon/in-process.ts';
import { serveWithBadSector } from '../../support/process/bad-sector.ts';

const LEG_BYTES = 5 * MIB;
const CHECKSUM_SECTOR =
  locateChecksums(LEG_BYTES / 512, { dataSectors: 8192, regionSectors: 128 })?.firstSector ?? NaN;

async function createMirror(badSector: number): ReturnType<typeof serveWithBadSector> {
  createSparseFile('a.img', LEG_BYTES);
  const disk = await serveWithBadSector(path('a.img'), badSector);
  await start();
  await ok(
    'create data --size 4M --region-size 64K --snapshot-space 0 --mirror',
    disk.uri,
    'b.img',
  );
  await expectIo('data', 'write -P 7 0 128k');
  return disk;
}

async function expectRepaired(disk: { isDamaged(): boolean }): Promise<void> {
  await waitUntil(() => !disk.isDamaged());
  await waitForSync();
  expect(readLegData('a.img', 4 * MIB).equals(readLegData('b.img', 4 * MIB))).toBe(true);
  expect((await status()).legs[0]?.errors.read).toBeGreaterThan(0);
}

it.each([
  ['data', 2],
  ['checksums', CHECKSUM_SECTOR],
])('starts a leg in sync whose first %s cannot be read, and repairs it', async (_, sector) => {
  const disk = await createMirror(sector);
  await ok('remove data');
  disk.damage();
  await ok('assemble', disk.uri, 'b.img');
  await expectRepaired(disk);
  expect(await ok('events data')).not.toContain('modified');
});

it('re-adds such a leg with a bitmap resync, even if it has missed a write to that sector', async () => {
  const disk = await createMirror(2);
  await ok('remove data');
  await ok('assemble', disk.uri, 'b.img');
  await ok('leg fail data', disk.uri);
  await expectIo('data', 'write -P 8 0 4k');
  disk.damage();
  expect((await reAddLeg(disk.uri)).outOfSyncBytes).toBe(2 * MIB);
  await expectRepaired(disk);
  expect((await status()).conditions).toMatchObject([{ code: 'leg-repaired' }]);
});
