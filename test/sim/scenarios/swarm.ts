/*
 * The simulator's main scenario: random client I/O with a mix of faults that the seed selects
 * (swarm testing).
 *
 * A run is a sequence of "actions". In each action, every handler (submit a request, inject a
 * fault, crash, suspend and so on) runs with its configured probability, and the clock then
 * advances by a few events (simulated I/O completions, packet deliveries or timers). Finally all
 * faults stop, and the mirror must recover, stop cleanly and return correct data. The simulation's
 * checkers verify each request along the way.
 *
 * The fault atlas (faults/atlas.ts) is the policy for where faults may be injected. It keeps a good
 * copy of all data, except in its `broken` mode, which allows any fault on any leg. A leg is
 * "expendable" if the atlas allows it to fail. "Native" metadata means superblocks and bitmaps on
 * the legs, and to "roll back" a leg is to restore it from an old image. The order and number of
 * random draws must not change, because recorded seeds are regression tests.
 */

import { checkSuperblockCopies } from '../checkers/d1-superblock-copies.ts';
import { Prng } from '../../support/util/prng.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { ejectLegManually } from '../../../core/mirror/legs/membership.ts';
import { at } from '../util/at.ts';
import { FaultAtlas } from '../faults/atlas.ts';
import { CHECKERS } from '../checkers/all.ts';
import { injectClientFault } from '../clients/faults.ts';
import { TruncationFaults } from '../faults/truncation.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import { SimFailure } from '../harness/failure.ts';
import { enlargeLegs, growMirror } from '../harness/grow.ts';
import { LegOperator } from '../faults/leg-operator.ts';
import { NetworkFaults } from '../net/faults.ts';
import { MetadataFaults } from '../faults/metadata-faults.ts';
import type { FormattedLegs } from '../devices/formatted-legs.ts';
import type { SimOptions } from '../harness/options.ts';
import { STEP_KINDS, restorePrngs, type StepKind, type ActionScript } from '../runner/script.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import { Workload } from '../harness/workload.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';
import { mayBeLost } from '../checkers/checker.ts';

/** The time within which the mirror must recover once faults have stopped (invariant I9). */
const RECOVERY_MS = 120_000;
/**
 * The minimum number of writes to region 0, the "hot region", which is kept busy during the final
 * recovery.
 */
const MIN_HOT_WRITES = 80;
/**
 * The resync of the hot region counts as starved only once both this many writes and the time from
 * `getHotTimeoutMs` have passed.
 */
const MAX_HOT_WRITES = 5000;
/**
 * The resync of the hot region may take this many times as long as writing every leg once at the
 * minimum resync rate.
 */
const HOT_TIMEOUT_FACTOR = 4;

/** Runs one seed, from the first request to a recovered and cleanly stopped mirror. */
export function runSwarm(options: SimOptions, trace: Trace = null): SimResult {
  return runScenario({ ...options }, trace, (sim) => new SwarmScenario(sim).run());
}

/**
 * Like `runSwarm`, but also records the actions in `script`, so that a failure can be minimized.
 */
export function recordSwarm(options: SimOptions, script: ActionScript): SimResult {
  return runScenario({ ...options }, null, (sim) => new SwarmScenario(sim).record(script));
}

/**
 * Replays a recorded script, from which the minimizer may have removed steps. A step is one run of
 * a handler.
 */
export function replayScript(
  options: SimOptions,
  script: ActionScript,
  trace: Trace = null,
): SimResult {
  return runScenario({ ...options }, trace, (sim) => new SwarmScenario(sim).replay(script));
}

/** Fails the run if a scrub has found a mismatch, because this scenario never corrupts data. */
function checkScrub(sim: Simulation): void {
  const status = sim.daemon.mirror.scrub.status();
  if (status === null) return;
  // Injected read errors can make a sector unreadable on all legs. With checksums, its block is then
  // listed as bad and skipped by the resync. A write or a repair may have unlisted it since.
  const isExplained = (sector: number) =>
    sim.daemon.mirror.checksums !== null && mayBeLost(sim, sector);
  const mismatch = status.mismatches.find(
    ({ groups, sector }) => groups.length > 0 && !isExplained(sector),
  );
  if (mismatch !== undefined) {
    throw new SimFailure('scrub', `unexpected mismatch: ${JSON.stringify(mismatch)}`);
  }
}

/**
 * The seed offset of each random generator. Separate generators keep one feature's draws from
 * affecting another's.
 */
const PRNG_OFFSETS = {
  actions: 2 ** 42,
  requests: 2 ** 43,
  faults: 2 ** 44,
  legs: 2 ** 46,
  suspends: 2 ** 47,
  stalls: 2 ** 50,
  orphanedWrites: 2 ** 51,
  network: 2 ** 51 + 2 ** 20,
  spareRollbacks: 2 ** 52 + 2 ** 21,
  wires: 2 ** 52 + 2 ** 23,
  truncations: 2 ** 52 + 2 ** 25,
  changes: 2 ** 52 + 2 ** 27,
} as const;
type PrngStreams = Readonly<Record<keyof typeof PRNG_OFFSETS, Prng>>;

function createPrngStreams(seed: number): PrngStreams {
  const entries = Object.entries(PRNG_OFFSETS).map(([name, offset]) => [
    name,
    new Prng(seed + offset),
  ]);
  return Object.fromEntries(entries) as PrngStreams;
}

interface ActionHandler {
  /**
   * Draws whether the handler runs in this action. Reordering these calls would change the run that
   * each seed produces.
   */
  readonly isDue: () => boolean;
  readonly run: () => void;
}

class SwarmScenario {
  private readonly sim: Simulation;
  private readonly options: SimOptions;
  private readonly prngs: PrngStreams;
  private readonly prng: Prng;
  private readonly workload: Workload;
  private readonly atlas: FaultAtlas;
  private readonly truncations: TruncationFaults;
  private readonly operator: LegOperator;
  private readonly metadataFaults: MetadataFaults;
  private readonly network: NetworkFaults;
  private readonly handlers: Readonly<Record<StepKind, ActionHandler>>;
  private script: ActionScript | null = null;
  private actionCount = 0;

  constructor(sim: Simulation) {
    const { options } = sim;
    this.sim = sim;
    this.options = options;
    this.prngs = createPrngStreams(options.seed);
    const { actions, requests, faults, legs, network, truncations } = this.prngs;
    this.prng = actions;
    this.workload = new Workload(options, requests);
    this.atlas = new FaultAtlas(options, sim.disks, faults);
    this.operator = new LegOperator(sim, this.atlas, legs);
    this.network = new NetworkFaults(sim, this.atlas, network);
    this.truncations = new TruncationFaults(sim, this.atlas, truncations);
    this.metadataFaults = new MetadataFaults(options, sim.disks);
    this.handlers = this.createHandlers();
    sim.onBio = (bio) => this.metadataFaults.onBioSubmitted(bio, sim.metadataStart);
  }

  /**
   * Returns the handler for each kind of step. The less obvious kinds are:
   *
   * - `operate`: fails a leg manually or restarts the daemon cleanly.
   * - `legs`: adds, fails, removes, re-adds or replaces a leg.
   * - `rest`: waits until all I/O has completed.
   * - `network`: injects a fault between the mirror and a remote leg.
   * - `wire`: injects a fault between an NBD client and the export.
   * - `cut`: truncates a leg or restores its size.
   * - `call`: submits a client request, in half of the actions in which the queue is not full.
   */
  private createHandlers(): Readonly<Record<StepKind, ActionHandler>> {
    const { sim, options, prng, prngs } = this;
    const oneIn =
      (count = 0, source = prng) =>
      (): boolean =>
        count > 0 && source.ratio(1, count);
    const canSubmit = (): boolean => sim.inFlightOps.size < options.queueDepth;
    return {
      fault: { isDue: oneIn(options.faultEvery), run: () => this.injectDiskFault() },
      crash: { isDue: oneIn(options.crashEvery), run: () => this.crash() },
      operate: { isDue: oneIn(options.operatorEvery), run: () => this.runOperatorAction() },
      legs: { isDue: oneIn(options.legChangeEvery), run: () => this.operator.runRandomAction() },
      rest: { isDue: oneIn(options.drainEvery), run: () => sim.runUntilIdle() },
      scrub: { isDue: oneIn(options.scrubEvery), run: () => this.scrub() },
      suspend: { isDue: oneIn(options.suspendEvery, prngs.suspends), run: () => this.suspend() },
      change: { isDue: oneIn(options.changeEvery, prngs.changes), run: () => this.changeMirror() },
      network: { isDue: oneIn(options.remote?.faultEvery), run: () => this.network.injectFault() },
      stall: { isDue: oneIn(options.stallEvery, prngs.stalls), run: () => this.injectStall() },
      wire: {
        isDue: oneIn(options.clients?.faultEvery, prngs.wires),
        run: () => this.injectNbdClientFault(),
      },
      cut: {
        isDue: oneIn(options.truncateEvery, prngs.truncations),
        run: () => this.truncations.injectFault(),
      },
      call: {
        isDue: () => canSubmit() && prng.ratio(1, 2),
        run: () => sim.submit(this.workload.next()),
      },
    };
  }

  run(): void {
    this.sim.start();
    for (let i = 0; i < this.options.actions; i += 1) this.runAction();
    this.recoverAndStop();
  }

  /** Like `run`, but also records each step in `script`, even if the run fails. */
  record(script: ActionScript): void {
    this.script = script;
    try {
      this.run();
    } finally {
      script.close();
    }
  }

  /**
   * Runs the steps of `script`, each with the random generators restored to their recorded state,
   * and then the final recovery. Metadata faults are not recorded, so they are drawn again.
   */
  replay(script: ActionScript): void {
    this.sim.start();
    for (const { steps, events } of script.actions) {
      for (const { kind, prngs } of steps) {
        restorePrngs(Object.values(this.prngs), prngs);
        this.handlers[kind].run();
      }
      this.injectMetadataFaults();
      this.advanceEvents(events);
    }
    this.recoverAndStop();
  }

  /**
   * Runs each handler that is due, possibly injects metadata faults, and advances by one to eight
   * events. Records the steps if a recording is active.
   */
  private runAction(): void {
    for (const effect of STEP_KINDS) {
      const handler = this.handlers[effect];
      if (handler.isDue()) {
        this.script?.recordStep(this.actionCount, effect, Object.values(this.prngs));
        handler.run();
      }
      if (effect === 'fault') this.injectMetadataFaults();
    }
    const events = 1 + this.prng.below(8);
    this.script?.endAction(events);
    this.actionCount += 1;
    this.advanceEvents(events);
  }

  /**
   * Runs up to `events` events or timers, each at most one second ahead, and performs any crash
   * that a metadata write has scheduled.
   */
  private advanceEvents(events: number): void {
    const { sim } = this;
    for (let i = 0; i < events; i += 1) {
      sim.advance(sim.clock.nowMs() + 1000);
      if (this.metadataFaults.tickCrashCountdown()) this.crash();
    }
  }

  /**
   * Starts or ends a leg stall. Sometimes also idles for minutes, or re-adds an ejected leg as the
   * daemon would.
   */
  private injectStall(): void {
    const { sim } = this;
    const { stalls } = this.prngs;
    const description = this.atlas.toggleStall(stalls);
    sim.log(() => `stall: ${description}`);
    // Requests to a stuck server time out even if it holds the last leg, so clients may see errors.
    // Record the stall as a fault, so that the checkers allow those errors.
    for (const [i, { faults }] of sim.disks.entries()) {
      if (sim.remoteSites[i] !== null && faults.stallUs > 0)
        at(sim.disks, i).lastFaultStep = sim.step;
    }
    if (stalls.ratio(1, 3)) this.idleForMinutes();
    if (stalls.ratio(1, 2)) this.operator.reAdd();
  }

  /** Lets up to 20 minutes pass without new client requests. */
  private idleForMinutes(): void {
    const { sim } = this;
    const untilMs = sim.clock.nowMs() + 60_000 * this.prngs.stalls.between(1, 20);
    while (sim.advance(untilMs));
  }

  /** Injects a fault into an NBD client or its connection, if the run has NBD clients. */
  private injectNbdClientFault(): void {
    const { sim } = this;
    const description =
      sim.frontend === null ? 'nothing' : injectClientFault(sim.frontend, this.prngs.wires);
    sim.log(() => `nbd: ${description}`);
  }

  private injectDiskFault(): void {
    const { sim } = this;
    const description = this.atlas.injectFault(sim);
    sim.log(() => `fault: ${description}`);
  }

  /** Occasionally injects a fault into the metadata area of a leg. */
  private injectMetadataFaults(): void {
    const metaFault = this.metadataFaults.maybeInjectFault();
    if (metaFault !== null) this.sim.log(() => `metadata: ${metaFault}`);
  }

  /**
   * Starts to grow the mirror or to change its safety options, and does not wait, so that all other
   * steps can interfere. In runs in which the mirror grows, first enlarges some legs.
   */
  private changeMirror(): void {
    const { sim, options } = this;
    const { daemon } = sim;
    const { mirror } = daemon;
    const { changes } = this.prngs;
    if (daemon.isChanging) return;
    if (options.grow !== undefined && options.grow.sectors > mirror.sectors) {
      enlargeLegs(sim, changes);
      if (changes.ratio(1, 2)) sim.runUntilIdle();
      growMirror(sim, options.grow.sectors);
    } else if (options.keepsChecksums !== undefined && changes.ratio(1, 3)) {
      options.verifiesReads = options.verifiesReads !== true;
      mirror.reconfigure({ ...mirror.settings, verifyReads: options.verifiesReads });
    } else if (options.keepsChecksums !== undefined) {
      const isEnabled = mirror.checksums === null;
      sim.log(() => `CHECKSUMS ${isEnabled ? 'on' : 'off'}`);
      daemon.isChanging = true;
      mirror.lifecycle.setChecksums(isEnabled, daemon.device, (failure) => {
        daemon.isChanging = false;
        if (failure === null) options.keepsChecksums = isEnabled;
      });
    }
  }

  /**
   * Suspends the device and resumes it. Clients keep submitting, and the daemon may crash. Returns
   * without resuming if the suspend fails or the daemon crashes.
   */
  private suspend(): void {
    const { sim } = this;
    const { daemon } = sim;
    const { suspends } = this.prngs;
    const flush = suspends.ratio(3, 4);
    // The daemon runs one command at a time.
    if (daemon.isChanging) return;
    sim.log(() => `SUSPEND${flush ? '' : ' --noflush'}`);
    const suspended = this.runUntilDone((done) => daemon.suspend(flush, done));
    if (suspended !== 0) {
      if (suspended > 0) sim.log(() => `not suspended, errno ${suspended}`);
      return;
    }
    if (!daemon.isSuspended)
      throw new SimFailure('endings', 'the suspend succeeded, but I/O is not suspended');
    sim.log(() => 'RESUME');
    daemon.resume();
    sim.lastBlockedStep = sim.step;
  }

  /**
   * Starts `work` and runs the simulation under client load until it completes. Returns its errno,
   * or -1 if the daemon crashed first.
   */
  private runUntilDone(work: (done: (errno: number) => void) => void): number {
    const { sim, options, workload } = this;
    const { suspends } = this.prngs;
    let result = -1;
    work((errno) => {
      result = errno;
    });
    const isLivelocked = sim.createLivelockDetector();
    while (result < 0) {
      if (isLivelocked()) throw new SimFailure('liveness', 'a suspend never completes');
      if (options.crashEvery > 0 && suspends.ratio(1, 200)) {
        this.crash();
        return -1;
      }
      if (sim.inFlightOps.size < options.queueDepth && suspends.ratio(1, 8))
        sim.submit(workload.next());
      sim.advance();
    }
    return result;
  }

  /**
   * Kills the daemon or cuts the power, lets any lingering writes finish, and restarts the daemon.
   * Before the restart, legs may be marked for re-adding, corrupted, rolled back or missing.
   */
  private crash(): void {
    const { sim, options, prng } = this;
    sim.crash(prng.below(100) < options.powerCutPercent, this.prngs.orphanedWrites.ratio(1, 3));
    sim.fence();
    this.requestRandomReAdds();
    this.corruptWhileStopped();
    sim.restart(this.pickPresentLegs());
  }

  /**
   * While the daemon is down, sometimes corrupts on-leg metadata or restores a leg from an old
   * image. Also saves images for later rollbacks.
   */
  private corruptWhileStopped(): void {
    const { sim, options, prng } = this;
    const { native } = sim;
    if (prng.below(100) < options.corruptionPercent) {
      const leg = prng.below(options.legs);
      const description = prng.ratio(1, 2)
        ? native.corruptSuperblock(leg, prng)
        : native.corruptBitmap(leg, prng);
      sim.log(() => `corruption on leg ${leg}: ${description}`);
    }
    const isRollback = prng.below(100) < options.rollbackPercent;
    for (let leg = 0; leg < options.legs; leg += 1) {
      if (options.atlas === 'broken' || !this.atlas.isExpendable(leg)) continue;
      // Do not roll back a disk that is not a leg, or the only in-sync leg, whose data would be
      // unrecoverable.
      const isLeg = sim.durable.getRecordedLegs().some(({ path }) => getDiskIndex(path) === leg);
      if (!isLeg || native.getTrustedLegs().every((disk) => disk === leg)) continue;
      if (isRollback && prng.ratio(1, 2) && native.rollBack(leg, prng)) {
        sim.log(() => `leg ${leg} is rolled back`);
      }
    }
    if (options.zeroed) this.rollBackSpares(native);
    native.captureImages(prng);
  }

  /**
   * Sometimes rolls back a leg that started as a spare, unless it is the only in-sync leg or the
   * mode is `broken`. A spare's old image may hold arbitrary data, even in a mirror that was
   * created on zeroed legs.
   */
  private rollBackSpares(native: FormattedLegs): void {
    const { sim, options } = this;
    const { spareRollbacks } = this.prngs;
    if (options.atlas === 'broken') return;
    for (let disk = options.legs; disk < sim.disks.length; disk += 1) {
      const isLeg = sim.durable.getRecordedLegs().some(({ path }) => getDiskIndex(path) === disk);
      if (!isLeg || native.getTrustedLegs().every((other) => other === disk)) continue;
      if (
        spareRollbacks.below(100) < options.rollbackPercent &&
        native.rollBack(disk, spareRollbacks)
      )
        sim.log(() => `spare ${disk} is rolled back`);
    }
  }

  /**
   * Either fails a random leg manually, if that leg is active and expendable, or stops the daemon
   * cleanly and restarts it. Before the restart, legs may be marked for re-adding, corrupted,
   * rolled back or missing.
   */
  private runOperatorAction(): void {
    const { sim, prng } = this;
    if (prng.ratio(1, 2)) {
      const { legs } = sim.daemon.mirror;
      const leg = at(legs, prng.below(legs.length));
      if (!leg.isActive || !this.atlas.isExpendable(getDiskIndex(leg.name))) return;
      sim.log(() => `${leg.name} is failed manually`);
      ejectLegManually(sim.daemon.mirror, leg);
      return;
    }
    sim.stopCleanly();
    this.requestRandomReAdds();
    this.corruptWhileStopped();
    sim.restart(this.pickPresentLegs());
  }

  /** Checks that the last scrub found no mismatch, and then starts, resumes or stops a scrub. */
  private scrub(): void {
    const { sim, options, prng } = this;
    const { scrub } = sim.daemon.mirror;
    checkScrub(sim);
    if (scrub.isRunning && prng.ratio(1, 2)) {
      scrub.stop();
      return;
    }
    const repairs = prng.below(100) < options.repairPercent;
    const fromLeg = prng.below(options.legs);
    const repair = prng.ratio(1, 2) ? 'majority' : { fromLeg };
    const refusal = scrub.start(repairs ? repair : 'checksums', prng.ratio(1, 2));
    sim.log(() => `scrub: ${refusal ?? 'started'}`);
  }

  /**
   * Marks each leg, with a chance of `reAddPercent`, to be re-added at the next start if it is
   * stale.
   */
  private requestRandomReAdds(): void {
    for (let i = 0; i < this.sim.disks.length; i += 1) {
      if (this.prng.below(100) < this.options.reAddPercent) this.sim.durable.requestReAdd(i);
    }
  }

  /**
   * Returns for each disk whether the next daemon finds it. Truncated disks and a random share of
   * the expendable ones are missing.
   */
  private pickPresentLegs(): boolean[] {
    const { absentPercent, latencyUs } = this.options;
    return latencyUs.map((_, i) => {
      const isAbsent = this.prng.below(100) < absentPercent;
      // A truncated leg counts as missing, because the daemon would reject it.
      return !(isAbsent && this.atlas.isExpendable(i)) && !at(this.sim.disks, i).isTruncated;
    });
  }

  /**
   * Stops all faults and checks invariant I9: the legs must converge even though region 0 (the hot
   * region) is written continuously. Then stops, restarts and reads the mirror.
   */
  private recoverAndStop(): void {
    const { sim } = this;
    sim.frontend?.clearFaults();
    for (const site of sim.remoteSites) site?.clearFaults();
    for (const disk of sim.disks) {
      disk.faults.clear();
      // Also clear the bad blocks. The mirror ejects a leg that fails a superblock write even if
      // that leg has the only readable copy of a block, so the remaining legs could otherwise never
      // converge.
      disk.faults.clearBadBlocks();
    }
    sim.log(() => 'faults have stopped');
    sim.waitForStalledIo();
    this.truncations.finish();
    if (this.options.remote !== null && this.options.atlas === 'broken')
      this.flushWritebackErrors();
    this.writeHotRegion();
    const untilMs = sim.clock.nowMs() + RECOVERY_MS;
    while (sim.advance(untilMs));
    sim.runUntilIdle();
    // Stalled I/O has completed by now. Allow time for the work that waited for it and for the last
    // timeout check.
    const secondDeadlineMs = sim.clock.nowMs() + RECOVERY_MS;
    if (this.options.stallEvery > 0) while (sim.advance(secondDeadlineMs));
    if (sim.daemon.isChanging) throw new SimFailure('liveness', 'a change never completes');
    checkScrub(sim);
    for (const checker of CHECKERS) checker.onConverged?.(sim);
    sim.stopCleanly();
    if (!sim.durable.isClean())
      throw new SimFailure('I9', 'the recovered mirror did not stop cleanly');
    sim.restart(sim.present);
    sim.readAll();
    sim.stopCleanly();
    checkSuperblockCopies(sim);
  }

  /**
   * Submits a flush. The last in-sync leg may be on a server that was down, and may have lost its
   * cache. Such a leg serves no requests until a flush has reported that possible loss to a client.
   */
  private flushWritebackErrors(): void {
    const { sim } = this;
    sim.runUntilIdle();
    sim.submit({ op: REQ_OP.FLUSH, flags: 0, sector: 0, sectors: 0 });
    sim.runUntilIdle();
  }

  /**
   * Writes region 0 at least `MIN_HOT_WRITES` times, and continues until the region is in sync or
   * the resync is waiting to retry unreadable regions. Fails the run if both `MAX_HOT_WRITES` and
   * the timeout are exceeded.
   */
  private writeHotRegion(): void {
    const { sim, options } = this;
    const depth = Math.min(4, options.queueDepth);
    const untilMs = sim.clock.nowMs() + this.getHotTimeoutMs();
    for (let writes = 0; writes < MIN_HOT_WRITES || this.isHotRegionOutOfSync();) {
      if (writes > MAX_HOT_WRITES && sim.clock.nowMs() > untilMs) {
        throw new SimFailure('I9', 'the hot region is not resynced under load');
      }
      if (sim.inFlightOps.size < depth) {
        sim.submit(this.workload.hotWrite());
        writes += 1;
      }
      if (!sim.advance()) throw new SimFailure('liveness', 'in-flight requests never complete');
    }
  }

  /**
   * Returns the time allowed for resyncing the hot region. The resync may reach that region last,
   * and client load keeps the resync at its minimum rate.
   */
  private getHotTimeoutMs(): number {
    const { sectors, latencyUs, resyncRate } = this.options;
    return (
      (HOT_TIMEOUT_FACTOR * 1000 * sectorsToBytes(sectors) * latencyUs.length) / resyncRate.min
    );
  }

  /**
   * Returns whether the hot region still needs a resync. Returns false while the resync is waiting
   * to retry unreadable regions.
   */
  private isHotRegionOutOfSync(): boolean {
    const { mirror } = this.sim.daemon;
    const isOutOfSync =
      mirror.regionStates.inconsistent.test(0) ||
      mirror.legs.some((leg) => leg.isActive && leg.outOfSync.test(0));
    return isOutOfSync && !mirror.resync.isRetryScheduled;
  }
}
