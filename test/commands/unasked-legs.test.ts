// Tests that no leg is overwritten, trusted or exposed unless the operator has asked for that.
import { chmodSync, chownSync, copyFileSync, renameSync, statSync } from 'node:fs';
import { truncateSync, writeFileSync } from 'node:fs';

import { needs } from '../support/capabilities.ts';
import { expectError } from '../support/daemon/command-error.ts';
import { FileImage } from '../support/daemon/file-image.ts';
import {
  createSparseFile,
  DEVICE_BYTES,
  expectEqualData,
  expectPattern,
  expectRefused,
  kill,
  legStates,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  serve,
  start,
  status,
  stop,
  create,
  waitForSync,
  waitUntil,
  write,
} from '../support/daemon/in-process.ts';

beforeEach(async () => {
  await start('re-add-delay = 0.1');
  await create();
  await write(1, 0, 1);
});

it.each([
  'leg add data new',
  'leg replace data b.img new',
  'leg replace data b.img b.img',
  'leg re-add data b.img',
])('"%s" overwrites data without a signature only with --force', async (command) => {
  const file = command.split(' ').at(-1) ?? '';
  await ok('leg fail data b.img');
  writeFileSync('next', Buffer.alloc(MIB, 'ciphertext'));
  truncateSync('next', DEVICE_BYTES + MIB);
  const content = new FileImage('next');
  renameSync('next', file);
  await expectRefused(5, /unidentified data.*--force/, command);
  expect(content.matches(file)).toBe(true);
  await ok(command, '--force');
  await waitUntil(async () => (await legStates()).includes(`${file} in-sync`));
});

describe('a stale leg without a device record', () => {
  beforeEach(async () => {
    await stop();
    renameSync('b.img', 'stale');
    await start();
    await write(2, 0, 1);
    await ok('remove data');
  });

  it.each([
    'assemble stale',
    'assemble stale --read-only',
    'create data --mirror stale --read-only',
  ])('is refused by "%s"', async (command) => {
    const before = new FileImage('stale');
    const refusal = { code: 'absent-legs', legs: [path('a.img')] } as const;
    await expectError({ code: 'would-lose-data', message: /--degraded/, refusal }, command);
    expect(before.matches()).toBe(true);
  });

  it('starts with --degraded', async () => {
    await ok('assemble stale --degraded');
    await expectPattern(1, 0, 1);
  });

  it('is served only with --degraded', async () => {
    await stop();
    await expectRefused(5, '--degraded', 'serve --socket nbd.sock --mirror stale');
    await serve('--control control.sock --mirror stale --degraded');
    await expectPattern(1, 0, 1);
  });

  it('does not keep the only in-sync leg from starting', async () => {
    await ok('assemble a.img');
    await expectPattern(2, 0, 1);
  });
});

describe.each([
  ['a clean stop', stop],
  ['a crash', kill],
])('a clone that takes the place of its leg after %s', (_, end) => {
  it.each(['before', 'after'])('waits for a re-add if it appears %s the start', async (when) => {
    await ok('suspend data');
    copyFileSync('b.img', 'clone');
    await ok('resume data');
    await write(2, 0, 1);
    await end();
    const clone = new FileImage('clone');
    renameSync('b.img', 'lost');
    if (when === 'after') await start();
    renameSync('clone', 'b.img');
    if (when === 'before') await start();

    const expectWaiting = async (): Promise<void> => {
      await waitUntil(async () =>
        /failed: .*older copy/.test((await status()).legs[1]?.note ?? ''),
      );
      const [condition] = (await status()).conditions;
      expect(condition?.command).toBe(`dmio leg re-add data ${path('b.img')}`);
      expect(clone.matches('b.img')).toBe(true);
    };
    await expectWaiting();
    await restart();
    await expectWaiting();
    await ok('leg re-add data b.img');
    await waitForSync();
    expectEqualData('a.img', 'b.img');
  });
});

describe('a leg file that existed before', () => {
  const getMode = (file: string): number => statSync(file).mode & 0o777;
  beforeEach(() => {
    createSparseFile('new', DEVICE_BYTES);
    chmodSync('new', 0o664);
  });

  it.each([
    'leg add data new',
    'leg replace data b.img new',
    'create other --mirror new',
    'create other --mirror new --from new',
    'create other --linear new',
  ])('becomes private with "%s"', async (command) => {
    await ok(command);
    expect(getMode('new')).toBe(0o600);
  });

  it('becomes private when its mirror starts', async () => {
    chmodSync('b.img', 0o644);
    await restart();
    expect(getMode('b.img')).toBe(0o600);
  });

  it('keeps its mode if it is refused or only read', async () => {
    overwrite('new', 0, '\x07'.repeat(MIB));
    await expectRefused(5, '--force', 'leg add data new');
    await ok('create other --linear new --read-only');
    expect(getMode('new')).toBe(0o664);
  });

  describe('and belongs to another user', () => {
    needs('chown');

    it.each([
      ['leg add data new', 0],
      ['create other --mirror new --from new', 65534],
    ])('after "%s" belongs to user %i', async (command, uid) => {
      chownSync('new', 65534, 65534);
      await ok(command);
      expect(statSync('new').uid).toBe(uid);
    });
  });
});
