// Legs of a set with the native log come, go, move and change their names while it serves.
import { copyFileSync, renameSync, rmdirSync, symlinkSync } from 'node:fs';
import {
  MIB,
  SIZE,
  path,
  start,
  stop,
  kill,
  ok,
  refused,
  inSync,
  status,
  states,
  readd,
  examine,
  until,
  write,
  expectByte,
  blank,
  expectEqualData,
  blockRecord,
  startMirror,
} from '../support/daemon/in-process.ts';

function native(sectors: number, region: string, ...legs: readonly string[]): string {
  const words = legs.map((leg) => `${path(leg)} 0`).join(' ');
  return `0 ${sectors} mirror native ${region} ${legs.length} ${words}`;
}

describe('reload', () => {
  it('of the same set goes on, also with a leg out', async () => {
    await startMirror();
    for (const isOut of [false, true]) {
      if (isOut) await ok('leg fail data b.img');
      await write(1, isOut ? 1 : 0, 1);
      await ok('reload data --table', (await ok('table data')).trim());
      expect(await ok('info data')).toContain('LIVE & INACTIVE');
      await ok('resume data');
      expect(await ok('info data')).not.toContain('INACTIVE');
      expect(await states()).toEqual(['a.img in-sync', `b.img ${isOut ? 'failed' : 'in-sync'}`]);
    }
    expect((await readd('b.img')).outOfSyncBytes).toBe(MIB);
    await inSync();
    await expectByte(1, 0, 2);
  });

  it('of anything else is refused with the way to go, and the set as it was', async () => {
    await startMirror();
    const sectors = SIZE / 512;
    const same = (await ok('table data')).trim();
    const way = /dmio leg, dmio resize or dmio resync, .* create it again/;
    for (const table of [
      `0 65536 ${same.slice(8)}`,
      native(sectors, '1 256', 'a.img', 'b.img'),
      native(sectors, '1 128', 'b.img', 'a.img'),
      native(sectors, '1 128', 'a.img', 'c.img'),
      native(sectors, '2 128 sync', 'a.img', 'b.img'),
      same.replace('native', 'core'),
      `0 ${sectors} linear ${path('a.img')} 0`,
    ]) {
      await refused(5, way, 'reload data --table', table);
    }
    await ok('create plain --table', `0 2048 zero`);
    const set = native(2048, '1 128', 'x.img', 'y.img');
    await refused(1, way, 'reload plain --table', set);
    // Legs come and go between the two steps.
    await ok('reload data --table', same);
    await ok('leg add data c.img --create');
    await inSync();
    await refused(5, way, 'resume data');
    expect(await status()).toMatchObject({ state: 'in-sync' });
    await ok('clear data');
    await write(1, 0, 1);
    await expectByte(1, 0, 1);
  });
});

describe('a leg that was moved', () => {
  it('is taken in again at its new path and copied where it lacks; a copy of one that is in is not', async () => {
    await startMirror();
    await write(1, 0, 4);
    await ok('leg fail data b.img');
    await write(2, 8, 1);
    renameSync('b.img', 'moved.img');
    await refused(4, /b\.img does not exist/, 'leg re-add data b.img');
    await refused(4, /data has no leg .*none\.img/, 'leg re-add data none.img');
    // By the record the next start would not find it there.
    const inTheWay = await blockRecord('data');
    await refused(1, 'cannot write the device record of data: EISDIR', 'leg re-add data moved.img');
    rmdirSync(inTheWay);
    expect(await readd('moved.img')).toMatchObject({ index: 1, outOfSyncBytes: MIB });
    await inSync();
    expect(await states()).toEqual(['a.img in-sync', 'moved.img in-sync']);
    expect(await ok('table data')).toContain(`${path('moved.img')} 0`);

    copyFileSync('moved.img', 'copy.img');
    symlinkSync('moved.img', 'link.img');
    const copy = /copy\.img is a copy of leg .*moved\.img, which is in-sync in data/;
    await refused(5, copy, 'leg re-add data copy.img');
    expect(await readd('link.img')).toMatchObject({ leg: path('moved.img'), state: 'in-sync' });

    // Found there at the next start, too.
    await kill();
    await start();
    expect(await states()).toEqual(['a.img in-sync', 'moved.img in-sync']);
    await expectByte(2, 8, 1);
    await inSync();
    await stop();
    expectEqualData('a.img', 'moved.img');
  });
});

describe('a record that is older than the legs', () => {
  it('is told of the leg that alone has all that was acknowledged, and asks for it', async () => {
    await startMirror();
    await write(1, 0, 1);
    copyFileSync('state/devices/data.json', 'backup');
    await ok('leg replace data a.img c.img --create');
    await until(async () => (await states()).join() === 'b.img in-sync,c.img in-sync');
    await ok('suspend data');
    copyFileSync('b.img', 'b.old');
    await ok('resume data');
    await ok('leg fail data b.img');
    await write(2, 0, 1);
    await kill();
    // As if b had gone without a word.
    renameSync('b.old', 'b.img');
    renameSync('backup', 'state/devices/data.json');
    await start();
    // What metadata names is opened when an operator names it, too.
    const { state, reason } = await status('data');
    expect([state, reason]).toEqual([
      'failed',
      expect.stringContaining(`dmio assemble ${path('b.img')} ${path('c.img')}`),
    ]);
    await ok('assemble b.img c.img');
    expect(await states()).toEqual(['b.img stale', 'c.img in-sync']);
    await expectByte(2, 0, 1);
  });
});

describe('legs that are devices of the daemon', () => {
  it('carry the metadata, come back, and are assembled in any order', async () => {
    await start();
    for (const name of ['x', 'y']) {
      blank(name, SIZE + MIB);
      await ok('create', name, '--table', `0 ${(SIZE + MIB) / 512} linear ${path(name)} 0`);
    }
    const sizes = ['--size', '16M', '--region-size', '64K', '--log', 'native'];
    await ok('create data --mirror dm:x dm:y', ...sizes, '--assume-clean');
    await write(1, 0, 2);
    await ok('leg fail data dm:y');
    await write(2, 8, 1);
    expect((await readd('dm:y')).outOfSyncBytes).toBeLessThan(SIZE / 2);
    await inSync();
    // Its metadata is behind the data, on the file below.
    expect((await examine('x')).superblock).toMatchObject({
      set: { name: 'data' },
      dataBytes: SIZE,
    });
    await kill();
    await start();
    expect(await states()).toEqual(['dm:x in-sync', 'dm:y in-sync']);
    await expectByte(2, 8, 1);
    await ok('remove data');
    expectEqualData('x', 'y');
    await refused(4, /dm:none: device none does not exist/, 'assemble dm:x dm:none');
    await ok('assemble dm:y dm:x');
    await refused(5, /device x is in use as a leg of data/, 'remove x');
    await expectByte(1, 0, 2);
    await ok('remove data');
    await ok('remove x');
  });
});
