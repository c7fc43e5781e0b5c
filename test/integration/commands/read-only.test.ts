// Tests commands on devices that were created with `--read-only`, and the restart command that
// `dmio remove` suggests for them.
//
// A scrub reads and compares all legs.
import { readFileSync } from 'node:fs';

import {
  create,
  createSparseFile,
  DEVICE_BYTES,
  dmio,
  expectPattern,
  expectRefused,
  legStates,
  ok,
  overwrite,
  start,
  status,
  waitForSync,
  write,
  path,
} from '../../support/daemon/in-process.ts';
import { serveWithBadSector } from '../../support/process/bad-sector.ts';

/** Returns the complete contents of a.img and b.img, including their metadata, as one buffer. */
const readLegs = (): Buffer => Buffer.concat([readFileSync('a.img'), readFileSync('b.img')]);

/**
 * Starts a daemon, and leaves a.img and b.img as the legs of a removed mirror, with their metadata
 * at the end of each file. The fifth MiB is filled with the byte 7, and then corrupted on b.img.
 */
async function createStoppedMirror(): Promise<void> {
  await start();
  await create();
  await write(7, 4, 1);
  await ok('remove data');
  overwrite('b.img', 4 * 2 ** 20, 'corrupt');
}

/**
 * Removes the device "data", and runs the command that `dmio remove` suggests for starting it
 * again. Returns that command without the leading "dmio".
 */
async function removeAndFollowHint(): Promise<string> {
  const hint = /^To start it again, run: dmio (.*)$/m.exec(await ok('remove data'))?.[1] ?? '';
  await ok(hint);
  return hint;
}

describe('a read-only mirror', () => {
  it.each([
    ['scrub data --repair'],
    ['scrub data --repair --from a.img'],
    ['resize data'],
    ['resync data'],
    ['leg fail data b.img'],
  ])('refuses "%s"', async (...command) => {
    await createStoppedMirror();
    const before = readLegs();
    await ok('create data --mirror a.img b.img --read-only');
    await expectRefused(1, ' data: it is read-only', ...command);
    await expectRefused(1, 'requires a writable mirror', 'set data --checksums on');
    expect(await status()).toMatchObject({ state: 'in-sync', sizeBytes: DEVICE_BYTES });
    expect(readLegs().equals(before)).toBe(true);
  });

  it('can be suspended, resumed and scrubbed', async () => {
    await createStoppedMirror();
    await ok('create data --mirror a.img b.img --read-only');
    await ok('suspend data');
    await ok('resume data');
    const { code, stdout } = await dmio('scrub data');
    expect(code).toBe(13);
    expect(stdout).toMatch(/1 mismatch in 1 sector/);
  });

  it('does not claim that a scrub rewrote an unreadable sector', async () => {
    await start();
    for (const leg of ['a.img', 'b.img']) {
      createSparseFile(leg, DEVICE_BYTES);
      overwrite(leg, 0, 'data');
    }
    const bad = await serveWithBadSector(path('a.img'), 0);
    await ok(`create data --mirror ${bad.uri} b.img --assume-clean --read-only`);
    bad.damage();
    expect((await dmio('scrub data')).stdout).toMatch(/no mismatches, 1 unreadable sector: /);
  });

  it('reports an unreadable sector in a clean region without marking that region', async () => {
    await createStoppedMirror();
    const before = readLegs();
    const bad = await serveWithBadSector(path('b.img'), 8192);
    await ok(`assemble a.img ${bad.uri} --read-only`);
    bad.damage();
    expect((await dmio('scrub data')).stdout).toMatch(/no mismatches, 1 unreadable sector: /);
    await expectPattern(7, 4, 1);
    expect(readLegs().equals(before)).toBe(true);
  });

  it('never extends over the metadata of its legs', async () => {
    await createStoppedMirror();
    await ok('create data --read-only --mirror a.img b.img --size 16388K');
    expect((await status()).sizeBytes).toBe(DEVICE_BYTES);
  });

  it('does not suggest a re-add, which a read-only mirror would refuse', async () => {
    await start();
    await create();
    await ok('leg fail data b.img');
    await ok('remove data');
    await ok('create data --mirror a.img b.img --read-only');
    expect((await status()).legs.map(({ recovery }) => recovery)).toEqual([
      null,
      { code: 'read-only' },
    ]);
    const text = await ok('status data');
    expect(text).toContain('start it without the read-only option');
    expect(text).not.toContain('dmio leg');
  });
});

describe('the restart hint of "dmio remove"', () => {
  it('starts a read-only mirror again without writing to its legs', async () => {
    await createStoppedMirror();
    const before = readLegs();
    await ok('create data --mirror a.img b.img --read-only');
    expect(await removeAndFollowHint()).not.toContain('--force');
    await waitForSync();
    expect((await status()).readOnly).toBe(true);
    await ok('remove data');
    expect(readLegs().equals(before)).toBe(true);
  });

  it('keeps a stale leg of a read-only mirror out of use', async () => {
    await start();
    await create();
    await ok('leg fail data a.img');
    await write(8, 0, 1);
    await ok('remove data');
    await ok('create data --mirror a.img b.img --read-only');
    const before = await legStates();
    await removeAndFollowHint();
    expect([...(await legStates())].sort()).toEqual([...before].sort());
    expect((await status()).legs.find(({ leg }) => leg.endsWith('a.img'))?.state).toBe('stale');
    await expectPattern(8, 0, 1);
  });

  it('keeps a linear device read-only', async () => {
    await start();
    createSparseFile('a.img', DEVICE_BYTES);
    await ok('create data --read-only --linear', 'a.img');
    await removeAndFollowHint();
    expect((await status()).readOnly).toBe(true);
  });

  it('quotes a device name that contains a space', async () => {
    await start();
    createSparseFile('a.img', DEVICE_BYTES);
    await ok('create', 'my data', '--linear', 'a.img');
    expect(await ok('remove', 'my data')).toContain("run: dmio create 'my data' --linear ");
  });
});
