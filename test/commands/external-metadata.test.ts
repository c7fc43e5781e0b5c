// `--metadata external:DIR`: legs keep their whole size and carry nothing. What the mirror remembers is in its set file
// in DIR.
import {
  existsSync,
  mkdirSync,
  readdirSync,
  renameSync,
  rmSync,
  statSync,
  writeFileSync,
} from 'node:fs';
import { join } from 'node:path';

import {
  MIB,
  SIZE,
  path,
  start,
  stop,
  kill,
  serve,
  ok,
  refused,
  create,
  inSync,
  status,
  states,
  readd,
  examine,
  write,
  expectByte,
  expectEqualData,
  startMirror,
} from '../support/daemon/in-process.ts';

const META = ['--metadata', 'external:meta'];

beforeEach(() => {
  mkdirSync('meta');
});

function setFile(): string {
  const files = readdirSync('meta');
  expect(files).toHaveLength(1);
  return join('meta', files[0] ?? '');
}

it('takes all of its legs, says so in its table, and compares what was being written when it was killed', async () => {
  await startMirror(...META);
  const line = `0 32768 mirror native 2 128 external:${path('meta')} 2 `;
  expect(await ok('table data')).toContain(line);
  expect([statSync('a.img').size, (await status()).sizeBytes]).toEqual([SIZE, SIZE]);
  await write(9, 15, 1);
  await kill();
  const { map } = await examine(setFile());
  expect(map?.dirty).toBeGreaterThan(0);
  expect(map?.dirty).toBeLessThan(64);
  await start();
  await inSync();
  await expectByte(9, 15, 1);
  await ok('remove data');
  expectEqualData('a.img', 'b.img');
  await refused(1, /no dmiod superblock/, 'examine a.img');
});

describe('a host that does not have it on record', () => {
  async function removed(): Promise<void> {
    await startMirror(...META);
    await write(1, 0, 4);
    await ok('leg fail data b.img');
    await write(2, 1, 1);
    await ok('remove data');
  }

  it('assembles it in any order of legs, and believes none that is stale', async () => {
    await removed();
    await refused(4, /no in-sync leg is available/, 'assemble b.img', ...META);
    expect(await ok('assemble b.img a.img', ...META)).toContain('b.img is stale');
    await expectByte(2, 1, 1);
    expect((await readd('b.img')).outOfSyncBytes).toBe(MIB);
  });

  it('believes no leg that holds nothing any more, nor one that it does not know', async () => {
    await removed();
    writeFileSync('x.img', Buffer.alloc(SIZE, 1));
    await refused(1, /no mirror state file for .*x\.img/, 'assemble x.img', ...META);
    await refused(
      5,
      /x\.img does not belong to mirror data\. .*--force/,
      'assemble a.img x.img',
      ...META,
    );
    expect(await ok('assemble a.img x.img --force', ...META)).toContain('x.img was skipped');
    await ok('remove data');
    renameSync('a.img', 'away');
    writeFileSync('a.img', Buffer.alloc(SIZE));
    await refused(4, /a\.img was in-sync and is now empty/, 'assemble a.img b.img', ...META);
  });

  it('makes no new mirror of its legs without --force, and forgets the old one then', async () => {
    await removed();
    const make = 'create data --mirror a.img b.img --size 16M';
    await refused(5, /belongs to mirror data, according to .*run: dmio assemble/, make, ...META);
    await ok(make, ...META, '--force');
    await inSync();
    await ok('remove data');
    setFile();
  });

  it('serves it again and again without a state directory', async () => {
    const line = `--mirror a.img b.img --create --size 16M --name data --metadata external:meta`;
    await serve(line);
    await inSync();
    await write(5, 0, 1);
    await stop();
    rmSync('b.img');
    await serve(line);
    await inSync();
    await expectByte(5, 0, 1);
    await stop();
    expectEqualData('a.img', 'b.img');
    setFile();
  });
});

it('refuses in one line what cannot be, with nothing changed', async () => {
  await start();
  const make = 'create x --mirror a.img b.img --size 16M --log';
  const native = `${make} native --metadata`;
  await refused(2, /requires the native log/, `${make} core`, ...META);
  await refused(2, /expected internal or external:DIR/, `${native} external:`);
  await refused(2, /expected internal or external:DIR/, `${native} extern:/x`);
  writeFileSync('file', 'x');
  await refused(2, /file: not an existing directory/, `${native} external:file`);
  await refused(2, /where: not an existing directory/, `${native} external:no/where`);
  expect([existsSync('a.img'), existsSync('no'), readdirSync('meta')]).toEqual([false, false, []]);
  // A mirror that could not be made leaves no file there.
  writeFileSync('short', Buffer.alloc(MIB));
  await refused(1, /too small/, 'create x --mirror short b.img --size 16M', ...META);
  expect(readdirSync('meta')).toEqual([]);
  await create(...META);
  await stop();
  const file = setFile();
  renameSync(file, 'away');
  await start();
  expect(await status()).toMatchObject({ state: 'failed' });
  renameSync('away', file);
  await ok('resume data');
  expect(await states()).toEqual(['a.img in-sync', 'b.img in-sync']);
});
