// Tests creating and assembling mirrors, which keep a superblock and a write-intent bitmap at the end
// of each leg. To assemble a mirror is to start it from that metadata. `dmio create` and `dmio
// assemble` must refuse to proceed if data would be lost.
//
// In a split brain, two legs have run separately, so each may have writes that the other lacks.
import {
  copyFileSync,
  existsSync,
  mkdirSync,
  readFileSync,
  readdirSync,
  renameSync,
  rmSync,
  statSync,
  truncateSync,
  writeFileSync,
} from 'node:fs';

import type { AssembleReport, LegReport } from '../../../core/control/status.ts';
import {
  MIB,
  DEVICE_BYTES,
  createSparseFile,
  dmio,
  examine,
  expectPattern,
  expectEqualData,
  waitForSync,
  kill,
  ok,
  path,
  reAddLeg,
  expectRefused,
  exportUri,
  start,
  legStates,
  status,
  stop,
  write,
  startMirror,
  createLinear,
} from '../../support/daemon/in-process.ts';
import { expectError } from '../../support/daemon/command-error.ts';

describe('dmio assemble', () => {
  it('starts a mirror from its legs in any order, under its own name or a new one', async () => {
    await startMirror();
    await write(7, 0, 1);
    await expectRefused(5, /a\.img is already in use by this daemon/, 'assemble a.img b.img');
    await ok('remove data');
    const report = JSON.parse(await ok('assemble b.img a.img --json')) as AssembleReport;
    expect(report).toMatchObject({
      name: 'data',
      sizeBytes: DEVICE_BYTES,
      state: 'in-sync',
      leftOut: [],
    });
    await expectPattern(7, 0, 1);
    await ok('remove data');
    await ok('create data --mirror c.img d.img --size 1M');
    await expectRefused(5, /device data already exists\. .*--name NAME/, 'assemble a.img b.img');
    expect(await ok('assemble a.img b.img --name other')).toMatch(/^other {2}16 MiB {2}in-sync/);
    await ok('remove other');
    await expectRefused(2, /name/, 'assemble a.img --name a/b');
  });

  it('finds the paths of legs that were not specified, even if the paths are long', async () => {
    await start();
    const dir = 'a-directory-whose-name-is-longer-than-a-path-hint';
    mkdirSync(dir);
    const legs = ['first', 'second', 'third'].map((name) => path(`${dir}/${name}`));
    await ok('create data --mirror', ...legs, '--size', '1MiB');
    await ok('remove data');
    await ok('assemble --degraded', legs[0] ?? '');
    expect((await status()).legs.map(({ leg }) => leg)).toEqual(legs);
    // Only the first leg was specified, so the paths of the other legs come from its metadata,
    // which is untrusted. The daemon does not use those legs until the operator confirms each path
    // with `dmio leg re-add`.
    for (const leg of legs.slice(1)) await ok('leg re-add data', leg);
    await waitForSync();
    expect(readdirSync(dir)).toEqual(['first', 'second', 'third']);
  });

  it('does not create a leg file if the path of the missing leg is unknown', async () => {
    await startMirror();
    await ok('remove data');
    renameSync('b.img', 'elsewhere.img');
    renameSync('a.img', 'b.img');
    await ok('assemble b.img --degraded');
    const hint = /the path of this leg is unknown\. To re-add it, run: dmio leg re-add data PATH/;
    expect(await ok('status data')).toContain('dmio leg re-add data PATH');
    await expectRefused(4, hint, 'leg re-add data 1 --create');
    await ok('leg re-add data elsewhere.img');
    await waitForSync();
    expect(await legStates()).toEqual(['b.img in-sync', 'elsewhere.img in-sync']);
  });

  it('refuses a split brain, duplicate legs, legs of different mirrors and blank legs', async () => {
    await startMirror();
    await write(1, 0, 1);
    await ok('leg fail data b.img');
    await write(2, 0, 1);
    await ok('leg re-add data b.img');
    await waitForSync();
    await ok('remove data');

    await ok('assemble a.img --degraded');
    await write(3, 0, 1);
    await ok('remove data');
    // The superblock on b.img does not show that a.img has run alone, so b.img also starts alone,
    // as it would with md. After the next write, each leg has data that the other leg lacks.
    await ok('assemble b.img --degraded');
    await write(4, 0, 1);
    await ok('remove data');
    const splitBrain =
      /split brain: .*a\.img \(generation \d+, .*\) and .*b\.img .*Assemble only the legs/;
    await expectRefused(5, splitBrain, 'assemble a.img b.img');
    const refusal = { code: 'split-brain', legs: [path('a.img'), path('b.img')] } as const;
    await expectError({ code: 'would-lose-data', refusal }, 'assemble a.img b.img --force');

    // To resolve the split brain, assemble one leg and fully resync the other.
    await ok('assemble a.img --degraded');
    await expectPattern(3, 0, 1);
    // Assembling b.img under another name would run the same mirror twice.
    const running = /already running as device data\. .*dmio leg re-add data/;
    await expectRefused(5, running, 'assemble b.img --name old');
    await expectRefused(
      5,
      /b\.img was assembled separately .*use --force/,
      'leg re-add data b.img',
    );
    const index = String((await status()).legs.find(({ state }) => state !== 'in-sync')?.index);
    const readded = JSON.parse(
      await ok('leg re-add data', index, '--force', '--json'),
    ) as LegReport;
    expect(readded.outOfSyncBytes).toBe(DEVICE_BYTES);
    await waitForSync();
    await ok('remove data');
    expectEqualData('a.img', 'b.img');

    await ok('assemble a.img b.img');
    await ok('leg fail data b.img');
    await write(5, 0, 1);
    await ok('remove data');
    await ok('assemble a.img b.img');
    await ok('remove data');
    copyFileSync('a.img', 'twin.img');
    await expectRefused(
      1,
      /have the same leg UUID .* copy of the other/,
      'assemble a.img twin.img',
    );
    await ok('create else --mirror c.img d.img --size 1M');
    await ok('remove else');
    await expectRefused(1, /belong to different mirrors/, 'assemble a.img c.img');
    createSparseFile('blank.img', MIB);
    await expectRefused(
      1,
      /no leg has a valid superblock .*blank\.img: no dmiod superblock/,
      'assemble blank.img',
    );
    await expectRefused(
      5,
      /blank\.img: no dmiod superblock\. To assemble without it, use --force/,
      'assemble a.img blank.img',
    );
    await expectRefused(4, /no\.img does not exist/, 'assemble no.img');
    expect(await ok('assemble a.img blank.img --force')).toContain('blank.img was skipped');
  });
});

it('refuses to assemble a stale leg alone, and suggests how to recover its data', async () => {
  await startMirror();
  await ok('leg fail data b.img');
  await write(1, 0, 1);
  await ok('remove data');
  const hint =
    'from the data on the remaining leg with: dmio create NAME --mirror LEG NEW --from LEG --force';
  await expectRefused(5, hint, 'assemble b.img');
  await ok('create rest --mirror b.img new.img --from b.img --force');
  await waitForSync('rest');
});

it('assemble --force skips a damaged leg, but not a path that does not exist', async () => {
  await startMirror();
  await write(1, 0, 1);
  await ok('remove data');
  truncateSync('b.img', 1_000_001);
  const legs = ['assemble', 'a.img', 'b.img'];
  await expectRefused(
    1,
    /b\.img has a size of 1000001 bytes, .* of 512\. To assemble without it, use --force$/m,
    ...legs,
  );
  await expectRefused(4, /no\.img does not exist$/m, ...legs, 'no.img', '--force');
  await expectRefused(4, /no usable leg was found: .*1000001 bytes/, 'assemble b.img --force');
  writeFileSync('c.img', '');
  const output = await ok(...legs, 'c.img', '--force');
  expect(output).toMatch(/b\.img is missing: .*has a size of 1000001 bytes/);
  expect(output).toContain('c.img was skipped');
  await expectPattern(1, 0, 1);
});

describe('when legs appear at the paths of other legs, as after disks are renumbered', () => {
  it('starts each mirror from its remaining leg', async () => {
    await startMirror();
    await ok('create else --mirror c.img d.img --size 1M');
    await write(1, 0, 1);
    await stop();
    rmSync('b.img');
    renameSync('c.img', 'b.img');
    renameSync('d.img', 'c.img');
    await start();
    expect(await legStates()).toEqual(['a.img in-sync', 'b.img missing']);
    expect((await status()).legs[1]?.reason).toMatch(/^not used: belongs to mirror else \(UUID /);
    await expectPattern(1, 0, 1);
    expect((await status('else')).legs.map(({ state }) => state)).toEqual(['missing', 'in-sync']);
  });
});

describe('dmio create', () => {
  it('creates leg files with space for the metadata, and enlarges existing files', async () => {
    await startMirror();
    expect(await status()).toMatchObject({ state: 'in-sync', sizeBytes: DEVICE_BYTES });
    const bytes = statSync('a.img').size;
    expect(bytes).toBeGreaterThan(DEVICE_BYTES);
    expect(bytes).toBeLessThan(DEVICE_BYTES + MIB);
    await ok('leg add data c.img --create');
    await waitForSync();
    expect(statSync('c.img').size).toBe(bytes);
    createSparseFile('d.img', 4 * MIB);
    createSparseFile('e.img', 5 * MIB);
    await ok('create found --mirror d.img e.img');
    const { sizeBytes } = await status('found');
    expect(sizeBytes).toBe(4 * MIB);
    expect(statSync('e.img').size).toBeGreaterThan(5 * MIB);
    await waitForSync('found');
    for (const leg of ['f.img', 'g.img']) createSparseFile(leg, 2 * MIB);
    await ok('create part --mirror f.img g.img --size 1M --assume-clean');
    expect(await status('part')).toMatchObject({ state: 'in-sync', sizeBytes: MIB });
  });

  it('refuses invalid legs and options with a one-line error, and changes nothing', async () => {
    await startMirror();
    await ok('remove data');
    createSparseFile('free.img', 32 * MIB);
    // Unlike files, linear devices cannot be enlarged to hold the metadata.
    const small = await createLinear('small');
    const tiny = await createLinear('tiny', 8192);
    const legs = ['a.img', 'b.img', 'free.img', 'small', 'tiny'];
    const contents = (): readonly Buffer[] => legs.map((leg) => readFileSync(leg));
    const before = contents();
    const command = 'create x --mirror';
    const ownMetadataError =
      /a\.img belongs to mirror data \(UUID .*run: dmio assemble \S+a\.img \S+b\.img\./;
    const overwriteError = /b\.img belongs to mirror data .*dmio zero-superblock/;
    const tooSmallError = new RegExp(
      '/small\\?\\S+ \\(1048576 bytes\\) is too small .* of 1048576 bytes plus .* ' +
        '\\(\\d+ bytes in total\\). Use a smaller --size',
    );
    await expectRefused(5, ownMetadataError, `${command} a.img b.img`);
    await expectRefused(5, overwriteError, `${command} free.img b.img`);
    await expectRefused(1, tooSmallError, `${command} free.img ${small} --size 1M`);
    await expectRefused(
      1,
      /\/small\?\S+ \(1048576 bytes\) is too small/,
      `${command} new.img ${small} --size 1M`,
    );
    await expectRefused(
      1,
      /\/tiny\?\S+ \(8192 bytes\) is too small for the/,
      `${command} free.img ${tiny}`,
    );
    await expectRefused(2, /33554432 exceeds/, `${command} free.img ${small} --region-size 32M`);
    expect(contents().every((bytes, i) => before[i]?.equals(bytes))).toBe(true);
    expect(existsSync('new.img')).toBe(false);
    await expectError({ code: 'no-device' }, 'status x');

    await ok('create other --mirror free.img c.img --size 1M');
    await expectRefused(
      5,
      /a\.img belongs to mirror .*assemble \S+a\.img \S+b\.img.*zero-superblock/,
      'leg add other a.img',
    );
    await ok('zero-superblock a.img');
    await ok('leg add other a.img --force');
    await expectRefused(5, /c\.img is already in use by this daemon/, 'assemble c.img');
    await ok('remove other');
    await ok('zero-superblock c.img');
    await expectRefused(1, /no leg has a valid superblock/, 'assemble c.img');
    await ok('zero-superblock b.img');
    await ok(`${command} b.img n.img --size 8M --force`);
    expect((await status('x')).sizeBytes).toBe(8 * MIB);
  });
});

describe('a first leg whose data is to be kept, but which is full and cannot be enlarged for metadata', () => {
  it('is refused unless --size permits the truncation', async () => {
    await start();
    writeFileSync('full', Buffer.alloc(4 * MIB, 'full'));
    writeFileSync('b.img', Buffer.alloc(4 * MIB));
    const createCommand = `create data --mirror ${await createLinear('full', 4 * MIB)} b.img`;
    const from = ['--from', exportUri('full')];
    const message =
      /\/full\?\S+ contains unidentified data, .* 4194304 bytes .* only (\d+) bytes\. .*copy it to a mirror/;
    for (const extraArgs of [from, [...from, '--force'], ['--force', '--assume-clean']]) {
      await expectRefused(5, message, createCommand, ...extraArgs);
    }
    expect(statSync('b.img').size).toBe(4 * MIB);
    const [, size = ''] = message.exec((await dmio(createCommand, '--assume-clean')).stderr) ?? [];
    expect(Number(size)).toBeLessThan(4 * MIB);
    await ok(createCommand, '--assume-clean', '--size', size);
    expect((await status()).sizeBytes).toBe(Number(size));
  });
});

describe('leg states', () => {
  it('are read from the superblocks after a clean stop, also with swapped paths or a missing leg', async () => {
    await startMirror();
    expect(await status()).toMatchObject({ metadata: 'internal', regions: { total: 256 } });
    await write(7, 1, 2);
    expect(await ok('status data --verbose')).toMatch(/^ *map .*_/m);
    await stop();
    expectEqualData('a.img', 'b.img');
    expect(await examine('a.img')).toMatchObject({
      superblock: { clean: true },
      map: { dirty: 0 },
    });

    renameSync('a.img', 'x');
    renameSync('b.img', 'a.img');
    renameSync('x', 'b.img');
    await start();
    expect(await status()).toMatchObject({ state: 'in-sync', resync: null });
    expect(await legStates()).toEqual(['b.img in-sync', 'a.img in-sync']);
    await expectPattern(7, 1, 2);
    await stop();

    renameSync('a.img', 'away');
    await start();
    expect(await legStates()).toEqual(['b.img in-sync', 'a.img missing']);
    await write(8, 4, 1);
    renameSync('away', 'a.img');
    expect((await reAddLeg('a.img')).outOfSyncBytes).toBe(MIB);
    await waitForSync();
    await expectPattern(8, 4, 1);
    await stop();
    expectEqualData('a.img', 'b.img');
  });

  it('survive a crash, after which only dirty regions are resynced', async () => {
    await startMirror();
    await write(9, 1, 1);
    await kill();
    // The mirror has 256 regions, and the write of 1 MiB has touched 16 of them.
    const { dirty = 0, neverWritten = 0 } = (await examine('a.img')).map ?? {};
    expect(dirty).toBeGreaterThanOrEqual(16);
    expect(neverWritten).toBe(256 - dirty);
    expect(neverWritten).toBeGreaterThan(100);
    await start();
    expect((await status()).regions?.outOfSync).toBeLessThanOrEqual(dirty);
    await expectPattern(9, 1, 1);
    await waitForSync();
    await stop();
    expectEqualData('a.img', 'b.img');
  });
});
