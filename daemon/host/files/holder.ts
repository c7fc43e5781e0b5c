/**
 * Finds out what holds a leg that the daemon cannot open exclusively, and thereby whether the
 * mirror may start without the leg.
 *
 * If the holder is a filesystem, LVM or an unrelated program, the leg is merely unavailable. If the
 * holder is another dmiod, that daemon may be running the same mirror, and a start from the other
 * legs would cause a split brain. If the holder cannot be identified, the leg is "contested", and
 * its superblock decides (legs/inspect/starting-legs.ts).
 */
import { readlinkSync, realpathSync, statSync, type BigIntStats } from 'node:fs';
import { realpath, stat } from 'node:fs/promises';
import { basename } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { formatDeviceNumber } from '../../../core/base/device-number.ts';
import { ignore, isSystemError } from '../../../core/base/expected-errors.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { listDiskUsers } from '../os/disk-users.ts';
import { getErrorCode } from '../os/system-error.ts';
import { OpenError } from './open-error.ts';
import { tryReadDir, tryReadFile } from '../os/try-read.ts';

/** The time that the threads of a killed process get to exit before they count as blocked. */
const EXIT_WAIT_MS = 2000;
const EXIT_POLL_MS = 50;

/**
 * Returns the error for a file that is locked or a disk that is claimed. The message names the
 * holder if possible. The code is `held` if the holder is known not to be a dmiod, `busy` if it
 * may be one, and `contested` if the holder is unknown.
 */
export function createInUseError(path: string, stats: BigIntStats): OpenError {
  const isDisk = stats.isBlockDevice();
  if (isDisk) {
    // eslint-disable-next-line no-restricted-syntax -- a path in sysfs
    const users = listDiskUsers(realpathSync(`/sys/dev/block/${formatDeviceNumber(stats.rdev)}`));
    if (users.length > 0) return new OpenError('held', `${path} is in use (${users.join(', ')})`);
  }
  const pids = isDisk ? listPossibleOpeners(stats) : listLockOwners(stats, ['FLOCK']);
  const holders = pids.flatMap((pid) => {
    const program = readProgramName(pid);
    return program === '' ? [] : [{ pid, program }];
  });
  if (holders.length === 0) {
    const exited = pids.find(isStuckInExit);
    if (exited !== undefined)
      return new OpenError(
        'contested',
        `${path} is still locked by ${describeStuckProcess(exited)}`,
      );
    const remedy = `To find that process, run: fuser -v ${shellQuote(path)}`;
    return new OpenError('contested', `${path} is in use by another process. ${remedy}`);
  }
  const names = holders.map(({ pid, program }) => `process ${pid} (${program})`).join(' or ');
  const code = holders.some(({ program }) => mayBeDmiod(program)) ? 'busy' : 'held';
  return new OpenError(code, `${path} is in use by ${names}`);
}

/**
 * Describes the users of a regular file that the daemon's flock(2) does not exclude: loop devices,
 * and programs such as QEMU that take fcntl(2) locks.
 */
export async function listImageUsers(path: string): Promise<readonly string[]> {
  const target = await realpath(path);
  const users = tryReadDir('/sys/block')
    .filter((name) => tryReadFile(`/sys/block/${name}/loop/backing_file`) === target)
    .map((name) => `attached to /dev/${name}`);
  if (listLockOwners(await stat(path, { bigint: true }), ['OFDLCK', 'POSIX']).length > 0)
    users.push('locked by a program such as QEMU');
  return users;
}

/**
 * Describes the process that holds the flock(2) on `path` although it has exited, and what to do about
 * it. Returns undefined if there is no such process, or if it disappears within EXIT_WAIT_MS.
 */
export async function describeExitedLockOwner(path: string): Promise<string | undefined> {
  const stats = await stat(path, { bigint: true }).catch(ignore(isSystemError));
  const pid = stats && listLockOwners(stats, ['FLOCK']).find(isStuckInExit);
  if (pid === undefined) return undefined;
  for (let waitedMs = 0; waitedMs < EXIT_WAIT_MS; waitedMs += EXIT_POLL_MS) {
    await sleep(EXIT_POLL_MS);
    if (!isStuckInExit(pid)) return undefined;
  }
  return describeStuckProcess(pid);
}

function describeStuckProcess(pid: string): string {
  return (
    `process ${pid}, which has exited but is waiting for a hung disk or a frozen filesystem. ` +
    'Thaw the filesystem (fsfreeze --unfreeze), make the disk respond or disconnect it, or reboot'
  );
}

/**
 * Returns true if the main thread of a process has exited and another thread has not. The remaining
 * thread keeps all descriptors of the process open, and no signal ends an uninterruptible wait.
 */
function isStuckInExit(pid: string): boolean {
  const status = tryReadFile(`/proc/${pid}/status`) ?? '';
  return /^State:\s+Z/m.test(status) && tryReadDir(`/proc/${pid}/task`).length > 1;
}

/** Returns true for dmiod, `dmio serve`, and any other Node.js program, which could embed dmiod. */
function mayBeDmiod(program: string): boolean {
  return /^(node|dmio)/.test(program);
}

function readProgramName(pid: string): string {
  const [command = ''] = (tryReadFile(`/proc/${pid}/cmdline`) ?? '').split('\0');
  return basename(command);
}

/**
 * Returns the PIDs of the processes that hold a lock of one of the given `kinds` on a file, according
 * to /proc/locks. Returns none on a filesystem such as btrfs, whose device number differs between
 * that file and stat(2).
 */
function listLockOwners({ dev, ino }: BigIntStats, kinds: readonly string[]): readonly string[] {
  const [major, minor] = formatDeviceNumber(dev)
    .split(':')
    .map((number) => Number(number).toString(16).padStart(2, '0'));
  return (tryReadFile('/proc/locks') ?? '').split('\n').flatMap((line) => {
    const [, kind = '', , , pid = '', file] = line.split(/\s+/);
    return kinds.includes(kind) && file === `${major}:${minor}:${ino}` ? [pid] : [];
  });
}

/**
 * Returns the PIDs of the other processes that have a disk open, because the kernel does not show
 * which of them has claimed the disk. Returns none if a process that may be a dmiod cannot be
 * inspected, because the list could then lack the real holder.
 */
function listPossibleOpeners({ rdev }: BigIntStats): readonly string[] {
  const pids = tryReadDir('/proc').filter((name) => /^\d+$/.test(name) && +name !== process.pid);
  const openers: string[] = [];
  for (const pid of pids) {
    const isOpen = hasDiskOpen(pid, rdev);
    if (isOpen === undefined && mayBeDmiod(readProgramName(pid))) return [];
    if (isOpen === true) openers.push(pid);
  }
  return openers;
}

/** Returns whether a process has the disk `rdev` open, or undefined if that cannot be determined. */
function hasDiskOpen(pid: string, rdev: bigint): boolean | undefined {
  const fds = tryReadDir(`/proc/${pid}/fd`);
  if (fds.length === 0) return undefined;
  try {
    return fds.some((fd) => {
      const link = `/proc/${pid}/fd/${fd}`;
      // Examine only device nodes, because stat(2) blocks on a file of a hung filesystem.
      if (!tryReadLink(link).startsWith('/dev/')) return false;
      // eslint-disable-next-line no-restricted-syntax -- a node in /dev
      const stats = statSync(link, { bigint: true, throwIfNoEntry: false });
      return stats?.isBlockDevice() === true && stats.rdev === rdev;
    });
  } catch (error) {
    if (!isSystemError(error)) throw error;
    return undefined;
  }
}

/**
 * Returns the target of a symbolic link, or an empty string if the link no longer exists.
 * @throws Node's system error for any other failure, such as EACCES
 */
function tryReadLink(path: string): string {
  try {
    // eslint-disable-next-line no-restricted-syntax -- a link in /proc
    return readlinkSync(path);
  } catch (error) {
    if (getErrorCode(error) === 'ENOENT') return '';
    throw error;
  }
}
