// Tests `dmio snapshot mount` with the overlay that this host supports. test/system/vm-extra/snapshots.test.ts
// covers dm-snapshot, LVM and udev.
import { execFileSync } from 'node:child_process';
import {
  chmodSync,
  closeSync,
  existsSync,
  mkdirSync,
  openSync,
  readdirSync,
  readFileSync,
  readlinkSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs';
import { basename } from 'node:path';

import type { StatusReport } from '../../core/control/status.ts';
import { needs } from '../support/capabilities.ts';
import { dmio as runDmio, startDaemon } from '../support/process/programs.ts';
import { runProgram, runSync } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { DMIO } from '../support/process/test-process.ts';

const MIB = 2 ** 20;

describe('dmio snapshot mount', () => {
  needs('mounts', 'loop devices', 'FUSE', 'setuid');

  const dmio = (...args: readonly string[]) => runDmio(sandbox.dir, ...args);
  const read = (path: string): string => readFileSync(sandbox.path(path), 'utf8');
  // Registered first, so that the overlay is gone before the sandbox stops the daemon.
  afterEach(() => void dmio('snapshot', 'unmount', 'old'));
  const sandbox = new Sandbox();

  /** Creates an ext4 image that has the file "note" only in its journal. */
  function createCrashedImage(name: string): void {
    const [live, mountPoint] = [sandbox.path('live.img'), sandbox.path('live')];
    runProgram('mke2fs', '-qt', 'ext4', live, '16M');
    runProgram('mount', '--mkdir', '-o', 'loop', live, mountPoint);
    try {
      writeFileSync(`${mountPoint}/note`, 'synced', { flush: true });
      runProgram('cp', live, sandbox.path(name));
    } finally {
      runProgram('umount', mountPoint);
    }
    expect(runProgram('debugfs', '-cR', 'ls', sandbox.path(name))).not.toContain('note');
  }

  /** Mounts fs.img while `script` replaces a program. The script finds the real program as `$real`. */
  function mountWith(program: string, script: string) {
    const real = runProgram('which', program);
    mkdirSync(sandbox.path('bin'));
    const text = `#!/bin/bash\nreal=${real}\n${script}\n`;
    writeFileSync(sandbox.path(`bin/${program}`), text, { mode: 0o755 });
    const path = `PATH=${sandbox.path('bin')}:${process.env['PATH'] ?? ''}`;
    const mount = [process.execPath, DMIO, 'snapshot', 'mount', 'fs.img', 'old'];
    return runSync(sandbox.dir, 'env', path, ...mount);
  }

  /** Creates fs.img with the file "note", and lets `prepare` change the mounted filesystem. */
  function createImage(type: string, prepare: (root: string) => void = () => undefined): void {
    const [image, root] = [sandbox.path('fs.img'), sandbox.path('live')];
    runProgram('truncate', '-s', type === 'xfs' ? '300M' : '16M', image);
    runProgram(`mkfs.${type}`, '-q', image);
    runProgram('mount', '--mkdir', '-o', 'loop', image, root);
    try {
      writeFileSync(`${root}/note`, 'private');
      prepare(root);
    } finally {
      runProgram('umount', root);
    }
  }

  function editSuperblock(...fields: readonly string[]): void {
    for (const field of fields)
      runProgram('debugfs', '-wR', `ssv ${field}`, sandbox.path('fs.img'));
  }

  const AS_NOBODY = ['--reuid=65534', '--regid=65534', '--clear-groups'];
  const canNobodyRead = (path: string): boolean =>
    runSync(sandbox.dir, 'setpriv', ...AS_NOBODY, 'cat', path).code === 0;

  // The command relies on a private parent directory if there is one.
  beforeEach(() => chmodSync(sandbox.dir, 0o755));

  it.each(['ext2', 'ext4', 'xfs'])('copies the links of %s, but does not follow them', (type) => {
    writeFileSync(sandbox.path('key'), 'secret');
    createImage(type, (root) => {
      symlinkSync(sandbox.dir, `${root}/alice`);
      writeFileSync(`${root}/program`, '#!/bin/sh\n', { mode: 0o755 });
    });
    sandbox.ok('snapshot', 'mount', 'fs.img', 'old');
    expect(() => read('old/alice/key')).toThrow('ELOOP');
    expect(() => execFileSync(sandbox.path('old/program'))).toThrow('EACCES');
    runProgram('cp', '-a', sandbox.path('old/alice'), sandbox.path('copy'));
    expect(readlinkSync(sandbox.path('copy'))).toBe(sandbox.dir);
  });

  it.each(['ext4', 'xfs'])('never lets the owner of an immutable %s root enter', (type) => {
    createImage(type, (root) => {
      runProgram('chown', '65534', root);
      runProgram('chattr', '+i', root);
    });
    // Try after every call of mount, both the mount point and the path that the call has mounted.
    const attempt = `setpriv ${AS_NOBODY.join(' ')} cat old/note "\${@: -1}/note" >> stolen`;
    expect(mountWith('mount', `$real "$@" || exit\n${attempt}\nexit 0`).code).toBe(0);
    expect(read('stolen')).toBe('');
    expect(canNobodyRead('old/note')).toBe(false);
    expect(read('old/note')).toBe('private');
    expect(() => writeFileSync(sandbox.path('old/new'), '')).toThrow('EROFS');
  });

  it('ignores the mount options in an ext4 superblock', () => {
    createImage('ext4');
    const readOptions = (): string => {
      sandbox.ok('snapshot', 'mount', 'fs.img', 'old');
      const device = basename(runProgram('findmnt', '-no', 'SOURCE', sandbox.path('old')));
      const options = readFileSync(`/proc/fs/ext4/${device}/options`, 'utf8');
      sandbox.ok('snapshot', 'unmount', 'old');
      return options;
    };
    const expected = readOptions();
    expect(expected).toContain('errors=remount-ro');
    // This avoids errors=panic, with which a regression could stop the machine.
    editSuperblock('mount_opts errors=continue,noblock_validity', 'default_mount_opts 0x500');
    expect(readOptions()).toBe(expected);
  });

  it("leaves a host's device alone that the image names as its journal", () => {
    const [image, journal] = [sandbox.path('fs.img'), sandbox.path('journal.img')];
    runProgram('mke2fs', '-qb4096', '-O', 'journal_dev', journal, '8M');
    const loop = runProgram('losetup', '--find', '--show', journal);
    try {
      runProgram('mke2fs', '-qb4096', '-t', 'ext4', '-J', `device=${loop}`, image, '16M');
      const { code, stderr } = dmio('snapshot', 'mount', 'fs.img', 'old');
      expect([code, stderr]).toEqual([1, expect.stringContaining('journal is on another device')]);
    } finally {
      runProgram('losetup', '--detach', loop);
    }
  });

  it.each([
    ['a type whose options are unknown', 'blkid', '$real "$@" | sed s/=ext4/=btrfs/', 'btrfs is'],
    ['a kernel without nosymfollow', 'mount', '$real "${@/,nosymfollow/}"', 'cannot enforce'],
  ])('refuses %s', (_, program, script, reason) => {
    createImage('ext4');
    const { code, stderr } = mountWith(program, script);
    expect([code, stderr]).toEqual([1, expect.stringContaining(reason)]);
    expect(readdirSync(sandbox.path('old'))).toEqual([]);
  });

  it('mounts a filesystem that cannot be changed only in a private directory', () => {
    createImage('ext4');
    runProgram('tune2fs', '-O', 'read-only', sandbox.path('fs.img'));
    const { code, stderr } = dmio('snapshot', 'mount', 'fs.img', 'old');
    expect([code, stderr]).toEqual([1, expect.stringContaining('in a private directory')]);
    chmodSync(sandbox.dir, 0o700);
    sandbox.ok('snapshot', 'mount', 'fs.img', 'old');
    expect(read('old/note')).toBe('private');
  });

  it('cleans up after a command that was killed before the filesystem became visible', () => {
    createImage('ext4');
    mountWith('findmnt', 'echo "${@: -1}" > staging; kill -9 $PPID');
    sandbox.ok('snapshot', 'unmount', 'old');
    expect(existsSync(read('staging').trim())).toBe(false);
  });

  it('replays the journal of a snapshot in an overlay, and releases the snapshot afterward', async () => {
    createCrashedImage('fs.img');
    await startDaemon(sandbox.dir);
    sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '16M', '--assume-clean');
    runProgram('nbdcopy', sandbox.path('fs.img'), sandbox.exportUri('data'));
    sandbox.ok('snapshot', 'create', 'data@mon');
    sandbox.ok('snapshot', 'mount', 'data@mon', 'old');
    expect(read('old/note')).toBe('synced');
    expect(() => writeFileSync(sandbox.path('old/new'), '')).toThrow('EROFS');
    expect(() => sandbox.ok('snapshot', 'remove', 'data@mon')).toThrow(
      `dmio snapshot unmount ${sandbox.path('old')}`,
    );
    sandbox.ok('snapshot', 'unmount', 'old');
    expect(readdirSync(sandbox.path('old'))).toEqual([]);
  });

  it('reads the same snapshot after a restart of the daemon, and never a newer one of that name', async () => {
    mkdirSync(sandbox.path('files'));
    // Readahead must not fetch one file together with the other.
    for (const name of ['a', 'b'])
      writeFileSync(sandbox.path(`files/${name}`), name.repeat(4 * MIB));
    runProgram('mke2fs', '-qt', 'ext4', '-d', sandbox.path('files'), sandbox.path('fs.img'), '16M');
    const daemon = await startDaemon(sandbox.dir);
    sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '16M', '--assume-clean');
    runProgram('nbdcopy', sandbox.path('fs.img'), sandbox.exportUri('data'));
    sandbox.ok('snapshot', 'create', 'data@mon');
    sandbox.ok('snapshot', 'mount', 'data@mon', 'old');
    await daemon.stop();
    await startDaemon(sandbox.dir);
    expect(read('old/a') === 'a'.repeat(4 * MIB)).toBe(true);
    sandbox.ok('snapshot', 'remove', 'data@mon', '--force');
    sandbox.ok('snapshot', 'create', 'data@mon');
    const dd = [
      `if=${sandbox.path('old/b')}`,
      'of=/dev/null',
      'iflag=direct',
      'bs=4k',
      'skip=900',
      'count=1',
    ];
    expect(() => runProgram('dd', ...dd)).toThrow('Input/output error');
  });

  describe('with a store that fills up', () => {
    const overwrite = (megabytes: number) =>
      runSync(
        sandbox.dir,
        'qemu-io',
        '-f',
        'raw',
        '-c',
        `write -P 7 0 ${megabytes}M`,
        sandbox.exportUri('data'),
      );
    const listConditions = () =>
      (JSON.parse(sandbox.ok('--json', 'status', 'data')) as StatusReport).devices[0]?.conditions ??
      [];
    /** Runs the command of the first condition with this code. */
    function follow(code: string): void {
      const command = listConditions().find((condition) => condition.code === code)?.command;
      for (const step of command?.split('; ') ?? ['dmio none'])
        sandbox.ok(...step.split(' ').slice(1));
    }
    const CONTENT = 'a'.repeat(8 * MIB);
    let daemon: Awaited<ReturnType<typeof startDaemon>>;

    beforeEach(async () => {
      mkdirSync(sandbox.path('files'));
      writeFileSync(sandbox.path('files/a'), CONTENT);
      runProgram(
        'mke2fs',
        '-qt',
        'ext4',
        '-d',
        sandbox.path('files'),
        sandbox.path('fs.img'),
        '16M',
      );
      daemon = await startDaemon(sandbox.dir);
      sandbox.ok(
        'create',
        'data',
        '--mirror',
        'a.img',
        'b.img',
        '--size',
        '16M',
        '--assume-clean',
        '--snapshot-space',
        '4M',
      );
      runProgram('nbdcopy', sandbox.path('fs.img'), sandbox.exportUri('data'));
      sandbox.ok('snapshot', 'create', 'data@mon', '--label', 'hourly', '--keep', '24');
      expect(sandbox.ok('snapshot', 'mount', 'data@mon', 'old')).toMatch(
        /3\.\d+ MiB can be written/,
      );
    });

    it('keeps the snapshot through a crash, retention and a full store, and prints a rollback that works', async () => {
      await daemon.stop('SIGKILL');
      await startDaemon(sandbox.dir);
      expect(overwrite(16).stdout).toContain('No space left');
      expect(overwrite(2).code).toBe(0);
      sandbox.ok('snapshot', 'create', 'data', '--label', 'hourly', '--keep', '1');
      expect(dmio('snapshot', 'remove', 'data@mon').code).toBe(5);
      expect(sandbox.ok('events', 'data')).toContain('never drops data@mon');
      expect(read('old/a') === CONTENT).toBe(true);
      follow('snapshot-store-full');
      runProgram(
        'qemu-img',
        'compare',
        '-f',
        'raw',
        '-F',
        'raw',
        sandbox.path('fs.img'),
        sandbox.exportUri('data'),
      );
      expect(listConditions()).toEqual([]);
    });

    it('lets the store drop a scheduled snapshot again after the unmount', () => {
      runProgram('umount', sandbox.path('old'));
      sandbox.ok('snapshot', 'unmount', 'old');
      expect(overwrite(16).code).toBe(0);
    });
  });

  it('finishes a mount that a signal interrupts', () => {
    createCrashedImage('fs.img');
    // The command runs blkid when the overlay exists but is not mounted yet.
    expect(mountWith('blkid', 'rm "$0"; kill $PPID; exec $real "$@"').code).toBe(0);
    expect(readdirSync(sandbox.path('bin'))).toEqual([]);
    expect(read('old/note')).toBe('synced');
  });

  it('leaves an image unchanged, and can be repeated after a busy unmount', () => {
    createCrashedImage('fs.img');
    const before = readFileSync(sandbox.path('fs.img'));
    const { mounts } = JSON.parse(sandbox.ok('--json', 'snapshot', 'mount', 'fs.img', 'old')) as {
      mounts: [{ device: string }];
    };
    const backingFile = runProgram('losetup', '-nO', 'BACK-FILE', mounts[0].device);
    expect(dmio('snapshot', 'mount', 'fs.img', 'old').code).toBe(5);
    const fd = openSync(sandbox.path('old/note'), 'r');
    expect(dmio('snapshot', 'unmount', 'old').code).toBe(5);
    closeSync(fd);
    runProgram('umount', sandbox.path('old'));
    sandbox.ok('snapshot', 'unmount', 'old');
    expect(runProgram('losetup', '--list')).not.toContain(backingFile);
    expect(existsSync(backingFile)).toBe(false);
    expect(readFileSync(sandbox.path('fs.img')).equals(before)).toBe(true);
  });

  it.each([512, 4096])(
    'mounts each partition of a disk with sectors of %i bytes',
    (sectorBytes) => {
      const image = sandbox.path('disk.img');
      runProgram('truncate', '-s', '16M', image);
      const loop = runProgram('losetup', '--find', '--show', `--sector-size=${sectorBytes}`, image);
      try {
        const input = 'label: gpt\n1MiB,4MiB\n5MiB,4MiB\n9MiB,4MiB\n';
        execFileSync('sfdisk', ['-q', '--no-reread', '--no-tell-kernel', loop], { input });
      } finally {
        runProgram('losetup', '--detach', loop);
      }
      mkdirSync(sandbox.path('files'));
      for (const startMib of [1, 9]) {
        writeFileSync(sandbox.path('files/note'), String(startMib));
        runProgram(
          'mke2fs',
          '-qFt',
          'ext4',
          `-Eoffset=${startMib * MIB}`,
          '-d',
          sandbox.path('files'),
          image,
          '4M',
        );
      }
      sandbox.ok('snapshot', 'mount', 'disk.img', 'old');
      expect(readdirSync(sandbox.path('old'))).toEqual(['part1', 'part3']);
      expect([read('old/part1/note'), read('old/part3/note')]).toEqual(['1', '9']);
      expect(canNobodyRead('old/part1/note')).toBe(false);
    },
  );

  it('leaves nothing behind if there is no filesystem', () => {
    runProgram('truncate', '-s', '1M', sandbox.path('blank.img'));
    const { code, stderr } = dmio('snapshot', 'mount', 'blank.img', 'old');
    expect([code, stderr]).toEqual([1, expect.stringContaining('no filesystem')]);
    expect(dmio('snapshot', 'mount', 'absent.img', 'old').code).toBe(4);
    expect(dmio('snapshot', 'unmount', 'old').code).toBe(4);
  });
});
