/*
 * Cuts the power at every point of a short workload, and combines each cut with each single fault (I23).
 *
 * The workload runs once. After every event, each leg can keep or lose its cache, and every distinct result is
 * a *cut*. The legs complete their writes at different times, so each write of data, bitmap, superblock and
 * checksums is found on no leg, on some legs and on all. A *case* restores a cut, adds a fault, and starts the
 * mirror through the daemon's decision about the legs. The mirror must then return every flushed write, and
 * must leave that data on all legs.
 */
import { assert } from '../../../core/base/assert.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { findEventType } from '../../../core/control/events.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { failLeg, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import { fail, getInSyncLegs, readVisible } from '../checkers/checker.ts';
import { powerCutChecker } from '../checkers/i23-power-cut.ts';
import { SimFailure } from '../harness/failure.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { toSimFailure, type SimResult } from '../harness/scenario.ts';
import { Simulation, type Trace } from '../harness/simulation.ts';
import type { OpSpec } from '../harness/workload.ts';
import type { ClientOp } from '../model/client-op.ts';
import { ZEROS, type SectorValue } from '../model/content.ts';
import { at } from '../util/at.ts';

const REGIONS = 6;
const REGION_BLOCKS = 2;
/**
 * The blocks that were written long before the cuts. The workload makes the region of the first one dirty, and
 * leaves that of the second one clean.
 */
const OLD_BLOCKS = [1, 2];
/** The block that the workload writes again and again, in the region of the first old block. */
const HOT_BLOCK = 0;
/** The first blocks of two regions that nobody has written before the workload. */
const FRESH_BLOCKS = [8, 10];
/** No client write uses this tag. */
const CORRUPT_TAG = 900_000_000;
/** The legs that never change state during the workload. A third leg fails and returns. */
const STABLE_LEGS = [0, 1];
/** Long enough for the checksums to be stored, and for the cleaner to run. */
const IDLE_MS = 8000;
/** In bytes per second. The zeroing reaches the fresh blocks only after their writes, and ends in the idle time. */
const BACKGROUND_RATE = 8192;

const FAULTS = ['nothing', 'bad sector', 'corrupt block', 'dead disk', 'late disk'] as const;
type Fault = (typeof FAULTS)[number];

export interface PowerCutSetup {
  /** Selects the latencies. */
  readonly seed: number;
  readonly legs: 2 | 3;
  /** The leg that completes its writes first. */
  readonly fastLeg: number;
  readonly isUnzeroed: boolean;
  readonly hasPlainLegs: boolean;
}

export interface PowerCutReport {
  readonly cuts: number;
  readonly cases: number;
  readonly failures: readonly { readonly fault: Fault; readonly failure: SimFailure }[];
}

interface Cut {
  readonly step: number;
  readonly images: readonly Uint32Array[];
  /** For each block, the last flushed value and all later ones. */
  readonly allowed: readonly (readonly SectorValue[])[];
}

export const SETUP_COUNT = 16;

/** Returns one of the setups. Seeds that differ by `SETUP_COUNT` differ only in their latencies. */
export function genPowerCutSetup(seed: number): PowerCutSetup {
  const isSet = (bit: number): boolean => ((seed >> bit) & 1) === 1;
  return {
    seed,
    fastLeg: isSet(0) ? 1 : 0,
    isUnzeroed: isSet(1),
    hasPlainLegs: isSet(2),
    legs: isSet(3) ? 3 : 2,
  };
}

/** Runs the cases of the setup that the seed selects, up to the first failure. */
export function runPowerCuts(seed: number, trace: Trace = null): SimResult {
  const { cases, failures } = explorePowerCuts(genPowerCutSetup(seed), 1, trace);
  return { failure: failures[0]?.failure ?? null, events: cases };
}

/** Runs all cases of a setup, but stops after `maxFailures`. */
export function explorePowerCuts(
  setup: PowerCutSetup,
  maxFailures = Infinity,
  trace: Trace = null,
): PowerCutReport {
  const explorer = new PowerCutExplorer(setup, trace);
  const cuts = explorer.collectCuts();
  const failures: { fault: Fault; failure: SimFailure }[] = [];
  let cases = 0;
  for (const cut of cuts) {
    for (const fault of FAULTS) {
      for (const leg of fault === 'nothing' ? [0] : STABLE_LEGS) {
        if (failures.length >= maxFailures) return { cuts: cuts.length, cases, failures };
        cases += 1;
        try {
          explorer.runCase(cut, fault, leg);
        } catch (error) {
          const failure = toSimFailure(error);
          failure.message += ` (cut at step ${cut.step}, with ${fault} on leg ${leg})`;
          failures.push({ fault, failure });
        }
      }
    }
  }
  return { cuts: cuts.length, cases, failures };
}

class PowerCutExplorer {
  private readonly sim: Simulation;
  private readonly cuts = new Map<string, Cut>();
  private isCutting = false;
  private allowed: SectorValue[][] = Array.from({ length: REGIONS * REGION_BLOCKS }, () => [ZEROS]);
  private alerts: string[] = [];

  constructor({ seed, legs, fastLeg, isUnzeroed, hasPlainLegs }: PowerCutSetup, trace: Trace) {
    const base = smallMirrorOptions({ seed, legs });
    const regionSectors = REGION_BLOCKS * CHECKSUM_BLOCK_SECTORS;
    const options = {
      ...base,
      sectors: REGIONS * regionSectors,
      regionSectors,
      blockSizes: base.blockSizes.map(() => 4096),
      latencyUs: base.latencyUs.map((_, leg) => (leg === fastLeg ? 10 : 1000)),
      zeroed: true,
      zeroesLazily: isUnzeroed,
      hasPlainLegs,
      keepsChecksums: true,
      verifiesReads: true,
      cleanAfterMs: 5000,
      resyncRate: { min: BACKGROUND_RATE, max: BACKGROUND_RATE },
    };
    this.sim = new Simulation(options, trace);
    // The reference model cannot go back to an earlier cut.
    this.sim.isModelDisabled = true;
    this.sim.areCheckersPaused = true;
    this.sim.onEvent = (event) => {
      // The third leg reports the end of its resync.
      if (raisesAlert(event) && event.leg !== 'leg2') this.alerts.push(event.kind);
    };
  }

  /** Runs the workload, and returns every distinct state in which a power cut can leave the legs. */
  collectCuts(): readonly Cut[] {
    const { sim } = this;
    sim.start();
    for (const block of [HOT_BLOCK, ...OLD_BLOCKS]) this.write(block, REQ_FLAG.FUA);
    this.stop();

    this.isCutting = true;
    sim.restart(sim.present);
    this.write(HOT_BLOCK);
    this.flush();
    this.wait(1500);
    this.writeFresh(0, REQ_FLAG.FUA);
    this.writeFresh(1, 0);
    if (sim.disks.length > STABLE_LEGS.length) {
      this.runCommand((done) => failLeg(sim.daemon.mirror, at(sim.daemon.mirror.legs, 2), done));
      this.write(HOT_BLOCK, REQ_FLAG.FUA);
      this.wait(IDLE_MS);
      this.reAdd(2);
    }
    this.write(HOT_BLOCK);
    this.wait(IDLE_MS);
    assert(sim.daemon.mirror.dirtyLog.unzeroed.sectors === 0, 'the zeroing has not finished');
    this.stop();
    this.isCutting = false;
    return [...this.cuts.values()];
  }

  /** @throws SimFailure */
  runCase(cut: Cut, fault: Fault, faultyLeg: number): void {
    const { sim } = this;
    sim.crash(true);
    sim.log(() => `CASE: cut at step ${cut.step}, with ${fault} on leg ${faultyLeg}`);
    for (const [leg, { medium, faults }] of sim.disks.entries()) {
      medium.restoreImage(at(cut.images, leg));
      faults.clearBadBlocks();
    }
    this.allowed = cut.allowed.map((values) => [...values]);
    this.alerts = [];
    this.inject(fault, faultyLeg);
    const isAbsent = fault === 'dead disk' || fault === 'late disk';
    sim.restart(sim.disks.map((_, leg) => !isAbsent || leg !== faultyLeg));

    // On a plain leg, a corrupt block in a clean region cannot be told from an outside write.
    const isLeftOut = fault === 'corrupt block' && sim.options.hasPlainLegs === true;
    for (const leg of STABLE_LEGS) {
      const isExcused = leg === faultyLeg && (isAbsent || (isLeftOut && !at(sim.present, leg)));
      if (!isExcused && !getInSyncLegs(sim).includes(leg))
        fail(powerCutChecker, `leg ${leg} does not start in sync`);
    }
    for (const [name, { kind, rule }] of sim.native.verdicts) {
      if (kind === 'leave-out' && fault !== 'corrupt block')
        fail(powerCutChecker, `the rule ${rule} leaves out ${name}`);
    }
    this.readAll();
    if (fault === 'late disk') {
      this.write(HOT_BLOCK, REQ_FLAG.FUA);
      this.reAdd(faultyLeg);
    }
    this.stop();
    if (fault === 'nothing' && this.alerts.length > 0)
      fail(powerCutChecker, `a power cut alone raises ${this.alerts.join()}`);
    this.checkLegs(fault === 'corrupt block' ? faultyLeg : -1);
  }

  private inject(fault: Fault, leg: number): void {
    const { medium, faults } = at(this.sim.disks, leg);
    if (fault === 'corrupt block') {
      const sector = at(OLD_BLOCKS, 0) * CHECKSUM_BLOCK_SECTORS;
      medium.corruptSector(sector, CORRUPT_TAG);
    }
    if (fault !== 'bad sector') return;
    for (const block of [HOT_BLOCK, ...OLD_BLOCKS])
      faults.addBadBlocks(block * CHECKSUM_BLOCK_SECTORS, block * CHECKSUM_BLOCK_SECTORS);
  }

  /** Reads each block. From then on, only the value that was read is allowed (I6). */
  private readAll(): void {
    const read = this.run({
      op: REQ_OP.READ,
      flags: 0,
      sector: 0,
      sectors: this.sim.options.sectors,
    });
    read.forEachReadSector((sector, value) => {
      const block = Math.floor(sector / CHECKSUM_BLOCK_SECTORS);
      if (!at(this.allowed, block).includes(value))
        throw new SimFailure('I3', `sector ${sector} reads ${value}, and has lost a flushed write`);
      this.allowed[block] = [value];
    });
  }

  /** Checks the data on the in-sync legs. Corruption that no read has met may remain on `corruptLeg`. */
  private checkLegs(corruptLeg: number): void {
    const { sim } = this;
    for (const leg of getInSyncLegs(sim)) {
      for (let sector = 0; sector < sim.options.sectors; sector += 1) {
        const value = readVisible(sim, leg, sector);
        if (at(this.allowed, Math.floor(sector / CHECKSUM_BLOCK_SECTORS)).includes(value)) continue;
        if (leg !== corruptLeg || value !== CORRUPT_TAG)
          throw new SimFailure('I5', `in-sync leg ${leg} has ${value} in sector ${sector}`);
      }
    }
  }

  /** Re-adds a leg as the daemon does by itself, and waits until the leg is in sync. */
  private reAdd(index: number): void {
    const { sim } = this;
    const { mirror, superblockStore, loop } = sim.daemon;
    const [leg, disk] = [at(mirror.legs, index), at(sim.disks, index)];
    this.runUntil(() => leg.inFlight === 0);
    leg.detachDevice();
    disk.open(loop, false);
    const metadata = sim.native.readMetadata(index);
    const verdict = sim.native.decider.decideReAdd(superblockStore, leg, disk, metadata);
    if (verdict.kind !== 'bitmap-resync')
      fail(
        powerCutChecker,
        `the re-add of leg ${index} ends with ${verdict.rule}: ${verdict.kind}`,
      );
    sim.native.withdrawChecksums(index);
    superblockStore.adoptSuperblock(leg, metadata);
    this.runCommand((done) => reAddLeg(mirror, leg, disk, true, done));
    this.runUntil(() => leg.membership.phase === 'in-sync');
  }

  private write(block: number, flags = 0): void {
    const sector = block * CHECKSUM_BLOCK_SECTORS;
    const spec = { op: REQ_OP.WRITE, flags, sector, sectors: CHECKSUM_BLOCK_SECTORS };
    const { value } = this.run(spec, (op) => at(this.allowed, block).push(op.value));
    if (flags === REQ_FLAG.FUA) this.allowed[block] = [value];
  }

  private writeFresh(index: number, flags: number): void {
    const { options, daemon } = this.sim;
    const block = at(FRESH_BLOCKS, index);
    const { unzeroed } = daemon.mirror.dirtyLog;
    const isUnzeroed = unzeroed.countMasked(block * CHECKSUM_BLOCK_SECTORS, 1) > 0;
    assert(isUnzeroed === options.zeroesLazily, 'the zeroing has overtaken the workload');
    this.write(block, flags);
  }

  private flush(): void {
    this.run({ op: REQ_OP.FLUSH, flags: 0, sector: 0, sectors: 0 });
    this.allowed = this.allowed.map((values) => values.slice(-1));
  }

  private stop(): void {
    this.runCommand((done) => this.sim.daemon.mirror.lifecycle.stop(done));
    this.allowed = this.allowed.map((values) => values.slice(-1));
    this.noteCuts();
  }

  private run(spec: OpSpec, onSubmitted?: (op: ClientOp) => void): ClientOp {
    this.sim.submit(spec);
    const op = at([...this.sim.inFlightOps], 0);
    onSubmitted?.(op);
    this.runUntil(() => op.isCompleted);
    if (op.error !== ERRNO.OK) throw new SimFailure('I10', `${String(op)} fails with ${op.error}`);
    return op;
  }

  private runCommand(start: (done: (errno: number) => void) => void): void {
    const errnos: number[] = [];
    start((errno) => errnos.push(errno));
    this.runUntil(() => errnos.length > 0);
    if (errnos[0] !== ERRNO.OK) throw new SimFailure('I10', `a command fails with ${errnos[0]}`);
  }

  private wait(ms: number): void {
    let isOver = false;
    this.sim.clock.schedule(ms * 1000, () => (isOver = true));
    this.runUntil(() => isOver);
  }

  private runUntil(isDone: () => boolean): void {
    const isLivelocked = this.sim.createLivelockDetector();
    this.noteCuts();
    while (!isDone()) {
      if (isLivelocked() || !this.sim.advance())
        throw new SimFailure('liveness', 'a wait never ends');
      this.noteCuts();
    }
  }

  /** Notes the cuts that are possible now. A later cut with the same images replaces the earlier, laxer one. */
  private noteCuts(): void {
    if (!this.isCutting) return;
    const { disks, step } = this.sim;
    for (let keptCaches = 0; keptCaches < 2 ** disks.length; keptCaches += 1) {
      const images = disks.map(({ medium }, leg) =>
        ((keptCaches >> leg) & 1) === 1 ? medium.captureImage() : medium.durable.slice(),
      );
      const allowed = this.allowed.map((values) => [...values]);
      this.cuts.set(images.join('|'), { step, images, allowed });
    }
  }
}

/** Returns true if `dmio monitor` would send an alert for the event. */
function raisesAlert(event: MirrorEvent): boolean {
  const isExpected = event.kind === 'leg-corruption' && event.mayBeInterruptedWrite === true;
  return (findEventType(event.kind)?.alert ?? 'quiet') !== 'quiet' && !isExpected;
}
