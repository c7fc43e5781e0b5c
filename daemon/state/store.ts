/**
 * Manages the state directory (STATE, by default /var/lib/dmiod), which holds everything that must
 * survive a restart of the daemon.
 *
 *     STATE/lock                  locked with flock by the one daemon that uses the directory
 *     STATE/devices/NAME.json     device record: spec, options, leg paths (device-record.ts)
 *     STATE/sets/UUID             mirror state file: which legs are in sync (mirror-state-files.ts)
 *     STATE/owners/NAME.json      the mirror that uses this export as a leg (owner-files.ts)
 *     STATE/outdated/NAME.json    whether that leg is outdated (outdated-marks.ts)
 *     STATE/clients.json          the NBD clients that can write
 *     STATE/spare/NAME.json       space reserved for the next device record (atomic-file.ts)
 *     STATE/transfers/NAME.json   the last backups and replications (transfer-log.ts)
 *     STATE/incidents/NAME.json   events that still need attention (incident-log.ts)
 *     STATE/events                recent events (daemon/devices/monitoring/event-log.ts)
 */
import {
  close,
  closeSync,
  constants,
  existsSync,
  openSync,
  readdirSync,
  unlinkSync,
} from 'node:fs';
import { dirname, join } from 'node:path';
import { ERRNO, errnoName, toErrno } from '../../core/base/errno.ts';
import { ControlError } from '../../core/control/error.ts';
import type { LegRecord } from '../../core/mirror/superblock/update.ts';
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
import { OwnerFiles } from './owner-files.ts';
import {
  AtomicFile,
  TEMPORARY_SUFFIX,
  hasLeftPath,
  makeDirDurably,
  syncDir,
} from './atomic-file.ts';
import { HANG_MS, StateCopies } from './copies.ts';
import { StateFileDir } from './mirror-state-files.ts';
import { makeDirectory } from '../host/os/filesystem.ts';
import { describeExitedLockOwner } from '../host/files/holder.ts';
import { LOCK, systemCalls, type SystemCalls } from '../host/os/syscalls.ts';
import { readState, parseStateJson } from '../host/os/state-reader.ts';
import { describeError, isDiskError } from '../host/os/system-error.ts';
import { SerialQueue, withTimeout } from '../host/os/timing.ts';
import { access, rename, rm, utimes, writeFile } from 'node:fs/promises';
import * as z from 'zod';
import { clientKeySchema } from '../nbd/server/client-key.ts';
import type { StoredWriter, WriterStore } from '../nbd/server/client-registry.ts';
import { OutdatedMarks } from './outdated-marks.ts';

const SUFFIX = '.json';

/** The result of reading a device record. Exactly one of `record` and `loadError` is null. */
export interface LoadedRecord {
  readonly name: string;
  readonly record: DeviceRecord | null;
  /** The reason why the record could not be read. */
  readonly loadError: string | null;
}

/** An open and locked state directory. */
export class StateStore {
  readonly copies: StateCopies;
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
  private isClosed = false;
  /** The write of `canRecord` that is in flight, so that a frozen filesystem occupies only one thread. */
  private probe: Promise<boolean> | null = null;
  private isProbeHung = false;
  /** Keeps a hung write or removal of a record from overtaking that of a later device with the same name. */
  private readonly recordQueues = new Map<string, { readonly queue: SerialQueue; users: number }>();
  /**
   * The content of each device record by name. The cache stays current because no other process
   * writes the records.
   */
  private readonly files = new Map<string, DeviceFile>();

  private constructor(path: string, syscalls: SystemCalls, copies: StateCopies) {
    this.copies = copies;
    this.stateFiles = new StateFileDir(join(path, 'sets'), copies);
    this.dir = join(path, 'devices');
    this.owners = new OwnerFiles(join(path, 'owners'), copies);
    this.outdated = new OutdatedMarks(join(path, 'outdated'));
    this.clients = new ClientFile(join(path, 'clients.json'), copies);
    this.verifiersPath = join(path, 'verifiers.json');
    this.eventsPath = join(path, 'events');
    this.transfersDir = join(path, 'transfers');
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
   * @param runtimeDir the directory for copies (copies.ts), or undefined to keep none
   * @param syscalls can be replaced in tests
   * @throws ControlError with code `address-in-use` if another daemon holds the lock, or with code
   *   `io` for any other failure
   */
  static open(path: string, syscalls = systemCalls(), runtimeDir?: string): StateStore {
    const store = new StateStore(path, syscalls, new StateCopies(path, runtimeDir));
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
    } catch {
      // The leftovers are harmless, and the next start tries again.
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
   * Locks the directory again if another program has deleted or replaced the lock file. Does nothing while
   * that file cannot be created.
   * @throws ControlError with code `address-in-use` if another daemon has locked the directory since
   */
  async renewLock(): Promise<void> {
    const stateDir = dirname(this.dir);
    const path = join(stateDir, 'lock');
    const oldFd = this.lockFd;
    if (oldFd === null || !(await hasLeftPath(oldFd, path)) || this.isClosed) return;
    try {
      await makeDirDurably(stateDir);
      await writeFile(path, '', { flag: 'a', mode: 0o600 });
    } catch {
      return;
    }
    if (this.isClosed) return;
    this.lockFd = lockStateDir(stateDir, this.syscalls);
    // Closing a deleted file frees its inode, which waits for a frozen filesystem.
    close(oldFd, () => undefined);
  }

  /**
   * Returns the record of a device that has run during this boot, from the copies in the runtime directory
   * if another program has deleted its files. Returns undefined if there is no copy either.
   */
  undelete(name: string): LoadedRecord | undefined {
    const path = this.getPath(name);
    this.copies.undelete(path);
    try {
      const { mirrorUuid } = parseDeviceFile(this.copies.read(path).toString(), name);
      if (mirrorUuid !== null) this.copies.undelete(this.stateFiles.getPath(mirrorUuid));
    } catch {
      // `find` reports the error.
    }
    return this.find(name);
  }

  /**
   * Refuses a command before its first step if the command could not record its result. Free space is
   * not checked, because a removal needs none.
   * @param action completes "cannot ..."
   * @throws ControlError with code `io`
   */
  async checkWritable(action: string): Promise<void> {
    try {
      this.prepare();
      await access(this.dir, constants.W_OK);
      // A filesystem that has stopped writing after an error can pass the test above.
      const now = new Date();
      await utimes(this.dir, now, now);
    } catch (error) {
      throw new ControlError(
        'io',
        `cannot ${action}: the state directory ${dirname(this.dir)} cannot be written (${describeError(error)})`,
      );
    }
  }

  /** Like `checkWritable`, but also refuses a frozen filesystem, for a caller that is about to pause I/O. */
  async checkWritableInTime(action: string): Promise<void> {
    if ((await withTimeout(this.checkWritable(action), HANG_MS, 'hung')) !== 'hung') return;
    const reason = `writes to the state directory ${dirname(this.dir)} hang`;
    throw new ControlError('io', `cannot ${action}: ${reason}`);
  }

  /** Returns false if the filesystem is read-only or frozen, or if its disk has failed, even unnoticed. */
  canRecord(): Promise<boolean> {
    if (this.probe !== null) return this.probe;
    const synced = this.checkWritable('record')
      .then(() => syncDir(this.dir))
      .then(
        () => true,
        () => false,
      )
      .finally(() => {
        this.probe = null;
        this.isProbeHung = false;
      });
    this.probe = withTimeout(synced, HANG_MS, 'hung' as const).then((result) => {
      this.isProbeHung = result === 'hung';
      return result === true;
    });
    return this.probe;
  }

  /** How long to wait for a write that the caller can do without, which is 0 while writes are known to hang. */
  get hangTimeoutMs(): number {
    return this.isProbeHung ? 0 : HANG_MS;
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
    const toNames = (files: readonly string[]): readonly string[] =>
      files.filter((file) => file.endsWith(SUFFIX)).map((file) => file.slice(0, -SUFFIX.length));
    const stored = toNames(this.copies.list(this.dir));
    // The record of a managed mirror may never have reached the disk.
    const unwritten = toNames(this.copies.listCopies(this.dir)).filter(
      (name) => !stored.includes(name) && this.hasManagedCopy(name),
    );
    const byFileName = (a: string, b: string): number => (a + SUFFIX < b + SUFFIX ? -1 : 1);
    return [...stored, ...unwritten].sort(byFileName).flatMap((name) => this.find(name) ?? []);
  }

  private hasManagedCopy(name: string): boolean {
    try {
      const text = this.copies.readCopy(this.getPath(name))?.toString() ?? '';
      return isManagedExternally(parseDeviceFile(text, name));
    } catch {
      return false;
    }
  }

  /**
   * Returns the cached content of all valid device records, without any I/O.
   */
  listDeviceFiles(): readonly DeviceFile[] {
    return [...this.files.values()];
  }

  /**
   * Reads a device record and its mirror state file, and updates the cache. Returns undefined if
   * there is no such record, and any error in `loadError`.
   */
  find(name: string): LoadedRecord | undefined {
    const remedy = 'Restore the file, or delete it to forget the device';
    try {
      const file = readState({ path: this.getPath(name), kind: 'device record', remedy }, (path) =>
        parseDeviceFile(this.copies.read(path).toString(), name),
      );
      this.updateCache(name, file);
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
    const onFileChange = (file: DeviceFile): void => this.updateCache(name, file);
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
    const removal = this.runInOrder(name, async () => {
      await removeDeviceFile(path);
      this.copies.keep(path, null);
      this.updateCache(name, null);
      // The device is gone with its record. The next start of the daemon deletes a leftover state file.
      await this.stateFiles.remove(definition?.mirrorUuid ?? null).catch(() => undefined);
    });
    if (definition === null || !isManagedExternally(definition)) return removal;
    const removed = removal.then(
      () => true,
      () => false,
    );
    if (await withTimeout(removed, this.hangTimeoutMs, false)) return;
    this.copies.keepPending(path, null);
    this.updateCache(name, null);
  }

  /** Runs `change` after all earlier changes of the record `name` have ended. */
  runInOrder(name: string, change: () => Promise<void>): Promise<void> {
    const entry = this.recordQueues.get(name) ?? { queue: new SerialQueue(), users: 0 };
    this.recordQueues.set(name, entry);
    entry.users += 1;
    return entry.queue.run(change).finally(() => {
      entry.users -= 1;
      if (entry.users === 0) this.recordQueues.delete(name);
    });
  }

  /** Releases the lock, so that another daemon can use the directory. */
  close(): void {
    this.isClosed = true;
    this.copies.close();
    if (this.lockFd !== null) closeSync(this.lockFd);
  }

  private updateCache(name: string, file: DeviceFile | null): void {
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
  } catch {
    return openSync(path, 'r');
  }
}

function lockStateDir(path: string, syscalls: SystemCalls): number {
  const fd = openLockFile(join(path, 'lock'));
  const errno = syscalls.flock(fd, LOCK.EX | LOCK.NB);
  if (errno === ERRNO.OK) return fd;
  closeSync(fd);
  if (errno === ERRNO.EAGAIN) {
    throw new ControlError('address-in-use', `state directory ${path} is in use by another daemon`);
  }
  throw new ControlError('io', `state directory ${path} cannot be locked: ${errnoName(errno)}`);
}

// Stores the clients that can write to a device (daemon/nbd/server/client-registry.ts) in clients.json.
// The file is synced only if it lists a client that is not a local process, because no process survives a power cut.

/** Enough for about 400 forwarders. */
const RESERVED_CLIENT_BYTES = 64 * 1024;

const fileSchema = z.strictObject({
  format: z.literal(1),
  writers: z.array(z.strictObject({ device: z.string(), client: clientKeySchema })),
});

/** Reads and replaces the file. The caller must not start a write before the previous one has ended. */
class ClientFile implements WriterStore {
  private readonly path: string;
  private readonly copies: StateCopies;
  /** True if the disk may list a client that outlives a power cut. The removal of such a client is synced too. */
  private hasLastingClient = false;
  private readonly file: AtomicFile;

  constructor(path: string, copies: StateCopies) {
    this.path = path;
    this.copies = copies;
    this.file = new AtomicFile(path, 'clients.list', dirname(path));
  }

  /** Reserves space, so that a forwarder's right to write can be stored on a full filesystem. */
  reserveSpace(): Promise<void> {
    return this.file.reserve(RESERVED_CLIENT_BYTES);
  }

  read(): readonly StoredWriter[] {
    const remedy =
      'Delete the file, and do not roll back a device until its clients have reconnected';
    const file = readState({ path: this.path, kind: 'list of clients', remedy }, (path) => {
      // A power cut can leave a file that was not synced empty or zeroed.
      const text = this.copies.load(path).toString().replaceAll('\0', '');
      return text === '' ? null : parseStateJson(text, fileSchema);
    });
    this.hasLastingClient = file?.writers.some(isLasting) === true;
    return file?.writers ?? [];
  }

  write(writers: readonly StoredWriter[]): Promise<void> {
    const { path } = this;
    const text = `${JSON.stringify({ format: 1, writers })}\n`;
    const content = writers.length === 0 ? null : Buffer.from(text);
    const flush = writers.some(isLasting);
    this.hasLastingClient ||= flush;
    return this.copies.save(path, content, async () => {
      if (content === null) await rm(path, { force: true });
      else if (flush) await this.file.replace(text, () => undefined);
      else {
        await writeFile(`${path}.new`, content, { mode: 0o600 });
        await rename(`${path}.new`, path);
      }
      if (this.hasLastingClient && !flush) {
        await syncDir(dirname(path));
        await this.reserveSpace();
      }
      this.hasLastingClient = flush;
    });
  }
}

function isLasting({ client }: StoredWriter): boolean {
  return client.process === null;
}
