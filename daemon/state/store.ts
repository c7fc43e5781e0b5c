/**
 * The state directory: what must outlive the daemon.
 *
 *   STATE/lock                  held exclusively (flock) by the one daemon that uses the directory
 *   STATE/devices/NAME.json     a device: its table, and where its legs are
 *   STATE/devices/-N NAME.json  one that was removed: tombstones.ts
 *   STATE/sets/UUID             who of a mirror's legs is in sync: mirror-state-files.ts
 *   STATE/owners/NAME.json      the mirror that has this export as a leg: owner-files.ts
 *   STATE/spare/NAME.json       room for a device's next record: atomic-file.ts
 *   STATE/events                what has happened lately: daemon/monitoring/event-log.ts
 */
import { closeSync, existsSync, openSync, readdirSync, readFileSync, unlinkSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { ERRNO, errnoName } from '../../core/base/errno.ts';
import { ControlError } from '../../core/control/error.ts';
import type { LegRecord } from '../../core/mirror/superblock/update.ts';
import {
  DeviceRecordWriter,
  recordToDefinition,
  parseDeviceFile,
  loadDeviceRecord,
  removeDeviceFile,
} from './device-record.ts';
import { OwnerFiles } from './owner-files.ts';
import { TEMPORARY_SUFFIX } from './atomic-file.ts';
import { StateFileDir } from './mirror-state-files.ts';
import type { DeviceFile, DeviceDefinition, DeviceRecord, WriteStamp } from './device-record.ts';
import { makeDirectory } from '../os/mkdir.ts';
import { LOCK, systemCalls, type SystemCalls } from '../os/syscalls.ts';
import { describeError } from '../os/system-error.ts';
import type { LegKey } from './leg-keys.ts';

const SUFFIX = '.json';

/** A record as found: read, or why it cannot be. */
export interface LoadedRecord {
  readonly name: string;
  readonly record: DeviceRecord | null;
  /** Null when the record is good. */
  readonly loadError: string | null;
}

export class StateStore {
  readonly stateFiles: StateFileDir;
  readonly owners: OwnerFiles;
  readonly eventsPath: string;
  private readonly dir: string;
  private readonly lockFd: number;
  /** By device: what its file says. Nobody else writes there, so it is read once. */
  private readonly files = new Map<string, DeviceFile>();

  private constructor(dir: string, stateFiles: StateFileDir, lockFd: number) {
    this.stateFiles = stateFiles;
    this.dir = dir;
    this.owners = new OwnerFiles(join(dirname(dir), 'owners'));
    this.eventsPath = join(dirname(dir), 'events');
    this.lockFd = lockFd;
  }

  /**
   * Makes the directory if need be and takes it for this process. `syscalls`: others for tests.
   * @throws ControlError busy: another daemon has it; io
   */
  static open(path: string, syscalls: SystemCalls = systemCalls()): StateStore {
    try {
      const dir = join(path, 'devices');
      makeDirectory(dir, 0o700);
      const lockFd = lockStateDir(path, syscalls);
      removeTempFiles(dir);
      const store = new StateStore(dir, new StateFileDir(join(path, 'sets')), lockFd);
      store.removeOrphanStateFiles();
      return store;
    } catch (error) {
      if (error instanceof ControlError) throw error;
      throw new ControlError('io', `state directory ${path}: ${describeError(error)}`);
    }
  }

  /** Of a crash while a device was made or removed. Not where some record cannot be read: that may name one. */
  private removeOrphanStateFiles(): void {
    const found = this.loadAll();
    if (found.some(({ record }) => record === null)) return;
    this.stateFiles.keepOnly(found.flatMap(({ record }) => record?.setUuid ?? []));
  }

  /** Every device on record. Recorders may be writing meanwhile. */
  loadAll(): readonly LoadedRecord[] {
    return readdirSync(this.dir)
      .sort()
      .filter((file) => file.endsWith(SUFFIX))
      .map((file) => this.read(file.slice(0, -SUFFIX.length)));
  }

  /** What can be read of the device files: where the legs of all devices are. */
  listDeviceFiles(): readonly DeviceFile[] {
    return [...this.files.values()];
  }

  /** A device on record, if it is. */
  find(name: string): LoadedRecord | undefined {
    return existsSync(this.getPath(name)) ? this.read(name) : undefined;
  }

  /** The writer of a device's record; one at a time for each device. */
  createWriter(
    definition: DeviceDefinition,
    legs: readonly LegRecord[],
    keys: ReadonlyMap<string, LegKey> = new Map(),
    left: ReadonlyMap<string, WriteStamp> = new Map(),
  ): DeviceRecordWriter {
    const { name } = definition;
    const onFileChange = (file: DeviceFile | null): void => this.updateCache(name, file);
    return new DeviceRecordWriter(
      this.getPath(name),
      this.stateFiles,
      onFileChange,
      definition,
      legs,
      keys,
      left,
    );
  }

  /** Of a device that does not run. */
  createWriterForRecord(record: DeviceRecord): DeviceRecordWriter {
    const { mirror, keys, left = {} } = record;
    const maps = [new Map(Object.entries(keys)), new Map(Object.entries(left))] as const;
    return this.createWriter(recordToDefinition(record), mirror?.legs ?? [], ...maps);
  }

  /**
   * Forgets a device that no recorder writes: one that is failed.
   * @throws ControlError io
   */
  async removeRecord(name: string): Promise<void> {
    const setUuid = this.find(name)?.record?.setUuid ?? null;
    await removeDeviceFile(this.getPath(name));
    this.updateCache(name, null);
    await this.stateFiles.remove(setUuid);
  }

  /** Lets another daemon have the directory. */
  close(): void {
    closeSync(this.lockFd);
  }

  private read(name: string): LoadedRecord {
    const path = this.getPath(name);
    try {
      const file = parseDeviceFile(readFileSync(path, 'utf8'), name);
      this.updateCache(name, typeof file === 'string' ? null : file);
      if (typeof file === 'string') {
        return { name, record: null, loadError: `device record ${path} ${file}` };
      }
      return { name, record: loadDeviceRecord(file, this.stateFiles), loadError: null };
    } catch (error) {
      return {
        name,
        record: null,
        loadError: `cannot read device record ${path}: ${describeError(error)}`,
      };
    }
  }

  private updateCache(name: string, file: DeviceFile | null): void {
    if (file === null) this.files.delete(name);
    else this.files.set(name, file);
  }

  private getPath(name: string): string {
    return join(this.dir, `${name}${SUFFIX}`);
  }
}

/** Of a crash in mid-write. Only while nobody writes: what a recorder has begun looks the same. */
function removeTempFiles(dir: string): void {
  for (const file of readdirSync(dir)) {
    if (file.endsWith(`${SUFFIX}${TEMPORARY_SUFFIX}`)) unlinkSync(join(dir, file));
  }
}

function lockStateDir(path: string, syscalls: SystemCalls): number {
  const fd = openSync(join(path, 'lock'), 'w', 0o600);
  const errno = syscalls.flock(fd, LOCK.EX | LOCK.NB);
  if (errno === ERRNO.OK) return fd;
  closeSync(fd);
  if (errno === ERRNO.EAGAIN) {
    throw new ControlError('address-in-use', `state directory ${path} is in use by another daemon`);
  }
  throw new ControlError('io', `state directory ${path} cannot be locked: ${errnoName(errno)}`);
}
