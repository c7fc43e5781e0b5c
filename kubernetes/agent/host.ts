// The agent's access to its node: programs, mounts, filesystems, dmiod and the nbd driver.
import { existsSync, readFileSync, realpathSync, statSync } from 'node:fs';
import { open } from 'node:fs/promises';
import { basename, dirname, join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { ControlError, type ErrorCode } from '../../core/control/error.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/commands.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { DriverError } from '../rules/error.ts';
import { log } from '../runtime.ts';
import { listMounts, type Mount } from '../../daemon/host/os/mounts.ts';
import { runProgram } from '../../daemon/host/os/programs.ts';
import { MKFS_COMMANDS } from './mkfs.ts';

/** The longest time that dmiod allows I/O to wait for a restart of the daemon. */
const DEAD_CONNECTION_SECONDS = 86_400;
const BLKID_NOTHING_FOUND = 2;
const FSCK_ERRORS_CORRECTED = 1;
/** The offset of `sb_inprogress` in the XFS superblock. mkfs.xfs clears this flag with its last write. */
const XFS_INPROGRESS_OFFSET = 126;

/** ext4 and XFS have their superblock in this many bytes at the start of the device. */
const HEAD_BYTES = 4096;

/** The dmiod of this node. Commands have no timeout, because most may wait for a suspended mirror. */
export class Daemon {
  readonly socket: string;

  constructor(socket: string) {
    this.socket = socket;
  }

  call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    return call(this.socket, command, args);
  }

  async find(name: string): Promise<DeviceStatus | undefined> {
    return (await ignoreCode('no-device', this.call('status', { name })))?.devices[0];
  }

  /** Removes a device even if clients use it. Does nothing if there is no such device. */
  async remove(name: string): Promise<void> {
    const report = await ignoreCode('no-device', this.call('remove', { name, force: true }));
    // This is no error, because a deposed primary must remove its mirror and often cannot flush.
    if (report?.flushError !== undefined) log.warn({ device: name }, report.flushError);
  }
}

export function hasCode(error: unknown, code: ErrorCode): boolean {
  return error instanceof ControlError && error.code === code;
}

/** Resolves with undefined if dmiod fails the command with this code. */
export function ignoreCode<T>(code: ErrorCode, command: Promise<T>): Promise<T | undefined> {
  return command.catch((error: unknown) => {
    if (hasCode(error, code)) return undefined;
    throw error;
  });
}

/** Turns mirrors into block devices. Tests on kernels without the nbd driver bring their own. */
export interface Attacher {
  /** Rejects if this node cannot attach anything. */
  prepare(): Promise<void>;
  /** Returns the block device that is connected to this run of the mirror, if there is one. */
  find(mirror: DeviceStatus): string | undefined;
  /** Returns true if the block device has failed a request since it was attached. */
  hasFailedIo(mirror: DeviceStatus): boolean;
  attach(name: string): Promise<string>;
  /** Does nothing if the mirror is not attached, or does not exist. */
  detach(name: string): Promise<void>;
}

/** Returns the attacher that uses the kernel's nbd driver. */
export function createNbdAttacher(daemon: Daemon): Attacher {
  return {
    find: (mirror) => mirror.attached[0],
    hasFailedIo: (mirror) => mirror.conditions.some(({ code }) => code === 'attachment-io-errors'),
    async prepare() {
      if (!existsSync('/sys/module/nbd')) await run('modprobe', 'nbd');
    },
    async attach(name) {
      const args = { name, connections: 1, deadSeconds: DEAD_CONNECTION_SECONDS };
      return (await daemon.call('attach', args)).device;
    },
    async detach(name) {
      const attached = (await daemon.find(name))?.attached ?? [];
      if (attached.length > 0) await daemon.call('detach', { target: name });
    },
  };
}

/** Runs a program and returns its output. If the program fails, the error's cause is its exit code. */
export async function run(program: string, ...args: readonly string[]): Promise<string> {
  const { code, signal, error, stdout, stderr } = await runProgram(program, args);
  if (code === 0) return stdout.trim();
  const reason = stderr.trim() || (error?.message ?? signal ?? `exit code ${code}`);
  throw new Error(`${[program, ...args].join(' ')}: ${reason}`, { cause: code });
}

/** Returns what is mounted at `path`, whose directory may contain symbolic links. */
export function findMount(path: string): Mount | undefined {
  if (!existsSync(dirname(path))) return undefined;
  const realPath = join(realpathSync(dirname(path)), basename(path));
  return listMounts().findLast((mount) => mount.mountPoint === realPath);
}

/** Returns the first mount of the filesystem on `device`, if there is one. */
export function findDeviceMount(device: string | undefined): Mount | undefined {
  return device === undefined ? undefined : listMounts().find(({ source }) => source === device);
}

/** Returns true if the kernel has shut down the filesystem on `device`, or made it read-only. */
export function hasFilesystemFailed(device: string | undefined): boolean {
  const mount = findDeviceMount(device);
  if (mount === undefined) return false;
  try {
    // XFS fails this call after a shutdown. The root inode is in memory, so the call cannot hang.
    if (mount.type === 'xfs') statSync(mount.mountPoint);
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === 'EIO';
  }
  // The mount remains writable, while the superblock has one of these options, depending on the kernel.
  const line = `^${mount.id} (\\S+ ){4}rw.* - .*[ ,](ro|emergency_ro|shutdown)(,|$)`;
  return new RegExp(line, 'm').test(readFileSync('/proc/self/mountinfo', 'utf8'));
}

/**
 * Updates the ctime of the root directory, if `device` has a mounted ext4. After an I/O error has aborted its
 * journal, ext4 shows no sign of that until the next change (`ext4_journal_check_start`).
 */
export async function probeExt4(device: string | undefined): Promise<void> {
  const mount = findDeviceMount(device);
  if (mount?.type !== 'ext4' || mount.isMountReadOnly) return;
  // The change can wait for a suspended mirror, so it must not occupy a thread of this process.
  // `hasFilesystemFailed` reads the result.
  await runProgram('touch', ['--no-create', `--reference=${mount.mountPoint}`, mount.mountPoint]);
}

/** Removes all mounts that are stacked on `path`, if there are any. */
export async function unmount(path: string): Promise<void> {
  while (findMount(path) !== undefined) await run('umount', path);
}

/**
 * Creates a filesystem, unless the device has recognizable content other than an unfinished XFS.
 * @throws Error if the device cannot be read, for which blkid has the same exit code as for a blank one
 */
export async function formatIfBlank(device: string, type: 'ext4' | 'xfs'): Promise<void> {
  const head = await readHead(device);
  const isUnfinished =
    head.toString('latin1', 0, 4) === 'XFSB' && head[XFS_INPROGRESS_OFFSET] === 1;
  if (!isUnfinished && (await hasSignature(device))) return;
  // Both filesystems have their superblock in the first 4 KiB, which mkfs.ext4 writes last.
  if (!isUnfinished && head.some((byte) => byte !== 0))
    throw new DriverError(
      'FAILED_PRECONDITION',
      `refusing to run mkfs, because ${device} holds unknown data`,
    );
  await run(...MKFS_COMMANDS[type], device);
}

async function readHead(device: string): Promise<Buffer> {
  const file = await open(device);
  try {
    const { buffer, bytesRead } = await file.read(Buffer.alloc(HEAD_BYTES), { position: 0 });
    if (bytesRead < buffer.length) throw new Error(`cannot read the first 4 KiB of ${device}`);
    return buffer;
  } finally {
    await file.close();
  }
}

/** Returns true if blkid recognizes the content of a device. */
export function hasSignature(device: string): Promise<boolean> {
  return run('blkid', '-p', device).then(
    () => true,
    (error: unknown) => {
      if (error instanceof Error && error.cause === BLKID_NOTHING_FOUND) return false;
      throw error;
    },
  );
}

/** Replays the journal of an ext4, and makes the repairs that are safe. Throws if errors remain. */
export async function checkExt4(device: string): Promise<void> {
  await run('e2fsck', '-p', device).catch((error: unknown) => {
    if (!(error instanceof Error && error.cause === FSCK_ERRORS_CORRECTED)) throw error;
    log.warn({ device }, 'e2fsck has repaired the filesystem');
  });
}

export async function readDeviceBytes(path: string): Promise<number> {
  return Number(await run('blockdev', '--getsize64', path));
}

/** Grows a mounted filesystem if it is smaller than its device. */
export async function growFilesystem({
  source,
  mountPoint: path,
  type,
}: Pick<Mount, 'source' | 'mountPoint' | 'type'>): Promise<void> {
  const isXfs = type === 'xfs';
  const info = await (isXfs ? run('xfs_io', '-rc', 'statfs', path) : run('dumpe2fs', '-h', source));
  const read = (key: string) => Number(new RegExp(`^(?:${key})\\W+(\\d+)`, 'm').exec(info)?.[1]);
  const sizeBytes = read('Block count|geom.datablocks') * read('Block size|geom.bsize');
  if (sizeBytes >= (await readDeviceBytes(source))) return;
  await (isXfs ? run('xfs_growfs', path) : run('resize2fs', source));
}
