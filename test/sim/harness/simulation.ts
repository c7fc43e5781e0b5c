/*
 * The center of the deterministic simulator. A `Simulation` runs the real mirror code on simulated
 * disks and a simulated clock, while a scenario submits requests, advances time, and crashes and
 * restarts the daemon.
 *
 * Every write stores a unique tag in its sectors. The reference model tracks which tags each sector
 * may legally hold, and checkers compare the model with the replies and the disks. Failures cite
 * invariants from core/mirror/invariants.md.
 *
 * Terms:
 *
 * - op: one client request (`ClientOp`).
 * - origin: the client connection from which a request came.
 * - event: a scheduled action of the simulated hardware, such as an I/O completion. A `MirrorEvent`
 *   is something else: a notification from the mirror, for example that a leg has failed.
 * - anchor: the leg that is kept free of faults, so that the mirror must be able to serve every
 *   request. `options.atlas` selects the fault mode, and in the `latent` and `broken` modes every
 *   leg can have faults.
 * - loss: a flush failed on every in-sync leg. Each client must then receive one writeback error.
 * - step: the model's logical time, which increases with each submission, completion and event.
 * - idle: no event is scheduled, although timers may be armed.
 * - update: one write of the leg states to the superblocks.
 * - assembly: reading that metadata at startup to decide which legs are in sync.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../support/util/prng.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { IoOrigin } from '../../../core/block/buffer-ref.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { at } from '../util/at.ts';
import { assembleMirror, createRemoteSite, withRemoteDevices } from './startup.ts';
import { CHECKERS } from '../checkers/all.ts';
import { isFlushOrFua } from '../checkers/d8-writeback-error.ts';
import { checkEjection, isAnchorOutOfSync, isAnchorStalled } from '../checkers/i10-last-copy.ts';
import { checkLegRead } from '../checkers/i07-stale-never-served.ts';
import { checkLegsStayInSync } from '../checkers/i23-power-cut.ts';
import { NbdFrontend } from '../clients/frontend.ts';
import { SimClock } from './clock.ts';
import { FIRST_TAG, ZEROS } from '../model/content.ts';
import { SimDaemon, type DaemonStart } from './daemon.ts';
import { DurableState } from '../model/durable-state.ts';
import { listTailValues } from './grow.ts';
import { createDisk } from '../devices/create-disk.ts';
import type { SimDisk } from '../devices/disk.ts';
import { SimFailure } from './failure.ts';
import { ReferenceModel } from '../model/model.ts';
import { FormattedLegs } from '../devices/formatted-legs.ts';
import type { RemoteSite } from '../net/remote-leg.ts';
import { ClientOp, PagePool } from '../model/client-op.ts';
import type { SimOptions } from './options.ts';
import { updateModel } from '../model/update-model.ts';
import type { OpSpec } from './workload.ts';
import type { SectorRange } from '../../../core/mirror/format/layout.ts';

const OP_CHECKERS = CHECKERS.filter((checker) => checker.onOpDone !== undefined);
/**
 * Request number n writes the tag `FIRST_WRITE_TAG` + n. Lower tags identify the initial content of
 * the disks.
 */
const FIRST_WRITE_TAG = 1000;
/** The maximum length of `Simulation.poisonedOps`. */
const MAX_POISONED_OPS = 8;
/** The number of origins to which requests are assigned in turn. */
const CLIENT_COUNT = 3;
/** A wait that takes more events than this is reported as a livelock. */
const MAX_EVENTS = 200_000;
/** The placeholder origin of a request that has not been sent on a connection yet. */
const UNASSIGNED_ORIGIN = new IoOrigin();
/**
 * The livelock limit when timers are counted too. It is high because a stuck leg is polled
 * thousands of times.
 */
const MAX_TIMERS = 10_000_000;
/**
 * After waiting this long, `runUntilIdle` ends all disk stalls, as an operator eventually would.
 */
const MAX_STALL_MS = 3_600_000;

/** Receives trace lines. Null disables tracing. */
export type Trace = ((line: string) => void) | null;

/**
 * The environment of the code under test: clock, disks, clients, and one daemon at a
 * time. Updates the reference model and runs the checkers whenever a request completes.
 */
export class Simulation {
  readonly options: SimOptions;
  readonly clock = new SimClock();
  readonly model: ReferenceModel;
  readonly disks: readonly SimDisk[];
  /** The on-leg metadata. */
  readonly native: FormattedLegs;
  /** The leg states that a restart would find. */
  readonly durable = new DurableState(this);
  /** The server of each disk, or null for a local disk. */
  readonly remoteSites: readonly (RemoteSite | null)[];
  /** The first sector of each disk's metadata area. */
  metadataStart: number;
  readonly inFlightOps = new Set<ClientOp>();
  /** The number of client writes in flight for each sector. */
  readonly writesInFlight: Uint16Array;
  /**
   * Recently completed requests. Their buffers hold a poison pattern, so that a late write by the
   * mirror is detected.
   */
  readonly poisonedOps: ClientOp[] = [];
  /** For each disk, whether the daemon found it at startup. */
  present: readonly boolean[];
  /** For each disk, whether it was in sync at some time during this run of the daemon. */
  wasInSync: readonly boolean[] = [];
  /**
   * Whether a leg was overwritten or its newest superblock was unreadable. The leg's record of
   * earlier activations of the mirror is then lost, and assembly may report a split brain that did
   * not happen.
   */
  hasLostLineage = false;
  /**
   * In `latent` fault mode, which injects only read errors: the in-sync legs that held a copy of a
   * sector when another leg's copy was made unreadable. The mirror must serve reads from these
   * legs, as it must from the anchor in other modes.
   */
  readonly redundantLegs = new Set<number>();
  /** The names of the legs whose devices the current mirror has opened at some time. */
  attached: Set<string> = new Set();
  /** The current clients. */
  origins: readonly IoOrigin[] = [];
  /** For each client that must still receive a writeback error, the step of the loss. */
  readonly unreportedErrors = new Map<IoOrigin, number>();
  /**
   * The clients whose request was in flight during two losses. The mirror may have failed that request
   * for the first loss, and then reports the second loss separately.
   */
  readonly mayGetSecondError = new Set<IoOrigin>();
  daemon: SimDaemon;
  /** The NBD clients, or null if requests go directly to the mapped device. */
  readonly frontend: NbdFrontend | null;
  /**
   * Disables the model and the checkers, for scenarios such as a split brain that have no single
   * correct content.
   */
  isModelDisabled = false;
  /**
   * Whether a leg was ejected for too many read errors. That leg may have held the only readable
   * copy of some sectors.
   */
  hasReadErrorEjection = false;
  /** Whether a loss occurred while the anchor was out of sync, so that no leg had the lost data. */
  hasLossWithoutAnchor = false;
  /** The ranges that were listed as bad while the anchor was out of sync and could not supply them. */
  readonly badRangesWithoutAnchor = new Set<SectorRange>();
  /** Pauses the checkers while a scenario corrupts legs on purpose. The model is still updated. */
  areCheckersPaused = false;
  /** Called when a request completes, after the model has been updated. */
  onOpDone: ((op: ClientOp) => void) | null = null;
  acknowledgedWrites = 0;
  /** Called for each notification from the mirror. */
  onEvent: ((event: MirrorEvent) => void) | null = null;
  /** Called for each bio that is submitted to a leg's disk. */
  onBio: ((bio: Bio) => void) | null = null;
  /**
   * Called for each update that becomes durable, except for the first one after an assembly, which
   * has no predecessor.
   */
  onCommit: ((before: SuperblockUpdate, after: SuperblockUpdate) => void) | null = null;
  /** The model's logical time. */
  step = 0;
  private readonly prng: Prng;
  private readonly trace: Trace;
  private readonly pages: PagePool;
  /**
   * The last step at which requests may have had to wait for a valid reason: the device was
   * suspended, or the anchor was stalled or out of sync.
   */
  lastBlockedStep = 0;
  private opCount = 0;
  private lastErrorSerial = 0;
  /**
   * The step of the last loss that the mirror need not have persisted yet, or -1 if there is none.
   */
  private unrecordedLossStep = -1;
  private isSubmitting = false;

  constructor(options: SimOptions, trace: Trace) {
    this.options = options;
    this.trace = trace;
    this.prng = new Prng(options.seed + 2 ** 40);
    const maxSectors = options.grow?.sectors ?? options.sectors;
    this.pages = new PagePool(sectorsToBytes(maxSectors));
    this.model = new ReferenceModel(options.sectors, options.zeroed ? ZEROS : FIRST_TAG);
    this.model.extend(maxSectors, listTailValues(options));
    this.writesInFlight = new Uint16Array(maxSectors);
    this.metadataStart = options.sectors;
    this.disks = options.latencyUs.map((_, i) => createDisk(options, i, this.clock));
    this.present = options.latencyUs.map(() => true);
    const metaPrng = new Prng(options.seed + 2 ** 46);
    this.remoteSites = this.disks.map((disk, i) => createRemoteSite(this, disk, i));
    this.native = new FormattedLegs(options, this.disks, this.clock, metaPrng);
    const { clients } = options;
    this.frontend = clients === undefined ? null : new NbdFrontend(this, clients);
    this.daemon = this.createDaemon(null);
  }

  /** Starts the mirror and, if there are NBD clients, the export. */
  start(): void {
    this.daemon.mirror.start();
    this.frontend?.startServing(this.daemon);
  }

  /** Writes a trace line. `line` is evaluated only if tracing is enabled. */
  log(line: () => string): void {
    this.trace?.(`${String(this.step).padStart(6)} ${this.clock.nowMs().toFixed(3)} ${line()}`);
  }

  flipCoin(): boolean {
    return this.prng.ratio(1, 2);
  }

  /**
   * Reads the whole mirror in one request and runs until idle, so that the checkers verify every
   * sector.
   */
  readAll(): void {
    this.submit({ op: REQ_OP.READ, flags: 0, sector: 0, sectors: this.options.sectors });
    this.runUntilIdle();
  }

  /** Submits a write of one whole region. */
  writeRegion(region: number, flags = 0): void {
    const { regionSectors: sectors } = this.options;
    this.submit({ op: REQ_OP.WRITE, flags, sector: region * sectors, sectors });
  }

  /** Submits a client request, with its buffer split into segments of a random size. */
  submit(spec: OpSpec): void {
    this.step += 1;
    const op = this.createOp(spec);
    op.onRetry = (): void => this.send(op);
    op.vecSectors = this.prng.pick([1, 2, 8, 64]);
    this.send(op);
  }

  /**
   * Creates a request with a unique tag, assigns it to the next client in turn, and registers it as
   * in flight, both here and in the model. Does not send the request.
   */
  private createOp(spec: OpSpec): ClientOp {
    this.opCount += 1;
    const value = FIRST_WRITE_TAG + this.opCount;
    const origin = this.origins[this.opCount % this.origins.length] ?? UNASSIGNED_ORIGIN;
    const op = new ClientOp(spec, this.opCount, value, this.step, origin, (completed) => {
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
    op.sawLostWrites = this.daemon.mirror.regionStates.hasLostWrites();
    if (this.trace !== null) this.log(() => `call ${String(op)}`);
    return op;
  }

  /**
   * Passes the request to a simulated NBD client if there are any, and otherwise directly to the
   * mapped device.
   */
  private send(op: ClientOp): void {
    this.isSubmitting = true;
    if (this.frontend === null) this.daemon.submit(op.buildBio(this.pages));
    else this.frontend.submit(op, this.buildContiguousBio(op));
    this.isSubmitting = false;
  }

  /** Builds a bio with a single buffer, which an NBD client sends from or receives into. */
  private buildContiguousBio(op: ClientOp): Bio {
    op.vecSectors = Math.max(1, op.sectors);
    return op.buildBio(this.pages);
  }

  /**
   * Creates, but does not send, a new attempt for a request that an NBD client must repeat because
   * it received no answer. The model treats a retried write as a separate write with a new tag.
   */
  createRetry({ op, flags, sector, sectors }: ClientOp): { op: ClientOp; bio: Bio } {
    const next = this.createOp({ op, flags, sector, sectors });
    return { op: next, bio: this.buildContiguousBio(next) };
  }

  /**
   * Drops an unanswered attempt that may or may not have been executed, but that can no longer take
   * effect.
   */
  markIndeterminate(op: ClientOp): void {
    for (const entry of op.entries) this.model.markIndeterminate(entry, this.step);
    this.dropOp(op);
  }

  /**
   * Drops an attempt that was rejected or never fully received. None of its data may ever be read.
   */
  markNeverExecuted(op: ClientOp): void {
    for (const [i, entry] of op.entries.entries()) this.model.withdrawWrite(op.sector + i, entry);
    this.dropOp(op);
  }

  private dropOp(op: ClientOp): void {
    if (this.inFlightOps.delete(op)) this.countWritesInFlight(op, -1);
    op.releaseBuffer(this.pages);
  }

  /**
   * Runs the next event or timer, and updates the tracking of NBD clients, losses and
   * `lastBlockedStep`. Returns false if nothing is due by `untilMs`. `step` increases in either
   * case.
   */
  advance(untilMs = Infinity): boolean {
    this.step += 1;
    const hasMore = this.clock.step(untilMs);
    this.frontend?.tick();
    this.trackWritebackError();
    const isPaused = this.daemon.isChanging && this.daemon.isSuspended;
    const lacksAnchor = isAnchorOutOfSync(this);
    if (lacksAnchor)
      for (const range of this.daemon.mirror.badBlocks.ranges)
        this.badRangesWithoutAnchor.add(range);
    if (isPaused || lacksAnchor || isAnchorStalled(this)) this.lastBlockedStep = this.step;
    return hasMore;
  }

  /** Runs up to `events` events or timers, and stops early when only timers remain. */
  advanceBy(events: number): void {
    for (let i = 0; i < events && this.clock.pendingEvents > 0; i += 1) this.advance();
  }

  /**
   * Runs the events and timers of the next `ms` milliseconds. The clock advances by `ms` even if
   * nothing is scheduled in that time.
   */
  advanceTime(ms: number): void {
    const untilMs = this.clock.nowMs() + ms;
    this.clock.schedule(ms * 1000, () => undefined);
    while (this.clock.nowMs() < untilMs && this.advance(untilMs));
  }

  /**
   * Returns the request's latency so far, excluding delays that the simulated client network
   * caused.
   */
  getLatencyMs(op: ClientOp): number {
    return this.clock.nowMs() - Math.max(op.submittedMs, this.frontend?.delayedUntilMs ?? 0);
  }

  /**
   * Detects a new loss and notes that every client must now receive a writeback error. Also sets
   * `hasLossWithoutAnchor` if the anchor is out of sync, or if `lastBlockedStep` is this step or
   * the previous one.
   */
  private trackWritebackError(): void {
    const { serial } = this.daemon.mirror.writebackErrors;
    if (serial <= this.lastErrorSerial) return;
    this.lastErrorSerial = serial;
    this.unrecordedLossStep = this.step;
    if (isAnchorOutOfSync(this) || this.lastBlockedStep >= this.step - 1)
      this.hasLossWithoutAnchor = true;
    this.log(() => 'LOSS: a flush failed on every in-sync leg');
    for (const { origin, submitStep } of this.inFlightOps)
      if (submitStep <= (this.unreportedErrors.get(origin) ?? -1))
        this.mayGetSecondError.add(origin);
    for (const origin of this.origins) this.unreportedErrors.set(origin, this.step);
  }

  /**
   * Notes that the mirror should have persisted the last loss by now, if `op` is a completed FLUSH
   * or FUA request. The mirror must write a loss to its metadata before it answers such a request.
   * The exceptions are a DISCARD, a successful request that was submitted before the loss, and a
   * mirror that could not write its metadata.
   *
   * This matters at a restart. The simulator undoes a loss that was not persisted, because the next
   * daemon cannot know of it. A persisted loss remains, and the next daemon has to handle it.
   */
  private trackLossRecorded(op: ClientOp): void {
    // Only a FLUSH or FUA request shows that a pending loss was persisted. Ignore a DISCARD,
    // because it is only a hint, which the mirror may complete without any I/O.
    if (this.unrecordedLossStep < 0 || !isFlushOrFua(op) || op.op === REQ_OP.DISCARD) return;
    if (op.error === ERRNO.OK && op.submitStep <= this.unrecordedLossStep) return;
    this.unrecordedLossStep = -1;
    // Do not mark the loss as recorded if a metadata update has failed, because the mirror answers
    // the client even if it could not persist the loss.
    if (this.daemon.mirror.updateQueue.blocksFlushes) return;
    for (const { medium } of this.disks) medium.markLossRecorded();
  }

  /**
   * Returns a function to call once per event, which returns true when the wait has exceeded the
   * livelock limits.
   */
  createLivelockDetector(): () => boolean {
    const { clock } = this;
    const maxEvents = clock.eventCount + MAX_EVENTS;
    let polls = 0;
    return () => {
      polls += 1;
      return clock.eventCount > maxEvents || polls > MAX_TIMERS;
    };
  }

  /**
   * Runs events and timers until `isDone` returns true, and then until the mirror is idle.
   * @throws SimFailure with the message `problem` if that never happens
   */
  runUntil(isDone: () => boolean, problem: string): void {
    const isLivelocked = this.createLivelockDetector();
    while (!isDone()) {
      if (isLivelocked() || !this.advance()) throw new SimFailure('liveness', problem);
    }
    this.runUntilIdle();
  }

  /** Runs until all I/O that was submitted to stalled disks has completed. */
  waitForStalledIo(): void {
    for (;;) {
      const untilMs = Math.max(...this.disks.map(({ stalledUntilMs }) => stalledUntilMs));
      // Advance one microsecond beyond the deadline, to cover rounding in the conversion to
      // milliseconds.
      if (untilMs <= this.clock.nowMs() || !this.advance(untilMs + 0.001)) return;
    }
  }

  /**
   * Runs until only timers remain, and then runs the idle checkers, unless the checkers are paused
   * or the model is disabled.
   *
   * Stalls end after `MAX_STALL_MS`. The mirror retries failed writes after a pause, so a leg that
   * takes minutes per attempt would otherwise always have one in flight.
   * @throws SimFailure if the mirror never becomes idle or a request never completes. Requests that
   *   an NBD client will resend after a restart are exempt.
   */
  runUntilIdle(): void {
    const isLivelocked = this.createLivelockDetector();
    const untilMs = this.clock.nowMs() + MAX_STALL_MS;
    while (this.clock.pendingEvents > 0) {
      if (isLivelocked()) throw new SimFailure('liveness', 'the mirror never becomes idle');
      if (this.clock.nowMs() > untilMs) for (const { faults } of this.disks) faults.stallUs = 0;
      this.advance();
    }
    const op = [...this.inFlightOps].find(
      (pending) => this.frontend?.isAwaitingRestart(pending) !== true,
    );
    if (op !== undefined) throw new SimFailure('liveness', `${String(op)} never completes`);
    this.log(() => 'idle');
    if (this.isModelDisabled || this.areCheckersPaused) return;
    for (const checker of CHECKERS) checker.onIdle?.(this);
  }

  /**
   * Kills the daemon as SIGKILL does. All scheduled events and timers are discarded, requests in
   * flight never complete, and the model allows each interrupted write to have taken effect or not.
   * A power cut also drops all volatile caches. With `writesLinger`, the kernel keeps the dead
   * daemon's writes in flight, and the caller must call `fence` before the next start.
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
    for (const [i, disk] of this.disks.entries()) {
      if (isPowerCut) disk.powerCut();
      // Let writes in flight outlive the killed daemon only on local disks. A remote server handles
      // its own requests, and requests still on the network are dropped.
      else disk.onDaemonKilled(writesLinger && at(this.remoteSites, i) === null);
    }
    const hasUndetectedLoss = this.durable.hasUndetectedLoss();
    for (const site of this.remoteSites) site?.onDaemonCrash();
    if (isPowerCut || hasUndetectedLoss) this.model.onPowerCut(this.step, isPowerCut);
    this.frontend?.onCrashed();
  }

  /**
   * Completes or drops the writes that the kernel still has in flight for the dead daemon, so that
   * they cannot overwrite data of the next daemon. A real daemon waits for such writes by locking
   * each leg (rule D6).
   */
  fence(): void {
    for (const disk of this.disks) disk.resolveOrphanedWrites(false);
  }

  /**
   * Stops the daemon as SIGTERM does, after shutting down the NBD export and waiting for all
   * requests.
   * @throws SimFailure if the stop hangs, leaves a timer armed, or fails although the anchor was in
   *   sync. The stop may fail in the `broken` fault mode.
   */
  stopCleanly(): void {
    this.frontend?.shutDown();
    this.runUntilIdle();
    // Check the anchor before the stop, because the stop's last update may mark it as in sync. The
    // stop may also fail if a loss occurred while the anchor was out of sync and the mirror has not
    // rewritten the lost data yet.
    const wasAnchorOutOfSync =
      isAnchorOutOfSync(this) ||
      (this.hasLossWithoutAnchor && this.daemon.mirror.regionStates.hasLostWrites());
    let result = -1;
    this.daemon.mirror.lifecycle.stop((errno) => {
      result = errno;
    });
    this.runUntilIdle();
    if (result < 0) throw new SimFailure('liveness', 'the stop never completes');
    if (this.clock.timers > 0) throw new SimFailure('I18', 'a timer is still armed after the stop');
    this.log(() => `stopped, errno ${result}, clean ${String(this.durable.isClean())}`);
    const isErrorAllowed = this.options.atlas === 'broken';
    if (result !== 0 && !isErrorAllowed && !wasAnchorOutOfSync && !isAnchorOutOfSync(this))
      throw new SimFailure('I10', `a clean stop failed with errno ${result}`);
    this.clock.cancelAll();
    this.frontend?.onStopped();
  }

  /**
   * Starts a new daemon on the disks marked in `present`. If those disks cannot be assembled, the
   * daemon starts on all disks instead.
   */
  restart(present: readonly boolean[]): void {
    this.present = present;
    this.daemon = this.createDaemon(this.daemon);
    this.start();
  }

  /**
   * Records which legs the mirror has opened and which are in sync after a start.
   */
  private trackInitialLegs({ legs }: Pick<DaemonStart, 'legs'>): void {
    this.attached = new Set(legs.flatMap(({ name, device }) => (device === null ? [] : [name])));
    this.wasInSync = this.disks.map((disk) =>
      legs.some(({ device, state }) => device === disk && state === 'in-sync'),
    );
  }

  /**
   * Like `restart`, but returns false and starts nothing if assembly would refuse these disks.
   */
  tryRestart(present: readonly boolean[]): boolean {
    const { native } = this;
    const presentDisks = this.disks.flatMap((_, i) => (present[i] === true ? [i] : []));
    if (native.planAssembly(presentDisks).kind === 'refused') return false;
    this.restart(present);
    return true;
  }

  /**
   * Assembles the mirror from the present disks, opens the disks, and builds a daemon with a new
   * set of clients. The mirror is not started yet. Also installs the hooks that trace and check
   * each bio to a leg, and that fail the run if the mirror reports that the whole device has
   * failed.
   */
  private createDaemon(previous: SimDaemon | null): SimDaemon {
    this.step += 1;
    this.origins = Array.from({ length: CLIENT_COUNT }, () => new IoOrigin());
    this.unreportedErrors.clear();
    this.mayGetSecondError.clear();
    this.unrecordedLossStep = -1;
    const { trustedLegs, start, summary } = assembleMirror(this);
    this.log(() => `START ${summary}`);
    if (previous !== null) checkLegsStayInSync(this, previous, start);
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
    const { options, clock, prng } = this;
    const open = (loop: Loop): DaemonStart => {
      for (const [i, disk] of this.disks.entries()) {
        const site = at(this.remoteSites, i);
        if (site === null) disk.open(loop, trustedLegs.includes(i));
        else site.start(loop, trustedLegs.includes(i));
      }
      return withRemoteDevices(this, start);
    };
    return new SimDaemon(options, open, clock, prng, (event) => {
      if (event.kind === 'device-failed') throw new SimFailure('exception', event.cause.code);
      if (event.kind === 'leg-failed' && event.cause.code === 'too-many-read-errors')
        this.hasReadErrorEjection = true;
      if (event.kind === 'leg-failed' && event.cause.code === 'io-error')
        checkEjection(this, event.leg);
      this.onEvent?.(event);
    });
  }

  /**
   * Handles a completed request: updates the model, runs the checkers and poisons the request's
   * buffer. If the model is disabled, only the counters and the tracking of losses are updated.
   */
  private completeOp(op: ClientOp): void {
    this.trackWritebackError();
    if (this.isSubmitting)
      throw new SimFailure('endings', `${String(op)} completed synchronously inside submit`);
    if (!this.inFlightOps.delete(op))
      throw new SimFailure('endings', `${String(op)} completed after a crash`);
    this.step += 1;
    this.countWritesInFlight(op, -1);
    if (this.trace !== null) this.log(() => `end  ${String(op)} errno ${op.error}`);
    this.trackLossRecorded(op);
    // Record the statistics here only if the run has no NBD clients. With NBD clients, the export
    // records them.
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

  /**
   * Returns the step at which the oldest in-flight request was submitted, or the current step if
   * there is none.
   */
  getOldestSubmitStep(): number {
    let oldest = this.step;
    for (const op of this.inFlightOps) oldest = Math.min(oldest, op.submitStep);
    return oldest;
  }
}
