import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../../core/base/prng.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { IoOrigin } from '../../../core/block/buffer-ref.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { at } from '../util/at.ts';
import {
  assembleFromStateFile,
  assembleNativeLog,
  createRemoteSite,
  withRemoteDevices,
} from './startup.ts';
import { CHECKERS } from '../checkers/all.ts';
import { isFlushOrFua } from '../checkers/d8-writeback-error.ts';
import { isAnchorOutOfSync, isAnchorStalled } from '../checkers/i10-last-copy.ts';
import { checkLegRead } from '../checkers/i07-stale-never-served.ts';
import { NbdFrontend } from '../clients/frontend.ts';
import { SimClock } from './clock.ts';
import { FIRST_TAG, ZEROS } from '../model/content.ts';
import { SimDaemon, type DaemonStart } from './daemon.ts';
import { SimDiskLog } from '../devices/disk-log.ts';
import { DurableState } from '../model/durable-state.ts';
import { listTailValues } from './grow.ts';
import { createDisk, getMetadataStart } from '../devices/create-disk.ts';
import type { SimDisk } from '../devices/disk.ts';
import { SimFailure } from './failure.ts';
import { ReferenceModel } from '../model/model.ts';
import { NativeLegs } from '../devices/native-legs.ts';
import type { RemoteSite } from '../net/remote-leg.ts';
import { ClientOp, PagePool } from '../model/client-op.ts';
import type { SimOptions } from './options.ts';
import { SimStateFile } from '../devices/state-file.ts';
import { updateModel } from '../model/update-model.ts';
import type { OpSpec } from './workload.ts';

const OP_CHECKERS = CHECKERS.filter((checker) => checker.onOpDone !== undefined);
const FIRST_WRITE_TAG = 1000;
const MAX_POISONED_OPS = 8;
/** Connections, in turn. */
const CLIENT_COUNT = 3;
/** More than this and nothing has come to an end: something runs in circles. */
const MAX_EVENTS = 200_000;
/** Whom a request is of before it is sent. */
const UNASSIGNED_ORIGIN = new IoOrigin();
/** Timers, too: but a leg that is stuck for half an hour is looked at thousands of times. */
const MAX_TIMERS = 10_000_000;
/** Somebody comes for a leg that is stuck when all have waited for so long. */
const MAX_STALL_MS = 3_600_000;

/** Where lines of the trace go. */
export type Trace = ((line: string) => void) | null;

/**
 * Everything outside the core: time, disks, the record, clients; and one daemon at a time. It knows
 * what clients were told (the model), and calls the checkers at every end of a request.
 */
export class Simulation {
  readonly options: SimOptions;
  readonly clock = new SimClock();
  readonly model: ReferenceModel;
  readonly disks: readonly SimDisk[];
  /** Who is in sync, where the legs do not say it. */
  readonly stateFile: SimStateFile;
  /** The metadata on the legs; null: the record is in one place, as with the core log. */
  readonly native: NativeLegs | null;
  /** The dirty log on a device of its own; null: another log. */
  readonly diskLog: SimDiskLog | null;
  /** What a restart would find. */
  readonly durable = new DurableState(this);
  /** By disk: the server that has it, where the leg is a remote one. */
  readonly remoteSites: readonly (RemoteSite | null)[];
  /** Sectors of a disk from here on are metadata. */
  metadataStart: number;
  /** Requests of clients under way. */
  readonly inFlightOps = new Set<ClientOp>();
  /** By sector: writes of clients under way. */
  readonly writesInFlight: Uint16Array;
  /** The last requests that have ended: their memory is the client's. */
  readonly poisonedOps: ClientOp[] = [];
  /** Devices the daemon found when it started. */
  present: readonly boolean[];
  /** Legs that were members at some moment of this life. */
  wasInSync: readonly boolean[] = [];
  /**
   * A leg was overwritten, or its newest superblock could not be read: what it knew of lives apart is gone, and a split
   * brain may be refused that is none.
   */
  hasLostLineage = false;
  /** With the atlas `latent`: members that had a sector when another leg's was made unreadable. */
  readonly redundantLegs = new Set<number>();
  /** Legs whose device the set of this life has, or has had. */
  attached: Set<string> = new Set();
  /** The clients of this life, and since when they are owed the errno of a loss. */
  origins: readonly IoOrigin[] = [];
  readonly unreportedErrors = new Map<IoOrigin, number>();
  daemon: SimDaemon;
  /** Clients on connections; null: requests enter at the mapped device. */
  readonly frontend: NbdFrontend | null;
  /** The story is not of one truth: the model knows less than the legs do, and nobody judges. */
  isModelDisabled = false;
  /** A leg was put out for its read errors: nobody knew what only it could read. */
  hasReadErrorEjection = false;
  /** All members lost something while the leg without faults was being filled: none of it was anywhere else. */
  hasLossWithoutAnchor = false;
  /** Legs are damaged just now: the model goes on, but who looks at the legs is not asked. */
  areCheckersPaused = false;
  /** Told of each end, after the model. */
  onOpDone: ((op: ClientOp) => void) | null = null;
  acknowledgedWrites = 0;
  /** Told of the mirror's events. */
  onEvent: ((event: MirrorEvent) => void) | null = null;
  /** Told of each bio that the daemon sends to a leg. */
  onBio: ((bio: Bio) => void) | null = null;
  /** Told of each record that becomes durable. */
  onCommit: ((before: SuperblockUpdate, after: SuperblockUpdate) => void) | null = null;
  /** Counts what happens; the model's time. */
  step = 0;
  private readonly prng: Prng;
  private readonly trace: Trace;
  private readonly pages: PagePool;
  /** Until then requests may have been held, or had no good leg to go to. */
  lastBlockedStep = 0;
  private opCount = 0;
  private lastErrorSerial = 0;
  /** The step of the last loss that nobody need have on record yet; -1: there is none. */
  private unrecordedLossStep = -1;
  private isSubmitting = false;
  private changeCount = 0;

  constructor(options: SimOptions, trace: Trace) {
    this.options = options;
    this.trace = trace;
    this.prng = new Prng(options.seed + 2 ** 40);
    const maxSectors = options.grow?.sectors ?? options.sectors;
    this.pages = new PagePool(sectorsToBytes(maxSectors));
    this.model = new ReferenceModel(options.sectors, options.zeroed ? ZEROS : FIRST_TAG);
    this.model.extend(maxSectors, listTailValues(options));
    this.writesInFlight = new Uint16Array(maxSectors);
    const isNative = options.log === 'native';
    this.metadataStart = getMetadataStart(options);
    this.disks = options.latencyUs.map((_, i) => createDisk(options, i, this.clock));
    this.stateFile = new SimStateFile(options, this.clock);
    this.present = options.latencyUs.map(() => true);
    const metaPrng = new Prng(options.seed + 2 ** 46);
    this.diskLog = options.log === 'disk' ? new SimDiskLog(options, this.clock) : null;
    this.remoteSites = this.disks.map((disk, i) => createRemoteSite(this, disk, i));
    this.native = isNative ? new NativeLegs(options, this.disks, this.clock, metaPrng) : null;
    const { clients } = options;
    this.frontend = clients === undefined ? null : new NbdFrontend(this, clients);
    this.daemon = this.createDaemon();
  }

  /** The first life begins. */
  start(): void {
    this.daemon.mirror.start();
    this.frontend?.startServing(this.daemon);
  }

  /**
   * Grows with every change of what a crash now would leave: on the disks, in the record, and of what
   * clients were told. As long as it is the same, so is the crash (but for what is drawn then).
   */
  get stateVersion(): number {
    let sum = this.changeCount + this.stateFile.stateVersion;
    for (const disk of this.disks) sum += disk.stateVersion;
    return sum;
  }

  /** What is drawn from here on depends on this number alone, and not on what was drawn before. */
  reseed(salt: number): void {
    const { seed } = this.options;
    Object.assign(this.prng, new Prng(seed + 2 ** 40 + salt * 2 ** 20));
    for (const [i, disk] of this.disks.entries()) disk.reseed(seed + 2 ** 41 + i + salt * 2 ** 20);
  }

  log(line: () => string): void {
    this.trace?.(`${String(this.step).padStart(6)} ${this.clock.nowMs().toFixed(3)} ${line()}`);
  }

  /** An even chance. */
  flipCoin(): boolean {
    return this.prng.ratio(1, 2);
  }

  /** A client reads all there is. */
  readAll(): void {
    this.submit({ op: REQ_OP.READ, flags: 0, sector: 0, sectors: this.options.sectors });
    this.runUntilIdle();
  }

  /** A client writes a whole region. */
  writeRegion(region: number, flags = 0): void {
    const { regionSectors: sectors } = this.options;
    this.submit({ op: REQ_OP.WRITE, flags, sector: region * sectors, sectors });
  }

  /** A client calls. */
  submit(spec: OpSpec): void {
    this.step += 1;
    const op = this.createOp(spec);
    op.onRetry = (): void => this.send(op);
    op.vecSectors = this.prng.pick([1, 2, 8, 64]);
    this.send(op);
  }

  /** A request under way from now on, with a tag of its own. */
  private createOp(spec: OpSpec): ClientOp {
    this.opCount += 1;
    this.changeCount += 1;
    const value = FIRST_WRITE_TAG + this.opCount;
    const failures = this.stateFile.failures;
    const origin = this.origins[this.opCount % this.origins.length] ?? UNASSIGNED_ORIGIN;
    const op = new ClientOp(spec, this.opCount, value, this.step, failures, origin, (completed) => {
      this.completeOp(completed);
    });
    if (op.isWrite) {
      for (let i = 0; i < op.sectors; i += 1) {
        op.entries.push(this.model.beginWrite(op.sector + i, op.resultValue));
      }
    }
    this.countWritesInFlight(op, 1);
    this.inFlightOps.add(op);
    op.submittedMs = this.clock.nowMs();
    op.errorSerialAtSubmit = this.daemon.mirror.writebackErrors.serial;
    op.sawLostWrites = this.daemon.mirror.hasLostWrites();
    if (this.trace !== null) this.log(() => `call ${String(op)}`);
    return op;
  }

  private send(op: ClientOp): void {
    this.isSubmitting = true;
    if (this.frontend === null) this.daemon.submit(op.buildBio(this.pages));
    else this.frontend.submit(op, this.buildContiguousBio(op));
    this.isSubmitting = false;
  }

  /** A client's own memory, in one piece: what it sends, and where its answer goes. */
  private buildContiguousBio(op: ClientOp): Bio {
    op.vecSectors = Math.max(1, op.sectors);
    return op.buildBio(this.pages);
  }

  /** A client asks again for what was not answered: of a write for the model another one. */
  createRetry({ op, flags, sector, sectors }: ClientOp): { op: ClientOp; bio: Bio } {
    const next = this.createOp({ op, flags, sector, sectors });
    return { op: next, bio: this.buildContiguousBio(next) };
  }

  /** An attempt without an answer, and nothing of it will happen from now on: it has, or it has not. */
  markIndeterminate(op: ClientOp): void {
    for (const entry of op.entries) this.model.markIndeterminate(entry, this.step);
    this.dropOp(op);
  }

  /** An attempt that was refused, or never came to the daemon as a whole: nothing of it may show. */
  markNeverExecuted(op: ClientOp): void {
    for (const [i, entry] of op.entries.entries()) this.model.withdrawWrite(op.sector + i, entry);
    this.dropOp(op);
  }

  private dropOp(op: ClientOp): void {
    if (this.inFlightOps.delete(op)) this.countWritesInFlight(op, -1);
    op.releaseBuffer(this.pages);
  }

  /** Lets the next thing happen. False: nothing will. */
  advance(untilMs = Infinity): boolean {
    this.step += 1;
    const hasMore = this.clock.step(untilMs);
    this.frontend?.tick();
    this.trackWritebackError();
    if (isAnchorOutOfSync(this) || isAnchorStalled(this)) this.lastBlockedStep = this.step;
    return hasMore;
  }

  /** Lets so many things happen, or all that is under way. */
  advanceBy(events: number): void {
    for (let i = 0; i < events && this.clock.pendingEvents > 0; i += 1) this.advance();
  }

  /** Time passes, also where nothing happens by itself. */
  advanceTime(ms: number): void {
    const untilMs = this.clock.nowMs() + ms;
    this.clock.schedule(ms * 1000, () => undefined);
    while (this.clock.nowMs() < untilMs && this.advance(untilMs));
  }

  /** Without what a network of clients has held it up. */
  getLatencyMs(op: ClientOp): number {
    return this.clock.nowMs() - Math.max(op.submittedMs, this.frontend?.delayedUntilMs ?? 0);
  }

  /** Every member has failed a flush: each client is owed an errno from now on. */
  private trackWritebackError(): void {
    const { serial } = this.daemon.mirror.writebackErrors;
    if (serial <= this.lastErrorSerial) return;
    this.lastErrorSerial = serial;
    this.unrecordedLossStep = this.step;
    this.changeCount += 1;
    if (isAnchorOutOfSync(this) || this.lastBlockedStep >= this.step - 1)
      this.hasLossWithoutAnchor = true;
    this.log(() => 'LOSS: no member could make durable what it holds');
    for (const origin of this.origins) this.unreportedErrors.set(origin, this.step);
  }

  /**
   * Whoever has asked for data to be durable is answered when the loss is on record: from then on clients
   * that come back after a kill are owed the truth about it.
   */
  private trackLossRecorded(op: ClientOp): void {
    // A hint may be done by doing nothing.
    if (this.unrecordedLossStep < 0 || !isFlushOrFua(op) || op.op === REQ_OP.DISCARD) return;
    if (op.error === ERRNO.OK && op.submitStep <= this.unrecordedLossStep) return;
    this.unrecordedLossStep = -1;
    // Where no member takes it, and there is no state directory, he is told all the same.
    if (
      this.stateFile.failures > op.storeFailuresAtSubmit ||
      this.daemon.mirror.updateQueue.blocksFlushes
    )
      return;
    for (const { medium } of this.disks) medium.markLossRecorded();
  }

  /** Asked at each event from now on: has too much happened for what is waited for? */
  createLivelockDetector(): () => boolean {
    const { clock } = this;
    const maxEvents = clock.eventCount + MAX_EVENTS;
    let polls = 0;
    return () => {
      polls += 1;
      return clock.eventCount > maxEvents || polls > MAX_TIMERS;
    };
  }

  /** What was sent to legs while they were stuck has ended, one way or the other. */
  waitForStalledIo(): void {
    for (;;) {
      const untilMs = Math.max(...this.disks.map(({ stalledUntilMs }) => stalledUntilMs));
      // Milliseconds lose the last bits of its end.
      if (untilMs <= this.clock.nowMs() || !this.advance(untilMs + 0.001)) return;
    }
  }

  /**
   * Until all requests have ended and the core has nothing to do but wait for a timer. It tries again,
   * after a pause, what a leg could not keep; where that leg takes minutes for each try there is always
   * one under way. So no leg is stuck for ever.
   */
  runUntilIdle(): void {
    const isLivelocked = this.createLivelockDetector();
    const untilMs = this.clock.nowMs() + MAX_STALL_MS;
    while (this.clock.pendingEvents > 0) {
      if (isLivelocked()) throw new SimFailure('liveness', 'the core does not come to rest');
      if (this.clock.nowMs() > untilMs) for (const { faults } of this.disks) faults.stallUs = 0;
      this.advance();
    }
    const op = [...this.inFlightOps].find(
      (pending) => this.frontend?.isAwaitingRestart(pending) !== true,
    );
    if (op !== undefined) throw new SimFailure('liveness', `${String(op)} never ends`);
    this.log(() => 'idle');
    if (this.isModelDisabled || this.areCheckersPaused) return;
    for (const checker of CHECKERS) checker.onIdle?.(this);
  }

  /**
   * kill -9, or with `power` also the end of every volatile cache. `lingers`: after a kill the kernel
   * still has what the daemon had sent; then `fence` comes before the next start.
   */
  crash(isPowerCut: boolean, writesLinger = false): void {
    this.step += 1;
    this.frontend?.onBeforeCrash();
    this.log(() => (isPowerCut ? 'POWER CUT' : 'KILLED'));
    this.clock.cancelAll();
    for (const op of this.inFlightOps) {
      for (const entry of op.entries) this.model.interruptWrite(entry, this.step);
    }
    this.inFlightOps.clear();
    this.writesInFlight.fill(0);
    this.model.onDaemonCrash();
    this.stateFile.onDaemonCrash(isPowerCut);
    for (const [i, disk] of this.disks.entries()) {
      if (isPowerCut) disk.powerCut();
      // What a server still has is its own, and what is on its way to one never arrives here.
      else disk.onDaemonKilled(writesLinger && at(this.remoteSites, i) === null);
    }
    const hasUndetectedLoss = this.durable.hasUndetectedLoss();
    for (const site of this.remoteSites) site?.onDaemonCrash();
    this.diskLog?.onCrash(isPowerCut);
    if (isPowerCut || hasUndetectedLoss) this.model.onPowerCut(this.step, isPowerCut);
    this.frontend?.onCrashed();
  }

  /** Who starts takes the lock of each leg, and gets it when nothing is on its way there any more (D6). */
  fence(): void {
    for (const disk of this.disks) disk.resolveOrphanedWrites(false);
  }

  /** Ends the daemon as SIGTERM would. The clients have gone before. */
  stopCleanly(): void {
    this.frontend?.shutDown();
    this.runUntilIdle();
    // The last that the stop itself writes may be what lets the good leg in. And a loss from before it was in
    // may not be written once more yet.
    const wasAnchorOutOfSync =
      isAnchorOutOfSync(this) || (this.hasLossWithoutAnchor && this.daemon.mirror.hasLostWrites());
    let result = -1;
    this.daemon.mirror.lifecycle.stop((errno) => {
      result = errno;
    });
    this.runUntilIdle();
    if (result < 0) throw new SimFailure('liveness', 'stop never ends');
    if (this.clock.timers > 0) throw new SimFailure('I18', 'a timer outlives the set');
    this.log(() => `stopped, errno ${result}, clean ${String(this.durable.isClean())}`);
    const isErrorAllowed = this.options.atlas === 'broken' || this.options.storeFailureEvery > 0;
    if (result !== 0 && !isErrorAllowed && !wasAnchorOutOfSync && !isAnchorOutOfSync(this))
      throw new SimFailure('I10', `a clean stop gave errno ${result}`);
    this.clock.cancelAll();
    this.frontend?.onStopped();
  }

  /** Starts the daemon on what is there. With nothing to believe the missing devices come back. */
  restart(present: readonly boolean[]): void {
    this.present = present;
    this.daemon = this.createDaemon();
    this.start();
  }

  /** A life, or another set within it, begins with these legs. */
  trackInitialLegs({ legs }: Pick<DaemonStart, 'legs'>): void {
    this.attached = new Set(legs.flatMap(({ name, device }) => (device === null ? [] : [name])));
    this.wasInSync = this.disks.map((disk) =>
      legs.some(({ device, state }) => device === disk && state === 'in-sync'),
    );
  }

  /** As `restart`, for a part of the set that may be refused: then nothing runs. */
  tryRestart(present: readonly boolean[]): boolean {
    const { native } = this;
    const presentDisks = this.disks.flatMap((_, i) => (present[i] === true ? [i] : []));
    if (native === null || native.planAssembly(presentDisks).kind === 'refused') return false;
    this.restart(present);
    return true;
  }

  private createDaemon(): SimDaemon {
    this.step += 1;
    this.origins = Array.from({ length: CLIENT_COUNT }, () => new IoOrigin());
    this.unreportedErrors.clear();
    this.unrecordedLossStep = -1;
    const { trustedLegs, start, summary } =
      this.native === null ? assembleFromStateFile(this) : assembleNativeLog(this, this.native);
    this.log(() => `START ${summary}`);
    this.trackInitialLegs(start);
    for (const [i, disk] of this.disks.entries()) {
      disk.onSubmit = (bio): void => {
        if (this.trace !== null) {
          this.log(() => `  leg ${i} op ${bio.op} ${bio.sector}+${bio.sectors} fl ${bio.flags}`);
        }
        this.onBio?.(bio);
        if (this.remoteSites[i] === null) checkLegRead(this, i, bio);
      };
      disk.getStep = (): number => this.step;
    }
    const { options, clock, prng, diskLog } = this;
    if (diskLog !== null) diskLog.disk.getStep = (): number => this.step;
    const open = (loop: Loop): DaemonStart => {
      for (const [i, disk] of this.disks.entries()) {
        const site = at(this.remoteSites, i);
        if (site === null) disk.open(loop, trustedLegs.includes(i));
        else site.start(loop, trustedLegs.includes(i));
      }
      diskLog?.disk.open(loop, false);
      this.stateFile.open(loop);
      return withRemoteDevices(this, start);
    };
    return new SimDaemon(options, open, clock, prng, (event) => {
      this.changeCount += 1;
      if (event.kind === 'device-failed') throw new SimFailure('exception', event.cause.code);
      if (event.kind === 'leg-failed' && event.cause.code === 'too-many-read-errors')
        this.hasReadErrorEjection = true;
      this.onEvent?.(event);
    });
  }

  private completeOp(op: ClientOp): void {
    this.trackWritebackError();
    if (this.diskLog?.consumeFailure() === true) this.stateFile.failures += 1;
    this.stateFile.countBitmapFaults();
    if (this.isSubmitting) throw new SimFailure('endings', `${String(op)} ended inside submit`);
    if (!this.inFlightOps.delete(op))
      throw new SimFailure('endings', `${String(op)} ended after a crash`);
    this.step += 1;
    this.changeCount += 1;
    this.countWritesInFlight(op, -1);
    if (this.trace !== null) this.log(() => `end  ${String(op)} errno ${op.error}`);
    this.trackLossRecorded(op);
    // An export does that itself.
    if (this.frontend === null)
      this.daemon.clientStats.record(op.op, op.sectors, this.getLatencyMs(op), op.error);
    if (op.isWrite && op.error === ERRNO.OK) this.acknowledgedWrites += 1;
    if (this.isModelDisabled) return;
    updateModel(this, op);
    this.onOpDone?.(op);
    if (!this.areCheckersPaused) for (const checker of OP_CHECKERS) checker.onOpDone?.(this, op);
    op.poison();
    this.poisonedOps.push(op);
    if (this.poisonedOps.length > MAX_POISONED_OPS)
      this.poisonedOps.shift()?.releaseBuffer(this.pages);
  }

  private countWritesInFlight(op: ClientOp, delta: number): void {
    if (!op.isWrite) return;
    const end = op.sector + op.sectors;
    for (let s = op.sector; s < end; s += 1)
      this.writesInFlight[s] = (this.writesInFlight[s] ?? 0) + delta;
  }

  /** When the oldest request under way was called; now, if there is none. */
  getOldestSubmitStep(): number {
    let oldest = this.step;
    for (const op of this.inFlightOps) oldest = Math.min(oldest, op.submitStep);
    return oldest;
  }
}
