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
  DeviceRecorder,
  identityOf,
  parseDeviceFile,
  recordOf,
  removeDeviceFile,
} from './device-record.ts';
import { OwnerFiles } from './owner-files.ts';
import { TEMPORARY_SUFFIX } from './atomic-file.ts';
import { SetFiles } from './mirror-state-files.ts';
import type { DeviceFile, DeviceIdentity, DeviceRecord, LegRest } from './device-record.ts';
import { makeFolder } from '../os/mkdir.ts';
import { LOCK, systemCalls, type SystemCalls } from '../os/syscalls.ts';
import { reasonOf } from '../os/system-error.ts';
import type { LegKey } from './leg-keys.ts';

const SUFFIX = '.json';

/** A record as found: read, or why it cannot be. */
export interface FoundRecord {
  readonly name: string;
  readonly record: DeviceRecord | null;
  /** Null when the record is good. */
  readonly damage: string | null;
}

export class StateStore {
  readonly sets: SetFiles;
  readonly owners: OwnerFiles;
  readonly eventsPath: string;
  private readonly folder: string;
  private readonly lockFd: number;
  /** By device: what its file says. Nobody else writes there, so it is read once. */
  private readonly files = new Map<string, DeviceFile>();

  private constructor(folder: string, sets: SetFiles, lockFd: number) {
    this.sets = sets;
    this.folder = folder;
    this.owners = new OwnerFiles(join(dirname(folder), 'owners'));
    this.eventsPath = join(dirname(folder), 'events');
    this.lockFd = lockFd;
  }

  /**
   * Makes the directory if need be and takes it for this process. `syscalls`: others for tests.
   * @throws ControlError busy: another daemon has it; io
   */
  static open(path: string, syscalls: SystemCalls = systemCalls()): StateStore {
    try {
      const folder = join(path, 'devices');
      makeFolder(folder, 0o700);
      const lockFd = lock(path, syscalls);
      removeLeftovers(folder);
      const store = new StateStore(folder, new SetFiles(join(path, 'sets')), lockFd);
      store.removeUnnamedSets();
      return store;
    } catch (error) {
      if (error instanceof ControlError) throw error;
      throw new ControlError('io', `state directory ${path}: ${reasonOf(error)}`);
    }
  }

  /** Of a crash while a device was made or removed. Not where some record cannot be read: that may name one. */
  private removeUnnamedSets(): void {
    const found = this.load();
    if (found.some(({ record }) => record === null)) return;
    this.sets.keepOnly(found.flatMap(({ record }) => record?.setUuid ?? []));
  }

  /** Every device on record. Recorders may be writing meanwhile. */
  load(): readonly FoundRecord[] {
    return readdirSync(this.folder)
      .sort()
      .filter((file) => file.endsWith(SUFFIX))
      .map((file) => this.read(file.slice(0, -SUFFIX.length)));
  }

  /** What can be read of the device files: where the legs of all devices are. */
  deviceFiles(): readonly DeviceFile[] {
    return [...this.files.values()];
  }

  /** A device on record, if it is. */
  find(name: string): FoundRecord | undefined {
    return existsSync(this.pathOf(name)) ? this.read(name) : undefined;
  }

  /** The writer of a device's record; one at a time for each device. */
  recorder(
    identity: DeviceIdentity,
    legs: readonly LegRecord[],
    keys: ReadonlyMap<string, LegKey> = new Map(),
    left: ReadonlyMap<string, LegRest> = new Map(),
  ): DeviceRecorder {
    const { name } = identity;
    const told = (file: DeviceFile | null): void => this.told(name, file);
    return new DeviceRecorder(this.pathOf(name), this.sets, told, identity, legs, keys, left);
  }

  /** Of a device that does not run. */
  recorderOf(record: DeviceRecord): DeviceRecorder {
    const { mirror, keys, left = {} } = record;
    const maps = [new Map(Object.entries(keys)), new Map(Object.entries(left))] as const;
    return this.recorder(identityOf(record), mirror?.legs ?? [], ...maps);
  }

  /**
   * Forgets a device that no recorder writes: one that is failed.
   * @throws ControlError io
   */
  async forget(name: string): Promise<void> {
    const setUuid = this.find(name)?.record?.setUuid ?? null;
    await removeDeviceFile(this.pathOf(name));
    this.told(name, null);
    await this.sets.remove(setUuid);
  }

  /** Lets another daemon have the directory. */
  close(): void {
    closeSync(this.lockFd);
  }

  private read(name: string): FoundRecord {
    const path = this.pathOf(name);
    try {
      const file = parseDeviceFile(readFileSync(path, 'utf8'), name);
      this.told(name, typeof file === 'string' ? null : file);
      if (typeof file === 'string') {
        return { name, record: null, damage: `device record ${path} ${file}` };
      }
      return { name, record: recordOf(file, this.sets), damage: null };
    } catch (error) {
      return {
        name,
        record: null,
        damage: `cannot read device record ${path}: ${reasonOf(error)}`,
      };
    }
  }

  private told(name: string, file: DeviceFile | null): void {
    if (file === null) this.files.delete(name);
    else this.files.set(name, file);
  }

  private pathOf(name: string): string {
    return join(this.folder, `${name}${SUFFIX}`);
  }
}

/** Of a crash in mid-write. Only while nobody writes: what a recorder has begun looks the same. */
function removeLeftovers(folder: string): void {
  for (const file of readdirSync(folder)) {
    if (file.endsWith(`${SUFFIX}${TEMPORARY_SUFFIX}`)) unlinkSync(join(folder, file));
  }
}

function lock(path: string, syscalls: SystemCalls): number {
  const fd = openSync(join(path, 'lock'), 'w', 0o600);
  const errno = syscalls.flock(fd, LOCK.EX | LOCK.NB);
  if (errno === ERRNO.OK) return fd;
  closeSync(fd);
  if (errno === ERRNO.EAGAIN) {
    throw new ControlError('address-in-use', `state directory ${path} is in use by another daemon`);
  }
  throw new ControlError('io', `state directory ${path} cannot be locked: ${errnoName(errno)}`);
}
