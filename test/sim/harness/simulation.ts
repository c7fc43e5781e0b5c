import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../../core/base/prng.ts';
import { bytesOfSectors } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { Issuer } from '../../../core/block/buffer-ref.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import type { MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { at } from '../util/at.ts';
import { beginCore, beginNative, makeSite, withSites } from './startup.ts';
import { CHECKERS } from '../checkers/all.ts';
import { asksForSafety } from '../checkers/d8-writeback-error.ts';
import { isGoodLegBehind, isGoodLegHeldUp } from '../checkers/i10-last-copy.ts';
import { watchLeg } from '../checkers/i07-stale-never-served.ts';
import { Front } from '../clients/frontend.ts';
import { SimClock } from './clock.ts';
import { FIRST_TAG, ZEROS } from '../model/content.ts';
import { Daemon, type DaemonStart } from './daemon.ts';
import { SimDiskLog } from '../devices/disk-log.ts';
import { Durable } from '../model/durable-state.ts';
import { valuesBehind } from './grow.ts';
import { makeDisk, rawFromOf } from '../devices/create-disk.ts';
import type { SimDisk } from '../devices/disk.ts';
import { SimFailure } from './failure.ts';
import { Model } from '../model/model.ts';
import { NativeLegs } from '../devices/native-legs.ts';
import type { RemoteSite } from '../net/remote-leg.ts';
import { ClientOp, PagePool } from '../model/client-op.ts';
import type { SimOptions } from './options.ts';
import { SimSetFile } from '../devices/state-file.ts';
import { tellModel } from '../model/update-model.ts';
import type { OpShape } from './workload.ts';

const AT_ENDS = CHECKERS.filter((checker) => checker.opEnded !== undefined);
const FIRST_WRITE_TAG = 1000;
const POISONED_KEPT = 8;
/** Connections, in turn. */
const CLIENTS = 3;
/** More than this and nothing has come to an end: something runs in circles. */
const MAX_EVENTS = 200_000;
/** Whom a request is of before it is sent. */
const NOBODY = new Issuer();
/** Timers, too: but a leg that is stuck for half an hour is looked at thousands of times. */
const MAX_TIMERS = 10_000_000;
/** Somebody comes for a leg that is stuck when all have waited for so long. */
const STUCK_AT_MOST_MS = 3_600_000;

/** Where lines of the trace go. */
export type Trace = ((line: string) => void) | null;

/**
 * Everything outside the core: time, disks, the record, clients; and one daemon at a time. It knows
 * what clients were told (the model), and calls the checkers at every end of a request.
 */
export class World {
  readonly options: SimOptions;
  readonly clock = new SimClock();
  readonly model: Model;
  readonly disks: readonly SimDisk[];
  /** Who is in sync, where the legs do not say it. */
  readonly setFile: SimSetFile;
  /** The metadata on the legs; null: the record is in one place, as with the core log. */
  readonly native: NativeLegs | null;
  /** The dirty log on a device of its own; null: another log. */
  readonly diskLog: SimDiskLog | null;
  /** What a restart would find. */
  readonly durable = new Durable(this);
  /** By disk: the server that has it, where the leg is a remote one. */
  readonly sites: readonly (RemoteSite | null)[];
  /** Sectors of a disk from here on are metadata. */
  rawFrom: number;
  /** Requests of clients under way. */
  readonly ops = new Set<ClientOp>();
  /** By sector: writes of clients under way. */
  readonly writing: Uint16Array;
  /** The last requests that have ended: their memory is the client's. */
  readonly poisoned: ClientOp[] = [];
  /** Devices the daemon found when it started. */
  present: readonly boolean[];
  /** Legs that were members at some moment of this life. */
  wasMember: readonly boolean[] = [];
  /**
   * A leg was overwritten, or its newest superblock could not be read: what it knew of lives apart is gone, and a split
   * brain may be refused that is none.
   */
  hasLostWitness = false;
  /** With the atlas `latent`: members that had a sector when another leg's was made unreadable. */
  readonly covering = new Set<number>();
  /** Legs whose device the set of this life has, or has had. */
  attached: Set<string> = new Set();
  /** The clients of this life, and since when they are owed the errno of a loss. */
  issuers: readonly Issuer[] = [];
  readonly owing = new Map<Issuer, number>();
  daemon: Daemon;
  /** Clients on connections; null: requests enter at the mapped device. */
  readonly front: Front | null;
  /** The story is not of one truth: the model knows less than the legs do, and nobody judges. */
  isBlind = false;
  /** A leg was put out for its read errors: nobody knew what only it could read. */
  hasGivenUpReader = false;
  /** All members lost something while the leg without faults was being filled: none of it was anywhere else. */
  hasLostUncovered = false;
  /** Legs are damaged just now: the model goes on, but who looks at the legs is not asked. */
  isLenient = false;
  /** Told of each end, after the model. */
  onEnded: ((op: ClientOp) => void) | null = null;
  acknowledgedWrites = 0;
  /** Told of the mirror's events. */
  onEvent: ((event: MirrorEvent) => void) | null = null;
  /** Told of each bio that the daemon sends to a leg. */
  onBio: ((bio: Bio) => void) | null = null;
  /** Told of each record that becomes durable. */
  onDurable: ((before: MirrorRecord, after: MirrorRecord) => void) | null = null;
  /** Counts what happens; the model's time. */
  step = 0;
  private readonly prng: Prng;
  private readonly trace: Trace;
  private readonly pages: PagePool;
  /** Until then requests may have been held, or had no good leg to go to. */
  heldAt = 0;
  private opCount = 0;
  private lossSeen = 0;
  /** The step of the last loss that nobody need have on record yet; -1: there is none. */
  private lossAt = -1;
  private submitting = false;
  private touches = 0;

  constructor(options: SimOptions, trace: Trace) {
    this.options = options;
    this.trace = trace;
    this.prng = new Prng(options.seed + 2 ** 40);
    const most = options.grow?.sectors ?? options.sectors;
    this.pages = new PagePool(bytesOfSectors(most));
    this.model = new Model(options.sectors, options.zeroed ? ZEROS : FIRST_TAG);
    this.model.extend(most, valuesBehind(options));
    this.writing = new Uint16Array(most);
    const isNative = options.log === 'native';
    this.rawFrom = rawFromOf(options);
    this.disks = options.latencyUs.map((_, i) => makeDisk(options, i, this.clock));
    this.setFile = new SimSetFile(options, this.clock);
    this.present = options.latencyUs.map(() => true);
    const metaPrng = new Prng(options.seed + 2 ** 46);
    this.diskLog = options.log === 'disk' ? new SimDiskLog(options, this.clock) : null;
    this.sites = this.disks.map((disk, i) => makeSite(this, disk, i));
    this.native = isNative ? new NativeLegs(options, this.disks, this.clock, metaPrng) : null;
    const { clients } = options;
    this.front = clients === undefined ? null : new Front(this, clients);
    this.daemon = this.makeDaemon();
  }

  /** The first life begins. */
  start(): void {
    this.daemon.set.start();
    this.front?.serve(this.daemon);
  }

  /**
   * Grows with every change of what a crash now would leave: on the disks, in the record, and of what
   * clients were told. As long as it is the same, so is the crash (but for what is drawn then).
   */
  get touched(): number {
    let sum = this.touches + this.setFile.touched;
    for (const disk of this.disks) sum += disk.touched;
    return sum;
  }

  /** What is drawn from here on depends on this number alone, and not on what was drawn before. */
  reseed(number: number): void {
    const { seed } = this.options;
    Object.assign(this.prng, new Prng(seed + 2 ** 40 + number * 2 ** 20));
    for (const [i, disk] of this.disks.entries())
      disk.reseed(seed + 2 ** 41 + i + number * 2 ** 20);
  }

  say(line: () => string): void {
    this.trace?.(`${String(this.step).padStart(6)} ${this.clock.nowMs().toFixed(3)} ${line()}`);
  }

  /** An even chance. */
  isHeads(): boolean {
    return this.prng.ratio(1, 2);
  }

  /** A client reads all there is. */
  readAll(): void {
    this.submit({ op: REQ_OP.READ, flags: 0, sector: 0, sectors: this.options.sectors });
    this.rest();
  }

  /** A client writes a whole region. */
  writeRegion(region: number, flags = 0): void {
    const { regionSectors: sectors } = this.options;
    this.submit({ op: REQ_OP.WRITE, flags, sector: region * sectors, sectors });
  }

  /** A client calls. */
  submit(shape: OpShape): void {
    this.step += 1;
    const op = this.begin(shape);
    op.onRetry = (): void => this.send(op);
    op.pieceSectors = this.prng.pick([1, 2, 8, 64]);
    this.send(op);
  }

  /** A request under way from now on, with a tag of its own. */
  private begin(shape: OpShape): ClientOp {
    this.opCount += 1;
    this.touches += 1;
    const value = FIRST_WRITE_TAG + this.opCount;
    const failures = this.setFile.failures;
    const issuer = this.issuers[this.opCount % this.issuers.length] ?? NOBODY;
    const op = new ClientOp(shape, this.opCount, value, this.step, failures, issuer, (ended) => {
      this.opEnded(ended);
    });
    if (op.isWrite) {
      for (let i = 0; i < op.sectors; i += 1) {
        op.entries.push(this.model.written(op.sector + i, op.effect));
      }
    }
    this.noteWriting(op, 1);
    this.ops.add(op);
    op.calledMs = this.clock.nowMs();
    op.lossesBefore = this.daemon.set.lostWrites.serial;
    op.metLoss = this.daemon.set.hasLost();
    if (this.trace !== null) this.say(() => `call ${String(op)}`);
    return op;
  }

  private send(op: ClientOp): void {
    this.submitting = true;
    if (this.front === null) this.daemon.submit(op.makeBio(this.pages));
    else this.front.call(op, this.memoryOf(op));
    this.submitting = false;
  }

  /** A client's own memory, in one piece: what it sends, and where its answer goes. */
  private memoryOf(op: ClientOp): Bio {
    op.pieceSectors = Math.max(1, op.sectors);
    return op.makeBio(this.pages);
  }

  /** A client asks again for what was not answered: of a write for the model another one. */
  again({ op, flags, sector, sectors }: ClientOp): { op: ClientOp; bio: Bio } {
    const next = this.begin({ op, flags, sector, sectors });
    return { op: next, bio: this.memoryOf(next) };
  }

  /** An attempt without an answer, and nothing of it will happen from now on: it has, or it has not. */
  leftAlone(op: ClientOp): void {
    for (const entry of op.entries) this.model.undecided(entry, this.step);
    this.forget(op);
  }

  /** An attempt that was refused, or never came to the daemon as a whole: nothing of it may show. */
  neverDone(op: ClientOp): void {
    for (const [i, entry] of op.entries.entries()) this.model.withdrawn(op.sector + i, entry);
    this.forget(op);
  }

  private forget(op: ClientOp): void {
    if (this.ops.delete(op)) this.noteWriting(op, -1);
    op.retire(this.pages);
  }

  /** Lets the next thing happen. False: nothing will. */
  advance(untilMs = Infinity): boolean {
    this.step += 1;
    const isMore = this.clock.step(untilMs);
    this.front?.tick();
    this.noteLoss();
    if (isGoodLegBehind(this) || isGoodLegHeldUp(this)) this.heldAt = this.step;
    return isMore;
  }

  /** Lets so many things happen, or all that is under way. */
  advanceBy(events: number): void {
    for (let i = 0; i < events && this.clock.busy > 0; i += 1) this.advance();
  }

  /** Time passes, also where nothing happens by itself. */
  pass(ms: number): void {
    const untilMs = this.clock.nowMs() + ms;
    this.clock.in(ms * 1000, () => undefined);
    while (this.clock.nowMs() < untilMs && this.advance(untilMs));
  }

  /** Without what a network of clients has held it up. */
  tookMs(op: ClientOp): number {
    return this.clock.nowMs() - Math.max(op.calledMs, this.front?.heldUpUntilMs ?? 0);
  }

  /** Every member has failed a flush: each client is owed an errno from now on. */
  private noteLoss(): void {
    const { serial } = this.daemon.set.lostWrites;
    if (serial <= this.lossSeen) return;
    this.lossSeen = serial;
    this.lossAt = this.step;
    this.touches += 1;
    if (isGoodLegBehind(this) || this.heldAt >= this.step - 1) this.hasLostUncovered = true;
    this.say(() => 'LOSS: no member could make durable what it holds');
    for (const issuer of this.issuers) this.owing.set(issuer, this.step);
  }

  /**
   * Whoever has asked for data to be durable is answered when the loss is on record: from then on clients
   * that come back after a kill are owed the truth about it.
   */
  private noteRecorded(op: ClientOp): void {
    // A hint may be done by doing nothing.
    if (this.lossAt < 0 || !asksForSafety(op) || op.op === REQ_OP.DISCARD) return;
    if (op.error === ERRNO.OK && op.from <= this.lossAt) return;
    this.lossAt = -1;
    // Where no member takes it, and there is no state directory, he is told all the same.
    if (this.setFile.failures > op.recorderFailures || this.daemon.set.commits.isLossBehind) return;
    for (const { medium } of this.disks) medium.condemn();
  }

  /** Asked at each event from now on: has too much happened for what is waited for? */
  patience(): () => boolean {
    const { clock } = this;
    const most = clock.happened + MAX_EVENTS;
    let asked = 0;
    return () => {
      asked += 1;
      return clock.happened > most || asked > MAX_TIMERS;
    };
  }

  /** What was sent to legs while they were stuck has ended, one way or the other. */
  waitForStuck(): void {
    for (;;) {
      const until = Math.max(...this.disks.map(({ stuckUntilMs }) => stuckUntilMs));
      // Milliseconds lose the last bits of its end.
      if (until <= this.clock.nowMs() || !this.advance(until + 0.001)) return;
    }
  }

  /**
   * Until all requests have ended and the core has nothing to do but wait for a timer. It tries again,
   * after a pause, what a leg could not keep; where that leg takes minutes for each try there is always
   * one under way. So no leg is stuck for ever.
   */
  rest(): void {
    const isInCircles = this.patience();
    const until = this.clock.nowMs() + STUCK_AT_MOST_MS;
    while (this.clock.busy > 0) {
      if (isInCircles()) throw new SimFailure('liveness', 'the core does not come to rest');
      if (this.clock.nowMs() > until) for (const { faults } of this.disks) faults.stallUs = 0;
      this.advance();
    }
    const op = [...this.ops].find((one) => this.front?.mayWait(one) !== true);
    if (op !== undefined) throw new SimFailure('liveness', `${String(op)} never ends`);
    this.say(() => 'idle');
    if (this.isBlind || this.isLenient) return;
    for (const checker of CHECKERS) checker.idle?.(this);
  }

  /**
   * kill -9, or with `power` also the end of every volatile cache. `lingers`: after a kill the kernel
   * still has what the daemon had sent; then `fence` comes before the next start.
   */
  crash(power: boolean, lingers = false): void {
    this.step += 1;
    this.front?.crashing();
    this.say(() => (power ? 'POWER CUT' : 'KILLED'));
    this.clock.endLife();
    for (const op of this.ops) {
      for (const entry of op.entries) this.model.cutShort(entry, this.step);
    }
    this.ops.clear();
    this.writing.fill(0);
    this.model.daemonDied();
    this.setFile.daemonDied(power);
    for (const [i, disk] of this.disks.entries()) {
      if (power) disk.powerCut();
      // What a server still has is its own, and what is on its way to one never arrives here.
      else disk.daemonKilled(lingers && at(this.sites, i) === null);
    }
    const hasLost = this.durable.hasLostUnseen();
    for (const site of this.sites) site?.daemonDied();
    this.diskLog?.died(power);
    if (power || hasLost) this.model.powerCut(this.step, power);
    this.front?.crashed();
  }

  /** Who starts takes the lock of each leg, and gets it when nothing is on its way there any more (D6). */
  fence(): void {
    for (const disk of this.disks) disk.layGhosts(false);
  }

  /** Ends the daemon as SIGTERM would. The clients have gone before. */
  stopCleanly(): void {
    this.front?.shutDown();
    this.rest();
    // The last that the stop itself writes may be what lets the good leg in. And a loss from before it was in
    // may not be written once more yet.
    const wasBehind = isGoodLegBehind(this) || (this.hasLostUncovered && this.daemon.set.hasLost());
    let result = -1;
    this.daemon.set.lifecycle.stop((errno) => {
      result = errno;
    });
    this.rest();
    if (result < 0) throw new SimFailure('liveness', 'stop never ends');
    if (this.clock.timers > 0) throw new SimFailure('I18', 'a timer outlives the set');
    this.say(() => `stopped, errno ${result}, clean ${String(this.durable.isClean())}`);
    const excused = this.options.atlas === 'broken' || this.options.recorderFailureRate > 0;
    if (result !== 0 && !excused && !wasBehind && !isGoodLegBehind(this))
      throw new SimFailure('I10', `a clean stop gave errno ${result}`);
    this.clock.endLife();
    this.front?.stopped();
  }

  /** Starts the daemon on what is there. With nothing to believe the missing devices come back. */
  restart(present: readonly boolean[]): void {
    this.present = present;
    this.daemon = this.makeDaemon();
    this.start();
  }

  /** A life, or another set within it, begins with these legs. */
  noteMembers({ legs }: Pick<DaemonStart, 'legs'>): void {
    this.attached = new Set(legs.flatMap(({ name, device }) => (device === null ? [] : [name])));
    this.wasMember = this.disks.map((disk) =>
      legs.some(({ device, state }) => device === disk && state === 'in-sync'),
    );
  }

  /** As `restart`, for a part of the set that may be refused: then nothing runs. */
  restartStrictly(present: readonly boolean[]): boolean {
    const { native } = this;
    const here = this.disks.flatMap((_, i) => (present[i] === true ? [i] : []));
    if (native === null || native.decide(here).kind === 'refused') return false;
    this.restart(present);
    return true;
  }

  private makeDaemon(): Daemon {
    this.step += 1;
    this.issuers = Array.from({ length: CLIENTS }, () => new Issuer());
    this.owing.clear();
    this.lossAt = -1;
    const { believed, start, told } =
      this.native === null ? beginCore(this) : beginNative(this, this.native);
    this.say(() => `START ${told}`);
    this.noteMembers(start);
    for (const [i, disk] of this.disks.entries()) {
      disk.onSubmit = (bio): void => {
        if (this.trace !== null) {
          this.say(() => `  leg ${i} op ${bio.op} ${bio.sector}+${bio.sectors} fl ${bio.flags}`);
        }
        this.onBio?.(bio);
        if (this.sites[i] === null) watchLeg(this, i, bio);
      };
      disk.step = (): number => this.step;
    }
    const { options, clock, prng, diskLog } = this;
    if (diskLog !== null) diskLog.disk.step = (): number => this.step;
    const open = (loop: Loop): DaemonStart => {
      for (const [i, disk] of this.disks.entries()) {
        const site = at(this.sites, i);
        if (site === null) disk.open(loop, believed.includes(i));
        else site.begin(loop, believed.includes(i));
      }
      diskLog?.disk.open(loop, false);
      this.setFile.open(loop);
      return withSites(this, start);
    };
    return new Daemon(options, open, clock, prng, (event) => {
      this.touches += 1;
      if (event.kind === 'device-failed') throw new SimFailure('exception', event.cause.code);
      if (event.kind === 'leg-failed' && event.cause.code === 'too-many-read-errors')
        this.hasGivenUpReader = true;
      this.onEvent?.(event);
    });
  }

  private opEnded(op: ClientOp): void {
    this.noteLoss();
    if (this.diskLog?.hasFailed() === true) this.setFile.failures += 1;
    this.setFile.countStruck();
    if (this.submitting) throw new SimFailure('endings', `${String(op)} ended inside submit`);
    if (!this.ops.delete(op)) throw new SimFailure('endings', `${String(op)} ended after a crash`);
    this.step += 1;
    this.touches += 1;
    this.noteWriting(op, -1);
    if (this.trace !== null) this.say(() => `end  ${String(op)} errno ${op.error}`);
    this.noteRecorded(op);
    // An export does that itself.
    if (this.front === null) this.daemon.clients.note(op.op, op.sectors, this.tookMs(op), op.error);
    if (op.isWrite && op.error === ERRNO.OK) this.acknowledgedWrites += 1;
    if (this.isBlind) return;
    tellModel(this, op);
    this.onEnded?.(op);
    if (!this.isLenient) for (const checker of AT_ENDS) checker.opEnded?.(this, op);
    op.poison();
    this.poisoned.push(op);
    if (this.poisoned.length > POISONED_KEPT) this.poisoned.shift()?.retire(this.pages);
  }

  private noteWriting(op: ClientOp, change: number): void {
    if (!op.isWrite) return;
    const end = op.sector + op.sectors;
    for (let s = op.sector; s < end; s += 1) this.writing[s] = (this.writing[s] ?? 0) + change;
  }

  /** When the oldest request under way was called; now, if there is none. */
  oldestCall(): number {
    let oldest = this.step;
    for (const op of this.ops) oldest = Math.min(oldest, op.from);
    return oldest;
  }
}
