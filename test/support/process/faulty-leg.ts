// Legs that fail while a real daemon uses them. A faulty leg is an nbdkit export that nbdfuse
// presents as a regular file. `mountSmallTmpfs` provides a filesystem that fills up quickly.
// Importing this module registers a hook that removes all servers and mounts after each test.
import { spawnSync } from 'node:child_process';
import { existsSync, mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { ERRNO } from '../../../core/base/errno.ts';
import { pickFailureErrno, type DiskErrnoName } from '../disk-errnos.ts';
import { ROOT } from '../root.ts';
import { createTempDir } from '../util/temp-dir.ts';
import { runProgram, runSync } from './run.ts';
import { pauseProcess } from './test-process.ts';
import { pollUntil } from '../util/poll.ts';

/** A file on which one kind of operation fails between `injectFault` and `clearFault`. */
export interface FaultyLeg {
  readonly path: string;
  /** Returns the errno, which the seed chooses by default. */
  injectFault(errno?: DiskErrnoName): DiskErrnoName;
  clearFault(): void;
  /** Stops nbdkit with SIGSTOP, so that I/O on the file hangs until `resumeServer`. */
  pauseServer(): void;
  resumeServer(): void;
  /** Stops nbdfuse with SIGSTOP, so that every access, even open or stat, hangs until `thaw`. */
  freeze(): void;
  thaw(): void;
}

const cleanups: (() => void)[] = [];

afterEach(() => {
  for (const cleanup of cleanups.splice(0).reverse()) cleanup();
});

/**
 * Returns the nbdkit arguments for an export on which `operation` fails with EIO while the file
 * `trigger` exists. For read and write errors, the data is kept in memory and `file` is unused. For
 * flush errors, the eval plugin stores the data in `file`, because the error filter in Debian 12
 * cannot fail a flush.
 */
function buildNbdkitArgs(
  operation: string,
  trigger: string,
  file: string,
  sizeMib: number,
): string[] {
  if (operation !== 'flush') {
    const errorArgs = [
      `error-${operation}=EIO`,
      `error-${operation}-rate=1`,
      `error-file=${trigger}`,
    ];
    return ['--filter=error', 'memory', `${sizeMib}M`, ...errorArgs];
  }
  return [
    'eval',
    `get_size=echo ${sizeMib}M`,
    `pread=dd if=${file} bs=64K skip=$4 count=$3 iflag=skip_bytes,count_bytes status=none`,
    `pwrite=dd of=${file} bs=64K seek=$4 oflag=seek_bytes conv=notrunc status=none`,
    'can_write=exit 0',
    'can_flush=exit 0',
    `flush=[ ! -e ${trigger} ] || { echo EIO broken >&2; exit 1; }`,
  ];
}

/**
 * Creates a leg in `dir` on which `operation` can be made to fail, and waits until the leg is
 * mounted. The leg starts without a fault. The file is 1 MiB larger than `sizeMib`, to leave space
 * for the mirror's metadata. Needs 'FUSE'.
 */
export async function createFaultyLeg(
  dir: string,
  name: string,
  operation: 'pread' | 'pwrite' | 'flush',
  sizeMib: number,
): Promise<FaultyLeg> {
  const pathWithSuffix = (suffix: string): string => join(dir, `${name}${suffix}`);
  const suffixes = ['.sock', '.pid', '.fuse', '.bad', '.d'];
  const [socket, pid, fusePid, trigger, mount] = suffixes.map(pathWithSuffix) as [
    ...[string, string, string, string, string],
  ];
  const file = pathWithSuffix('.store');
  const totalMib = sizeMib + 1;
  expect(runSync(dir, 'truncate', '-s', `${totalMib}M`, file)).toMatchObject({ code: 0 });
  const plugin = buildNbdkitArgs(operation, trigger, file, totalMib);
  expect(runSync(dir, 'nbdkit', '-U', socket, '-P', pid, ...plugin)).toMatchObject({ code: 0 });
  cleanups.push(() => spawnSync('sh', ['-c', `kill -CONT $(cat ${pid}); kill $(cat ${pid})`]));
  const fuse = await mountExport(socket, mount, fusePid);
  return {
    path: fuse,
    injectFault: (errno) => {
      const name = setErrno(mount, errno);
      writeFileSync(trigger, '');
      return name;
    },
    clearFault: () => rmSync(trigger, { force: true }),
    pauseServer: () => pauseProcess(readPidFile(pid)),
    resumeServer: () => process.kill(readPidFile(pid), 'SIGCONT'),
    freeze: () => pauseProcess(readPidFile(fusePid)),
    thaw: () => process.kill(readPidFile(fusePid), 'SIGCONT'),
  };
}

let errnoLibrary: string | undefined;

function buildErrnoLibrary(): string {
  const library = join(createTempDir(), 'disk-errno.so');
  runProgram(
    'gcc',
    '-shared',
    '-fPIC',
    '-o',
    library,
    join(ROOT, 'test/support/process/disk-errno.c'),
  );
  return library;
}

/** Sets the errno with which the file in `mount` reports the export's EIO, and returns it. */
function setErrno(mount: string, name = pickFailureErrno()): DiskErrnoName {
  writeFileSync(`${mount}.errno`, String(ERRNO[name]));
  return name;
}

/**
 * Presents the export at `socket` as a file in the new directory `mount`, and returns the path of that file.
 * Needs 'FUSE'.
 * @param fusePid the file that receives the PID of nbdfuse
 */
export async function mountExport(
  socket: string,
  mount: string,
  fusePid = `${mount}.pid`,
): Promise<string> {
  mkdirSync(mount);
  const fuse = join(mount, 'nbd');
  setErrno(mount);
  errnoLibrary ??= buildErrnoLibrary();
  // nbdfuse does not daemonize, so the shell runs it in the background. Unmounting makes it exit.
  const variables = `LD_PRELOAD=${errnoLibrary} DISK_ERRNO_FILE=${mount}.errno`;
  spawnSync('sh', [
    '-c',
    `${variables} nbdfuse -P ${fusePid} ${fuse} --unix ${socket} >/dev/null 2>&1 &`,
  ]);
  cleanups.push(() => spawnSync('fusermount3', ['-uz', mount]));
  await pollUntil(() => existsSync(fuse) && isNonEmpty(fusePid), {
    description: 'nbdfuse has mounted the leg',
    timeoutMs: 60_000,
    intervalMs: 20,
  });
  // This cleanup sends SIGCONT to a frozen nbdfuse. Cleanups run in reverse order, so it runs
  // before the unmount. Sending the signal fails harmlessly if nbdfuse has already exited.
  cleanups.push(() => spawnSync('sh', ['-c', `kill -CONT $(cat ${fusePid})`]));
  return fuse;
}

function isNonEmpty(path: string): boolean {
  return existsSync(path) && readFileSync(path).length > 0;
}

const readPidFile = (file: string): number => Number(readFileSync(file, 'utf8'));

/** Mounts a tmpfs of `sizeMib` MiB below `dir` and returns the mount point. Needs 'mounts'. */
export function mountSmallTmpfs(dir: string, sizeMib: number): string {
  const mount = join(dir, 'small');
  mkdirSync(mount);
  const result = runSync(dir, 'mount', '-t', 'tmpfs', '-o', `size=${sizeMib}m`, 'tmpfs', mount);
  expect(result).toMatchObject({ code: 0 });
  cleanups.push(() => spawnSync('umount', ['-l', mount]));
  return mount;
}

/**
 * Mounts a new filesystem of 512 MiB from a file in `dir`, and returns the mount point. Needs 'mounts'
 * and 'loop devices'.
 */
export function mountLoopFilesystem(dir: string, type: 'ext4' | 'xfs'): string {
  const mount = join(dir, type);
  mkdirSync(mount);
  const script = `truncate -s 512M ${type}.fs && mkfs.${type} -q ${type}.fs && mount -o loop ${type}.fs ${type}`;
  expect(runSync(dir, 'sh', '-c', script)).toMatchObject({ code: 0 });
  cleanups.push(() => spawnSync('umount', ['-l', mount]));
  return mount;
}
