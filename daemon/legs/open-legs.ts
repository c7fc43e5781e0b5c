/**
 * Opens, tracks and closes all legs of one device. After a fatal error in opening, all locks are
 * released and newly created files are removed.
 *
 * To "claim" a leg is to register this device as the leg's only writer (its owner) with the dmiod
 * that exports the leg. The server accepts the writer with the highest epoch and disconnects the
 * others, which fences a host that served the mirror earlier (core/nbd/writer.ts). To "release" a
 * leg is to give up the claim, so that ordinary clients can write to the export again.
 */
import { lstat } from 'node:fs/promises';
import { fallBackOn, ignore, isOperationalError } from '../../core/base/expected-errors.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import type { Clock, Log } from '../../core/base/ports.ts';
import { assert } from '../../core/base/assert.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import type { Loop } from '../../core/block/loop.ts';
import { resolveCacheMode } from '../../core/control/cache.ts';
import type { StateUnwritable } from '../../core/base/reasons.ts';
import { ControlError } from '../../core/control/error.ts';
import { findPeerHost, isLegUri } from '../../core/control/leg-name.ts';
import {
  arbitrateWriter,
  isOwned,
  withHigherEpoch,
  type Owner,
  type WriterRequest,
} from '../../core/nbd/writer.ts';
import type { WriteStamp } from '../state/device-record.ts';
import { FileDevice } from '../host/files/file-device.ts';
import { OpenError } from '../host/files/open-error.ts';
import { describeError } from '../host/os/system-error.ts';
import { RemoteLeg } from '../nbd/remote/leg.ts';
import { AbsentDevice } from './absent-device.ts';
import { openErrorToControlError } from '../host/files/classify-open-error.ts';
import { readPersistentKey } from './identity.ts';
import { pathMayExist, openLeg } from './open-leg.ts';
import type { LegDevice, LegHandle, OpenLegOptions } from './open-leg.ts';
import { addOpenHint, classifyOpenFailure } from './open-purpose.ts';
import type { OpenPurpose, RequireAll } from './open-purpose.ts';
import { LegTimeouts, TimedFile } from './timeouts.ts';
import { createWriter, releaseLegs, type MirrorWriter } from './writer.ts';
import { isUnconfirmedKey, type LegKey } from '../state/leg-keys.ts';
import { viewFrom } from '../../core/block/offset-device.ts';

export interface OpenLegsOptions {
  readonly purpose: OpenPurpose;
  readonly device: string;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly log: Log;
  readonly readOnly: boolean;
  readonly cache: readonly string[];
  /** Limits the time of each call on a local leg. If omitted, the default leg timeout applies. */
  readonly timeouts?: LegTimeouts;
  readonly blockBytes?: number | undefined;
  /** The stored writer identity. If omitted, a new identity is generated. */
  readonly writer?: MirrorWriter | undefined;
  /** The writer epoch from `--epoch`. By default, `takeOver` chooses one that displaces any owner. */
  readonly epoch?: number | undefined;
  /** A peer whose legs count as unreachable at first, without an attempt to open them. */
  readonly lostHost?: string | undefined;
}

/** Why the device runs without a leg. */
interface Absence {
  readonly reason: string;
  /** See `classifyOpenFailure`. */
  readonly suspicion?: OpenError | undefined;
  /** The owner that the leg's server reported before the leg failed. Its epoch still counts. */
  readonly owner?: Owner | null | undefined;
}

const REQUIRE_ALL: RequireAll = { kind: 'require-all' };

/** What is known about one path. The record outlives the open device. */
interface Leg {
  /** Unset while the leg is closed. */
  open?: LegDevice | undefined;
  /** The control thread's view of `open`, if that is a file or disk. */
  timed?: TimedFile;
  /** The sectors in front of the mirror's data, which `getBlockDevice` omits. */
  dataOffsetSectors?: number;
  missing?: Absence | undefined;
  /** An error that `readFromUsableLegs` has yet to act on. */
  readError?: OpenError | undefined;
  /** Identifies the file or disk across reboots, for example by its serial number (identity.ts). */
  key?: LegKey | undefined;
  /** Reveals writes by other programs to an inactive leg (inspect/write-stamps.ts). */
  writeStamp?: WriteStamp | undefined;
  /** True if opening created the file, which therefore contains only zeros. */
  isCreated?: boolean;
  /** Set while this device owns the leg. A rollback releases only a leg that had no owner before. */
  claim?: 'held' | 'was-unowned' | undefined;
}

/** The legs of one device, by the paths that the spec uses. */
export class OpenLegs {
  /** The open mirror state file (state/mirror-state-files.ts), or null if there is none. */
  stateFile: FileDevice | null = null;
  /** Why a mirror that should have a state file has none. */
  stateFileError: StateUnwritable | null = null;
  /** Lets `rollBack` remove a state file that was created for a device that has not started yet. */
  removeNewStateFile: () => Promise<void> = () => Promise.resolve();
  /** Passes the connections of a remote leg to the device's I/O thread, if the device has one. */
  handOver: (leg: RemoteLeg) => void = () => undefined;
  /** Reports that another host has claimed a remote leg. Until `watchTakeovers`, the report is only kept. */
  reportTakeover = (path: string, reason: string): void =>
    void this.earlyTakeovers.set(path, reason);
  private readonly earlyTakeovers = new Map<string, string>();
  /**
   * The logical block size advertised to the device's clients, or undefined if none has been
   * advertised yet. A leg with larger blocks is opened so that it accepts this size too.
   */
  blockBytes: number | undefined;
  /** The ID and writer epoch that this device presents to the servers of its legs. */
  writer: MirrorWriter;
  /** The event loop of the control thread, which opened the legs. */
  readonly loop: Loop;
  readonly isReadOnly: boolean;
  readonly timeouts: LegTimeouts;
  private readonly options: OpenLegsOptions;
  private readonly legs = new Map<string, Leg>();
  /** True once `checkTakeover` has fixed the epoch. */
  private isTakeoverChecked = false;

  private constructor(options: OpenLegsOptions) {
    this.options = options;
    this.loop = options.loop;
    this.timeouts = options.timeouts ?? new LegTimeouts();
    this.isReadOnly = options.readOnly;
    this.blockBytes = options.blockBytes;
    this.writer = options.writer ?? createWriter();
  }

  /**
   * Opens each distinct path, taking an exclusive lock on local legs.
   * @throws ControlError for the first leg that fails and may not be missing, after a `rollBack`
   */
  static async open(paths: readonly string[], options: OpenLegsOptions): Promise<OpenLegs> {
    if (options.epoch !== undefined && (options.readOnly || !paths.some(isLegUri)))
      throw unusedEpochError();
    const legs = new OpenLegs(options);
    for (const path of paths) legs.legs.set(path, {});
    // If legs may be missing, connect in parallel, because each unreachable server takes seconds.
    const parallel = options.purpose.kind === 'require-all' ? [] : paths.filter(isLegUri);
    const started = new Map([...new Set(parallel)].map((path) => [path, legs.openOne(path)]));
    const settled = Promise.allSettled(started.values());
    try {
      for (const path of new Set(paths)) await (started.get(path) ?? legs.openOne(path));
      return legs;
    } catch (error) {
      await settled;
      await legs.rollBack();
      throw error;
    }
  }

  get devices(): ReadonlyMap<string, LegDevice> {
    return this.collect(({ open }) => open);
  }

  get openPaths(): readonly string[] {
    return this.listPaths(({ open }) => open !== undefined);
  }

  get created(): readonly string[] {
    return this.listPaths(({ isCreated }) => isCreated === true);
  }

  get missing(): ReadonlyMap<string, string> {
    return this.collect(({ missing }) => missing?.reason);
  }

  /** The errors of the missing legs that the caller must check. See `classifyOpenFailure`. */
  get suspects(): ReadonlyMap<string, OpenError> {
    return this.collect(({ missing }) => missing?.suspicion);
  }

  get keys(): ReadonlyMap<string, LegKey> {
    return this.collect(({ key }) => key);
  }

  get writeStamps(): ReadonlyMap<string, WriteStamp> {
    return this.collect(({ writeStamp }) => writeStamp);
  }

  setKey(path: string, key: LegKey | undefined): void {
    this.getLeg(path).key = key;
  }

  setWriteStamp(path: string, stamp: WriteStamp | undefined): void {
    this.getLeg(path).writeStamp = stamp;
  }

  /** Returns true if the open leg is a block device of this host, or of a dmiod that exports it. */
  isDisk(path: string): boolean {
    const device = this.devices.get(path);
    if (device instanceof RemoteLeg) return device.spec.serverInfo.isDisk === true;
    return device?.storage.isDisk === true;
  }

  getDataOffset(path: string): number {
    return this.legs.get(path)?.dataOffsetSectors ?? 0;
  }

  /** Says where the data of the leg starts, once its superblock has been read or its layout chosen. */
  setDataOffset(path: string, sectors = 0): void {
    this.getLeg(path).dataOffsetSectors = sectors;
  }

  isOpen(path: string): boolean {
    return this.legs.get(path)?.open !== undefined;
  }

  requiresDirect(path: string): boolean {
    return resolveCacheMode(this.options.cache, path) === 'none';
  }

  /**
   * Returns a device through which the control thread can read and write the leg, or undefined if
   * the leg is not open. The device starts at the data offset. The leg timeout applies to a file or disk.
   */
  getBlockDevice(path: string): BlockDevice | undefined {
    const leg = this.legs.get(path);
    if (leg?.open === undefined) return undefined;
    const { open } = leg;
    if (open instanceof RemoteLeg) return viewFrom(open, leg.dataOffsetSectors);
    if (leg.timed?.file !== open) leg.timed = new TimedFile(open);
    return viewFrom(leg.timed, leg.dataOffsetSectors);
  }

  /** Like `getBlockDevice`, but returns a placeholder that fails all I/O if the leg is not open. */
  getBlockDeviceOrAbsent(path: string): BlockDevice {
    return this.getBlockDevice(path) ?? new AbsentDevice(path, this.loop);
  }

  getBlockDevices(paths: readonly string[]): ReadonlyMap<string, BlockDevice> {
    const found = new Map<string, BlockDevice>();
    for (const path of paths) {
      const block = this.getBlockDevice(path);
      if (block !== undefined) found.set(path, block);
    }
    return found;
  }

  /** Returns the device for `path`, or a placeholder that fails all I/O if the leg is missing. */
  getDeviceOrAbsent(path: string): BlockDevice {
    return this.legs.get(path)?.open ?? new AbsentDevice(path, this.loop);
  }

  /** Returns the device that a handle refers to, for a device whose I/O runs in the control thread. */
  attach({ path }: LegHandle): BlockDevice {
    if (path === this.stateFile?.name) return this.stateFile;
    const device = this.getDeviceOrAbsent(path);
    assert(!(device instanceof AbsentDevice), 'attached a leg that is not open');
    return device;
  }

  /** Opens disks for writing, which must precede their use by a running device. */
  async allowWrites(paths = this.openPaths): Promise<void> {
    for (const device of paths.map((path) => this.devices.get(path)))
      if (device instanceof FileDevice) await device.allowWrites();
  }

  /** Describes an open leg for an I/O thread. */
  getHandle(path: string): LegHandle {
    const device = this.devices.get(path);
    assert(device !== undefined, 'cannot create a handle for a leg that is not open');
    return toLegHandle(path, device);
  }

  get stateFileHandle(): LegHandle | null {
    return this.stateFile === null ? null : toLegHandle(this.stateFile.name, this.stateFile);
  }

  /**
   * Returns the result of `read`, which reads metadata through `getBlockDevice`. If a local leg times
   * out or `read` calls `onUnreadable`, the leg becomes missing and `read` runs again, so that no result
   * rests on a leg that was read only in part.
   * @throws any error of `read`
   */
  async readFromUsableLegs<T>(read: () => Promise<T>): Promise<T> {
    for (;;) {
      const result = read();
      await Promise.allSettled([result]);
      const failed = this.openPaths.flatMap((path) => {
        const error = this.timeouts.findError(path) ?? this.getLeg(path).readError;
        return error === undefined ? [] : [{ path, error }];
      });
      if (failed.length === 0) return result;
      for (const { path, error } of failed) await this.skipOrThrow(path, error);
    }
  }

  /** Tells `readFromUsableLegs` that the superblocks of a leg cannot be read. */
  readonly onUnreadable = (path: string, reason: string): void => {
    this.getLeg(path).readError = new OpenError('broken', `${path} ${reason}`);
  };

  /**
   * Opens a new leg for writing, or reopens a closed or missing leg.
   * @param known what a returning remote leg must still contain
   * @throws ControlError, with code `busy` if the path is still open
   */
  async openAdditional(
    path: string,
    purpose: RequireAll,
    known?: Pick<OpenLegOptions, 'remembered' | 'hasContentChanged'>,
  ): Promise<void> {
    // A removed leg stays open until its last request has completed.
    if (this.isOpen(path)) {
      const reason = 'still has requests in flight. Try again when they have completed';
      throw new ControlError('busy', `leg ${path} was removed, but ${reason}`);
    }
    this.timeouts.reset(path);
    this.setDataOffset(path, 0);
    await this.openOrSkip(path, purpose, { ...known, readOnly: false });
  }

  /**
   * Reopens an idle file or disk through the page cache, so that it accepts blocks of `blockBytes`.
   * @throws ControlError if the leg cannot be opened, or is no longer the same file or disk
   */
  async reopenBuffered(path: string): Promise<void> {
    const { key } = this.getLeg(path);
    await this.closeOne(path);
    await this.openOrSkip(path, REQUIRE_ALL, { cache: 'writeback' });
    if (this.getLeg(path).key !== key)
      throw new ControlError('busy', `leg ${path} was replaced while it was being opened`);
  }

  /**
   * Claims all legs for a new mirror.
   * @throws ControlError as `prepareTakeover`, or if a claim fails
   */
  async takeOver(): Promise<void> {
    await this.prepareTakeover();
    for (const path of this.openPaths) await this.claim(path, false);
  }

  /**
   * Fixes the epoch for the claims, without disturbing the owners. Unless the caller has chosen the
   * epoch, it is above that of every other writer that owns one of the legs. A leg that could not be
   * claimed becomes missing, if the purpose allows that.
   * @throws ControlError with code `taken-over` if the chosen epoch is too low, or another host
   *   claimed a leg in the meantime; with code `bad-argument` if no leg can enforce a chosen epoch
   */
  async prepareTakeover(): Promise<void> {
    if (this.isTakeoverChecked) return;
    const owners = [...this.legs.keys()].map((path) => this.getOwner(path));
    const { epoch } = this.options;
    if (epoch === undefined) this.writer = withHigherEpoch(this.writer, owners);
    else this.useEpoch(epoch);
    // Ask every server before the first claim, because a takeover that fails halfway would have
    // stopped the previous host without starting this one.
    if (this.openPaths.length > 1 && owners.some(isOwned)) await this.checkClaims();
  }

  /** The epochs of the writers that owned the open legs when they were opened. */
  get ownerEpochs(): readonly number[] {
    return this.openPaths.flatMap((path) => this.getOwner(path)?.number ?? []);
  }

  /**
   * Asks the servers whether they would accept a claim with `epoch`, without disturbing the owner.
   * A later takeover uses that epoch, and asks no more. A leg that could not be claimed becomes missing.
   * @throws ControlError with code `taken-over` if a server would refuse
   */
  async checkTakeover(epoch: number): Promise<void> {
    this.writer = { ...this.writer, number: epoch };
    await this.checkClaims();
    this.isTakeoverChecked = true;
  }

  /**
   * Claims all legs of an existing mirror after `prepareTakeover`, and then reopens the legs that a dmiod
   * exports. The previous host may have written until the claim, so the caller must read all
   * metadata from the legs again. A leg that fails becomes missing.
   * @param checkMissing throws to prevent further claims after a leg has become missing
   */
  async takeOverAndReopen(checkMissing: () => void): Promise<void> {
    const { purpose } = this.options;
    const claim = async (path: string): Promise<void> => {
      await this.claim(path, false, purpose);
      if (!this.isOpen(path)) checkMissing();
    };
    if (this.isTakeoverChecked) await settleAll(this.openPaths.map(claim));
    else for (const path of this.openPaths) await claim(path);
    const reopen = async ([path, device]: readonly [string, LegDevice]): Promise<void> => {
      // In a move, the source has also written to the exports of other servers since they were opened.
      if (!(device instanceof RemoteLeg) || (device.owner === undefined && !this.isTakeoverChecked))
        return;
      // Bypass `closeOne`, so that a rollback still releases the leg.
      await this.closeDevice(path);
      const writer = { ...this.writer, intent: 'claim' } as const;
      await this.openOrSkip(path, purpose, { writer });
    };
    await settleAll([...this.devices].map(reopen));
  }

  /**
   * Claims one leg, which makes its server disconnect all other clients that can write. Call this
   * before the mirror writes to the leg or relies on data read from the leg. Does nothing for a file or
   * block device.
   * @param force use an epoch above that of the current owner, so that a newer writer is displaced
   *   too. Ignored if a cluster manager has chosen the epoch.
   * @throws ControlError with code `taken-over` if a writer with a higher epoch owns the leg
   */
  async claim(path: string, force: boolean, purpose: OpenPurpose = REQUIRE_ALL): Promise<void> {
    const owner = this.getOwner(path);
    const { isEpochFixed = false } = this.writer;
    const remedy = 'Use another export, or assemble the mirror with a higher --epoch';
    if (isEpochFixed) this.checkEpoch(path, remedy);
    const writer = force && !isEpochFixed ? withHigherEpoch(this.writer, [owner]) : this.writer;
    await this.send(path, { ...writer, intent: 'claim' }, purpose);
    if (owner === undefined || !this.isOpen(path)) return;
    const leg = this.getLeg(path);
    leg.claim = isOwned(owner) ? (leg.claim ?? 'held') : 'was-unowned';
  }

  /** Calls `listener` for each takeover of a remote leg, including those during the start of the device. */
  watchTakeovers(listener: OpenLegs['reportTakeover']): void {
    this.reportTakeover = listener;
    for (const [path, reason] of this.earlyTakeovers) listener(path, reason);
  }

  /**
   * Checks that no other mirror is connected to one of `paths` as its owner. Call this before any
   * check that `--force` overrides, so that no message suggests overwriting a leg that is in use.
   * @throws ControlError with code `busy`
   */
  checkNotInUse(paths = this.openPaths): void {
    for (const path of paths) {
      const owner = this.getOwner(path);
      if (owner?.isConnected !== true || owner.id === this.writer.id) continue;
      throw new ControlError(
        'busy',
        `leg ${path} is in use by a running mirror on host ${owner.host}. Remove that mirror or the ` +
          'leg there first. If that host has failed, run on the server of the leg: dmio owner NAME --clear --force',
      );
    }
  }

  /**
   * Checks that a device which claims no legs, such as a linear device, may write to its legs.
   * @throws ControlError with code `busy` if another mirror owns a leg
   */
  checkUnowned(): void {
    if (this.options.epoch !== undefined) throw unusedEpochError();
    for (const path of this.openPaths) {
      const owner = this.getOwner(path);
      if (!isOwned(owner)) continue;
      throw new ControlError(
        'busy',
        `cannot write to leg ${path}: it belongs to a mirror on host ${owner.host}. If that ` +
          'mirror no longer exists, run on the server of the leg: dmio owner NAME --clear',
      );
    }
  }

  /**
   * Releases closed legs that the mirror will not use again, by default all legs. This includes
   * missing legs, which an earlier activation may have claimed. Returns warnings.
   */
  releaseClaims(paths: readonly string[] = [...this.legs.keys()]): Promise<readonly string[]> {
    const owned = paths.filter((path) => {
      const { claim, missing, key } = this.getLeg(path);
      return claim !== undefined || (missing !== undefined && !isUnconfirmedKey(key));
    });
    for (const path of owned) this.getLeg(path).claim = undefined;
    return releaseLegs(owned, this.writer, this.options.log);
  }

  /** Releases the legs that had no owner before, after a failed start. The legs must be closed. */
  async undoClaims(): Promise<void> {
    await this.releaseClaims(this.listPaths(({ claim }) => claim === 'was-unowned'));
  }

  /** Closes one leg, which must have no requests in flight. A rollback no longer releases it. */
  async closeOne(path: string): Promise<void> {
    this.getLeg(path).claim &&= 'held';
    await this.closeDevice(path);
  }

  async markMissing(path: string, reason: string): Promise<void> {
    this.getLeg(path).missing = { reason };
    await this.closeOne(path);
  }

  async close(): Promise<void> {
    await this.closeAllExcept([]);
  }

  /** Like `close`, but keeps some legs open. All legs close at once, so that none waits for a hung one. */
  async closeAllExcept(kept: readonly string[]): Promise<void> {
    const paths = this.openPaths.filter((path) => !kept.includes(path));
    await Promise.all([...paths.map((path) => this.closeDevice(path)), this.closeStateFile()]);
  }

  /** Closes the mirror state file, if it is open, and thereby releases its lock. */
  async closeStateFile(): Promise<void> {
    const { stateFile } = this;
    this.stateFile = null;
    await stateFile?.close();
  }

  /** Closes a leg that was never used, and undoes the creation of its file and a first claim. */
  async rollBackOne(path: string): Promise<void> {
    await this.closeDevice(path, 'abandon');
    if (this.getLeg(path).claim === 'was-unowned') await this.releaseClaims([path]);
  }

  /**
   * Like `rollBackOne` for all legs, and removes a new state file. A file that cannot be removed or
   * truncated is only logged, so that the caller can report the original error.
   */
  async rollBack(): Promise<void> {
    for (const path of this.openPaths) await this.closeDevice(path, 'abandon');
    await this.closeStateFile();
    await this.removeNewStateFile().catch(this.logFailedRollback);
    await this.undoClaims();
  }

  private getLeg(path: string): Leg {
    const leg = this.legs.get(path) ?? {};
    this.legs.set(path, leg);
    return leg;
  }

  private collect<T>(pick: (leg: Leg) => T | undefined): ReadonlyMap<string, T> {
    const all = [...this.legs].map(([path, leg]) => [path, pick(leg)] as const);
    return new Map(all.filter((entry): entry is [string, T] => entry[1] !== undefined));
  }

  private listPaths(matches: (leg: Leg) => boolean): readonly string[] {
    return [...this.legs].filter(([, leg]) => matches(leg)).map(([path]) => path);
  }

  private register(path: string, device: LegDevice): void {
    Object.assign(this.getLeg(path), { open: device, missing: undefined, readError: undefined });
    if (device instanceof FileDevice) device.timeouts = this.timeouts;
    if (device instanceof RemoteLeg)
      device.onTakenOver((reason) => this.reportTakeover(path, reason));
  }

  private async closeDevice(path: string, how: 'close' | 'abandon' = 'close'): Promise<void> {
    const { open } = this.getLeg(path);
    this.getLeg(path).open = undefined;
    if (how === 'close') await open?.close();
    else await open?.abandon().catch(this.logFailedRollback);
  }

  private readonly logFailedRollback = (error: unknown): void => {
    const fields = { device: this.options.device, why: describeError(error) };
    this.options.log.warn(fields, 'cannot undo the creation or extension of a file');
  };

  /** Opens a path of any kind for the original purpose. */
  private async openOne(path: string): Promise<void> {
    const { purpose, lostHost } = this.options;
    if (findPeerHost(path) === lostHost) {
      const suspicion = new OpenError('missing', `${path} is on a host that does not answer`);
      this.getLeg(path).missing = { reason: suspicion.message, suspicion };
      return;
    }
    const intent = purpose.kind === 'restart' && !this.isReadOnly ? 'claim' : 'inspect';
    return this.openOrSkip(path, purpose, { writer: { ...this.writer, intent } });
  }

  /** Opens a file, block device or remote leg, or records it as missing if `purpose` allows that. */
  private async openOrSkip(
    path: string,
    purpose: OpenPurpose,
    overrides: Partial<OpenLegOptions>,
  ): Promise<void> {
    const { createBytes, createLike = '' } = purpose.kind === 'require-all' ? purpose : {};
    const model = this.getBlockDevice(createLike);
    try {
      await this.openDevice(path, {
        createBytes: createBytes ?? (model ? sectorsToBytes(model.sectors) : null),
        maxBlockBytes: this.blockBytes,
        // A restart must learn now that a disk is not writable, so that it can do without that disk.
        defersWrites: purpose.kind !== 'restart',
        writer: { ...this.writer, intent: 'inspect' },
        ...overrides,
      });
    } catch (error) {
      if (!(error instanceof OpenError)) throw error;
      await this.skipOrThrow(path, error, purpose);
    }
  }

  /**
   * Closes a leg that has failed at any step of the start, and records it as missing.
   * @throws ControlError if `purpose` does not allow that
   */
  private async skipOrThrow(
    path: string,
    error: OpenError,
    purpose = this.options.purpose,
  ): Promise<void> {
    const verdict = classifyOpenFailure(path, error, { purpose, readOnly: this.isReadOnly });
    if (verdict === 'fatal') throw openErrorToControlError(await addOpenHint(path, error, purpose));
    const suspicion = verdict === 'suspect' ? error : undefined;
    this.getLeg(path).missing = { reason: error.message, suspicion, owner: this.getOwner(path) };
    const closed = this.closeDevice(path).catch(ignore(isOperationalError));
    // A hung leg stays locked until its abandoned requests have completed.
    if (this.timeouts.findError(path) === undefined) await closed;
  }

  /** Opens a file, block device or remote leg, and fills in its record. */
  private async openDevice(path: string, overrides: Partial<OpenLegOptions>): Promise<void> {
    const leg = this.getLeg(path);
    const existed =
      isLegUri(path) || (await this.timeouts.run(path, async () => pathMayExist(path)));
    const { loop, clock, log, readOnly } = this.options;
    const cache = resolveCacheMode(this.options.cache, path);
    const defaults = { loop, clock, log, readOnly, cache, createBytes: null };
    leg.isCreated = false;
    const open = (): Promise<LegDevice> => openLeg(path, { ...defaults, ...overrides });
    const device = await this.timeouts.run(path, open, { discard: (late) => late.abandon() });
    this.register(path, device);
    // The key is empty if it cannot be read, because fstat can fail on a dead filesystem.
    leg.key = await readPersistentKey(device).catch(fallBackOn(isOperationalError, ''));
    if (overrides.writer?.intent === 'claim' && this.getOwner(path) !== undefined)
      leg.claim ??= 'held';
    // Another process may have created the file first, so it is new only if it has no blocks.
    leg.isCreated = !existed && (await this.timeouts.run(path, () => lstat(path))).blocks === 0;
  }

  /** Gives `writer` the epoch that the caller has chosen, or throws as described at `prepareTakeover`. */
  private useEpoch(epoch: number): void {
    if (this.openPaths.every((path) => this.getOwner(path) === undefined)) throw unusedEpochError();
    this.writer = { ...this.writer, number: epoch, isEpochFixed: true };
    for (const path of this.legs.keys())
      this.checkEpoch(path, 'If this host is meant to take over, use a higher --epoch');
  }

  /** Throws an error with code `taken-over` if the epoch of `writer` is too low to claim the leg. */
  private checkEpoch(path: string, remedy: string): void {
    const owner = this.getOwner(path) ?? null;
    if (owner === null) return;
    if (arbitrateWriter(owner, { ...this.writer, intent: 'claim' }) !== 'refused') return;
    throw new ControlError(
      'taken-over',
      `cannot claim leg ${path} with epoch ${this.writer.number}: host ${owner.host} has already ` +
        `used epoch ${owner.number}. ${remedy}`,
    );
  }

  private checkClaims(): Promise<void> {
    const request = { ...this.writer, intent: 'check' } as const;
    return settleAll(this.openPaths.map((path) => this.send(path, request, this.options.purpose)));
  }

  /**
   * Sends a claim or a check to the server of a leg, if the leg has one.
   * @throws ControlError with code `taken-over` if the server refuses the writer, or as `skipOrThrow`
   */
  private async send(path: string, request: WriterRequest, purpose: OpenPurpose): Promise<void> {
    const device = this.devices.get(path);
    if (!(device instanceof RemoteLeg)) return;
    try {
      if (request.intent === 'claim') await device.claim(request);
      else if (device.owner !== undefined) await device.sendWriterRequest(request);
    } catch (error) {
      if (!(error instanceof OpenError)) throw error;
      await this.skipOrThrow(path, error, purpose);
    }
  }

  /**
   * Returns the writer that owns a leg, null if the leg has no owner, or undefined if the leg does
   * not track owners.
   */
  private getOwner(path: string): Owner | null | undefined {
    const { open, missing } = this.legs.get(path) ?? {};
    return open instanceof RemoteLeg ? open.owner : missing?.owner;
  }
}

/** Like `Promise.all`, but also waits for the others after a failure, so that the caller can clean up. */
async function settleAll(steps: readonly Promise<void>[]): Promise<void> {
  await Promise.allSettled(steps);
  await Promise.all(steps);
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
    const none = { fd: -1, syncFds: [], direct: false, uncachedFd: -1, storage: null };
    return { path, openId: spec.id, ...none, sectors, limits, remote: spec };
  }
  const { openId, fd, syncFds, isDirect: direct, uncachedFd, storage } = device;
  const file = { fd, syncFds, direct, uncachedFd, storage };
  return { path, openId, ...file, sectors, limits, remote: null };
}
