/** Opening the legs of a device, all or none, and putting back what creation did. */
import { lstatSync } from 'node:fs';
import { sectorsToBytes } from '../../core/base/units.ts';
import type { Clock, Log } from '../../core/base/ports.ts';
import { assert } from '../../core/base/assert.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { stackLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';
import type { SavedFingerprint } from '../../core/remote/fingerprints.ts';
import type { CacheMode } from '../../core/control/cache.ts';
import type { DeviceReference } from '../../core/dm/target.ts';
import { ControlError } from '../../core/control/error.ts';
import { isRemoteLeg, isLegUri, parseStackedDeviceName } from '../../core/control/leg-name.ts';
import { withHigherEpoch, type Writer } from '../../core/nbd/writer.ts';
import type { WriteStamp } from '../state/device-record.ts';
import type { FileDevice } from '../fsio/file-device.ts';
import { validateNewLegPath } from '../fsio/new-file.ts';
import { OpenError, takenOverError } from '../fsio/open-error.ts';
import { RemoteLeg } from '../remote/leg.ts';
import { AbsentDevice } from './absent-device.ts';
import {
  openErrorToControlError,
  isLegUnavailable,
  isLegUnusable,
  isLegUnreachable,
} from './errors.ts';
import { readPersistentKey } from './identity.ts';
import { ProxyBlockDevice, type BlockResult, type BlockCommand } from './proxy-device.ts';
import { hasHolder, StackedLeg, type DeviceStack, type StackedLegHandle } from './stack.ts';
import { pathMayExist, openLeg, type LegDevice, type LegHandle } from './open-leg.ts';
import { createWriter } from './writer.ts';
import type { LegKey } from '../state/leg-keys.ts';

/** How legs are cached, by path; a leg that is not there has its kind's default. */
type CacheByPath = Readonly<Record<string, CacheMode>>;

/** How long a log is for these legs; those of a new mirror are open by then. */
export type LogSizeFn = (legs: OpenLegs) => number;

interface DirtyLogFile {
  readonly path: string;
  /** Where none is, or an empty one, it is made; null: it must be there. */
  readonly getSizeBytes: LogSizeFn | null;
  readonly hint: string;
}

export interface OpenLegsOptions {
  /** The device that is to stand on these legs, and the others it may stand on; null: on none. */
  readonly upper: string;
  readonly stack: DeviceStack | null;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly log: Log;
  readonly readOnly: boolean;
  /** Missing legs are made, this long. */
  readonly createBytes: number | null;
  /** Ends the sentence about a missing leg; empty when nothing would make it. */
  readonly createHint: string;
  /** One of the paths is that of a `disk` log. */
  readonly dirtyLog?: DirtyLogFile | undefined;
  /** Of a remote leg that was open before: what it must hold. */
  readonly remembered?: readonly SavedFingerprint[];
  readonly hasContentChanged?: boolean;
  /** A leg that is not there is left out, with the reason; else it is an error. */
  readonly mayBeMissing: boolean;
  /** Legs known to be out: whatever keeps one from being opened, the others go on without it. */
  readonly inactiveLegs?: readonly string[];
  /** The same of one that is there and cannot be a leg, by `--force`; false: the error says so. Left out: neither. */
  readonly skipUnusable?: boolean;
  /** An export whose server cannot be reached is left out, too. */
  readonly mayBeUnreachable?: boolean;
  /** Exports are claimed as they are opened. Else they are only looked at, until `claim`. */
  readonly claimOnOpen?: boolean;
}

/** The open legs of one device, by the path that named them. */
export class OpenLegs {
  readonly devices = new Map<string, LegDevice>();
  /** Devices of this daemon. */
  readonly stacked = new Map<string, StackedLeg>();
  /** Where this host remembers the set: state/mirror-state-files.ts. Null: nowhere. */
  stateFile: FileDevice | null = null;
  /** It was made for a device that is not there yet: removes it. */
  removeNewStateFile: () => Promise<void> = () => Promise.resolve();
  /** Legs that are not there, and why. */
  readonly missing = new Map<string, string>();
  /** What tells each file or disk from others after a reboot, by its path; it stays when that is closed. */
  readonly keys = new Map<string, LegKey>();
  /** How the mirror has left the legs that it writes to no more: see checks/external-writes.ts. */
  readonly writeStamps = new Map<string, WriteStamp>();
  /** Legs that somebody else has written to since. */
  externallyWritten: ReadonlySet<string> = new Set();
  /** Legs made just now: they hold zeros. */
  readonly created: string[] = [];
  /** Where the device lives in a thread: gives a remote leg's connections to it. */
  handOver: (leg: RemoteLeg) => void = () => undefined;
  /** What the clients of the device were told; undefined: none has been. A leg with longer blocks takes these, too. */
  blockBytes: number | undefined;
  /** Of the control thread, which has opened them. */
  readonly loop: Loop;
  /** Nothing is written to any of them. */
  readonly isReadOnly: boolean;
  /** Who the device is to the servers of its legs. */
  writer = createWriter();
  /** The server of a leg has given it to another host. */
  onTakenOver: (path: string, reason: string) => void = () => undefined;
  /** How the first ones were opened. */
  private openOptions: OpenLegsOptions | undefined;
  private readonly cache: CacheByPath;
  /** Remote legs that are being opened ahead of their turn. */
  private readonly pendingOpens = new Map<string, Promise<LegDevice>>();

  private constructor(loop: Loop, cache: CacheByPath, blockBytes?: number, isReadOnly = false) {
    this.loop = loop;
    this.cache = cache;
    this.blockBytes = blockBytes;
    this.isReadOnly = isReadOnly;
  }

  static empty(loop: Loop): OpenLegs {
    return new OpenLegs(loop, {});
  }

  /**
   * Opens every path once, under an exclusive lock. What fails leaves nothing behind.
   * @throws ControlError
   */
  static async open(
    paths: readonly string[],
    options: OpenLegsOptions & {
      readonly cache: CacheByPath;
      readonly blockBytes?: number | undefined;
      /** Left out: a new one. */
      readonly writer?: Writer;
    },
  ): Promise<OpenLegs> {
    const legs = new OpenLegs(options.loop, options.cache, options.blockBytes, options.readOnly);
    legs.writer = options.writer ?? legs.writer;
    legs.openOptions = options;
    if (options.mayBeMissing || options.mayBeUnreachable === true)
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
   * A server that is switched off is waited for for seconds: for all of them at once. The legs are taken
   * one after the other all the same, and the first in the row that is refused is the one that is told.
   */
  private startRemoteOpens(paths: readonly string[], options: OpenLegsOptions): void {
    for (const path of new Set(paths.filter(isRemoteLeg))) {
      if (path === options.dirtyLog?.path) continue;
      const pending = this.openLeg(path, options);
      pending.catch(() => undefined);
      this.pendingOpens.set(path, pending);
    }
  }

  private openLeg(path: string, options: OpenLegsOptions): Promise<LegDevice> {
    const writer = options.claimOnOpen === true ? this.writer : { ...this.writer, number: 0 };
    const overrides = { cache: this.cache[path], maxBlockBytes: this.blockBytes, writer };
    return openLeg(path, { ...options, ...overrides });
  }

  /**
   * Of a new mirror: all legs are its own from now on, by one number that is higher than any their servers know.
   * @throws ControlError taken-over: another host has been faster
   */
  async takeOver(): Promise<void> {
    const paths = [...this.devices.keys(), ...this.stacked.keys()];
    this.writer = withHigherEpoch(
      this.writer,
      paths.map((path) => this.getOwner(path)),
    );
    for (const path of paths) await this.claim(path, false);
  }

  /**
   * The same, of a mirror that was there before. Its last host may have written until just now: so what a server of
   * ours serves is opened anew, and all that was read from the legs has to be read again.
   */
  async takeOverAndReopen(): Promise<void> {
    assert(this.openOptions !== undefined, 'cannot take over legs that were not opened');
    await this.takeOver();
    for (const [path, device] of [...this.devices]) {
      if (!(device instanceof RemoteLeg) || device.owner === undefined) continue;
      await this.closeOne(path);
      await this.openAdditional(path, { ...this.openOptions, claimOnOpen: true });
    }
  }

  /**
   * Before a mirror writes to a leg, or relies on what it has read there: its server hangs up on earlier writers.
   * `force`: on a later one, too.
   * @throws ControlError taken-over: a later writer has it
   */
  async claim(path: string, force: boolean): Promise<void> {
    const writer = force ? withHigherEpoch(this.writer, [this.getOwner(path)]) : this.writer;
    const device = this.devices.get(path);
    const lower = this.stacked.get(path)?.lower.name;
    try {
      if (device instanceof RemoteLeg) await device.claim(writer);
      else if (lower !== undefined) await this.claimLower(path, lower, writer);
    } catch (error) {
      throw openErrorToControlError(error);
    }
  }

  /** Its lock keeps out the others of this host; those of other hosts come by its export. */
  private async claimLower(path: string, lower: string, writer: Writer): Promise<void> {
    const result = await this.openOptions?.stack?.owners.claim(lower, writer);
    if (result === undefined || result.kind === 'admitted') return;
    if (result.kind === 'taken-over') throw takenOverError(path, result.reason);
    throw new OpenError('failed', `${path} cannot be used: ${result.reason}`);
  }

  private getOwner(path: string): Writer | null | undefined {
    const device = this.devices.get(path);
    if (device instanceof RemoteLeg) return device.owner;
    const lower = this.stacked.get(path)?.lower.name;
    return lower === undefined ? undefined : this.openOptions?.stack?.owners.getOwner(lower);
  }

  /** The device of a path; an absent one where none is there. */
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

  /** Of all that is open but the log. */
  maxBlockBytes(log: string | undefined): number {
    const open = [...this.devices].flatMap(([path, { limits }]) => (path === log ? [] : [limits]));
    const lower = [...this.stacked.values()].map(({ lowerInfo: { limits } }) => limits);
    return stackLimits([...open, ...lower]).logicalBlockSize;
  }

  /** Of all that is open but the log. */
  listSizes(
    log: string | null = null,
  ): readonly { readonly name: string; readonly bytes: number }[] {
    const open = [...this.devices].flatMap(([path, device]) => (path === log ? [] : [device]));
    const lower = [...this.stacked.values()].map(({ name, lowerInfo: { sectors } }) => ({
      name,
      sectors,
    }));
    return [...open, ...lower].map(({ name, sectors }) => ({
      name,
      bytes: sectorsToBytes(sectors),
    }));
  }

  /** What crosses threads of a leg that is open. */
  getHandle(path: string): LegHandle {
    const device = this.devices.get(path);
    assert(device !== undefined, 'a leg that is not open');
    return toLegHandle(path, device);
  }

  get stateFileHandle(): LegHandle | null {
    return this.stateFile === null ? null : toLegHandle(this.stateFile.name, this.stateFile);
  }

  /** The device that stands on these was not known when they were borrowed. */
  setHolder(upper: string): void {
    for (const { lower } of this.stacked.values()) lower.holder = upper;
  }

  /** What the path names, for who reads and writes here; undefined: it is not there. */
  getBlockDevice(path: string): BlockDevice | undefined {
    const device = this.devices.get(path);
    const lower = this.stacked.get(path);
    if (device !== undefined || lower === undefined) return device;
    const { runner } = lower.lower;
    const below = runner.getLowerInfo();
    const send = (command: BlockCommand): Promise<BlockResult> => runner.call('block', command);
    return below.device ?? new ProxyBlockDevice(path, { ...below, loop: this.loop }, send);
  }

  /** The same of many, as far as they are there. */
  getBlockDevices(paths: readonly string[]): ReadonlyMap<string, BlockDevice> {
    const found = new Map<string, BlockDevice>();
    for (const path of paths) {
      const block = this.getBlockDevice(path);
      if (block !== undefined) found.set(path, block);
    }
    return found;
  }

  /** Those of these and of `added` that `paths` name, for who only looks. */
  mergedView(added: OpenLegs, paths: readonly string[]): OpenLegs {
    const view = new OpenLegs(this.loop, this.cache);
    view.stateFile = this.stateFile;
    for (const path of paths) {
      const device = this.devices.get(path) ?? added.devices.get(path);
      if (device !== undefined) view.devices.set(path, device);
      const lower = this.stacked.get(path) ?? added.stacked.get(path);
      if (lower !== undefined) view.stacked.set(path, lower);
    }
    return view;
  }

  /** Files and exports may have become longer since they were opened. */
  async refreshSizes(): Promise<void> {
    for (const device of this.devices.values()) await device.refreshSize();
  }

  /** Takes the legs of `added` over. */
  adopt(added: OpenLegs): void {
    for (const [path, device] of added.devices) this.register(path, device);
    for (const [path, lower] of added.stacked) this.stacked.set(path, lower);
    added.devices.clear();
    added.stacked.clear();
  }

  /** Legs that have become too short for what is on them are as good as gone. */
  async dropUndersized(references: readonly DeviceReference[]): Promise<void> {
    for (const { path, startSector, sectors } of references) {
      const device = this.devices.get(path);
      if (device === undefined || device.sectors >= startSector + sectors) continue;
      const [actualBytes, requiredBytes] = [device.sectors, startSector + sectors].map(
        sectorsToBytes,
      );
      await this.closeOne(path);
      this.missing.set(path, `${path} has ${actualBytes} bytes now, ${requiredBytes} are wanted`);
    }
  }

  /** Closes all but those that `paths` name. */
  async closeOthers(paths: readonly string[]): Promise<void> {
    for (const path of this.missing.keys()) this.missing.delete(path);
    for (const path of [...this.devices.keys(), ...this.stacked.keys()]) {
      if (!paths.includes(path)) await this.closeOne(path);
    }
  }

  /**
   * One more, or one again.
   * @throws ControlError
   */
  async openAdditional(path: string, options: OpenLegsOptions): Promise<LegDevice> {
    this.checkNotBeingRemoved(path);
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
   * A leg that was removed is known by its path until its last request has ended.
   * @throws ControlError busy
   */
  checkNotBeingRemoved(path: string): void {
    if (!this.isOpen(path)) return;
    throw new ControlError(
      'busy',
      `leg ${path} was removed, but still has requests in flight. Try again when they have completed`,
    );
  }

  attach({ path }: LegHandle | StackedLegHandle): BlockDevice {
    const device = this.devices.get(path) ?? this.stacked.get(path)?.lowerInfo.device ?? null;
    assert(device !== null, 'attached a leg that is not open');
    return device;
  }

  /** A device of this daemon that was not there when the others were opened. */
  addStacked(stacked: StackedLeg): StackedLeg {
    this.stacked.set(stacked.name, stacked);
    this.missing.delete(stacked.name);
    return stacked;
  }

  /** Lets go of one leg: nothing may be under way there. */
  async closeOne(path: string): Promise<void> {
    await (await this.release(path))?.close();
  }

  /** The same of one that was not used: what opening has made is removed. */
  async rollBackOne(path: string): Promise<void> {
    await (await this.release(path))?.abandon();
  }

  /** What is to be closed of it. */
  private async release(path: string): Promise<LegDevice | undefined> {
    const device = this.devices.get(path);
    const lower = this.stacked.get(path);
    this.devices.delete(path);
    this.stacked.delete(path);
    await lower?.release();
    return device;
  }

  async close(): Promise<void> {
    for (const device of this.devices.values()) await device.close();
    this.devices.clear();
    await this.closeStateFile();
    await this.releaseStacked();
  }

  private async closeStateFile(): Promise<void> {
    await this.stateFile?.close();
    this.stateFile = null;
  }

  /** Close, and remove what opening has made. */
  async rollBack(): Promise<void> {
    for (const pending of this.pendingOpens.values()) {
      await pending.then(
        (device) => device.abandon(),
        () => undefined,
      );
    }
    this.pendingOpens.clear();
    for (const device of this.devices.values()) await device.abandon();
    this.devices.clear();
    await this.closeStateFile();
    await this.removeNewStateFile();
    await this.releaseStacked();
  }

  private async releaseStacked(): Promise<void> {
    for (const lower of this.stacked.values()) await lower.release();
    this.stacked.clear();
  }

  private async openStacked(path: string, options: OpenLegsOptions): Promise<void> {
    const { upper, stack } = options;
    assert(stack !== null, 'dm: legs are not available in this context');
    try {
      this.stacked.set(path, await StackedLeg.acquire(path, upper, stack));
      if (options.claimOnOpen === true) await this.claim(path, false);
    } catch (error) {
      await this.closeOne(path);
      if (!options.mayBeMissing || !(error instanceof ControlError)) throw error;
      const isInactive = options.inactiveLegs?.includes(path) === true;
      if (!isInactive && error.code !== 'no-leg' && !hasHolder(path, stack)) throw error;
      this.missing.set(path, error.message);
    }
  }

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
      // Nothing in it: whoever may have been faster than we left no content.
      if (!existed && lstatSync(path).blocks === 0) this.created.push(path);
    } catch (error) {
      const { mayBeMissing, skipUnusable = false } = options;
      const maySkip = mayBeMissing || (skipUnusable && isLegUnusable(error));
      const isInactive =
        options.inactiveLegs?.includes(path) === true && error instanceof OpenError;
      const isUnreachable =
        options.mayBeUnreachable === true && isRemoteLeg(path) && isLegUnreachable(error);
      if (isInactive || isUnreachable || (maySkip && isLegUnavailable(error)))
        this.missing.set(path, error.message);
      else throw isLegUri(path) ? error : await withHint(path, error, options);
    }
  }

  private register(path: string, device: LegDevice): void {
    this.devices.set(path, device);
    if (device instanceof RemoteLeg) device.onTakenOver((reason) => this.onTakenOver(path, reason));
  }

  private async registerWithKey(path: string, device: LegDevice): Promise<void> {
    this.register(path, device);
    // A dead file system below it says nothing.
    this.keys.set(path, await readPersistentKey(device).catch(() => ''));
  }

  private async openLog(
    { path, getSizeBytes, hint }: DirtyLogFile,
    options: OpenLegsOptions,
  ): Promise<void> {
    const existed = pathMayExist(path);
    try {
      const cache = this.cache[path];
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

/** What crosses threads of an open leg. */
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

async function withHint(path: string, error: unknown, options: OpenLegsOptions): Promise<unknown> {
  const { createBytes, createHint, skipUnusable } = options;
  if (skipUnusable === false && isLegUnusable(error)) {
    return new OpenError(error.code, `${error.message}. To assemble without it, use --force`);
  }
  const hintApplies = createBytes === null && createHint !== '';
  if (!hintApplies || !(error instanceof OpenError) || error.code !== 'missing') return error;
  const hint = (await validateNewLegPath(path)) ?? createHint;
  return new ControlError('no-leg', `leg ${error.message}; ${hint}`);
}
