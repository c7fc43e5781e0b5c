/** Opening the legs of a device, all or none, and putting back what creation did. */
import { lstatSync } from 'node:fs';
import { bytesOfSectors } from '../../core/base/units.ts';
import type { Clock, Log } from '../../core/base/ports.ts';
import { assert } from '../../core/base/assert.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { stackLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';
import type { Remembered } from '../../core/remote/fingerprints.ts';
import type { CacheMode } from '../../core/control/cache.ts';
import type { DeviceReference } from '../../core/dm/target.ts';
import { ControlError } from '../../core/control/error.ts';
import { isExport, isLegUri, lowerNameOf } from '../../core/control/leg-name.ts';
import { above, type Writer } from '../../core/nbd/writer.ts';
import type { LegRest } from '../state/device-record.ts';
import type { FileDevice } from '../fsio/file-device.ts';
import { newFileProblem } from '../fsio/new-file.ts';
import { OpenError, takenOver } from '../fsio/open-error.ts';
import { RemoteLeg } from '../remote/leg.ts';
import { AbsentDevice } from './absent-device.ts';
import { controlErrorOf, isAbsence, isDamage, isOutOfReach } from './errors.ts';
import { lastingKeyOf } from './identity.ts';
import { LowerDevice, type BlockAnswer, type BlockOrder } from './proxy-device.ts';
import { isTaken, StackedLeg, type Stack, type LowerLeg } from './stack.ts';
import { isAnythingAt, openLeg, type LegDevice, type OpenLeg } from './open-leg.ts';
import { writerOf } from './writer.ts';
import type { LegKey } from '../state/leg-keys.ts';

/** How legs are cached, by path; a leg that is not there has its kind's default. */
type CacheByPath = Readonly<Record<string, CacheMode>>;

/** How long a log is for these legs; those of a new mirror are open by then. */
export type LogLength = (legs: OpenLegs) => number;

interface DirtyLogFile {
  readonly path: string;
  /** Where none is, or an empty one, it is made; null: it must be there. */
  readonly lengthOf: LogLength | null;
  readonly hint: string;
}

export interface OpenLegsOptions {
  /** The device that is to stand on these legs, and the others it may stand on; null: on none. */
  readonly upper: string;
  readonly stack: Stack | null;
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
  readonly remembered?: readonly Remembered[];
  readonly isOther?: boolean;
  /** A leg that is not there is left out, with the reason; else it is an error. */
  readonly mayBeMissing: boolean;
  /** Legs known to be out: whatever keeps one from being opened, the others go on without it. */
  readonly out?: readonly string[];
  /** The same of one that is there and cannot be a leg, by `--force`; false: the error says so. Left out: neither. */
  readonly leavesDamaged?: boolean;
  /** An export whose server cannot be reached is left out, too. */
  readonly mayBeAway?: boolean;
  /** Exports are claimed as they are opened. Else they are only looked at, until `claim`. */
  readonly claims?: boolean;
}

/** The open legs of one device, by the path that named them. */
export class OpenLegs {
  readonly devices = new Map<string, LegDevice>();
  /** Devices of this daemon. */
  readonly stacked = new Map<string, StackedLeg>();
  /** Where this host remembers the set: state/mirror-state-files.ts. Null: nowhere. */
  setFile: FileDevice | null = null;
  /** It was made for a device that is not there yet: removes it. */
  takeBackSetFile: () => Promise<void> = () => Promise.resolve();
  /** Legs that are not there, and why. */
  readonly missing = new Map<string, string>();
  /** What tells each file or disk from others after a reboot, by its path; it stays when that is closed. */
  readonly keys = new Map<string, LegKey>();
  /** How the mirror has left the legs that it writes to no more: see checks/external-writes.ts. */
  readonly rests = new Map<string, LegRest>();
  /** Legs that somebody else has written to since. */
  written: ReadonlySet<string> = new Set();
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
  writer = writerOf();
  /** The server of a leg has given it to another host. */
  onTakenOver: (path: string, why: string) => void = () => undefined;
  /** How the first ones were opened. */
  private opening: OpenLegsOptions | undefined;
  private readonly cache: CacheByPath;
  /** Remote legs that are being opened ahead of their turn. */
  private readonly ahead = new Map<string, Promise<LegDevice>>();

  private constructor(loop: Loop, cache: CacheByPath, blockBytes?: number, isReadOnly = false) {
    this.loop = loop;
    this.cache = cache;
    this.blockBytes = blockBytes;
    this.isReadOnly = isReadOnly;
  }

  static none(loop: Loop): OpenLegs {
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
    legs.opening = options;
    if (options.mayBeMissing || options.mayBeAway === true) legs.openAhead(paths, options);
    try {
      for (const path of new Set(paths)) await legs.openOne(path, options);
      return legs;
    } catch (error) {
      await legs.undo();
      throw controlErrorOf(error);
    }
  }

  /**
   * A server that is switched off is waited for for seconds: for all of them at once. The legs are taken
   * one after the other all the same, and the first in the row that is refused is the one that is told.
   */
  private openAhead(paths: readonly string[], options: OpenLegsOptions): void {
    for (const path of new Set(paths.filter(isExport))) {
      if (path === options.dirtyLog?.path) continue;
      const opening = this.openLeg(path, options);
      opening.catch(() => undefined);
      this.ahead.set(path, opening);
    }
  }

  private openLeg(path: string, options: OpenLegsOptions): Promise<LegDevice> {
    const writer = options.claims === true ? this.writer : { ...this.writer, number: 0 };
    const how = { cache: this.cache[path], maxBlockBytes: this.blockBytes, writer };
    return openLeg(path, { ...options, ...how });
  }

  /**
   * Of a new mirror: all legs are its own from now on, by one number that is higher than any their servers know.
   * @throws ControlError taken-over: another host has been faster
   */
  async takeOver(): Promise<void> {
    const paths = [...this.devices.keys(), ...this.stacked.keys()];
    this.writer = above(
      this.writer,
      paths.map((path) => this.ownerOf(path)),
    );
    for (const path of paths) await this.claim(path, false);
  }

  /**
   * The same, of a mirror that was there before. Its last host may have written until just now: so what a server of
   * ours serves is opened anew, and all that was read from the legs has to be read again.
   */
  async takeOverAnew(): Promise<void> {
    assert(this.opening !== undefined, 'cannot take over legs that were not opened');
    await this.takeOver();
    for (const [path, device] of [...this.devices]) {
      if (!(device instanceof RemoteLeg) || device.owner === undefined) continue;
      await this.closeOne(path);
      await this.openMore(path, { ...this.opening, claims: true });
    }
  }

  /**
   * Before a mirror writes to a leg, or relies on what it has read there: its server hangs up on earlier writers.
   * `force`: on a later one, too.
   * @throws ControlError taken-over: a later writer has it
   */
  async claim(path: string, force: boolean): Promise<void> {
    const writer = force ? above(this.writer, [this.ownerOf(path)]) : this.writer;
    const device = this.devices.get(path);
    const lower = this.stacked.get(path)?.lower.name;
    try {
      if (device instanceof RemoteLeg) await device.claim(writer);
      else if (lower !== undefined) await this.claimLower(path, lower, writer);
    } catch (error) {
      throw controlErrorOf(error);
    }
  }

  /** Its lock keeps out the others of this host; those of other hosts come by its export. */
  private async claimLower(path: string, lower: string, writer: Writer): Promise<void> {
    const admission = await this.opening?.stack?.owners.claim(lower, writer);
    if (admission === undefined || admission.kind === 'admitted') return;
    if (admission.kind === 'taken-over') throw takenOver(path, admission.why);
    throw new OpenError('failed', `${path} cannot be used: ${admission.why}`);
  }

  private ownerOf(path: string): Writer | null | undefined {
    const device = this.devices.get(path);
    if (device instanceof RemoteLeg) return device.owner;
    const lower = this.stacked.get(path)?.lower.name;
    return lower === undefined ? undefined : this.opening?.stack?.owners.of(lower);
  }

  /** The device of a path; an absent one where none is there. */
  deviceOf(path: string): BlockDevice {
    const device = this.devices.get(path);
    if (device !== undefined) return device;
    const below = this.stacked.get(path)?.below;
    if (below === undefined) return new AbsentDevice(path, this.loop);
    const { sectors, limits } = below;
    return below.device ?? new AbsentDevice(path, this.loop, sectors, limits);
  }

  isOpen(path: string): boolean {
    return this.devices.has(path) || this.stacked.has(path);
  }

  /** Of all that is open but the log. */
  longestBlockBytes(log: string | undefined): number {
    const open = [...this.devices].flatMap(([path, { limits }]) => (path === log ? [] : [limits]));
    const lower = [...this.stacked.values()].map(({ below: { limits } }) => limits);
    return stackLimits([...open, ...lower]).logicalBlockSize;
  }

  /** Of all that is open but the log. */
  lengths(log: string | null = null): readonly { readonly name: string; readonly bytes: number }[] {
    const open = [...this.devices].flatMap(([path, device]) => (path === log ? [] : [device]));
    const lower = [...this.stacked.values()].map(({ name, below: { sectors } }) => ({
      name,
      sectors,
    }));
    return [...open, ...lower].map(({ name, sectors }) => ({
      name,
      bytes: bytesOfSectors(sectors),
    }));
  }

  /** What crosses threads of a leg that is open. */
  openLegOf(path: string): OpenLeg {
    const device = this.devices.get(path);
    assert(device !== undefined, 'a leg that is not open');
    return openLegOf(path, device);
  }

  get openSetFile(): OpenLeg | null {
    return this.setFile === null ? null : openLegOf(this.setFile.name, this.setFile);
  }

  /** The device that stands on these was not known when they were borrowed. */
  heldFor(upper: string): void {
    for (const { lower } of this.stacked.values()) lower.holder = upper;
  }

  /** What the path names, for who reads and writes here; undefined: it is not there. */
  blockAt(path: string): BlockDevice | undefined {
    const device = this.devices.get(path);
    const lower = this.stacked.get(path);
    if (device !== undefined || lower === undefined) return device;
    const { runner } = lower.lower;
    const below = runner.below();
    const order = (what: BlockOrder): Promise<BlockAnswer> => runner.call('block', what);
    return below.device ?? new LowerDevice(path, { ...below, loop: this.loop }, order);
  }

  /** The same of many, as far as they are there. */
  blocksAt(paths: readonly string[]): ReadonlyMap<string, BlockDevice> {
    const found = new Map<string, BlockDevice>();
    for (const path of paths) {
      const block = this.blockAt(path);
      if (block !== undefined) found.set(path, block);
    }
    return found;
  }

  /** Those of these and of `added` that `paths` name, for who only looks. */
  with(added: OpenLegs, paths: readonly string[]): OpenLegs {
    const some = new OpenLegs(this.loop, this.cache);
    some.setFile = this.setFile;
    for (const path of paths) {
      const device = this.devices.get(path) ?? added.devices.get(path);
      if (device !== undefined) some.devices.set(path, device);
      const lower = this.stacked.get(path) ?? added.stacked.get(path);
      if (lower !== undefined) some.stacked.set(path, lower);
    }
    return some;
  }

  /** Files and exports may have become longer since they were opened. */
  async lookAgain(): Promise<void> {
    for (const device of this.devices.values()) await device.lookAgain();
  }

  /** Takes the legs of `added` over. */
  adopt(added: OpenLegs): void {
    for (const [path, device] of added.devices) this.keep(path, device);
    for (const [path, lower] of added.stacked) this.stacked.set(path, lower);
    added.devices.clear();
    added.stacked.clear();
  }

  /** Legs that have become too short for what is on them are as good as gone. */
  async dropShort(references: readonly DeviceReference[]): Promise<void> {
    for (const { path, startSector, sectors } of references) {
      const device = this.devices.get(path);
      if (device === undefined || device.sectors >= startSector + sectors) continue;
      const [has, wanted] = [device.sectors, startSector + sectors].map(bytesOfSectors);
      await this.closeOne(path);
      this.missing.set(path, `${path} has ${has} bytes now, ${wanted} are wanted`);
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
  async openMore(path: string, options: OpenLegsOptions): Promise<LegDevice> {
    this.refuseLeaving(path);
    try {
      await this.openOne(path, options);
    } catch (error) {
      throw controlErrorOf(error);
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
  refuseLeaving(path: string): void {
    if (!this.isOpen(path)) return;
    throw new ControlError(
      'busy',
      `leg ${path} was removed, but still has requests in flight. Try again when they have completed`,
    );
  }

  attach({ path }: OpenLeg | LowerLeg): BlockDevice {
    const device = this.devices.get(path) ?? this.stacked.get(path)?.below.device ?? null;
    assert(device !== null, 'attached a leg that is not open');
    return device;
  }

  /** A device of this daemon that was not there when the others were opened. */
  hold(stacked: StackedLeg): StackedLeg {
    this.stacked.set(stacked.name, stacked);
    this.missing.delete(stacked.name);
    return stacked;
  }

  /** Lets go of one leg: nothing may be under way there. */
  async closeOne(path: string): Promise<void> {
    await (await this.letGo(path))?.close();
  }

  /** The same of one that was not used: what opening has made is removed. */
  async undoOne(path: string): Promise<void> {
    await (await this.letGo(path))?.abandon();
  }

  /** What is to be closed of it. */
  private async letGo(path: string): Promise<LegDevice | undefined> {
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
    await this.closeSetFile();
    await this.releaseStacked();
  }

  private async closeSetFile(): Promise<void> {
    await this.setFile?.close();
    this.setFile = null;
  }

  /** Close, and remove what opening has made. */
  async undo(): Promise<void> {
    for (const opening of this.ahead.values()) {
      await opening.then(
        (device) => device.abandon(),
        () => undefined,
      );
    }
    this.ahead.clear();
    for (const device of this.devices.values()) await device.abandon();
    this.devices.clear();
    await this.closeSetFile();
    await this.takeBackSetFile();
    await this.releaseStacked();
  }

  private async releaseStacked(): Promise<void> {
    for (const lower of this.stacked.values()) await lower.release();
    this.stacked.clear();
  }

  private async stackOn(path: string, options: OpenLegsOptions): Promise<void> {
    const { upper, stack } = options;
    assert(stack !== null, 'dm: legs are not available in this context');
    try {
      this.stacked.set(path, await StackedLeg.borrow(path, upper, stack));
      if (options.claims === true) await this.claim(path, false);
    } catch (error) {
      await this.closeOne(path);
      if (!options.mayBeMissing || !(error instanceof ControlError)) throw error;
      const isOut = options.out?.includes(path) === true;
      if (!isOut && error.code !== 'no-leg' && !isTaken(path, stack)) throw error;
      this.missing.set(path, error.message);
    }
  }

  private async openOne(path: string, options: OpenLegsOptions): Promise<void> {
    if (path === options.dirtyLog?.path) {
      await this.openLog(options.dirtyLog, options);
      return;
    }
    if (lowerNameOf(path) !== undefined) {
      await this.stackOn(path, options);
      return;
    }
    const wasThere = isLegUri(path) || isAnythingAt(path);
    const before = this.created.indexOf(path);
    if (before >= 0) this.created.splice(before, 1);
    try {
      const opening = this.ahead.get(path);
      this.ahead.delete(path);
      await this.take(path, await (opening ?? this.openLeg(path, options)));
      // Nothing in it: whoever may have been faster than we left no content.
      if (!wasThere && lstatSync(path).blocks === 0) this.created.push(path);
    } catch (error) {
      const { mayBeMissing, leavesDamaged = false } = options;
      const mayBeOut = mayBeMissing || (leavesDamaged && isDamage(error));
      const isOut = options.out?.includes(path) === true && error instanceof OpenError;
      const isAway = options.mayBeAway === true && isExport(path) && isOutOfReach(error);
      if (isOut || isAway || (mayBeOut && isAbsence(error))) this.missing.set(path, error.message);
      else throw isLegUri(path) ? error : await withHint(path, error, options);
    }
  }

  private keep(path: string, device: LegDevice): void {
    this.devices.set(path, device);
    if (device instanceof RemoteLeg) device.whenTakenOver((why) => this.onTakenOver(path, why));
  }

  private async take(path: string, device: LegDevice): Promise<void> {
    this.keep(path, device);
    // A dead file system below it says nothing.
    this.keys.set(path, await lastingKeyOf(device).catch(() => ''));
  }

  private async openLog(
    { path, lengthOf, hint }: DirtyLogFile,
    options: OpenLegsOptions,
  ): Promise<void> {
    const wasThere = isAnythingAt(path);
    try {
      const cache = this.cache[path];
      const createBytes = lengthOf?.(this) ?? null;
      const opened = await openLeg(path, { ...options, readOnly: false, createBytes, cache });
      await this.take(path, opened);
      if (!wasThere) this.created.push(path);
    } catch (error) {
      if (!(error instanceof OpenError)) throw error;
      const { code, message } = error;
      const isHelp = lengthOf === null && hint !== '' && ['missing', 'empty'].includes(code);
      const problem = code === 'missing' ? await newFileProblem(path) : undefined;
      const said = isHelp ? new OpenError(code, `${message}; ${problem ?? hint}`) : error;
      throw controlErrorOf(said, 'log');
    }
  }
}

/** What crosses threads of an open leg. */
function openLegOf(path: string, device: LegDevice): OpenLeg {
  const { sectors, limits } = device;
  if (device instanceof RemoteLeg) {
    const { plan } = device;
    const none = { fd: -1, syncFds: [], direct: false };
    return { path, opening: plan.id, ...none, sectors, limits, remote: plan };
  }
  const { opening, fd, syncFds, isDirect: direct } = device;
  return { path, opening, fd, syncFds, direct, sectors, limits, remote: null };
}

async function withHint(path: string, error: unknown, options: OpenLegsOptions): Promise<unknown> {
  const { createBytes, createHint, leavesDamaged } = options;
  if (leavesDamaged === false && isDamage(error)) {
    return new OpenError(error.code, `${error.message}. To assemble without it, use --force`);
  }
  const isHelp = createBytes === null && createHint !== '';
  if (!isHelp || !(error instanceof OpenError) || error.code !== 'missing') return error;
  const hint = (await newFileProblem(path)) ?? createHint;
  return new ControlError('no-leg', `leg ${error.message}; ${hint}`);
}
