/**
 * Reads the state of the kernel's /dev/nbdN devices from /sys and /proc: whether a device is
 * connected, its size, and what is using it. `index` is always the N of /dev/nbdN.
 * The synchronous methods must not read anything in queue/, where a read can block (driver.ts).
 */
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { listDiskMounts, listDiskUsers } from '../../host/os/disk-users.ts';
import { getErrorCode } from '../../host/os/system-error.ts';
import { tryReadDir, tryReadFile } from '../../host/os/try-read.ts';
import { readQueueSettings } from './driver.ts';

/** The requests of an nbd device. `writes` includes discards and flushes. */
export type NbdActivity = Readonly<
  Record<'reads' | 'writes', { readonly inFlight: number; readonly completed: number }>
>;

/**
 * Returns 7 for `/dev/nbd7` or `nbd7`. Returns undefined for anything else, including a partition.
 */
export function parseNbdIndex(text: string): number | undefined {
  const match = /^(?:\/dev\/)?nbd(0|[1-9]\d{0,4})$/.exec(text);
  return match === null ? undefined : Number(match[1]);
}

export function nbdPath(index: number): string {
  return `/dev/nbd${index}`;
}

/**
 * Reads the nbd devices' entries in /sys and /proc below `root`, which tests point at a fake
 * directory tree. A file or directory that cannot be read counts as absent and causes no error.
 */
export class NbdSysfs {
  private readonly root: string;
  private readonly pids = new Map<number, number>();
  /** The devices whose statistics were off at the last `refreshIoStatsSetting`. */
  private readonly withoutIoStats = new Set<number>();
  private readonly refreshing = new Set<number>();

  constructor(root = '/') {
    this.root = root;
  }

  get isLoaded(): boolean {
    return existsSync(this.path('sys/module/nbd')) || this.listIndexes().length > 0;
  }

  listIndexes(): readonly number[] {
    return tryReadDir(this.path('sys/block'))
      .map(parseNbdIndex)
      .filter((index) => index !== undefined)
      .sort((a, b) => a - b);
  }

  /**
   * Returns the PID of the process that connected the device, or null if the device is not
   * connected. That process has usually exited long ago. If the kernel cannot be asked, for example for
   * lack of file descriptors, returns the previous answer, so that an attachment is not given up.
   */
  readPid(index: number): number | null {
    try {
      this.pids.set(index, Number(readFileSync(this.path(`sys/block/nbd${index}/pid`), 'utf8')));
    } catch (error) {
      // A read fails with ENODEV if the file has been removed since it was opened.
      if (['ENOENT', 'ENODEV'].includes(getErrorCode(error) ?? '')) this.pids.delete(index);
    }
    return this.pids.get(index) ?? null;
  }

  /** Returns the size of the device in bytes, or 0 if the size cannot be read. */
  readSizeBytes(index: number): number {
    return Number(tryReadFile(this.path(`sys/block/nbd${index}/size`)) ?? '0') * 512;
  }

  /**
   * Returns true if the device is read-only. The kernel takes the flag from the NBD export when the
   * device is first connected, and does not update the flag when a dead connection is replaced.
   */
  isReadOnly(index: number): boolean {
    return tryReadFile(this.path(`sys/block/nbd${index}/ro`)) === '1';
  }

  /**
   * Returns the total duration of the device's finished requests, in milliseconds modulo 2^32, or null
   * if the kernel is known to keep no statistics. This is `time_in_queue` in Documentation/block/stat.rst.
   */
  readRequestTimeMs(index: number): number | null {
    return this.withoutIoStats.has(index) ? null : (this.readNumbers(index, 'stat')[10] ?? null);
  }

  /**
   * Finds out for `readRequestTimeMs` whether the kernel keeps statistics. Does nothing while an earlier call
   * is blocked. A reconnect must not wait for this, because the call may be waiting for that reconnect.
   */
  async refreshIoStatsSetting(index: number): Promise<void> {
    if (this.refreshing.has(index)) return;
    this.refreshing.add(index);
    const [setting] = await readQueueSettings([this.path(`sys/block/nbd${index}`)], 'iostats');
    this.refreshing.delete(index);
    if (setting === 0) this.withoutIoStats.add(index);
    else if (setting === 1) this.withoutIoStats.delete(index);
  }

  /** Returns the counters of Documentation/block/stat.rst. A device without statistics appears to be idle. */
  readActivity(index: number): NbdActivity {
    const stat = this.readNumbers(index, 'stat');
    const sum = (...fields: number[]): number => fields.reduce((n, i) => n + (stat[i] ?? 0), 0);
    const [reads = 0, writes = 0] = this.readNumbers(index, 'inflight');
    return {
      reads: { inFlight: reads, completed: sum(0) },
      // Only the total in `stat` includes a request that waits for its flush.
      writes: { inFlight: Math.max(writes, sum(8) - reads), completed: sum(4, 11, 15) },
    };
  }

  listMounts(index: number): ReturnType<typeof listDiskMounts> {
    return listDiskMounts(this.path(`sys/block/nbd${index}`), this.root);
  }

  /**
   * Describes the mounts, swap areas and stacked devices that use the device or its partitions, for
   * example "mounted on /mnt". Processes that merely have the device open are not found.
   */
  listUsers(index: number): readonly string[] {
    return listDiskUsers(this.path(`sys/block/nbd${index}`), this.root);
  }

  /**
   * The kernel's ID for the current boot, or "" if it is unreadable. The daemon saves this ID with
   * its list of attached devices, because a list from another boot is obsolete.
   */
  get bootId(): string {
    return tryReadFile(this.path('proc/sys/kernel/random/boot_id')) ?? '';
  }

  private readNumbers(index: number, name: 'stat' | 'inflight'): readonly number[] {
    const text = tryReadFile(this.path(`sys/block/nbd${index}/${name}`));
    return text?.split(/\s+/).map(Number) ?? [];
  }

  private path(path: string): string {
    return join(this.root, path);
  }
}
