import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../../core/base/prng.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { sumsOf } from '../../../core/mirror/format/layout.ts';
import type { ScrubRepair, ScrubStatus } from '../../../core/mirror/scrub/scrub-report.ts';
import { BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { at } from '../util/at.ts';
import { shownBy } from '../checkers/checker.ts';
import type { Value } from '../model/content.ts';
import { SimFailure } from '../harness/failure.ts';
import type { ClientOp } from '../model/client-op.ts';
import { drawOptions, withSums, type SimOptions } from '../harness/options.ts';
import { playStory, type SimResult } from '../harness/scenario.ts';
import { Workload } from '../harness/workload.ts';
import type { Trace, World } from '../harness/simulation.ts';

/** Tags of bytes nobody has written. */
const FIRST_ROT = 900_000_000;
const WRITES = 30;
const ROUNDS = 3;
const MAX_EVENTS = 200_000;
/** All that is idle is clean by then. */
const CLEANED_MS = 60_000;

/**
 * Bytes of one leg change by themselves: of the data, of its checksums, of its map. Every block has a checksum, so
 * clients whose reads are checked see no wrong byte, a scrub says which leg is right, and all is mended.
 */
export function runRot(seed: number, trace: Trace = null): SimResult {
  return playStory(optionsOf(seed), trace, (world) => {
    new Story(world).play();
  });
}

function optionsOf(seed: number): SimOptions {
  const drawn = withSums(drawOptions(seed, 'native'), new Prng(seed + 2 ** 46));
  return {
    ...drawn,
    sectors: Math.max(32, drawn.sectors),
    atlas: 'calm',
    membersAtFirst: drawn.latencyUs.map((_, i) => i),
    legTimeoutMs: 0,
    cleanAfterMs: 10,
    verifiesReads: true,
  };
}

class Story {
  private readonly world: World;
  private readonly options: SimOptions;
  private readonly prng: Prng;
  private readonly workload: Workload;
  /** Blocks of 4 KiB that have all their sectors. */
  private readonly blocks: number;
  private rots = 0;

  constructor(world: World) {
    this.world = world;
    this.options = world.options;
    this.prng = new Prng(world.options.seed + 2 ** 47);
    this.workload = new Workload(world.options, new Prng(world.options.seed + 2 ** 48));
    this.blocks = Math.floor(world.options.sectors / BLOCK_SECTORS);
  }

  play(): void {
    const { world, prng } = this;
    world.start();
    for (let round = 0; round < ROUNDS; round += 1) {
      this.write();
      // Parts of blocks have been written: all legs agree on them, which makes sums of them.
      if (this.scrub('none').mismatches.length > 0)
        fail('there is a difference before there is rot');
      world.pass(CLEANED_MS);
      world.rest();
      world.isLenient = true;
      const leg = prng.below(this.options.legs);
      const rotten = this.rot(leg);
      if (prng.ratio(1, 3)) this.restart(leg);
      if (prng.ratio(1, 2)) this.read();
      else this.judgeReport(this.scrub('none'), rotten, leg);
      this.scrub('majority');
      this.judgeLegs();
      if (prng.ratio(1, 3)) this.rotEverywhere();
      // Checksums that have rotted are mended where legs are equal.
      if (this.scrub('none').mismatches.length > 0) fail('there is a difference after a repair');
      world.pass(CLEANED_MS);
      world.rest();
      world.isLenient = false;
      world.rest();
    }
  }

  private write(): void {
    const { world } = this;
    for (let left = WRITES; left > 0;) {
      if (world.ops.size >= this.options.depth || this.prng.ratio(1, 3)) {
        world.advance();
        continue;
      }
      left -= 1;
      const shape = this.workload.next();
      if (shape.op === REQ_OP.WRITE || shape.op === REQ_OP.FLUSH) world.submit(shape);
    }
    world.rest();
  }

  /** Sectors of data, and now and then a checksum of the same leg. */
  private rot(leg: number): ReadonlySet<number> {
    const { prng } = this;
    const rotten = new Set<number>();
    for (let i = prng.between(1, 4); i > 0; i -= 1) {
      const block = prng.below(this.blocks);
      rotten.add(block);
      this.rotSector(leg, block * BLOCK_SECTORS + prng.below(BLOCK_SECTORS));
    }
    if (prng.ratio(1, 2)) this.rotSums(leg);
    return rotten;
  }

  private rotSector(leg: number, sector: number): void {
    this.rots += 1;
    const { medium } = at(this.world.disks, leg);
    const block = Math.floor(sector / medium.blockSectors);
    medium.rot(block, new Array<Value>(medium.blockSectors).fill(FIRST_ROT + this.rots));
  }

  private rotSums(leg: number): void {
    const { disks } = this.world;
    const { medium, raw } = at(disks, leg);
    const { sectors: dataSectors, regionSectors } = this.options;
    const area = sumsOf(medium.visible.length, { dataSectors, regionSectors });
    if (area === null) fail('a leg without room for sums');
    const first = Math.floor(area.firstSector / medium.blockSectors);
    const values = Array.from({ length: medium.blockSectors }, (_, i) =>
      raw.flipped(at(medium.visible, first * medium.blockSectors + i), this.prng),
    );
    medium.rot(first, values);
  }

  /** Sums outlive a kill and a power cut; the map of the leg may have rotted, too. */
  private restart(leg: number): void {
    const { world, prng } = this;
    world.crash(prng.ratio(1, 2));
    world.fence();
    if (prng.ratio(1, 2)) world.native?.rotMap(leg, prng);
    world.restart(this.options.latencyUs.map(() => true));
    world.rest();
  }

  /** All there is, in pieces of any length. */
  private read(): void {
    const { world, options, prng } = this;
    const unit = Math.max(...options.blockSizes) / 512;
    world.onEnded = (op): void => judgeRead(op);
    for (let sector = 0; sector < options.sectors;) {
      const most = Math.floor(Math.min(options.sectors - sector, options.maxOpSectors) / unit);
      const sectors = unit * prng.between(1, Math.max(1, most));
      world.submit({ op: REQ_OP.READ, flags: 0, sector, sectors });
      if (prng.ratio(1, 4)) world.rest();
      sector += sectors;
    }
    world.rest();
    world.onEnded = null;
    // What was found is mended by a resync, which takes its time.
    world.pass(CLEANED_MS);
    world.rest();
  }

  /** Nobody has the right bytes any more: an error, until somebody writes them anew. */
  private rotEverywhere(): void {
    const { world, options } = this;
    const sector = this.prng.below(this.blocks) * BLOCK_SECTORS;
    for (const [leg] of world.disks.entries()) this.rotSector(leg, sector);
    const range = { sector, sectors: BLOCK_SECTORS };
    let errno: number = ERRNO.OK;
    world.onEnded = (op): void => {
      errno = op.error;
    };
    world.submit({ op: REQ_OP.READ, flags: 0, ...range });
    world.rest();
    if (errno === ERRNO.OK) fail(`block at ${sector} is wrong on all legs, and was read`);
    world.submit({ op: REQ_OP.WRITE, flags: 0, ...range });
    world.rest();
    world.onEnded = (op): void => judgeRead(op);
    world.submit({ op: REQ_OP.READ, flags: 0, ...range });
    world.rest();
    world.onEnded = null;
    this.judgeLegs(options.sectors);
  }

  private scrub(repair: ScrubRepair): ScrubStatus {
    const { world } = this;
    const { scrub } = world.daemon.set;
    const refusal = scrub.begin(repair, true);
    if (refusal !== null) fail(`refused: ${refusal}`);
    for (let events = 0; world.clock.busy > 0 || scrub.isRunning; events += 1) {
      if (events > MAX_EVENTS) fail('the scrub does not end');
      world.advance();
    }
    const status = scrub.status();
    if (status?.state !== 'done') fail(`the scrub ends as ${status?.state ?? 'nothing'}`);
    return status;
  }

  /** Each rotten block is found, and the rotten leg is never the right one. */
  private judgeReport({ mismatches }: ScrubStatus, rotten: ReadonlySet<number>, leg: number): void {
    const found = new Set<number>();
    for (const { sector, sectors, right, groups } of mismatches) {
      const isTold = right !== undefined && right !== leg;
      if (!isTold) fail(`sector ${sector}: ${right ?? 'nobody'} is right, and ${leg} has rotted`);
      if (groups.length !== 2) fail(`sector ${sector}: ${JSON.stringify(groups)}`);
      for (let s = sector; s < sector + sectors; s += 1) found.add(Math.floor(s / BLOCK_SECTORS));
    }
    for (const block of rotten) if (!found.has(block)) fail(`rot in block ${block} is not found`);
    for (const block of found) if (!rotten.has(block)) fail(`block ${block} has no rot`);
  }

  private judgeLegs(sectors = this.options.sectors): void {
    const { world } = this;
    for (let sector = 0; sector < sectors; sector += 1) {
      for (const [leg] of world.disks.entries()) {
        const value = shownBy(world, leg, sector);
        if (value < FIRST_ROT && world.model.allows(sector, value)) continue;
        fail(`leg ${leg} shows ${value} in sector ${sector}, of ${world.model.describe(sector)}`);
      }
    }
  }
}

function judgeRead(op: ClientOp): void {
  if (op.op !== REQ_OP.READ) return;
  if (op.error !== ERRNO.OK) fail(`${String(op)} ended with errno ${op.error}`);
  const wrong = op.verdicts.findIndex((verdict) => verdict !== 'allowed');
  if (wrong >= 0) fail(`${String(op)} brought a wrong sector ${op.sector + wrong}`);
}

function fail(message: string): never {
  throw new SimFailure('S2', message);
}
