// Tests turning existing data into a mirror (`dmio create --from`), finding its legs again (`dmio
// assemble --scan`), and turning a leg back into an ordinary file (`dmio zero-superblock`).
import { execFileSync, spawn } from 'node:child_process';
import { randomBytes } from 'node:crypto';
import { once } from 'node:events';
import { existsSync, readFileSync, renameSync, statSync, writeFileSync } from 'node:fs';

import { needs } from '../../support/capabilities.ts';
import {
  MIB,
  createSparseFile,
  dmio,
  examine,
  expectIo,
  expectRefused,
  legStates,
  ok,
  overwrite,
  path,
  readLegData,
  restart,
  start,
  status,
  stop,
  waitForSync,
  waitUntil,
} from '../../support/daemon/in-process.ts';
import { createNbdkit, type ServerProcess } from '../../support/process/nbd-servers.ts';
import { CHILD_ENV, runProgram } from '../../support/process/run.ts';

const BYTES = 8 * MIB;
const MIGRATE = 'create data --mirror new.img old.img --from old.img';

const loops: string[] = [];
const servers: ServerProcess[] = [];
beforeEach(() => start());
afterEach(async () => {
  await stop();
  for (const loop of loops.splice(0)) runProgram('losetup', '--detach', loop);
  for (const server of servers.splice(0)) await server.kill();
});

function shell(line: string): string {
  const options = { cwd: path('.'), env: CHILD_ENV, encoding: 'utf8', stdio: 'pipe' } as const;
  return execFileSync('/bin/sh', ['-ec', line], options).trim();
}

/** Creates an image that an ext4 filesystem fills, and returns its content. */
function makeFilesystem(name = 'old.img'): Buffer {
  createSparseFile(name, BYTES);
  shell(`mkdir -p files; head -c 1M /dev/urandom > files/data; mkfs.ext4 -q -d files ${name}`);
  return readFileSync(name);
}

function expectData(data: Buffer, ...legs: readonly string[]): void {
  for (const leg of legs) expect(readLegData(leg, data.length).equals(data)).toBe(true);
}

/** Returns a loop device for the file `name`, which is created if it does not exist. */
function createDisk(name: string, sectorBytes = 512): string {
  if (!existsSync(name)) createSparseFile(name, BYTES);
  const loop = shell(`losetup --find --show --sector-size ${sectorBytes} ${name}`);
  loops.push(loop);
  return loop;
}

/** Serves a file with nbdkit and returns the URI. */
async function exportFile(name: string, ...more: readonly string[]): Promise<string> {
  servers.push(await createNbdkit(path('.'), name, 'file', path(name), ...more).start());
  return `nbd+unix:///?socket=${path(name)}.sock`;
}

describe('create --from', () => {
  it.each(['', '--force', '--size 8M'])(
    'keeps the data of an image that is listed last, with %j',
    async (options) => {
      const data = makeFilesystem();
      await ok(`${MIGRATE} ${options}`);
      await waitForSync();
      expect((await status()).sizeBytes).toBe(BYTES);
      expectData(data, 'old.img', 'new.img');
    },
  );

  it('overwrites a filesystem on another leg only with --force', async () => {
    const [other, data] = [makeFilesystem('new.img'), makeFilesystem()];
    await expectRefused(5, /new\.img contains a filesystem.*--force/, MIGRATE);
    await expectRefused(5, /use --from .*use --force/, 'create data --mirror old.img new.img');
    expectData(other, 'new.img');
    await ok(MIGRATE, '--force');
    await waitForSync();
    expectData(data, 'old.img', 'new.img');
  });

  it('does not copy a blank leg over a filesystem without --force', async () => {
    const data = makeFilesystem();
    createSparseFile('new.img', BYTES);
    const swapped = 'create data --mirror old.img new.img --from new.img';
    await expectRefused(5, /old\.img contains a filesystem/, swapped);
    expectData(data, 'old.img');
  });

  it('refuses an image that QEMU has open', async () => {
    makeFilesystem();
    const qemu = spawn('qemu-io', ['-f', 'raw', path('old.img')]);
    await once(qemu.stdout, 'data');
    try {
      await expectRefused(5, /old\.img is in use \(locked by/, MIGRATE, '--force');
    } finally {
      qemu.stdin.end();
      await once(qemu, 'close');
    }
    await ok(MIGRATE);
  });

  it('does not suggest --size for a leg that cannot be created', async () => {
    makeFilesystem();
    const create = 'create data --mirror old.img nowhere/new.img --from old.img';
    await expectRefused(4, /nowhere does not exist$/m, create);
  });

  it.each([
    [2, /Omit --assume-clean/, `${MIGRATE} --assume-clean --force`],
    [2, /not a leg of the mirror/, 'create data --mirror new.img --from old.img'],
    [2, /--from requires --mirror/, 'create data --linear old.img --from old.img'],
    [2, /--shrink requires --from/, 'create data --mirror old.img --shrink'],
    [
      4,
      /missing or empty/,
      'create data --mirror new.img old.img --from new.img --size 8M --force',
    ],
    [5, /unidentified data(?!.*(wipefs|explicitly))/, `${MIGRATE} --size 4M --force`],
  ])('exits with %i and %s, and changes nothing', async (code, message, command) => {
    const data = randomBytes(BYTES);
    writeFileSync('old.img', data);
    await expectRefused(code, message, command);
    expect(readFileSync('old.img').equals(data)).toBe(true);
    expect(existsSync('new.img')).toBe(false);
  });

  it('is suggested for a leg with data in any position', async () => {
    const data = makeFilesystem();
    createSparseFile('new.img', BYTES);
    for (const legs of ['new.img old.img', 'old.img new.img'])
      await expectRefused(5, /use --from \S+old\.img/, `create data --mirror ${legs}`);
    expectData(data, 'old.img');
  });

  it('moves the backup GPT with the suggested command', async () => {
    createSparseFile('old.img', BYTES);
    shell('echo ,4M | sfdisk --no-tell-kernel -X gpt old.img');
    const { stderr } = await dmio(MIGRATE, '--size', '6M');
    await expectRefused(5, /shrink the last partition(?!.*--relocate)/, MIGRATE, '--size', '5M');
    shell(/with: (sfdisk .*)$/m.exec(stderr)?.[1] ?? 'false');
    await ok(MIGRATE, '--size', '6M');
    await waitForSync();
    expect(shell('sfdisk --dump new.img')).toMatch(/start= +2048, size= +8192/);
  });

  it('does not suggest erasing the data of the source leg', async () => {
    makeFilesystem();
    const message = /would have only(?!.*wipefs)/;
    await expectRefused(5, message, `${MIGRATE} --size 4M --force`);
  });
});

describe('a mirror with one leg', () => {
  it('is degraded until a second leg has been added', async () => {
    const data = makeFilesystem();
    expect(await ok('create data --mirror old.img --from old.img')).toContain('dmio leg add data');
    await restart();
    expect(await status()).toMatchObject({ state: 'degraded', safe: false });
    expect((await dmio('status --check')).code).toBe(10);
    await ok('leg add data new.img --create');
    await waitForSync();
    expect(await status()).toMatchObject({ state: 'in-sync', safe: true });
    expectData(data, 'old.img', 'new.img');
  });
});

describe('zero-superblock on the backing file of a loop device', () => {
  needs('loop devices');

  it('refuses the file of a running leg, even with --force', async () => {
    await ok(`create data --mirror ${createDisk('a.img')} ${createDisk('b.img')} --assume-clean`);
    await expectRefused(5, /attached to \/dev\/loop/, 'zero-superblock a.img --force');
    expect((await examine('a.img')).superblock).not.toBeNull();
  });
});

describe('zero-superblock', () => {
  it('keeps the data and makes the leg an ordinary file', async () => {
    const data = makeFilesystem();
    await ok(MIGRATE);
    await waitForSync();
    await ok('remove data');
    await stop();
    await ok('zero-superblock old.img');
    expectData(data, 'old.img');
    await expectRefused(1, /no dmiod superblock/, 'examine old.img');
    expect((await examine('new.img')).superblock).not.toBeNull();
  });

  it('refuses the active and inactive legs of a mirror, even with --force', async () => {
    await ok('create data --mirror a.img b.img --size 1M');
    await ok('leg fail data b.img');
    for (const leg of ['a.img', 'b.img'])
      await expectRefused(5, /in use as a leg of data/, 'zero-superblock --force', leg);
    await expectRefused(5, /in use/, '--control other.sock zero-superblock a.img');
    expect((await examine('a.img')).superblock).not.toBeNull();
  });

  it('writes nothing to a file without a superblock', async () => {
    const data = randomBytes(MIB);
    writeFileSync('old.img', data);
    await expectRefused(1, /has no dmiod superblock/, 'zero-superblock old.img --force');
    expectData(data, 'old.img');
  });

  it('erases an invalid superblock only with --force', async () => {
    await ok('create data --mirror a.img --size 1M');
    await ok('remove data');
    for (const back of [8000, 16_000]) overwrite('a.img', statSync('a.img').size - back, 'damage');
    await expectRefused(5, /invalid superblock/, 'zero-superblock a.img');
    await ok('zero-superblock a.img --force');
    await ok('create data --mirror a.img --from a.img');
  });

  it('refuses an export that another host may be using', async () => {
    await ok('create data --mirror a.img --size 1M');
    await expectIo('data', 'write -P 7 0 4096');
    const leg = await exportFile('a.img');
    await expectRefused(5, /may be in use/, 'zero-superblock', leg);
    await ok('remove data');
    await ok('zero-superblock', leg);
    await expectRefused(1, /no dmiod superblock/, 'examine a.img');
  });
});

describe('assemble --scan', () => {
  beforeEach(async () => {
    for (const name of ['one', 'two']) {
      await ok(`create ${name} --mirror ${name}-a.img ${name}-b.img --size 1M`);
      await expectIo(name, 'write -P 7 0 4096');
      await ok('remove', name);
    }
  });

  it('starts every mirror in a directory, and can be repeated', async () => {
    renameSync('one-b.img', 'renamed');
    await ok('assemble --scan .');
    expect(await legStates('one')).toEqual(['one-a.img in-sync', 'renamed in-sync']);
    await expectIo('two', 'read -P 7 0 4096');
    expect(await ok('assemble --scan .')).toMatch(/one is already in use\ntwo is already in use/);
  });

  it('skips a mirror whose other leg was not searched, and starts the rest', async () => {
    const { code, stderr } = await dmio('assemble --scan one-a.img two-a.img two-b.img');
    expect(code).toBe(4);
    expect(stderr).toMatch(/cannot start one: .*dmio assemble \S+one-a\.img \S+one-b\.img/);
    expect(await ok('ls')).toMatch(/^(?![^]*\bone\b)[^]*two/);
  });

  it('fails if it finds no leg', () =>
    expectRefused(4, /no leg was found/, 'assemble --scan state'));
});

describe('migrating a disk', () => {
  needs('loop devices');

  /** Returns the logical block size that the superblock of a leg records. */
  function readBlockBytes(leg: string): number {
    return 2 ** Number(shell(`tail -c 8192 ${leg} | od -An -tu1 -j451 -N1`));
  }

  it('refuses an image that is attached to a loop device', async () => {
    makeFilesystem();
    await expectRefused(5, new RegExp(`attached to ${createDisk('old.img')}`), MIGRATE, '--force');
  });

  it('shrinks a filesystem that fills the disk only with --shrink', async () => {
    const data = makeFilesystem();
    const [old, added] = [createDisk('old.img'), createDisk('new.img')];
    const create = `create data --mirror ${added} ${old} --from ${old}`;
    await expectRefused(5, /add --shrink, or first .*resize2fs \S+ \d+K$/m, create, '--force');
    expectData(data, old);
    expect(await ok(create, '--shrink')).toContain('shrank the filesystem');
    await waitForSync();
    await ok('remove data');
    for (const leg of [old, `${added}?offset=${2 ** 20}`])
      shell(`e2fsck -fn ${leg}; debugfs -R 'dump data copy' ${leg}; cmp copy files/data`);
  });

  it.each([
    [512, 4096],
    [4096, 512],
  ])('keeps %i-byte sectors when only a disk with %i is left', async (oldBytes, newBytes) => {
    const [old, added] = [createDisk('old.img', oldBytes), createDisk('new.img', newBytes)];
    await ok(`create data --mirror ${added} ${old} --from ${old} --size 4M`);
    await waitForSync();
    expect(readBlockBytes(added)).toBe(oldBytes);
    await ok('leg remove data', old);
    await restart();
    expect(readBlockBytes(added)).toBe(oldBytes);
    await ok('remove data');
    await ok('assemble', added);
    await expectIo('data', `write -P 7 ${oldBytes} ${oldBytes}`, 'flush');
    expect(readBlockBytes(added)).toBe(oldBytes);
    await ok('leg replace data', added, createDisk('third.img', 4096));
    await waitUntil(async () => (await status()).legs.length === 1);
    await restart();
    await expectIo('data', `read -P 7 ${oldBytes} ${oldBytes}`);
    expect(readBlockBytes('third.img')).toBe(oldBytes);
  });

  it('keeps the sector size in the printed command for copying to a 4Kn disk', async () => {
    const old = createDisk('old.img', 512);
    const added = createDisk('new.img', 4096);
    shell(`mkfs.ext4 -q ${old}; truncate -s ${2 * BYTES} new.img; losetup -c ${added}`);
    const { stderr } = await dmio(`create data --mirror ${old} ${added} --from ${old}`);
    const [, printed = ''] = /"dmio (create [^"]+)"/.exec(stderr) ?? [];
    await ok(printed.replace('NEW_LEG', added));
    expect(readBlockBytes(added)).toBe(512);
    await expectIo('data', 'write -P 7 512 512', 'read -P 7 512 512');
  });

  it('refuses a leg that cannot accept the sectors of the source', async () => {
    makeFilesystem();
    createSparseFile('export.img', 2 * BYTES);
    const large = await exportFile(
      'export.img',
      '--filter=blocksize-policy',
      'blocksize-minimum=4096',
    );
    const create = 'create data --from old.img --mirror old.img';
    await expectRefused(1, /4096 bytes, but the data needs 512\. .*nbdkit/, create, large);
    const disk = createDisk('export.img', 4096);
    await expectRefused(1, /Use --cache writeback/, create, disk, '--cache', 'none');
  });
});
