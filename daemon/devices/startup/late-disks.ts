/**
 * Starts devices whose disks or filesystems appear after the daemon has started, as legs on LUKS or
 * iSCSI always do. late-legs.ts does the same for exports.
 *
 * The watcher compares what is connected with what was connected at the last attempt, so it cannot
 * miss an event, and it never repeats an attempt that would fail in the same way. As with `mdadm
 * --incremental`, a mirror starts at once when all its active legs are there, and otherwise starts
 * degraded only after a delay, so that disks that appear one after another cause no resync.
 */
import { writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { fallBackOn, isSystemError } from '../../../core/base/expected-errors.ts';
import type { Log } from '../../../core/base/ports.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import { isUdevRunning } from '../../nbd/attach/udev.ts';
import { isConnected, listLinkedDisks, sightDisk, type SoughtLeg } from '../../legs/find-disk.ts';
import { pathMayExist } from '../../legs/open-leg.ts';
import { parseMounts } from '../../host/os/mounts.ts';
import type { DeviceRecord } from '../../state/device-record.ts';
import { isUnconfirmedKey } from '../../state/leg-keys.ts';
import { NameLockedError } from '../name-lock.ts';
import { withTimeout } from '../../host/os/timing.ts';
import { tryReadFile } from '../../host/os/try-read.ts';

const POLL_INTERVAL_MS = 500;
/** Leaves time to start degraded before systemd gives up on a device in /etc/fstab after 90 s. */
const BOOT_WAIT_MS = 30_000;
const SEARCH_TIMEOUT_MS = 10_000;

/** A file or disk of a device. The device is not complete without its active legs. */
type LocalLeg = SoughtLeg & { readonly isActive: boolean };

interface LateDiskOptions {
  readonly log: Log;
  /** How long the first start of a device waits for absent legs. */
  readonly firstWaitMs: number;
  /** How long a failed device waits for its other legs after one has appeared. */
  readonly degradedDelayMs: number;
  readonly isWaitingForLegs: (name: string) => boolean;
  /** Returns the record of a device, or null if the record is unreadable. */
  readonly findRecord: (name: string) => DeviceRecord | null;
  /** Returns the record with the legs that the superblocks list (newer-legs.ts). */
  readonly adoptNewerLegs: (record: DeviceRecord) => Promise<DeviceRecord>;
  readonly retryStart: (name: string) => Promise<void>;
}

/**
 * Returns how long devices wait for their legs: BOOT_WAIT_MS the first time that systemd starts the
 * daemon in a boot, and otherwise 0, because clients are waiting after a restart.
 * @param dir systemd's RUNTIME_DIRECTORY. It survives a soft reboot, so dmiod-shutdown.service deletes the marker.
 */
export async function chooseLegWaitMs(dir: string | undefined): Promise<number> {
  if (dir === undefined) return 0;
  return writeFile(join(dir, 'started'), '', { flag: 'wx' }).then(
    () => BOOT_WAIT_MS,
    fallBackOn(isSystemError, 0),
  );
}

/** Runs one background loop for each failed device that has local legs, until `stop` is called. */
export class LateDiskWatcher {
  private readonly options: LateDiskOptions;
  private readonly firstDeadlineMs: number;
  /** The current watch of each device. A newer watch ends the older one. */
  private readonly watches = new Map<string, object>();
  private isStopped = false;

  constructor(options: LateDiskOptions) {
    this.options = options;
    this.firstDeadlineMs = performance.now() + options.firstWaitMs;
  }

  stop(): void {
    this.isStopped = true;
  }

  /**
   * Waits for the legs of a device during a boot, and calls `attempt`. If the device is failed after
   * that, retries in the background.
   */
  async start(
    name: string,
    record: DeviceRecord | null,
    attempt: () => Promise<void>,
  ): Promise<void> {
    let awaited = record;
    let canSearch = true;
    for (let polls = 0; performance.now() < this.firstDeadlineMs && !this.isStopped; polls += 1) {
      if (record !== null && canSearch) {
        const newer = await withTimeout(
          this.options.adoptNewerLegs(record),
          SEARCH_TIMEOUT_MS,
          null,
        );
        // A disk hangs, and must not occupy a further thread with each poll.
        canSearch = newer !== null;
        // The legs that are known only from superblocks are worth waiting for too.
        if (newer !== null) awaited = { ...newer, keys: record.keys };
      }
      // A filesystem that hangs must not extend the wait.
      const remainingMs = Math.max(0, this.firstDeadlineMs - performance.now());
      const absent = await withTimeout(listAbsent(listLocalLegs(awaited)), remainingMs, []);
      if (absent.length === 0) break;
      if (polls === 0) this.options.log.info({ device: name }, `waiting for ${absent.join(', ')}`);
      await sleep(POLL_INTERVAL_MS);
    }
    if (this.isStopped) return;
    const tried = await describeConnections(record);
    await attempt();
    this.watch(name, tried);
  }

  /**
   * Retries a failed device in the background whenever its legs differ from `tried`. By default, any
   * connected leg causes an attempt.
   */
  watch(name: string, tried = ''): void {
    if (!this.options.isWaitingForLegs(name)) return;
    const watch = {};
    this.watches.set(name, watch);
    this.retryOnChange(name, tried, () => this.watches.get(name) === watch)
      .catch((error: unknown) => {
        this.options.log.error({ device: name, why: String(error) }, 'stopped waiting for disks');
      })
      .finally(() => this.watches.get(name) === watch && this.watches.delete(name));
  }

  private async retryOnChange(
    name: string,
    first: string,
    isCurrent: () => boolean,
  ): Promise<void> {
    const { isWaitingForLegs, findRecord, retryStart, degradedDelayMs } = this.options;
    const isWanted = (): boolean => !this.isStopped && isCurrent() && isWaitingForLegs(name);
    const record = findRecord(name);
    const legs = listLocalLegs(record);
    let tried = first;
    let seen = first;
    let changedMs = 0;
    while (legs.length > 0 && isWanted()) {
      const now = await describeConnections(record);
      if (now !== seen) [seen, changedMs] = [now, performance.now()];
      // Forget the last attempt while nothing is connected, in case the same disks return.
      if (now === '') tried = '';
      const hasWaited = performance.now() - changedMs >= degradedDelayMs;
      const isDue = now !== tried && (hasWaited || (await listAbsent(legs)).length === 0);
      if (isDue && isWanted()) {
        // The manager reports a failed start. An attempt that another command prevented is repeated.
        const isBlocked = await retryStart(name).then(
          () => false,
          (error: unknown) => error instanceof NameLockedError,
        );
        if (!isBlocked) tried = now;
      }
      await sleep(POLL_INTERVAL_MS, undefined, { ref: false });
    }
  }
}

/** Returns the local legs of a device, except those that only an operator may open. */
function listLocalLegs(record: DeviceRecord | null): readonly LocalLeg[] {
  if (record === null) return [];
  const { spec, mirror, keys } = record;
  const isSought = (path: string): boolean => path.startsWith('/') && !isUnconfirmedKey(keys[path]);
  const legs = spec.legs.filter(isSought).map((path) => ({ path, isActive: true }));
  return legs.map((leg) => {
    const recorded = mirror?.legs.find(({ path }) => path === leg.path);
    if (recorded === undefined) return leg;
    const isActive = isActiveState(recorded.state);
    return { ...(record.readOnly ? leg : recorded), isActive };
  });
}

async function listAbsent(legs: readonly LocalLeg[]): Promise<readonly string[]> {
  const absent: string[] = [];
  for (const leg of legs.filter(({ isActive }) => isActive)) {
    const isPresent = isDiskPath(leg)
      ? await isConnected(leg, isUdevRunning())
      : await pathMayExist(leg.path);
    if (!isPresent) absent.push(leg.path);
  }
  return absent;
}

/**
 * Returns a text that changes when a disk of the device is connected, or when a filesystem is mounted
 * above one of its files. The files themselves are not examined, because their filesystem may hang.
 */
async function describeConnections(record: DeviceRecord | null): Promise<string> {
  const legs = listLocalLegs(record);
  const disks = await Promise.all(legs.filter(isDiskPath).map(sightDisk));
  const files = legs.filter((leg) => !isDiskPath(leg));
  const mounts = files.length === 0 ? [] : parseMounts(tryReadFile('/proc/self/mountinfo') ?? '');
  const above = mounts.filter(({ mountPoint }) =>
    files.some(({ path }) => path.startsWith(`${mountPoint}/`)),
  );
  // The record may be too old to list the disk that arrives.
  const linked = await listLinkedDisks(record?.mirrorUuid ?? '');
  return [...[...disks, ...above].flatMap((found) => found?.id ?? []), ...linked].join('\n');
}

function isDiskPath({ path }: LocalLeg): boolean {
  return /^\/(dev|missing)\//.test(path);
}
