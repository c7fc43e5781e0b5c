// Tests that `dmio create --preallocate` keeps the leg files of a mirror fully allocated.
import { existsSync, statSync, truncateSync } from 'node:fs';

import {
  expectPattern,
  expectRefused,
  MIB,
  ok,
  path,
  start,
  waitForSync,
  write,
} from '../support/daemon/in-process.ts';

const getAllocatedBytes = (file: string): number => statSync(path(file)).blocks * 512;

it('also preallocates a new leg and the space that a resize adds', async () => {
  await start();
  await ok('create data --size 8M --preallocate --mirror a.img b.img');
  await write(7, 0, 1);
  await ok('leg add data c.img --create');
  await waitForSync();
  expect(getAllocatedBytes('c.img')).toBeGreaterThanOrEqual(8 * MIB);
  const legs = ['a.img', 'b.img', 'c.img'];
  for (const leg of legs) truncateSync(path(leg), 17 * MIB);
  await ok('resize data --size 16M');
  await waitForSync();
  for (const leg of legs) expect(getAllocatedBytes(leg)).toBeGreaterThanOrEqual(16 * MIB);
  await expectPattern(7, 0, 1);
});

it('refuses a size that the filesystem cannot hold, and leaves no leg files behind', async () => {
  await start();
  await expectRefused(1, 'ENOSPC', 'create data --size 15T --preallocate --mirror a.img b.img');
  expect(['a.img', 'b.img'].filter((leg) => existsSync(path(leg)))).toEqual([]);
});

it('leaves the leg files unchanged if a resize does not fit', async () => {
  await start();
  await ok('create data --size 8M --region-size 8M --preallocate --mirror a.img b.img');
  const { size } = statSync('a.img');
  await expectRefused(1, 'ENOSPC', 'resize data 4T');
  await expectRefused(1, 'ENOSPC', 'resize data 4T --snapshot-space 1G');
  expect(statSync('a.img').size).toBe(size);
  await ok('resize data +4M');
  expect(getAllocatedBytes('a.img')).toBeGreaterThanOrEqual(12 * MIB);
  await expectRefused(1, 'without --preallocate', 'set data --no-preallocate');
});
