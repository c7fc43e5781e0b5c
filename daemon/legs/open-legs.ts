/**
 * Opens, tracks and closes all legs of one device.
 *
 * A leg is a backing store of the device: a file, a block device, an NBD export (remote leg), or
 * another device of this daemon (stacked leg, `dm:NAME`, also called the lower device). The caller
 * can allow legs to be missing, so that a mirror can start degraded. After any other error in
 * opening, all locks are released and newly created files are removed. The "dirty log" is the
 * separate device on which a mirror with a dm-mirror `disk` log stores its write-intent bitmap.
 *
 * To "claim" a leg is to register this device as the leg's only writer (its owner) with the dmiod
 * that exports the leg. Each writer presents a number, its writer epoch. The server accepts the
 * writer with the highest epoch and disconnects the others, which fences a host that served the
 * mirror earlier (core/nbd/writer.ts). A leg can also be inspected without claiming it. To
 * "release" a leg is to give up the claim, so that ordinary clients can write to the export again.
 */
import { lstatSync } from 'node:fs';
import { sectorsToBytes } from '../../core/base/units.ts';
import type { Clock, Log } from '../../core/base/ports.ts';
import { assert } from '../../core/base/assert.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import type { Loop } from '../../core/block/loop.ts';
import type { SavedFingerprint } from '../../core/remote/fingerprints.ts';
import { resolveCacheMode, type CacheMode } from '../../core/control/cache.ts';
import { ControlError } from '../../core/control/error.ts';
import { isRemoteLeg, isLegUri, parseStackedDeviceName } from '../../core/control/leg-name.ts';
import {
  arbitrateWriter,
  isOwned,
  withHigherEpoch,
  type Owner,
  type Writer,
  type WriterRequest,
} from '../../core/nbd/writer.ts';
import type { WriteStamp } from '../state/device-record.ts';
import type { FileDevice } from '../fsio/file-device.ts';
import { validateNewLegPath } from '../fsio/new-file.ts';
import { OpenError, takenOverError } from '../fsio/open-error.ts';
import { describeError } from '../os/system-error.ts';
import { RemoteLeg } from '../remote/leg.ts';
import type { MirrorSpec } from '../table/spec.ts';
import { AbsentDevice } from './absent-device.ts';
import {
  openErrorToControlError,
  isLegUnavailable,
  isLegUnusable,
  isLegUnreachable,
} from '../fsio/classify-open-error.ts';
import { readPersistentKey } from './identity.ts';
import { ProxyBlockDevice, type BlockResult, type BlockCommand } from './proxy-device.ts';
import { hasHolder, StackedLeg, type DeviceStack, type StackedLegHandle } from './stack.ts';
import { pathMayExist, openLeg, type LegDevice, type LegHandle } from './open-leg.ts';
import { createWriter, releaseLegs } from './writer.ts';
import { isUnconfirmedKey, type LegKey } from '../state/leg-keys.ts';

/**
 * Returns the size in bytes of a new dirty log file. For a new mirror, this function is called
 * after the legs have been opened.
 */
type LogSizeFn = (legs: OpenLegs) => number;

/**
 * The log device of a dm-mirror `disk` log. `hint` is appended to the error if the log is missing
 * or empty.
 */
interface DirtyLogFile {
  readonly path: string;
  /**
   * Computes the size with which a missing or empty log file is created. Null means that the log
   * must exist.
   */
  readonly getSizeBytes: LogSizeFn | null;
  readonly hint: string;
}

export interface OpenLegsOptions {
  /** The name of the device that will use the legs. */
  readonly upper: string;
  /** Access to the daemon's other devices, or null if `dm:NAME` legs are not available. */
  readonly stack: DeviceStack | null;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly log: Log;
  readonly readOnly: boolean;
  /** The size with which missing leg files are created, if any are to be created. */
  readonly createBytes?: number | undefined;
  /** A leg that is opened first, and whose size is the default for `createBytes`. */
  readonly createLike?: string | undefined;
  /**
   * Advice on creating a missing leg, which is appended to the error. Empty or omitted if there is
   * no such advice.
   */
  readonly createHint?: string;
  /** Overrides the `cache` option. */
  readonly cacheMode?: CacheMode;
  /** Marks one of the paths as a dirty log device instead of a leg. */
  readonly dirtyLog?: DirtyLogFile | undefined;
  /** Fingerprints (hashes of sample blocks) of data that a reopened remote leg must still hold. */
  readonly remembered?: readonly SavedFingerprint[];
  /** True if a reopened remote leg is already known to have different content than before. */
  readonly hasContentChanged?: boolean;
  /** If true, an unavailable leg is recorded in `OpenLegs.missing` instead of causing an error. */
  readonly mayBeMissing?: boolean;
  /**
   * Legs that are known to be failed or stale. Such a leg is recorded as missing after any error in
   * opening it.
   */
  readonly inactiveLegs?: readonly string[];
  /**
   * What to do with a leg that exists but is unusable, for example because of its permissions. True
   * (`dmio assemble --force`) records the leg as missing. False adds advice to use `--force` to the
   * error. Undefined does neither.
   */
  readonly skipUnusable?: boolean;
  /** If true, a remote leg whose server is unreachable is recorded as missing. */
  readonly mayBeUnreachable?: boolean;
  /**
   * If true, legs are claimed while they are opened. Otherwise they are only inspected until
   * `claim` is called.
   */
  readonly claimOnOpen?: boolean;
  /** If true, a leg that another host has taken over is recorded as missing. */
  readonly mayBeTakenOver?: boolean;
  /**
   * If true, a leg whose holder cannot be identified is recorded as missing and in
   * `OpenLegs.contested`. The caller must then use devices/checks/contested-legs.ts.
   */
  readonly mayBeContested?: boolean;
  /**
   * The writer epoch for `takeOver`, from `--epoch`. If omitted, `takeOver` chooses an epoch that
   * displaces any owner.
   */
  readonly epoch?: number | undefined;
}

/**
 * The legs that were written while their mirror was stopped, by path. `mayBeDmiod` is true if the
 * writer could have been another dmiod that ran the mirror. `seemsUnchanged` is true if only a
 * timestamp or a write counter suggests the write, and the examined content is unchanged.
 */
export type ExternalWrites = ReadonlyMap<string, ExternalWrite>;

export interface ExternalWrite {
  readonly mayBeDmiod: boolean;
  readonly seemsUnchanged?: boolean;
}

/** The open legs of one device, keyed by the paths that the table uses. */
export class OpenLegs {
  /** The open files, block devices and remote legs, including the dirty log device. */
  readonly devices = new Map<string, LegDevice>();
  /** The legs that are other devices of this daemon. */
  readonly stacked = new Map<string, StackedLeg>();
  /**
   * The open mirror state file, in which this host records which legs are in sync
   * (state/mirror-state-files.ts), or null if there is none.
   */
  stateFile: FileDevice | null = null;
  /**
   * Removes a state file that was created for a device that has not started yet. `rollBack` calls
   * this.
   */
  removeNewStateFile: () => Promise<void> = () => Promise.resolve();
  /** Maps the path of each leg that could not be opened to the reason. */
  readonly missing = new Map<string, string>();
  /** The error of each leg that is missing only because `mayBeContested` was set, by path. */
  readonly contested = new Map<string, OpenError>();
  /**
   * The persistent key of each leg, by path. A key identifies the file or disk across reboots, for
   * example by its serial number (identity.ts). An entry remains after the leg is closed.
   */
  readonly keys = new Map<string, LegKey>();
  /**
   * The write stamp of each inactive (failed or stale) leg: its identity and its mtime or write
   * counters after the mirror's last write to it. See devices/checks/external-writes.ts.
   */
  readonly writeStamps = new Map<string, WriteStamp>();
  /**
   * The paths of the legs that another program has written to since their write stamp was taken.
   */
  externallyWritten: ExternalWrites = new Map();
  /** The paths of the files that were just created, and therefore contain only zeros. */
  readonly created: string[] = [];
  /**
   * Passes the connections of a remote leg to the device's worker thread, if the device has one.
   */
  handOver: (leg: RemoteLeg) => void = () => undefined;
  /**
   * The logical block size advertised to the device's clients, or undefined if none has been
   * advertised yet. A leg with larger blocks is opened so that it accepts this size too.
   */
  blockBytes: number | undefined;
  /** The event loop of the control thread (the daemon's main thread), which opened the legs. */
  readonly loop: Loop;
  /** True if the legs were opened read-only. */
  readonly isReadOnly: boolean;
  /** The ID and writer epoch that this device presents to the servers of its legs. */
  writer = createWriter();
  /** Called when the server of a remote leg reports that another host has claimed the leg. */
  onTakenOver: (path: string, reason: string) => void = () => undefined;
  /** The error of the first leg that is missing only because `mayBeUnreachable` was set. */
  unreachableError: unknown;
  /** The options that were passed to `open`. */
  private openOptions: OpenLegsOptions | undefined;
  /** The entries of the `cache` option. */
  private readonly cache: readonly string[];
  /** The legs that this device has claimed and not released, including those that are closed. */
  private readonly claimed = new Set<string>();
  /** The open legs that had no owner before this device claimed them. A rollback releases them. */
  private readonly previouslyUnowned = new Set<string>();
  /** The remote opens that `startRemoteOpens` has started and `openOne` has not yet consumed. */
  private readonly pendingOpens = new Map<string, Promise<LegDevice>>();

  private constructor(
    loop: Loop,
    cache: readonly string[],
    blockBytes?: number,
    isReadOnly = false,
  ) {
    this.loop = loop;
    this.cache = cache;
    this.blockBytes = blockBytes;
    this.isReadOnly = isReadOnly;
  }

  /**
   * Opens each distinct path, taking an exclusive lock on local legs. On failure, closes all legs
   * and removes the files that were created.
   * @throws ControlError
   */
  static async open(
    paths: readonly string[],
    options: OpenLegsOptions & {
      readonly cache: readonly string[];
      readonly blockBytes?: number | undefined;
      /** The stored writer identity. If omitted, a new identity is generated. */
      readonly writer?: Writer;
    },
  ): Promise<OpenLegs> {
    if (options.epoch !== undefined && (options.readOnly || !paths.some(isLegUri)))
      throw unusedEpochError();
    const legs = new OpenLegs(options.loop, options.cache, options.blockBytes, options.readOnly);
    legs.writer = options.writer ?? legs.writer;
    legs.openOptions = options;
    if (options.mayBeMissing === true || options.mayBeUnreachable === true)
      legs.startRemoteOpens(paths, options);
    try {
      for (const path of new Set(paths)) await legs.openOne(path, options);
      return legs;
    } catch (error) {
      await legs.rollBack();
      throw openErrorToControlError(error);
    }
  }

  /**
   * Starts connecting to all remote legs in parallel, because each unreachable server takes seconds
   * to time out. `open` still consumes the results in order, so the reported error is that of the
   * first failing leg.
   */
  private startRemoteOpens(paths: readonly string[], options: OpenLegsOptions): void {
    for (const path of new Set(paths.filter(isRemoteLeg))) {
      if (path === options.dirtyLog?.path) continue;
      const pending = this.openLeg(path, options);
      pending.catch(() => undefined);
      this.pendingOpens.set(path, pending);
    }
  }

  /**
   * Opens a file, block device or remote leg with its configured cache mode, without tracking it.
   * Only inspects a remote leg, unless `claimOnOpen` is set.
   */
  private openLeg(path: string, options: OpenLegsOptions): Promise<LegDevice> {
    const intent = options.claimOnOpen === true ? 'claim' : 'inspect';
    const writer = { ...this.writer, intent } as const;
    const overrides = {
      cache: options.cacheMode ?? resolveCacheMode(this.cache, path),
      maxBlockBytes: this.blockBytes,
      writer,
    };
    const model = this.getBlockDevice(options.createLike ?? '');
    const createBytes = options.createBytes ?? (model ? sectorsToBytes(model.sectors) : null);
    return openLeg(path, { ...options, ...overrides, createBytes });
  }

  /**
   * Claims all legs for a new mirror. Unless the caller has chosen the epoch, first raises the
   * epoch of `writer` above that of every other writer that owns one of the legs.
   * @throws ControlError with code `taken-over` if the chosen epoch is too low, or another host
   *   claimed a leg in the meantime; with code `bad-argument` if no leg can enforce a chosen epoch
   */
  async takeOver(): Promise<void> {
    const owners = this.openPaths.map((path) => this.getOwner(path));
    const epoch = this.openOptions?.epoch;
    if (epoch === undefined) this.writer = withHigherEpoch(this.writer, owners);
    else this.useEpoch(epoch);
    // Ask every server before the first claim, because a takeover that fails halfway would have
    // stopped the previous host without starting this one.
    if (owners.length > 1 && owners.some(isOwned)) {
      for (const path of this.openPaths) await this.send(path, { ...this.writer, intent: 'check' });
    }
    for (const path of this.openPaths) await this.claim(path, false);
  }

  /** The paths of all open legs, including stacked legs and the dirty log device. */
  get openPaths(): readonly string[] {
    return [...this.devices.keys(), ...this.stacked.keys()];
  }

  /** Gives `writer` the epoch that the caller has chosen, or throws as described at `takeOver`. */
  private useEpoch(epoch: number): void {
    const owners = this.openPaths.map((path) => [path, this.getOwner(path)] as const);
    if (owners.every(([, owner]) => owner === undefined)) throw unusedEpochError();
    this.writer = { ...this.writer, number: epoch };
    for (const [path, owner = null] of owners) {
      if (owner === null) continue;
      if (arbitrateWriter(owner, { ...this.writer, intent: 'claim' }) !== 'refused') continue;
      throw new ControlError(
        'taken-over',
        `cannot claim leg ${path} with epoch ${epoch}: host ${owner.host} has already used ` +
          `epoch ${owner.number}. If this host is meant to take over, use a higher --epoch`,
      );
    }
  }

  /**
   * Checks that a device which claims no legs, such as a linear device, may write to its legs.
   * @throws ControlError with code `busy` if another mirror owns a leg
   */
  checkUnowned(): void {
    if (this.openOptions?.epoch !== undefined) throw unusedEpochError();
    for (const path of this.openPaths) {
      const owner = this.getOwner(path);
      if (!isOwned(owner)) continue;
      throw new ControlError(
        'busy',
        `cannot write to leg ${path}: it belongs to a mirror on host ${owner.host}. If that ` +
          'mirror no longer exists, run dmio owner NAME --clear on the server of the leg',
      );
    }
  }

  /**
   * Releases closed legs that the mirror will not use again, by default all legs. This includes
   * missing legs, which an earlier activation may have claimed. Returns the warnings of
   * `releaseLegs`.
   */
  async releaseClaims(
    paths = [...this.claimed, ...this.missing.keys()],
  ): Promise<readonly string[]> {
    const mayOwn = (path: string): boolean =>
      this.claimed.delete(path) ||
      (this.missing.has(path) && !isUnconfirmedKey(this.keys.get(path)));
    const owned = [...new Set(paths)].filter(mayOwn);
    return this.openOptions === undefined ? [] : releaseLegs(owned, this.writer, this.openOptions);
  }

  /**
   * Claims all legs of an existing mirror like `takeOver`, and then reopens the legs that a dmiod
   * exports. The previous host may have written until the claim, so the caller must read all
   * metadata from the legs again.
   */
  async takeOverAndReopen(): Promise<void> {
    assert(this.openOptions !== undefined, 'cannot take over legs that were not opened');
    await this.takeOver();
    for (const [path, device] of [...this.devices]) {
      if (!(device instanceof RemoteLeg) || device.owner === undefined) continue;
      // Bypass `closeOne`, so that a rollback still releases the leg.
      this.devices.delete(path);
      await device.close();
      await this.openAdditional(path, { ...this.openOptions, claimOnOpen: true });
    }
  }

  /**
   * Claims one leg, which makes its server disconnect all other clients that can write. Call this
   * before the mirror writes to the leg or relies on data read from the leg. Does nothing for a file or
   * block device.
   * @param force use an epoch above that of the current owner, so that a newer writer is displaced
   *   too
   * @throws ControlError with code `taken-over` if a writer with a higher epoch owns the leg
   */
  async claim(path: string, force: boolean): Promise<void> {
    const owner = this.getOwner(path);
    const writer = force ? withHigherEpoch(this.writer, [owner]) : this.writer;
    await this.send(path, { ...writer, intent: 'claim' });
    if (owner !== undefined) this.claimed.add(path);
    if (owner !== undefined && !isOwned(owner)) this.previouslyUnowned.add(path);
  }

  /**
   * Sends a claim or a check to the server of a leg, if the leg has one. For a stacked leg, that is
   * this daemon. Other devices of this daemon already cannot use the lower device, but mirrors on
   * other hosts can reach it through its NBD export.
   * @throws ControlError with code `taken-over` if the server refuses the writer
   */
  private async send(path: string, request: WriterRequest): Promise<void> {
    const device = this.devices.get(path);
    const lower = this.stacked.get(path)?.lower.name;
    try {
      if (device instanceof RemoteLeg) {
        if (request.intent === 'claim') await device.claim(request);
        else if (device.owner !== undefined) await device.sendWriterRequest(request);
      } else if (lower !== undefined) {
        const result = await this.openOptions?.stack?.owners.request(lower, request);
        if (result === undefined || result.kind === 'admitted') return;
        if (result.kind !== 'failed') throw takenOverError(path, result.reason);
        throw new OpenError('failed', `${path} cannot be used: ${result.reason}`);
      }
    } catch (error) {
      throw openErrorToControlError(error);
    }
  }

  /**
   * Returns the writer that owns a leg, null if the leg has no owner, or undefined if the leg does
   * not track owners.
   */
  private getOwner(path: string): Owner | null | undefined {
    const device = this.devices.get(path);
    if (device instanceof RemoteLeg) return device.owner;
    const lower = this.stacked.get(path)?.lower.name;
    return lower === undefined ? undefined : this.openOptions?.stack?.owners.getOwner(lower);
  }

  /**
   * Returns the device for `path`. Returns an `AbsentDevice`, a placeholder that fails all I/O, if
   * the leg is missing or is a stacked leg that runs in another thread. In the latter case, the
   * placeholder has the real size and queue limits.
   */
  getDeviceOrAbsent(path: string): BlockDevice {
    const device = this.devices.get(path);
    if (device !== undefined) return device;
    const below = this.stacked.get(path)?.lowerInfo;
    if (below === undefined) return new AbsentDevice(path, this.loop);
    const { sectors, limits } = below;
    return below.device ?? new AbsentDevice(path, this.loop, sectors, limits);
  }

  isOpen(path: string): boolean {
    return this.devices.has(path) || this.stacked.has(path);
  }

  /**
   * Returns a description of an open leg that can be sent to a worker thread. The leg must not be a
   * stacked leg.
   */
  getHandle(path: string): LegHandle {
    const device = this.devices.get(path);
    assert(device !== undefined, 'cannot create a handle for a leg that is not open');
    return toLegHandle(path, device);
  }

  get stateFileHandle(): LegHandle | null {
    return this.stateFile === null ? null : toLegHandle(this.stateFile.name, this.stateFile);
  }

  /**
   * Records the device named `upper` as the holder (exclusive user) of all stacked legs, for a
   * device whose name was unknown when they were opened.
   */
  setHolder(upper: string): void {
    for (const { lower } of this.stacked.values()) lower.holder = upper;
  }

  /**
   * Returns a device through which the control thread can read and write the leg, or undefined if
   * the leg is not open. A stacked leg in another thread is accessed through a proxy.
   */
  getBlockDevice(path: string): BlockDevice | undefined {
    const device = this.devices.get(path);
    const lower = this.stacked.get(path);
    if (device !== undefined || lower === undefined) return device;
    const { runner } = lower.lower;
    const below = runner.getLowerInfo();
    const send = (command: BlockCommand): Promise<BlockResult> => runner.call('block', command);
    return below.device ?? new ProxyBlockDevice(path, { ...below, loop: this.loop }, send);
  }

  /** Returns the result of `getBlockDevice` for each path, omitting the legs that are not open. */
  getBlockDevices(paths: readonly string[]): ReadonlyMap<string, BlockDevice> {
    const found = new Map<string, BlockDevice>();
    for (const path of paths) {
      const block = this.getBlockDevice(path);
      if (block !== undefined) found.set(path, block);
    }
    return found;
  }

  /**
   * Returns a view of the legs in `paths`, taken from this object and from `added`. The view does
   * not own the legs, so the caller must not close it.
   */
  mergedView(added: OpenLegs, paths: readonly string[]): OpenLegs {
    const view = new OpenLegs(this.loop, this.cache);
    for (const path of paths) {
      const device = this.devices.get(path) ?? added.devices.get(path);
      if (device !== undefined) view.devices.set(path, device);
      const lower = this.stacked.get(path) ?? added.stacked.get(path);
      if (lower !== undefined) view.stacked.set(path, lower);
    }
    return view;
  }

  /**
   * Reads the size of each open device again, because a file or export may have grown since it was
   * opened. Stacked legs are skipped.
   */
  async refreshSizes(): Promise<void> {
    for (const device of this.devices.values()) await device.refreshSize();
  }

  /**
   * Moves all open legs from `added` to this object, which then owns them, and hands the
   * connections of remote legs to the I/O thread. Keys and missing legs are not moved.
   */
  adopt(added: OpenLegs): void {
    for (const [path, device] of added.devices) {
      this.register(path, device);
      if (device instanceof RemoteLeg) this.handOver(device);
    }
    for (const [path, lower] of added.stacked) this.stacked.set(path, lower);
    added.devices.clear();
    added.stacked.clear();
  }

  /**
   * Closes each leg that is too small for `sectors` of data at its offset, and records the leg as
   * missing. Stacked legs are not checked.
   */
  async dropUndersized(legs: MirrorSpec['legs'], sectors: number): Promise<void> {
    for (const { path, startSector } of legs) {
      const device = this.devices.get(path);
      if (device === undefined || device.sectors >= startSector + sectors) continue;
      const [actualBytes, requiredBytes] = [device.sectors, startSector + sectors].map(
        sectorsToBytes,
      );
      await this.closeOne(path);
      this.missing.set(
        path,
        `${path} is too small: it has ${actualBytes} bytes, but needs ${requiredBytes}`,
      );
    }
  }

  /** Returns true if the `cache` option explicitly requires O_DIRECT for the leg. */
  requiresDirect(path: string): boolean {
    return resolveCacheMode(this.cache, path) === 'none';
  }

  /**
   * Reopens an idle file or disk through the page cache, so that it accepts blocks of `blockBytes`.
   * @throws ControlError if the leg cannot be opened, or is no longer the same file or disk
   */
  async reopenBuffered(path: string): Promise<void> {
    assert(this.openOptions !== undefined, 'cannot reopen legs that were not opened');
    const key = this.keys.get(path);
    await this.closeOne(path);
    await this.openAdditional(path, { ...this.openOptions, cacheMode: 'writeback' });
    if (this.keys.get(path) !== key)
      throw new ControlError('busy', `leg ${path} was replaced while it was being opened`);
  }

  /** Closes all legs that are not in `paths`. */
  async closeOthers(paths: readonly string[]): Promise<void> {
    for (const path of [...this.devices.keys(), ...this.stacked.keys()]) {
      if (!paths.includes(path)) await this.closeOne(path);
    }
  }

  /**
   * Opens and returns a new leg, or reopens a leg that was closed or missing. Use `addStacked` for
   * a stacked leg.
   * @throws ControlError with code `busy` if the path is still open. An error from opening the leg
   *   is thrown even if `options` allows the leg to be missing.
   */
  async openAdditional(path: string, options: OpenLegsOptions): Promise<LegDevice> {
    // A removed leg stays open until its last request has completed.
    if (this.isOpen(path)) {
      const reason = 'still has requests in flight. Try again when they have completed';
      throw new ControlError('busy', `leg ${path} was removed, but ${reason}`);
    }
    try {
      await this.openOne(path, options);
    } catch (error) {
      throw openErrorToControlError(error);
    }
    const device = this.devices.get(path);
    if (device === undefined) throw new ControlError('no-leg', this.missing.get(path) ?? path);
    this.missing.delete(path);
    return device;
  }

  /**
   * Returns the already open device that a handle refers to, and changes nothing. Used when the
   * device's I/O runs in the control thread.
   */
  attach({ path }: LegHandle | StackedLegHandle): BlockDevice {
    const device = this.devices.get(path) ?? this.stacked.get(path)?.lowerInfo.device ?? null;
    assert(device !== null, 'attached a leg that is not open');
    return device;
  }

  /**
   * Adds a stacked leg that was acquired after the other legs were opened, and returns that leg.
   */
  addStacked(stacked: StackedLeg): StackedLeg {
    this.stacked.set(stacked.name, stacked);
    this.missing.delete(stacked.name);
    return stacked;
  }

  /** Closes one leg, which must have no requests in flight. */
  async closeOne(path: string): Promise<void> {
    await (await this.release(path))?.close();
  }

  /**
   * Closes a leg that was never used, removes its file if opening created the file, and releases
   * the leg if it had no owner before.
   */
  async rollBackOne(path: string): Promise<void> {
    const wasUnowned = this.previouslyUnowned.has(path);
    const device = await this.release(path);
    await device?.abandon().catch(this.logFailedRollback);
    if (wasUnowned) await this.releaseClaims([path]);
  }

  /**
   * Stops tracking a leg. Releases a stacked leg, and returns any other leg for the caller to
   * close.
   */
  private async release(path: string): Promise<LegDevice | undefined> {
    const device = this.devices.get(path);
    const lower = this.stacked.get(path);
    this.devices.delete(path);
    this.stacked.delete(path);
    this.previouslyUnowned.delete(path);
    await lower?.release();
    return device;
  }

  /** Closes all legs and the mirror state file. */
  async close(): Promise<void> {
    for (const device of this.devices.values()) await device.close();
    this.devices.clear();
    await this.closeStateFile();
    await this.releaseStacked();
  }

  /** Closes the mirror state file, if it is open, and thereby releases its lock. */
  async closeStateFile(): Promise<void> {
    await this.stateFile?.close();
    this.stateFile = null;
  }

  /**
   * Closes all legs, removes the leg files and the mirror state file that were newly created, and
   * releases the legs that had no owner before. A file that cannot be removed or truncated is only
   * logged, so that all locks are released and the caller can report the original error.
   */
  async rollBack(): Promise<void> {
    for (const pending of this.pendingOpens.values()) {
      await pending.then(
        (device) => device.abandon(),
        () => undefined,
      );
    }
    this.pendingOpens.clear();
    for (const device of this.devices.values())
      await device.abandon().catch(this.logFailedRollback);
    this.devices.clear();
    await this.closeStateFile();
    await this.removeNewStateFile().catch(this.logFailedRollback);
    await this.releaseStacked();
    await this.undoClaims();
  }

  /** Releases the legs that had no owner before, after a failed start. The legs must be closed. */
  async undoClaims(): Promise<void> {
    await this.releaseClaims([...this.previouslyUnowned]);
  }

  private readonly logFailedRollback = (error: unknown): void => {
    const { log, upper: device = '' } = this.openOptions ?? {};
    log?.warn(
      { device, why: describeError(error) },
      'cannot undo the creation or extension of a file',
    );
  };

  private async releaseStacked(): Promise<void> {
    for (const lower of this.stacked.values()) await lower.release();
    this.stacked.clear();
  }

  /**
   * Acquires a `dm:NAME` leg, and claims it if `claimOnOpen` is set. If that fails and
   * `mayBeMissing` is set, the leg is recorded as missing, provided that it is in `inactiveLegs`,
   * does not exist or is held by another device. All other errors are thrown.
   */
  private async openStacked(path: string, options: OpenLegsOptions): Promise<void> {
    const { upper, stack } = options;
    assert(stack !== null, 'dm: legs are not available in this context');
    try {
      this.stacked.set(path, await StackedLeg.acquire(path, upper, stack));
      if (options.claimOnOpen === true) await this.claim(path, false);
    } catch (error) {
      await this.closeOne(path);
      if (options.mayBeMissing !== true || !(error instanceof ControlError)) throw error;
      const isInactive = options.inactiveLegs?.includes(path) === true;
      const isLost = options.mayBeTakenOver === true && error.code === 'taken-over';
      if (!isInactive && !isLost && error.code !== 'no-leg' && !hasHolder(path, stack)) throw error;
      this.missing.set(path, error.message);
    }
  }

  /**
   * Opens and tracks a leg of any kind or the dirty log, and adds a newly created file to
   * `created`. If a leg cannot be opened, records it as missing if `options` allows that, and
   * otherwise throws.
   */
  private async openOne(path: string, options: OpenLegsOptions): Promise<void> {
    if (path === options.dirtyLog?.path) {
      await this.openLog(options.dirtyLog, options);
      return;
    }
    if (parseStackedDeviceName(path) !== undefined) {
      await this.openStacked(path, options);
      return;
    }
    const existed = isLegUri(path) || pathMayExist(path);
    const before = this.created.indexOf(path);
    if (before >= 0) this.created.splice(before, 1);
    try {
      const pending = this.pendingOpens.get(path);
      this.pendingOpens.delete(path);
      await this.registerWithKey(path, await (pending ?? this.openLeg(path, options)));
      if (options.claimOnOpen === true && this.getOwner(path) !== undefined) this.claimed.add(path);
      // Another process may have created the file first, so count it as new only if it has no
      // allocated blocks.
      if (!existed && lstatSync(path).blocks === 0) this.created.push(path);
    } catch (error) {
      const { mayBeMissing = false, skipUnusable = false } = options;
      const maySkip = mayBeMissing || (skipUnusable && isLegUnusable(error));
      const isInactive =
        error instanceof OpenError &&
        (options.inactiveLegs?.includes(path) === true ||
          (options.mayBeTakenOver === true && error.code === 'taken-over'));
      const isUnreachable =
        options.mayBeUnreachable === true && isRemoteLeg(path) && isLegUnreachable(error);
      if (isUnreachable && !(maySkip && isLegUnavailable(error)))
        this.unreachableError ??= openErrorToControlError(error);
      const isContested =
        options.mayBeContested === true && error instanceof OpenError && error.code === 'contested';
      if (isContested && !isInactive) this.contested.set(path, error);
      if (isInactive || isUnreachable || isContested || (maySkip && isLegUnavailable(error)))
        this.missing.set(path, error.message);
      else throw isLegUri(path) ? error : await withHint(path, error, options);
    }
  }

  /**
   * Adds an open device to `devices`, and forwards the takeover notifications of a remote leg to
   * `onTakenOver`.
   */
  private register(path: string, device: LegDevice): void {
    this.devices.set(path, device);
    if (device instanceof RemoteLeg) device.onTakenOver((reason) => this.onTakenOver(path, reason));
  }

  /** Calls `register`, and stores the persistent key of the device in `keys`. */
  private async registerWithKey(path: string, device: LegDevice): Promise<void> {
    this.register(path, device);
    // Store an empty key if the leg's key cannot be read, because fstat can fail if the underlying
    // filesystem is dead.
    this.keys.set(path, await readPersistentKey(device).catch(() => ''));
  }

  /**
   * Opens or creates the dirty log device. The log is opened for writing even if the legs are
   * read-only, and is never allowed to be missing.
   * @throws ControlError
   */
  private async openLog(
    { path, getSizeBytes, hint }: DirtyLogFile,
    options: OpenLegsOptions,
  ): Promise<void> {
    const existed = pathMayExist(path);
    try {
      const cache = resolveCacheMode(this.cache, path);
      const createBytes = getSizeBytes?.(this) ?? null;
      const opened = await openLeg(path, { ...options, readOnly: false, createBytes, cache });
      await this.registerWithKey(path, opened);
      if (!existed) this.created.push(path);
    } catch (error) {
      if (!(error instanceof OpenError)) throw error;
      const { code, message } = error;
      const hintApplies =
        getSizeBytes === null && hint !== '' && ['missing', 'empty'].includes(code);
      const errorText = code === 'missing' ? await validateNewLegPath(path) : undefined;
      const reported = hintApplies
        ? new OpenError(code, `${message}; ${errorText ?? hint}`)
        : error;
      throw openErrorToControlError(reported, 'log');
    }
  }
}

function unusedEpochError(): ControlError {
  const reason = 'it needs a writable mirror with an available leg that a dmiod exports';
  return new ControlError('bad-argument', `cannot enforce --epoch: ${reason}. Omit --epoch`);
}

/** Describes an open leg as plain data that can be sent to a worker thread. */
function toLegHandle(path: string, device: LegDevice): LegHandle {
  const { sectors, limits } = device;
  if (device instanceof RemoteLeg) {
    const { spec } = device;
    const none = { fd: -1, syncFds: [], direct: false };
    return { path, openId: spec.id, ...none, sectors, limits, remote: spec };
  }
  const { openId, fd, syncFds, isDirect: direct } = device;
  return { path, openId, fd, syncFds, direct, sectors, limits, remote: null };
}

/**
 * Returns `error`, extended with advice on using `--force` or on creating the leg if such advice
 * applies.
 */
async function withHint(path: string, error: unknown, options: OpenLegsOptions): Promise<unknown> {
  const { createBytes, createLike, createHint = '', skipUnusable } = options;
  if (skipUnusable === false && isLegUnusable(error)) {
    return new OpenError(error.code, `${error.message}. To assemble without it, use --force`);
  }
  const hintApplies = createBytes === undefined && createLike === undefined && createHint !== '';
  if (!hintApplies || !(error instanceof OpenError) || error.code !== 'missing') return error;
  const hint = (await validateNewLegPath(path)) ?? createHint;
  return new ControlError('no-leg', `leg ${error.message}; ${hint}`);
}
