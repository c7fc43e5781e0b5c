// Tests that a mirror neither overwrites nor truncates data that is already on one of its legs (the
// files or devices that hold its copies). A new mirror overwrites its legs, and by
// default stores metadata at the end of each leg. The images come from the real mkfs and sfdisk
// programs.
import { execFileSync } from 'node:child_process';
import { createHash } from 'node:crypto';
import { copyFileSync, mkdirSync, readFileSync, truncateSync, writeFileSync } from 'node:fs';

import { needs } from '../../support/capabilities.ts';
import {
  readLegData,
  MIB,
  createSparseFile,
  dmio,
  waitForSync,
  ok,
  overwrite,
  path,
  expectRefused,
  serve,
  start,
  stop,
} from '../../support/daemon/in-process.ts';
import { expectError } from '../../support/daemon/command-error.ts';
import { createNbdkit, type ServerProcess } from '../../support/process/nbd-servers.ts';
import { CHILD_ENV } from '../../support/process/run.ts';
import { serveWithBadSector } from '../../support/process/bad-sector.ts';
import { runMigration } from '../../support/daemon/migration.ts';

const LEG_BYTES = 16 * MIB;
/** The start of a `dmio serve` command line, for tests that expect the command to fail. */
const SERVE = 'serve --socket nbd.sock';

/**
 * Runs a shell command in the test's directory and returns its trimmed stdout. Throws if the
 * command fails.
 */
function shell(line: string): string {
  const options = { cwd: path('.'), env: CHILD_ENV, encoding: 'utf8', stdio: 'pipe' } as const;
  return execFileSync('/bin/sh', ['-ec', line], options).trim();
}

/**
 * Creates the sparse file `name`, and runs the shell command `command`, in which `@` stands for
 * that file.
 */
function makeImage(name: string, command: string, bytes = LEG_BYTES): void {
  createSparseFile(name, bytes);
  shell(command.replaceAll('@', name));
}

/**
 * Writes an md 0.90 superblock 64 KiB before the end of a 16 MiB file, so that blkid identifies the
 * file as a RAID member. mdadm cannot do this without the md driver.
 */
function addMdSuperblock(name: string): void {
  const words = [0xa92b4efc, 0, 90, 0, 0, 1, 1, 5, LEG_BYTES / 1024 - 64, 3, 3, 0, 0, 2, 3, 4];
  const image = readFileSync(name);
  words.forEach((word, i) => image.writeUInt32LE(word, LEG_BYTES - 65_536 + 4 * i));
  writeFileSync(name, image);
}

function hashFile(name: string): string {
  return createHash('sha1').update(readFileSync(name)).digest('hex');
}

const servers: ServerProcess[] = [];
afterEach(async () => {
  await stop();
  for (const server of servers.splice(0)) await server.kill();
});

/** Serves a file with nbdkit and returns the URI. Unlike a file, an export cannot grow to hold metadata. */
async function exportFile(name: string, ...more: readonly string[]): Promise<string> {
  servers.push(await createNbdkit(path('.'), name, 'file', path(name), ...more).start());
  return `nbd+unix:///?socket=${path(name)}.sock`;
}

/**
 * Runs `body` with PATH set to a directory that contains only a fake blkid, which runs the shell
 * code `script`.
 */
async function withFakeBlkid(script: string, body: () => Promise<void>): Promise<void> {
  mkdirSync('bin');
  writeFileSync('bin/blkid', `#!/bin/sh\n${script}\n`, { mode: 0o755 });
  await withSearchPath(path('bin'), body);
}

/** Runs `body` with PATH set to `directory`, and then restores PATH. */
async function withSearchPath(directory: string, body: () => Promise<void>): Promise<void> {
  const before = process.env['PATH'];
  process.env['PATH'] = directory;
  try {
    await body();
  } finally {
    process.env['PATH'] = before;
  }
}

describe('an md member whose superblock is at its end', () => {
  const MEMBER = /md\.img\S* contains a member of an array .*\(linux_raid_member\)/;
  const MEMBER_ERROR = {
    code: 'would-lose-data',
    refusal: { code: 'leg-has-data' },
    message: MEMBER,
  } as const;
  let before = '';
  beforeEach(() => {
    for (const name of ['a.img', 'b.img', 'md.img']) createSparseFile(name, LEG_BYTES);
    addMdSuperblock('md.img');
    before = hashFile('md.img');
  });

  it('is not overwritten by create', async () => {
    const command = 'create m --mirror a.img md.img';
    await start();
    await expectError(MEMBER_ERROR, command);
    expect(hashFile('md.img')).toBe(before);
    await ok(command, '--force');
  });

  it.each(['--mirror a.img md.img --create', '--mirror a.img md.img --create --from a.img'])(
    'is not overwritten by serve %s',
    async (options) => {
      await expectError(MEMBER_ERROR, `${SERVE} ${options}`);
      expect(hashFile('md.img')).toBe(before);
    },
  );

  it('is not overwritten by leg add, leg replace or leg re-add', async () => {
    await start();
    await ok('create m --mirror a.img b.img --assume-clean');
    await expectError(MEMBER_ERROR, 'leg add m md.img');
    await expectError(MEMBER_ERROR, 'leg replace m b.img md.img');
    expect(hashFile('md.img')).toBe(before);
    await ok('leg fail m b.img');
    copyFileSync('md.img', 'b.img');
    await expectRefused(5, /b\.img contains .*linux_raid_member/, 'leg re-add m b.img');
    expect(hashFile('b.img')).toBe(before);
  });

  it('is not overwritten as a remote leg', async () => {
    await start();
    await expectError(MEMBER_ERROR, 'create m --mirror a.img', await exportFile('md.img'));
    expect(hashFile('md.img')).toBe(before);
  });

  it('is recognized when sbin is not in PATH', async () => {
    await start();
    await withSearchPath('/nowhere', () =>
      expectError(MEMBER_ERROR, 'create m --mirror a.img md.img'),
    );
  });
});

describe('probing a leg', () => {
  beforeEach(async () => {
    createSparseFile('a.img', LEG_BYTES);
    await start();
  });

  it.each([
    ['a filesystem (ext4)', 'mkfs.ext4 -q @'],
    ['a filesystem (minix)', 'mkfs.minix -3 @'],
    ['a volume (swap)', 'mkswap @'],
    ['a partition table (gpt)', 'echo , | sfdisk --no-tell-kernel -X gpt @'],
    ['a partition table (dos)', 'echo , | sfdisk --no-tell-kernel -X dos @'],
    ['a disk image (qcow2)', 'qemu-img create -f qcow2 @ 1G; truncate -s 16M @'],
    ['a filesystem (ntfs)', "printf '...NTFS    ' | dd of=@ conv=notrunc"],
  ])('finds %s on a local and on a remote leg', async (description, command) => {
    makeImage('b.img', command);
    for (const leg of ['b.img', await exportFile('b.img')]) {
      await expectRefused(5, `contains ${description};`, 'create m --mirror a.img', leg);
    }
  });

  it('treats conflicting signatures as data', async () => {
    makeImage('b.img', 'mkfs.ext4 -q @');
    makeImage('bfs.img', 'mkfs.bfs @; dd if=@ of=b.img bs=512 count=1 conv=notrunc');
    await expectRefused(5, /b\.img contains a mix of conflicting/, 'create m --mirror a.img b.img');
  });

  it.each([
    ['cannot open the leg', 'echo "Permission denied" >&2; exit 2'],
    ['fails', 'exit 4'],
    ['crashes', 'kill -KILL $$'],
  ])('does not treat the leg as empty if blkid %s', async (_, script) => {
    makeImage('b.img', 'mkfs.ext4 -q @');
    await withFakeBlkid(script, () =>
      expectRefused(1, /b\.img cannot be checked .*: blkid/, 'create m --mirror a.img b.img'),
    );
  });

  it('does not treat the leg as empty if a part with signatures is unreadable', async () => {
    createSparseFile('b.img', LEG_BYTES);
    const leg = await serveWithBadSector(path('b.img'), 30720);
    leg.damage();
    const command = `create m --mirror a.img ${leg.uri}`;
    await expectRefused(1, /b\.img\.sock cannot be checked .*EIO/, command);
  });

  it('does not start blkid for legs of zeros', async () => {
    createSparseFile('b.img', LEG_BYTES);
    await withFakeBlkid('exit 4', async () => {
      expect((await dmio('create m --mirror a.img b.img')).code).toBe(0);
    });
  });
});

describe('two legs with diverged copies of one filesystem', () => {
  it('are served only after --from and --force have chosen the copy to keep', async () => {
    makeImage('old.img', 'mkfs.ext4 -q @; cp @ new.img; e2label new.img newer');
    const before = [hashFile('old.img'), hashFile('new.img')];
    const args = '--mirror old.img new.img --create';
    for (const from of ['', '--from new.img'])
      await expectRefused(
        5,
        /old\.img contains a filesystem .*--force/,
        `${SERVE} ${args} ${from}`,
      );
    expect([hashFile('old.img'), hashFile('new.img')]).toEqual(before);
    await serve(`${args} --from new.img --force`);
    await waitForSync();
    expect(shell('e2label old.img')).toBe('newer');
  });
});

describe('the size of a mirror that keeps the data of a leg', () => {
  const TOO_SMALL =
    /contains a filesystem \(ext4\) of 16777216 bytes, but the device would have only/;

  it('is not reduced by --size or by a smaller leg', async () => {
    makeImage('a.img', 'mkfs.ext4 -q @');
    createSparseFile('b.img', LEG_BYTES);
    createSparseFile('small.img', 12 * MIB);
    const before = hashFile('a.img');
    await expectRefused(
      5,
      TOO_SMALL,
      `${SERVE} --create --from a.img --mirror a.img b.img --size 12M`,
    );
    await start();
    await expectRefused(
      5,
      TOO_SMALL,
      `create m --force --from a.img --mirror a.img b.img --size 12M`,
    );
    await expectRefused(
      5,
      /enlarge \S+small\.img/,
      `create m --force --from a.img --mirror a.img small.img`,
    );
    expect(hashFile('a.img')).toBe(before);
  });

  it('is not reduced by --size', async () => {
    makeImage('a.img', 'mkfs.ext4 -q @; cp @ b.img');
    await start();
    await expectRefused(
      5,
      TOO_SMALL,
      'create m --force --from a.img --mirror a.img b.img --size 12M',
    );
  });

  it('depends on the second leg only if the legs are declared to be in sync', async () => {
    makeImage('a.img', 'mkfs.ext4 -q @', 12 * MIB);
    makeImage('b.img', 'mkfs.ext4 -q @');
    await start();
    await expectRefused(5, TOO_SMALL, 'create m --mirror a.img b.img --force --assume-clean');
    await ok('create m --mirror a.img b.img --force --from a.img');
  });

  it('is checked against the filesystem, not against old mirror metadata that the filesystem has grown over', async () => {
    await start();
    await ok('create m --mirror a.img b.img --size 16M');
    await ok('leg fail m a.img');
    await ok('remove m');
    await ok('zero-superblock b.img');
    makeImage(
      'fs.img',
      'mkfs.ext4 -q -b 4096 @; dd if=@ of=a.img conv=notrunc',
      LEG_BYTES + 16_384,
    );
    await expectRefused(
      5,
      /\(ext4\) of 16793600 bytes/,
      'create m --mirror a.img b.img --force --from a.img',
    );
  });

  it.each([
    // Each row has the format, the command that creates it, and the number of bytes that it
    // occupies.
    ['ext2', 'mkfs.ext2 -q -b 4096 @', 8 * MIB],
    ['ext4', 'mkfs.ext4 -q -O 64bit @', 8 * MIB],
    ['xfs', 'mkfs.xfs -q @', 300 * MIB],
    ['dos', 'echo , | sfdisk --no-tell-kernel -X dos @', 8 * MIB],
    // The partition ends at 2 MiB, so a smaller size would cut off only the backup GPT at the end.
    ['gpt', 'echo ,1M | sfdisk --no-tell-kernel -X gpt @', 8 * MIB],
  ])('may equal the extent of %s, but not be one sector less', async (format, command, bytes) => {
    makeImage('a.img', command, bytes);
    truncateSync('a.img', bytes + 8 * MIB);
    await start();
    const create = 'create m --mirror a.img b.img --force --from a.img --size';
    await expectRefused(5, `(${format}) of ${bytes} bytes`, create, String(bytes - 512));
    await ok(create, String(bytes));
  });

  it.each([
    ['a format without a known size', () => shell('mkfs.minix a.img 4096')],
    [
      'an ext4 filesystem inside an md member',
      () => {
        shell('mkfs.ext4 -q a.img 4M');
        addMdSuperblock('a.img');
      },
    ],
    [
      'a GPT with a damaged primary header',
      () => {
        shell('echo ,1M | sfdisk --no-tell-kernel -X gpt a.img');
        overwrite('a.img', 512 + 33, '\x01');
      },
    ],
  ])('covers the whole leg for %s', async (_, prepare) => {
    createSparseFile('a.img', LEG_BYTES);
    prepare();
    await start();
    const create = 'create m --mirror a.img b.img --force --from a.img --size';
    await expectRefused(
      5,
      /all 16777216 bytes of the leg are assumed to be in use(?!.*shrink)/,
      create,
      '12M',
    );
    await ok(create, '16M');
  });

  it('covers the whole leg if blkid fails', async () => {
    makeImage('a.img', 'mkfs.ext4 -q @ 4M; truncate -s 16M @');
    await start();
    const create = 'create m --mirror a.img b.img --force --from a.img --size 12M';
    await withFakeBlkid('exit 4', () =>
      expectRefused(5, /cannot be checked .*all 16777216/, create),
    );
  });

  it('may cut off unidentified data only if --size is given', async () => {
    writeFileSync('a.img', Buffer.alloc(LEG_BYTES, 'noise'));
    createSparseFile('b.img', 12 * MIB);
    await start();
    const create = 'create m --mirror a.img b.img --force --assume-clean';
    await expectRefused(5, /a\.img contains unidentified data/, create);
    await ok(create, '--size', '12M');
  });

  it('is kept by the printed steps for copying a filesystem that fills its leg', async () => {
    makeImage('a.img', 'mkfs.ext4 -q @');
    const before = readFileSync('a.img');
    await start();
    const uri = await exportFile('a.img');
    const { code, stderr } = await dmio(`create data --mirror ${uri} b.img --from ${uri}`);
    expect(code).toBe(5);
    await runMigration(stderr, LEG_BYTES);
    for (const leg of ['a.img', 'NEW_LEG', 'SECOND_LEG'])
      expect(readLegData(leg, LEG_BYTES).equals(before)).toBe(true);
  });
});

describe('a disk that an ext4 filesystem fills', () => {
  needs('loop devices');

  it('becomes a leg after the shrink command that the error suggests', async () => {
    shell('mkdir files; head -c 8M /dev/urandom > files/data');
    makeImage('disk.img', 'mkfs.ext4 -q -d files @');
    createSparseFile('b.img', LEG_BYTES);
    const disk = shell('losetup --find --show disk.img');
    try {
      await start();
      const create = `create data --mirror ${disk} b.img --from ${disk}`;
      const { code, stderr } = await dmio(create);
      expect(code).toBe(5);
      expect(stderr).not.toMatch(/specify .* size/);
      const [, shrink = 'false'] = /with: (e2fsck -f .*K)$/m.exec(stderr) ?? [];
      // Without a terminal, e2fsck needs -p.
      shell(shrink.replace('e2fsck -f', 'e2fsck -fp'));
      await ok(create);
      await waitForSync();
      await ok('remove data');
      for (const leg of [disk, 'b.img']) {
        shell(`e2fsck -fn ${leg}; debugfs -R 'dump data copy' ${leg}`);
        expect(hashFile('copy')).toBe(hashFile('files/data'));
      }
    } finally {
      await stop();
      shell(`losetup --detach ${disk}`);
    }
  });
});
