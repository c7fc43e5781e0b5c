/*
 * The simulator scenario for the snapshot layer (core/snapshot). Clients write and read while an
 * operator creates and removes checkpoints, rolls back, grows the device and receives transfers.
 * Legs fail, the store fills up, fails or is corrupted, and the daemon is killed or loses power at
 * any point, including during its recovery. The checks (model.ts, workload.ts) are:
 *
 * - `snapshot`: A snapshot returns its content or an error, and never anything else.
 * - `changes`: Every changed-block map contains all changes.
 * - `origin`, `rollback`: The origin loses no write, and a partial rollback is never visible.
 * - `checkpoints`, `transfer`: Acknowledged operations survive a crash.
 * - `holds`: Holds and unacknowledged losses survive a crash. Only the snapshots that dmiod has taken are
 *   dropped, in the order of their purposes, and never while they are held.
 * - `space` (space.ts): A slot is used only for data that a snapshot needs and the origin lacks.
 * - `errors`: Clients get no errors unless the whole lower device fails, or the store cannot preserve a
 *   snapshot that is never dropped.
 */

import { Prng } from '../../support/util/prng.ts';
import type { Checkpoint, SnapshotEvent, SnapshotResult } from '../../../core/base/snapshots.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { isWriteOp, REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { isSnapshot } from '../../../core/snapshot/checkpoints.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { findEndSector, getHeaderSector, roundUp } from '../../../core/snapshot/layout.ts';
import type { SnapshotOptions } from '../../../core/snapshot/store.ts';
import type { Done } from '../../../core/snapshot/task.ts';
import { makeUuid } from '../devices/formatted-legs.ts';
import { SimFailure } from '../harness/failure.ts';
import { toSimFailure, type SimResult } from '../harness/scenario.ts';
import type { Trace } from '../harness/simulation.ts';
import { SnapshotModel, type CheckpointModel } from './model.ts';
import { SpaceChecker } from './space.ts';
import { MAX_LOWER_SECTORS, SimStack, type LowerDevice } from './stack.ts';
import { getOpenDevice, SPOT_SECTORS, Workload } from './workload.ts';

const TURNS = 300;
const BURSTS = 30;
const PURPOSES = [undefined, 'policy', 'policy', 'backup', 'undo'] as const;
const MAX_WAIT_MS = 600_000;
/** The failures that an operation may report although nothing is broken. */
const REFUSALS = [
  'no-space',
  'dropped',
  'is-bookmark',
  'pinned',
  'held',
  'origin-written',
  'closed',
];

/**
 * `holds` adds manual snapshots, other purposes, holds and the acknowledgment of losses.
 * `bursts` only takes snapshots, and crashes among the first writes after each, while several batches of
 * copies overlap. `windows` copies ahead of the writers as a large store does, and skips the flushes
 * of an unchanged origin.
 * `unzeroed` runs on used disks.
 */
type Variant = 'plain' | 'holds' | 'bursts' | 'windows' | 'unzeroed';

/** Runs the scenario for one seed. */
export function runSnapshots(
  seed: number,
  trace: Trace = null,
  variant: Variant = 'plain',
): SimResult {
  const scenario = new SnapshotScenario(seed, trace, variant);
  try {
    scenario.run();
  } catch (error) {
    return { failure: toSimFailure(error), events: scenario.stack.clock.eventCount };
  }
  return { failure: null, events: scenario.stack.clock.eventCount };
}

export const runSnapshotHolds = (seed: number, trace: Trace = null): SimResult =>
  runSnapshots(seed, trace, 'holds');

export const runSnapshotBursts = (seed: number, trace: Trace = null): SimResult =>
  runSnapshots(seed, trace, 'bursts');

export const runSnapshotWindows = (seed: number, trace: Trace = null): SimResult =>
  runSnapshots(seed, trace, 'windows');

/** One run. Each seed enables its own mixture of actions, so that rare combinations occur too. */
class SnapshotScenario {
  readonly stack: SimStack;
  private readonly prng: Prng;
  private readonly trace: Trace;
  private readonly model = new SnapshotModel();
  private readonly workload: Workload;
  private readonly chunkSectors: number;
  private readonly bookmarkPercent: number;
  /** True if the layer may ask for more space. */
  private readonly isGrowable: boolean;
  private readonly variant: Variant;
  /** The boundary as the mirror's superblock would record it. */
  private originSectors: number;
  private lower: LowerDevice;
  private opened: SnapshotLayer | null = null;
  /** The operation that the operator is waiting for. */
  private operation: string | null = null;
  /** True while an operation needs the origin to itself. */
  private isPaused = false;
  /** The least progress that an incoming transfer must report, or null if none has to exist. */
  private savedProgress: number | null = null;

  constructor(seed: number, trace: Trace, variant: Variant) {
    this.variant = variant;
    const prng = new Prng(seed);
    this.prng = prng;
    this.trace = trace;
    const unit = prng.ratio(1, 4) ? 8 : 1;
    const zeroesLazily = variant === 'unzeroed';
    const legs = prng.pick([0, 0, 1, 2, 2, 3]) || (zeroesLazily ? 2 : 0);
    this.stack = new SimStack(seed, legs, unit * 512, false, zeroesLazily);
    this.workload = new Workload(this.model, prng, (line) => this.log(line));
    this.chunkSectors = prng.pick([8, 8, 16]);
    this.bookmarkPercent = variant === 'bursts' ? 0 : prng.pick([0, 20, 90]);
    this.isGrowable = prng.ratio(1, 4);
    this.originSectors = 3000 + unit * prng.below(16);
    const spots = [0, 984, 1008, 1976, 2984, 2504, 96].slice(0, prng.pick([2, 5, 7]));
    // Adjacent spots give the windows something to copy.
    this.workload.spots.push(
      ...(variant === 'windows' ? spots.map((_, i) => 944 + i * SPOT_SECTORS) : spots),
    );
    const { chunkSectors, originSectors } = this;
    const geometry = { chunkSectors, maxOriginSectors: originSectors, endSector: originSectors };
    this.lower = this.stack.start(findEndSector(geometry, prng.pick([3, 12, 30, 80])));
  }

  run(): void {
    const { prng } = this;
    const format = { chunkBytes: this.chunkSectors * 512, preallocate: prng.ratio(1, 8) };
    SnapshotLayer.format(this.createOptions(), format, (result) => this.onOpened(result));
    this.runUntil('formatting', () => this.opened !== null);
    if (this.variant === 'bursts') for (let i = 0; i < BURSTS; i += 1) this.runBurst();
    else this.runTurns();
    this.lower.shouldFail = null;
    this.runUntil('the last operation', () => this.isIdle);
    this.stop();
  }

  private runTurns(): void {
    const { prng } = this;
    const actions = this.chooseActions();
    for (let turn = 0; turn < TURNS; turn += 1) {
      prng.pick(actions)();
      for (let left = prng.below(prng.pick([3, 12, 50])); left > 0; left -= 1) {
        if (this.stack.clock.pendingEvents > 0) this.stack.clock.step();
      }
      if (this.layer.intent?.kind === 'rollback' && this.operation === null) this.crash();
    }
  }

  /** Takes a snapshot, spreads requests over the I/O of the first copies, and crashes. */
  private runBurst(): void {
    const { prng, stack } = this;
    const finish = (): void => this.runUntil('a step of the burst', () => this.isIdle);
    finish();
    if (this.layer.checkpoints.length > 2) this.remove();
    finish();
    this.create();
    finish();
    if (prng.ratio(1, 8)) stack.breakLeg();
    for (let left = prng.below(60 * stack.disks.length); left > 0; left -= 1) {
      if (this.workload.inFlight === 0 || prng.ratio(1, 4)) this.workload.submitRandom(this.layer);
      else stack.clock.step();
    }
    this.crash();
  }

  private get layer(): SnapshotLayer {
    if (this.opened === null) throw new Error('simulator: the snapshot layer is not open');
    return this.opened;
  }

  private get space(): SpaceChecker {
    return new SpaceChecker(this.layer, this.model, this.workload.spots);
  }

  private get isIdle(): boolean {
    return this.operation === null && this.workload.inFlight + this.workload.viewReads === 0;
  }

  private chooseActions(): (() => void)[] {
    const { prng } = this;
    const weighted: [readonly number[], () => void][] = [
      [[30, 60], () => this.submitRequests()],
      [[2, 15], () => this.readSnapshot()],
      [[3], () => this.checkRandomChanges()],
      [[4, 10], () => this.operate(() => this.create())],
      [[0, 2, 6], () => this.operate(() => this.remove())],
      [[0, 0, 3], () => this.operate(() => this.rollBack())],
      [[0, 0, 2], () => this.operate(() => this.grow())],
      [[0, 0, 5], () => this.operate(() => this.transfer())],
      [[0, 2], () => this.waitForCleaner()],
      [[0, 1], () => this.stack.breakLeg()],
      [[0, 0, 2], () => this.toggleStoreFault()],
      [[0, 1, 3, 8], () => this.crash()],
      [[0, 0, 0, 3], () => this.corruptStore()],
      [[0, 0, 1], () => this.stop()],
    ];
    if (this.variant === 'holds') {
      weighted.push([[4, 8], () => this.operate(() => this.toggleHold())]);
      weighted.push([[0, 2], () => this.operate(() => this.acknowledgeDrops())]);
    }
    return weighted.flatMap(([weights, action]) =>
      new Array<() => void>(prng.pick(weights)).fill(action),
    );
  }

  private log(line: string): void {
    this.trace?.(`${this.stack.clock.nowMs().toFixed(3)} ${line}`);
  }

  private runUntil(label: string, isDone: () => boolean): void {
    const endMs = this.stack.clock.nowMs() + MAX_WAIT_MS;
    while (!isDone()) {
      if (!this.stack.clock.step(endMs)) throw new SimFailure('progress', `${label} does not end`);
    }
  }

  private submitRequests(): void {
    if (this.isPaused) return;
    for (let left = this.prng.pick([1, 1, 4]); left > 0; left -= 1) {
      this.workload.submitRandom(this.layer);
    }
  }

  private pickCheckpoint(list = this.layer.checkpoints): Checkpoint | undefined {
    return list.length === 0 ? undefined : this.prng.pick(list);
  }

  private readSnapshot(): void {
    const snapshot = this.pickCheckpoint(this.layer.checkpoints.filter(isSnapshot));
    if (snapshot !== undefined) this.workload.readSnapshot(this.layer, snapshot.id);
  }

  private checkRandomChanges(): void {
    const from = this.pickCheckpoint();
    const to = this.prng.ratio(1, 2) ? this.pickCheckpoint() : undefined;
    const isOriginKnown = this.model.rolledBack === null;
    if (from === undefined || (to === undefined && !isOriginKnown)) return;
    this.model.checkChanges(this.layer, from, to ?? null);
  }

  /** Lets time pass until about when the next cleaning period starts its I/O. */
  private waitForCleaner(): void {
    const { clock } = this.stack;
    const endMs = clock.nowMs() + this.prng.pick([5000, 11_000]);
    while (clock.step(endMs)) if (clock.nowMs() > endMs - 5000 && this.prng.ratio(1, 10)) return;
  }

  private operate(start: () => void): void {
    if (this.operation === null) start();
  }

  /** Starts waiting for an operation, and returns its callback. Unexpected failures end the run. */
  private expect<T>(name: string, done: (result: SnapshotResult<T>) => void): Done<T> {
    this.operation = name;
    this.log(`begin ${name}`);
    return (result) => {
      this.log(`end   ${name} ${result.ok ? 'ok' : result.failure.code}`);
      this.operation = null;
      this.isPaused = false;
      if (!result.ok && !REFUSALS.includes(result.failure.code) && !this.model.hasStoreFaults) {
        throw new SimFailure('errors', `${name} failed: ${JSON.stringify(result.failure)}`);
      }
      done(result);
    };
  }

  /** Stops the clients of the origin until the next operation has ended. */
  private pause(): void {
    this.isPaused = true;
    this.runUntil('a request', () => this.workload.inFlight === 0);
  }

  /** Creates a checkpoint, or commits the incoming transfer. */
  private create(): void {
    const { model, layer } = this;
    const isCommit = layer.intent !== null;
    if (isCommit) {
      this.pause();
      this.savedProgress = null;
    }
    const number = model.checkpoints.size;
    const kind = this.prng.ratio(this.bookmarkPercent, 100) ? 'bookmark' : 'snapshot';
    const request = {
      id: makeUuid(number),
      name: `c${number}`,
      label: '',
      purpose: this.variant === 'holds' ? this.prng.pick(PURPOSES) : 'policy',
      timeMs: 0,
      kind,
    } as const;
    const content = model.beginRecording();
    const checkpoint: CheckpointModel = {
      content,
      required: null,
      isRemovalAcknowledged: false,
      purpose: request.purpose,
    };
    model.checkpoints.set(request.id, checkpoint);
    const done = this.expect<Checkpoint>(`create ${kind} ${request.name}`, ({ ok }) => {
      model.endRecording(content, false);
      if (!ok) return;
      checkpoint.required = kind;
      // An immediate read fixes the content before a late write could change it.
      if (this.prng.ratio(1, 2)) this.workload.readWholeSnapshot(layer, request.id);
    });
    if (isCommit) layer.commitIncoming(request, done);
    else layer.create(request, done);
  }

  private remove(): void {
    const { id = '', name = '', isHeld } = this.pickCheckpoint() ?? {};
    const checkpoint = this.model.checkpoints.get(id);
    if (checkpoint === undefined) return;
    checkpoint.required = null;
    const done = this.expect<undefined>(`remove ${name}`, ({ ok }) => {
      checkpoint.isRemovalAcknowledged ||= ok;
      if (ok && isHeld === true && checkpoint.loss === undefined && !this.model.hasStoreFaults)
        throw new SimFailure('holds', `the held snapshot ${name} was removed`);
      this.space.checkSlots();
    });
    this.layer.remove(id, { keepBookmark: this.prng.ratio(3, 4) }, done as Done<void>);
  }

  private toggleHold(): void {
    const snapshot = this.pickCheckpoint(this.layer.checkpoints.filter(isSnapshot));
    const known = this.model.checkpoints.get(snapshot?.id ?? '');
    if (snapshot === undefined || known === undefined) return;
    const isHeld = !snapshot.isHeld;
    known.isHeld = null;
    const done: Done<void> = this.expect(
      `${isHeld ? 'hold' : 'release'} ${snapshot.name}`,
      ({ ok }) => {
        if (ok) known.isHeld = isHeld;
      },
    );
    this.layer.setHeld(snapshot.id, isHeld, done);
  }

  private acknowledgeDrops(): void {
    const ids = this.layer.checkpoints.flatMap(({ id, dropCause }) =>
      dropCause === null ? [] : [id],
    );
    const losses = ids.flatMap((id) => this.model.checkpoints.get(id) ?? []);
    for (const known of losses) Object.assign(known, { loss: 'acknowledging', required: null });
    const done: Done<void> = this.expect('acknowledge the losses', ({ ok }) => {
      if (ok) for (const known of losses) known.loss = 'acknowledged';
    });
    this.layer.acknowledgeDrops(ids, done);
  }

  private onEvent(event: SnapshotEvent): void {
    this.log(JSON.stringify(event));
    this.model.hasLostChunks ||= event.kind === 'snapshot-store-damaged';
    if (event.kind !== 'snapshot-dropped') return;
    this.model.checkDroppable(event.id);
    if (event.cause !== 'store-full') return;
    const known = this.model.checkpoints.get(event.id);
    if (known !== undefined) known.loss = 'seen';
    if (this.opened === null) return;
    this.model.checkDrop(this.opened, event.id);
    this.space.checkNoneUnused();
  }

  private rollBack(): void {
    const { model, layer } = this;
    const snapshot = this.pickCheckpoint(layer.checkpoints.filter(isSnapshot));
    if (snapshot === undefined || model.rolledBack !== null) return;
    this.pause();
    this.savedProgress = null;
    model.beginRollback(snapshot);
    const done: Done<unknown> = this.expect(`roll back to ${snapshot.name}`, (result) => {
      if (result.ok) {
        model.finishRollback();
        this.space.checkRestored(snapshot);
      } else if (!['io-error', 'closed'].includes(result.failure.code)) {
        model.rolledBack = null;
        if (result.failure.code === 'no-space') this.space.checkRefused(snapshot);
      }
    });
    layer.rollback(snapshot.id, done);
  }

  /** Grows the lower device, and then the store and possibly the origin. */
  private grow(isOnlyStore = false, done = (): void => undefined): void {
    const { prng, layer, lower, workload } = this;
    const former = layer.sectors;
    const originSectors =
      isOnlyStore || prng.ratio(1, 3) ? former : roundUp(former, 8) + prng.pick([768, 840, 1600]);
    const storeSectors = layer.getStatus().storeSectors + 8 * prng.below(20);
    const chunkBytes = layer.checkpoints.some(isSnapshot) ? undefined : prng.pick([4096, 8192]);
    const plan = layer.planGrowth(originSectors, storeSectors, chunkBytes);
    if (!plan.ok || plan.value > MAX_LOWER_SECTORS) {
      done();
      return;
    }
    lower.sectors = plan.value;
    // The old headers and the first old slots must read as zeros afterward.
    for (const spot of [getHeaderSector(former, 0), getHeaderSector(former, 2)]) {
      if (workload.spots.every((other) => Math.abs(other - spot) >= SPOT_SECTORS)) {
        workload.spots.push(spot);
      }
    }
    const commitBoundary = (committed: (errno: number) => void): void => {
      this.stack.clock.schedule(prng.below(200), () => {
        this.originSectors = originSectors;
        this.stack.clock.schedule(prng.below(200), () => committed(0));
      });
    };
    const request = { originSectors, chunkBytes, commitBoundary, preallocate: prng.ratio(1, 8) };
    layer.grow(request, this.expect(`grow to ${originSectors}`, done));
  }

  /** Answers the layer's request for space after a while. The store grows if the operator is idle. */
  private provideSpace(done: () => void): void {
    this.stack.clock.schedule(this.prng.below(5000), () => {
      if (this.opened !== null && this.operation === null && !this.isPaused) this.grow(true, done);
      else done();
    });
  }

  /** Begins a transfer, or saves its progress. `create` commits it, and `rollBack` aborts it. */
  private transfer(): void {
    const { model, layer } = this;
    if (layer.intent === null) {
      this.pause();
      const newest = layer.checkpoints.findLast(isSnapshot);
      const pinnedRef = newest === undefined || layer.isWrittenSince(newest) ? null : newest.id;
      const done: Done<void> = this.expect('begin a transfer', ({ ok }) => {
        if (ok) this.savedProgress = 0;
      });
      layer.beginIncoming({ pinnedRef }, done);
      return;
    }
    const endSector = (layer.intent.progress[0]?.endSector ?? 0) + 1;
    const recording = model.beginRecording();
    const done: Done<void> = this.expect('save the progress', ({ ok }) => {
      model.endRecording(recording, ok);
      if (ok) this.savedProgress = endSector;
    });
    layer.saveProgress([{ endSector, checkpointId: makeUuid(0) }], done);
  }

  /** Starts or ends a fault that hits all legs: of the whole device, or of part of the store. */
  private toggleStoreFault(): void {
    const { prng, lower } = this;
    if (lower.shouldFail !== null) {
      lower.shouldFail = null;
      this.log('the fault ends');
      return;
    }
    const isStoreWrite = (bio: Bio): boolean =>
      isWriteOp(bio.op) &&
      (bio.flags & REQ_FLAG.META) !== 0 &&
      bio.sector >= getHeaderSector(this.originSectors, 2) &&
      this.operation?.startsWith('grow') !== true;
    const faults = {
      store: isStoreWrite,
      'store, at times': (bio: Bio) => isStoreWrite(bio) && prng.ratio(1, 2),
      reads: (bio: Bio) => bio.op === REQ_OP.READ,
      'all, at times': () => prng.ratio(1, 4),
      all: () => true,
    };
    const [name, shouldFail] = prng.pick(Object.entries(faults));
    this.log(`fault: ${name}`);
    lower.shouldFail = shouldFail;
    this.model.hasStoreFaults = true;
    if (!name.startsWith('store')) this.workload.mayFail = true;
  }

  /** Kills the daemon, and corrupts a header copy or a sector of the tables before the restart. */
  private corruptStore(): void {
    const { prng, layer } = this;
    // Damage during a rollback or transfer leaves the origin closed, which unit tests cover.
    if (layer.intent !== null || this.isPaused || this.model.rolledBack !== null) return;
    const { originSectors, storeSectors } = layer.getStatus();
    const end = originSectors + storeSectors;
    // The tables consist of four blocks: the flags, the era map, the exceptions and the zero map.
    const tables = [32, 24, 23, 16, 8].map((distance) => end - distance);
    const headers = [0, 1].map((copy) => getHeaderSector(originSectors, copy));
    const sector = prng.pick(prng.pick([tables, headers]));
    this.log(`sector ${sector} is corrupted`);
    this.model.hasStoreFaults = true;
    this.crash(() => this.stack.corrupt(sector));
  }

  /** Closes the layer in an orderly way, and starts it again. */
  private stop(): void {
    let isClosed = false;
    this.log('closing');
    this.layer.close(() => {
      isClosed = true;
    });
    this.runUntil('closing', () => isClosed);
    this.crash();
  }

  /** Crashes and restarts, possibly several times, and then checks everything. */
  private crash(whileDown?: () => void): void {
    const { prng, stack } = this;
    for (let isFirst = true; isFirst || this.opened === null; isFirst = false) {
      const isPowerCut = prng.ratio(1, 2);
      this.log(isPowerCut ? 'POWER CUT' : 'KILL');
      stack.crash(isPowerCut);
      this.model.crash(isPowerCut);
      this.workload.reset();
      this.opened = null;
      this.operation = null;
      this.isPaused = false;
      if (isFirst) whileDown?.();
      this.lower = stack.start(this.lower.sectors);
      SnapshotLayer.open(this.createOptions(), (result) => this.onOpened(result));
      let left = prng.ratio(1, 5) ? prng.below(100) : Infinity;
      this.runUntil('opening', () => this.opened !== null || (left -= 1) < 0);
    }
    this.verify();
    this.workload.resend(this.layer);
    // A second crash soon after the first shows whether the recovery relied on volatile state.
    if (!prng.ratio(1, 3)) return;
    this.runUntil('the resent write', () => this.isIdle);
    this.crash();
  }

  private verify(): void {
    const { layer, model, workload, savedProgress } = this;
    const { intent, checkpoints } = layer;
    this.log(`opened: ${checkpoints.map(({ name, kind }) => `${kind} ${name}`).join(', ')}`);
    if (intent?.kind === 'rollback') throw new SimFailure('rollback', 'the rollback is unfinished');
    const progress = intent === null ? -1 : (intent.progress[0]?.endSector ?? 0);
    if (savedProgress !== null && progress < savedProgress) {
      throw new SimFailure('transfer', 'the intent or the saved progress is lost');
    }
    model.checkList(layer);
    model.checkHolds(layer);
    workload.readSpots(getOpenDevice(layer), (observation) => {
      model.observeOrigin(observation);
    });
    for (const { id } of checkpoints) workload.readWholeSnapshot(layer, id);
    this.runUntil('the verification', () => this.isIdle);
    checkpoints.forEach((checkpoint, index) => {
      model.checkChanges(layer, checkpoint, null);
      model.checkChanges(layer, checkpoint, checkpoints[index + 1] ?? null);
    });
    this.space.checkSlots();
    const { usedBytes, checkpoints: shares } = layer.getStatus();
    if (shares.reduce((sum, share) => sum + share.usedBytes, 0) !== usedBytes) {
      throw new SimFailure('checkpoints', 'the space of the snapshots does not add up');
    }
  }

  private onOpened(result: SnapshotResult<SnapshotLayer>): void {
    if (!result.ok) throw new SimFailure('errors', `opening failed: ${result.failure.code}`);
    this.opened = result.value;
  }

  private createOptions(): SnapshotOptions {
    return {
      lower: this.lower,
      originSectors: this.originSectors,
      clock: this.stack.clock,
      allocateBytes: (lengthBytes) => new Uint8Array(lengthBytes),
      randomU32: () => this.prng.u32(),
      onEvent: (event) => this.onEvent(event),
      ...(this.variant === 'windows' && {
        windowLimits: { minChunks: 1, maxChunks: 4 },
        hasWritebackError: () => false,
      }),
      ...(this.isGrowable && { requestSpace: (done) => this.provideSpace(done) }),
    };
  }
}
