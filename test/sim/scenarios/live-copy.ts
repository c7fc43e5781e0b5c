// A leg is copied while the set is written, power is lost later, and the copy is put in the place of the leg.
import { Prng } from '../../../core/base/prng.ts';
import { REQ_FLAG } from '../../../core/block/op.ts';
import { at } from '../util/at.ts';
import { smallSet } from '../harness/options.ts';
import { playStory, type SimResult } from '../harness/scenario.ts';
import type { Trace, World } from '../harness/simulation.ts';

const LEGS = 2;
const REGIONS = 4;
/** In these stories the superblock is renewed every 2 ms. */
const RENEWED_WITHIN_MS = 5;

export function runLiveCopy(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 53 - 2 ** 32);
  return playStory(smallSet({ seed, legs: LEGS }), trace, (world) => {
    world.start();
    for (let region = 0; region < REGIONS; region += 1) world.writeRegion(region, REQ_FLAG.FUA);
    world.rest();
    const { medium } = at(world.disks, prng.below(LEGS));
    const copy = medium.snapshot();
    // Data is copied first, and metadata last: what was written meanwhile may be clean by then.
    for (let i = prng.below(4); i > 0; i -= 1) {
      world.writeRegion(prng.below(REGIONS), REQ_FLAG.FUA);
    }
    if (prng.ratio(1, 2)) while (world.daemon.set.dirtyLog.dirty > 0) world.advance();
    copy.set(medium.snapshot().subarray(world.rawFrom), world.rawFrom);
    writeWithoutPause(world, prng.below(REGIONS));
    world.crash(true);
    medium.putBack(copy);
    world.say(() => 'a leg is put back from the copy');
    world.restart(world.present);
    for (let i = 0; i < LEGS; i += 1) world.readAll();
    world.stopCleanly();
  });
}

function writeWithoutPause(world: World, region: number): void {
  const until = world.clock.nowMs() + RENEWED_WITHIN_MS;
  while (world.clock.nowMs() < until) {
    if (world.ops.size === 0) world.writeRegion(region, REQ_FLAG.FUA);
    world.advance();
  }
}
