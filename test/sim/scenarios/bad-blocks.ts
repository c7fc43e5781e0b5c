/*
 * A simulator scenario for invariant S4: a block that is bad on every leg stays listed and unreadable
 * until it is overwritten, and does not keep a rebuild from finishing.
 *
 * A sector anywhere on the mirror becomes corrupt or unreadable on all legs. The legs are then
 * replaced, the block's region is dirty during a crash, and the power fails during or after the
 * write that replaces the block. The other checkers are paused, because they require equal legs.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../support/util/prng.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { addLeg, validateLegDevice } from '../../../core/mirror/legs/membership.ts';
import { SimFailure } from '../harness/failure.ts';
import { genLegChangeOptions, withChecksums, type SimOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Simulation, Trace } from '../harness/simulation.ts';
import type { ClientOp } from '../model/client-op.ts';
import type { SectorValue } from '../model/content.ts';
import { at } from '../util/at.ts';

/** No client write uses this tag. */
const CORRUPT_TAG = 900_000_000;
const BLOCKS = 8;
/** Enough time for a resync, and for all dirty bits to be cleared. */
const SETTLE_MS = 20_000;

/** Runs the scenario for one seed. */
export function runBadBlocks(seed: number, trace: Trace = null): SimResult {
  return runScenario(genScenarioOptions(seed), trace, (sim) => new BadBlockScenario(sim).run());
}

function genScenarioOptions(seed: number): SimOptions {
  const base = withChecksums(genLegChangeOptions(seed), new Prng(seed + 2 ** 46));
  return {
    ...base,
    sectors: BLOCKS * CHECKSUM_BLOCK_SECTORS,
    regionSectors: 2 * CHECKSUM_BLOCK_SECTORS,
    atlas: 'calm',
    initialInSyncLegs: Array.from({ length: base.legs }, (_, i) => i),
    legTimeoutMs: 0,
    cleanAfterMs: 1000,
  };
}

class BadBlockScenario {
  private readonly sim: Simulation;
  private readonly prng: Prng;
  private readonly block: number;

  constructor(sim: Simulation) {
    this.sim = sim;
    this.prng = new Prng(sim.options.seed + 2 ** 47);
    this.block = this.prng.below(BLOCKS);
  }

  run(): void {
    const { sim, prng, block } = this;
    sim.start();
    for (let other = 0; other < BLOCKS; other += 1) this.request(REQ_OP.WRITE, other);
    this.settle();
    sim.areCheckersPaused = true;
    const isUnreadable = this.damageAllLegs();
    if (isUnreadable && prng.ratio(1, 4)) {
      this.recoverFromTransientError();
      return;
    }
    if (sim.options.seed % 3 === 0) this.scrub();
    // An unverified read would accept corrupt data that nothing has found yet.
    if (isUnreadable || sim.options.verifiesReads === true) {
      if (prng.ratio(1, 2)) this.request(REQ_OP.READ, block);
    }
    if (!this.replaceLegs()) return;
    this.expectBad('the rebuild');
    this.request(REQ_OP.WRITE, block ^ 1);
    this.crashAndRestart();
    this.expectBad('a crash');
    this.overwrite();
  }

  private damageAllLegs(): boolean {
    const { sim, prng } = this;
    const isUnreadable = prng.ratio(1, 2);
    const sector = this.block * CHECKSUM_BLOCK_SECTORS + prng.below(CHECKSUM_BLOCK_SECTORS);
    for (const { medium, faults } of sim.disks.slice(0, sim.options.legs)) {
      const values = new Array<SectorValue>(medium.blockSectors).fill(CORRUPT_TAG);
      if (isUnreadable) faults.addBadBlocks(sector, sector);
      else medium.corruptBlock(Math.floor(sector / medium.blockSectors), values);
    }
    return isUnreadable;
  }

  /** Checks that a scrub finds the block before any client has read it. */
  private scrub(): void {
    const { scrub } = this.sim.daemon.mirror;
    scrub.start('checksums', true);
    this.settle();
    if (scrub.status()?.mismatchedBytes === 0) fail('the scrub has passed');
    this.expectBad('a scrub');
  }

  /** Checks that a block leaves the list if a leg can read it after all. */
  private recoverFromTransientError(): void {
    this.request(REQ_OP.READ, this.block);
    this.settle();
    for (const { faults } of this.sim.disks) faults.clearBadBlocks();
    this.expectIntact('the legs have recovered');
  }

  /** Replaces legs by the spares. Returns false if no spare suits the mirror. */
  private replaceLegs(): boolean {
    const { sim } = this;
    const { mirror, loop } = sim.daemon;
    const oldLegs = [...mirror.legs];
    const spares = sim.disks
      .slice(sim.options.legs)
      .filter((device) => validateLegDevice(mirror, device) === null);
    for (const [i, device] of spares.entries()) {
      device.open(loop, false);
      sim.attached.add(device.name);
      const identity = { name: device.name, uuid: sim.native.genUuid() };
      const role = { writeMostly: false, replaces: oldLegs[i] ?? null };
      addLeg(mirror, { ...identity, ...role, device }, () => undefined);
    }
    this.settle();
    return spares.length > 0;
  }

  /** Cuts the power during or after the write. The block must then be bad, or have the new data. */
  private overwrite(): void {
    const { sim, prng } = this;
    const results: number[] = [];
    sim.onOpDone = ({ error }): void => void results.push(error);
    this.submit(REQ_OP.WRITE, this.block);
    for (let events = prng.below(80); events > 0 && results.length === 0; events -= 1)
      sim.advance();
    const isAcknowledged = results[0] === ERRNO.OK;
    this.crashAndRestart(true);
    if (!isAcknowledged) {
      this.request(REQ_OP.READ, this.block);
      this.request(REQ_OP.WRITE, this.block);
    }
    this.expectIntact('the overwrite');
  }

  private expectBad(after: string): void {
    const { legs, badBlocks } = this.sim.daemon.mirror;
    const behind = legs.find(({ reportedState }) => reportedState === 'resyncing');
    if (behind !== undefined) fail(`${behind.name} is still resyncing after ${after}`);
    const listed = badBlocks.ranges.map(({ firstSector, sectors }) => `${firstSector}+${sectors}`);
    if (listed.join() !== `${this.block * CHECKSUM_BLOCK_SECTORS}+${CHECKSUM_BLOCK_SECTORS}`)
      fail(`the bad blocks are [${listed.join()}] after ${after}`);
    for (let block = 0; block < BLOCKS; block += 1) {
      const errno = this.request(REQ_OP.READ, block);
      if ((errno === ERRNO.OK) === (block === this.block))
        fail(`reading block ${block} has the result ${errno} after ${after}`);
    }
  }

  private expectIntact(after: string): void {
    if (this.request(REQ_OP.READ, this.block) !== ERRNO.OK)
      fail(`the block is unreadable after ${after}`);
    if (this.sim.daemon.mirror.badBlocks.ranges.length > 0)
      fail(`the block is still listed after ${after}`);
  }

  private crashAndRestart(isPowerCut = this.prng.ratio(1, 2)): void {
    const { sim } = this;
    sim.onOpDone = null;
    sim.crash(isPowerCut);
    sim.fence();
    sim.restart(sim.disks.map(() => true));
    this.settle();
  }

  private settle(): void {
    this.sim.runUntilIdle();
    this.sim.advanceTime(SETTLE_MS);
    this.sim.runUntilIdle();
  }

  private submit(op: ReqOp, block: number): void {
    const sectors = CHECKSUM_BLOCK_SECTORS;
    this.sim.submit({ op, flags: 0, sector: block * sectors, sectors });
  }

  /** Returns the errno of a request. Fails the run if a read returns data that the model rejects. */
  private request(op: ReqOp, block: number): number {
    const done: ClientOp[] = [];
    this.sim.onOpDone = (result): void => void done.push(result);
    this.submit(op, block);
    while (done.length === 0 && this.sim.advance());
    this.sim.onOpDone = null;
    const { error, verdicts } = at(done, 0);
    if (op === REQ_OP.READ && error === ERRNO.OK && verdicts.some((one) => one !== 'allowed'))
      fail(`reading block ${block} has returned wrong data`);
    return error;
  }
}

function fail(message: string): never {
  throw new SimFailure('S4', message);
}
