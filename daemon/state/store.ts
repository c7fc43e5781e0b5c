/**
 * Manages the state directory (STATE, by default /var/lib/dmiod), which holds everything that must
 * survive a restart of the daemon. README.md lists the files, and the rules for writing them.
 */
import { closeSync, constants, existsSync, openSync, readdirSync, unlinkSync } from 'node:fs';
import { access, utimes } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import { ERRNO, errnoName, toErrno } from '../../core/base/errno.ts';
import {
  fallBackOn,
  ignore,
  isOperationalError,
  isSystemError,
} from '../../core/base/expected-errors.ts';
import type { Log } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import type { LegRecord } from '../../core/mirror/superblock/update.ts';
import { describeExitedLockOwner } from '../host/files/holder.ts';
import { makeDirectory } from '../host/os/filesystem.ts';
import { readState } from '../host/os/state-reader.ts';
import { LOCK, systemCalls, type SystemCalls } from '../host/os/syscalls.ts';
import { describeError, isDiskError } from '../host/os/system-error.ts';
import { withTimeout } from '../host/os/timing.ts';
import { TEMPORARY_SUFFIX, syncDir } from './atomic-file.ts';
import { StateCache } from './cache.ts';
import { ClientFile } from './client-file.ts';
import { StateCopies } from './copies.ts';
import {
  DeviceRecordWriter,
  checkLegStatesKnown,
  parseDeviceFile,
  loadDeviceRecord,
  isManagedExternally,
  removeDeviceFile,
  type DeviceFile,
  type DeviceDefinition,
  type DeviceRecord,
  type LegIdentities,
} from './device-record.ts';
import { StateFileDir } from './mirror-state-files.ts';
import { OutdatedMarks } from './outdated-marks.ts';
import { OwnerFiles } from './owner-files.ts';

export const TRANSFERS_DIR = 'transfers';
const SUFFIX = '.json';

/** The result of reading a device record. Exactly one of `record` and `loadError` is null. */
export interface LoadedRecord {
  readonly name: string;
  readonly record: DeviceRecord | null;
  /** The reason why the record could not be read. */
  readonly loadError: string | null;
}

interface StoreOptions {
  /** The directory for copies (copies.ts). By default, none are kept. */
  readonly runtimeDir?: string | undefined;
  readonly log?: Log;
  /** Can be replaced in tests. */
  readonly syscalls?: SystemCalls;
}

/** An open and locked state directory. */
export class StateStore {
  readonly cache: StateCache;
  readonly stateFiles: StateFileDir;
  readonly owners: OwnerFiles;
  readonly outdated: OutdatedMarks;
  readonly clients: ClientFile;
  readonly verifiersPath: string;
  readonly eventsPath: string;
  readonly transfersDir: string;
  readonly incidentsDir: string;
  private readonly dir: string;
  private readonly syscalls: SystemCalls;
  private lockFd: number | null = null;
  /** The content of each device record by name, which stays current because no other process writes the records. */
  private readonly files = new Map<string, DeviceFile>();

  private constructor(path: string, { runtimeDir, log, syscalls = systemCalls() }: StoreOptions) {
    const copies = new StateCopies(path, runtimeDir);
    this.cache = new StateCache(copies, log);
    this.stateFiles = new StateFileDir(join(path, 'sets'), this.cache);
    this.dir = join(path, 'devices');
    this.owners = new OwnerFiles(join(path, 'owners'), copies);
    this.outdated = new OutdatedMarks(join(path, 'outdated'));
    this.clients = new ClientFile(join(path, 'clients.json'), this.cache);
    this.verifiersPath = join(path, 'verifiers.json');
    this.eventsPath = join(path, 'events');
    this.transfersDir = join(path, TRANSFERS_DIR);
    this.incidentsDir = join(path, 'incidents');
    this.syscalls = syscalls;
  }

  /**
   * Checks that no killed daemon still holds the directory. A new daemon cannot run beside such a
   * process, which also holds the sockets and the locks of all legs, and whose writes may still land.
   * @throws ControlError with code `address-in-use`
   */
  static async checkNoKilledDaemon(path: string): Promise<void> {
    const owner = await describeExitedLockOwner(join(path, 'lock'));
    if (owner === undefined) return;
    throw new ControlError('address-in-use', `state directory ${path} is still locked by ${owner}`);
  }

  /**
   * Creates the directory if necessary, locks it, and removes files that a crash left behind. A full,
   * read-only or broken filesystem is not an error, because the mirrors must start anyway.
   * @throws ControlError with code `address-in-use` if another daemon holds the lock, or with code
   *   `io` for any other failure
   */
  static open(path: string, options: StoreOptions = {}): StateStore {
    const store = new StateStore(path, options);
    try {
      store.prepare();
    } catch (error) {
      if (error instanceof ControlError) throw error;
      if (!isStorageFault(error))
        throw new ControlError('io', `state directory ${path}: ${describeError(error)}`);
    }
    store.owners.loadNames();
    try {
      removeTempFiles(store.dir);
      store.removeOrphanStateFiles();
    } catch (error) {
      // The leftovers are harmless, and the next start tries again.
      if (!isSystemError(error) && !(error instanceof ControlError)) throw error;
    }
    return store;
  }

  /**
   * Creates and locks the directory, unless that has been done. While it is impossible, the control
   * socket and the locks of the legs keep a second daemon away.
   */
  private prepare(): void {
    makeDirectory(this.dir, 0o700);
    this.lockFd ??= lockStateDir(dirname(this.dir), this.syscalls);
  }

  /**
   * Refuses a command before its first step if the command could not record its result. Free space is
   * not checked, because a removal needs none.
   * @param action completes "cannot ..."
   * @param timeoutMs also refuse a frozen filesystem after this time. By default, the call waits for the thaw.
   * @throws ControlError with code `io`
   */
  async checkWritable(action: string, timeoutMs?: number): Promise<void> {
    const touched = this.touch().then(() => null, describeError);
    const why = await (timeoutMs ? withTimeout(touched, timeoutMs, 'the write hangs') : touched);
    if (why === null) return;
    const reason = `the state directory ${dirname(this.dir)} cannot be written (${why})`;
    throw new ControlError('io', `cannot ${action}: ${reason}`);
  }

  /** Returns false if the filesystem is read-only or frozen, or if its disk hangs or has failed, even unnoticed. */
  async canRecord(): Promise<boolean> {
    // Another hung write would occupy another thread.
    if (this.cache.isHung) return false;
    const synced = this.touch().then(() => syncDir(this.dir));
    const isSynced = synced.then(() => true, fallBackOn(isOperationalError, false));
    return (await this.cache.endsInTime(isSynced)) && isSynced;
  }

  /** @throws the error from the filesystem, or as `lockStateDir` */
  private async touch(): Promise<void> {
    this.prepare();
    await access(this.dir, constants.W_OK);
    // A filesystem that has stopped writing after an error can pass the test above.
    const now = new Date();
    await utimes(this.dir, now, now);
  }

  /**
   * Deletes the state files that no device record refers to, which a crash during creation or
   * removal can leave. Deletes nothing if any record is unreadable, because that record may refer
   * to one of the files.
   */
  private removeOrphanStateFiles(): void {
    const found = this.loadAll();
    if (found.some(({ record }) => record === null)) return;
    this.stateFiles.keepOnly(found.flatMap(({ record }) => record?.mirrorUuid ?? []));
  }

  /**
   * Reads all device records in name order. An unreadable record is returned with `loadError` set. This
   * is safe while records are being written, because they are replaced atomically.
   */
  loadAll(): readonly LoadedRecord[] {
    const files = this.cache.copies.list(this.dir).filter((file) => file.endsWith(SUFFIX));
    return files.sort().flatMap((file) => this.find(file.slice(0, -SUFFIX.length)) ?? []);
  }

  /** Returns the content of all valid device records, without any I/O. */
  listDeviceFiles(): readonly DeviceFile[] {
    return [...this.files.values()];
  }

  /**
   * Reads a device record and its mirror state file. Returns undefined if
   * there is no such record, and any error in `loadError`.
   */
  find(name: string): LoadedRecord | undefined {
    const remedy = 'Restore the file, or delete it to forget the device';
    try {
      const file = readState({ path: this.getPath(name), kind: 'device record', remedy }, (path) =>
        parseDeviceFile(this.cache.load(path).toString(), name),
      );
      this.setFile(name, file);
      if (file === null) return undefined;
      return { name, record: loadDeviceRecord(file, this.stateFiles), loadError: null };
    } catch (error) {
      return { name, record: null, loadError: describeError(error) };
    }
  }

  /**
   * Like `find`, for a decision that depends on the record. Returns null if there is no record.
   * @throws ControlError with code `io` if the record or its mirror state file cannot be read
   */
  get(name: string): DeviceRecord | null {
    const { record = null, loadError = null } = this.find(name) ?? {};
    if (loadError !== null) throw new ControlError('io', loadError);
    checkLegStatesKnown(record);
    return record;
  }

  /**
   * Creates the writer for a device's record, without writing anything. The caller must use only
   * one writer per device at a time.
   */
  createWriter(
    definition: DeviceDefinition,
    legs: readonly LegRecord[],
    identities: LegIdentities = { keys: new Map(), writeStamps: new Map() },
  ): DeviceRecordWriter {
    const { name } = definition;
    const onFileChange = (file: DeviceFile): void => this.setFile(name, file);
    return new DeviceRecordWriter(
      this.getPath(name),
      this,
      onFileChange,
      definition,
      legs,
      identities,
    );
  }

  /**
   * Deletes the record and the mirror state file of a device. No `DeviceRecordWriter` may write them any more.
   * @throws ControlError with code `io`, unless the device is managed externally
   */
  async removeRecord(
    name: string,
    definition: DeviceDefinition | null = this.find(name)?.record ?? null,
  ): Promise<void> {
    const path = this.getPath(name);
    const remove = (): Promise<void> => removeDeviceFile(path);
    if (definition !== null && isManagedExternally(definition))
      await this.cache.writeBehind(path, null, remove);
    else await this.cache.writeThrough(path, null, remove);
    this.setFile(name, null);
    // A record that is still there needs its state file (rule 4). The next start of the daemon deletes a leftover one.
    if (this.cache.isWritten(path))
      await this.stateFiles.remove(definition?.mirrorUuid ?? null).catch(ignore(['io']));
  }

  /** Releases the lock, so that another daemon can use the directory. */
  close(): void {
    this.cache.close();
    if (this.lockFd !== null) closeSync(this.lockFd);
  }

  private setFile(name: string, file: DeviceFile | null): void {
    if (file === null) this.files.delete(name);
    else this.files.set(name, file);
  }

  private getPath(name: string): string {
    return join(this.dir, `${name}${SUFFIX}`);
  }
}

/**
 * Deletes the temporary files of writes that a crash interrupted. Call this only before any record
 * is written, because a write in flight uses the same file names.
 */
function removeTempFiles(dir: string): void {
  for (const file of readdirSync(dir)) {
    if (file.endsWith(`${SUFFIX}${TEMPORARY_SUFFIX}`)) unlinkSync(join(dir, file));
  }
}

function isStorageFault(error: unknown): boolean {
  return (
    [ERRNO.EROFS, ERRNO.ENOSPC, ERRNO.EDQUOT].some((n) => n === toErrno(error)) ||
    isDiskError(error)
  );
}

function openLockFile(path: string): number {
  // On older kernels, O_CREAT blocks on a frozen filesystem even if the file exists.
  if (!existsSync(path)) return openSync(path, constants.O_RDWR | constants.O_CREAT, 0o600);
  // NFS locks only a file that is open for writing, and a read-only filesystem refuses to open one.
  try {
    return openSync(path, 'r+');
  } catch (error) {
    if (!isSystemError(error)) throw error;
    return openSync(path, 'r');
  }
}

/**
 * Returns the descriptor that holds the lock of a state directory.
 * @throws ControlError with code `address-in-use` or `io`
 */
export function lockStateDir(path: string, syscalls: SystemCalls): number {
  const fd = openLockFile(join(path, 'lock'));
  const errno = syscalls.flock(fd, LOCK.EX | LOCK.NB);
  if (errno === ERRNO.OK) return fd;
  closeSync(fd);
  if (errno === ERRNO.EAGAIN) {
    throw new ControlError('address-in-use', `state directory ${path} is in use by another daemon`);
  }
  throw new ControlError('io', `state directory ${path} cannot be locked: ${errnoName(errno)}`);
}
