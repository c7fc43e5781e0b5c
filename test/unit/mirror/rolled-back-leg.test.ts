// A leg that is put back to an earlier day and started alone, while the others have gone on: what they got since is on
// them only, what it got is on it only. All together they have all that was written, on every leg, or do not start.
import { REQ_OP } from '../../../core/block/op.ts';
import { STATES_PER_SECTOR } from '../../../core/mirror/format/layout.ts';
import { MARK } from '../../../core/mirror/bitmap/dirty-state.ts';
import { MAX_HISTORY } from '../../../core/mirror/format/superblock.ts';
import { at } from '../../sim/util/at.ts';
import { NativeWorld, REGION } from './native-fixture.ts';

/** Lives of all legs after the copy: each written (w) or not, stopped (s) or killed (k). */
const SINCE = ['ws', 'wk', 's ws', 'ws s', 'wk ws', 'wk s', 'ws k'];

class Story {
  private readonly world: NativeWorld;
  private writes = 0;

  constructor(legs: number) {
    this.world = new NativeWorld(8, { legs });
    this.world.takesAll = true;
  }

  /** The n-th write is of region n. */
  write(): void {
    this.writes += 1;
    expect(this.world.write(this.writes, this.writes)).toBe(0);
  }

  stop(): void {
    expect(this.world.stop()).toBe(0);
  }

  live(lives: string): void {
    for (const life of lives.split(' ')) {
      this.world.start();
      if (life.includes('w')) this.write();
      if (life.includes('s')) this.stop();
    }
  }

  /** A copy of the first leg; what comes back puts it there. */
  copy(): () => void {
    const { world } = this;
    const leg = at(world.legs, 0);
    const image = world.image(leg);
    return () => world.putBack(leg, image);
  }

  /** The first leg is put back, and lives alone; then all are started. */
  endApart(putBack: () => void, isWritten: boolean): string {
    putBack();
    this.world.start([0]);
    if (isWritten) this.write();
    this.stop();
    return this.startAll();
  }

  /** So many lives without the first leg. */
  liveWithout(lives: number): void {
    const others = this.world.legs.map((_, i) => i).slice(1);
    for (let i = 0; i < lives; i += 1) {
      this.world.start(others);
      this.stop();
    }
  }

  /** `refused`, or what the legs lack of all that was written, leg by leg. */
  startAll(): string {
    const { world, writes } = this;
    try {
      world.start();
    } catch (error) {
      expect(String(error)).toMatch(/split brain/);
      return 'refused';
    }
    const lacksOf = (image: Uint8Array): string =>
      Array.from({ length: writes }, (_, i) => i + 1)
        .filter((region) => image[region * REGION * 512] !== region)
        .join();
    return world.legs.map((leg) => lacksOf(world.image(leg, world.dataSectors))).join('|');
  }
}

describe.each([2, 3])('a leg of %d, put back and started alone', (legs) => {
  const whole = '|'.repeat(legs - 1);

  it.each(SINCE)('is refused where both were written since (%s)', (since) => {
    const story = new Story(legs);
    story.write();
    story.stop();
    const putBack = story.copy();
    story.live(since);
    expect(story.endApart(putBack, true)).toBe('refused');
  });

  it.each(SINCE)('gets what it lacks where it was not written (%s)', (since) => {
    const story = new Story(legs);
    story.write();
    story.stop();
    const putBack = story.copy();
    story.live(since);
    expect(story.endApart(putBack, false)).toBe(whole);
  });

  it.each(SINCE)('is refused also where the copy is from after a kill (%s)', (since) => {
    const story = new Story(legs);
    story.write();
    const putBack = story.copy();
    story.live(since);
    expect(story.endApart(putBack, true)).toBe('refused');
  });

  it('is refused where the copy is of a leg in use', () => {
    const story = new Story(legs);
    story.write();
    const putBack = story.copy();
    story.write();
    story.stop();
    expect(story.endApart(putBack, true)).toBe('refused');
  });

  it('is filled where the others know nothing of its day any more', () => {
    const story = new Story(legs);
    story.write();
    story.stop();
    const putBack = story.copy();
    story.live('ws');
    story.liveWithout(MAX_HISTORY + 1);
    putBack();
    expect(story.startAll()).toBe(whole);
  });

  it('brings the others along where they were not started since', () => {
    const story = new Story(legs);
    story.write();
    story.stop();
    expect(story.endApart(story.copy(), true)).toBe(whole);
  });
});

describe('a leg put back from a copy that was made while clients wrote without a pause', () => {
  /** Far from the others, so it is clean a while after it was written. */
  const FAR = STATES_PER_SECTOR;

  /** One region after the other is written, each second one: nothing is ever idle for long enough to be clean. */
  function writeFor(world: NativeWorld, seconds: number, first: number): void {
    for (let i = 0; i < seconds; i += 1) {
      expect(world.write(1 + ((first + i) % 6), first + i)).toBe(0);
      world.pass(1000);
    }
  }

  /** Who copies a leg in use reads its data first, and its metadata last. */
  function copyInUse(world: NativeWorld, leg: number, seconds: number): Uint8Array {
    const copy = world.image(at(world.legs, leg));
    // The map says nothing of this write when the copy gets to it.
    expect(world.write(FAR, 99)).toBe(0);
    if (seconds > 0) world.pass(seconds * 1000);
    const end = world.image(at(world.legs, leg)).subarray(world.dataSectors * 512);
    copy.set(end, world.dataSectors * 512);
    return copy;
  }

  it.each([
    [0, 0],
    [0, 15],
    [1, 0],
    [1, 15],
  ])('is copied whole, and nothing is lost (leg %d, copied in %d s)', (leg, seconds) => {
    const world = new NativeWorld(FAR + 1);
    writeFor(world, 10, 1);
    const copy = copyInUse(world, leg, seconds);
    writeFor(world, 15, 40);
    expect(world.set.dirtyLog.marks.marks[FAR]).toBe(MARK.CLEAN);
    const before = world.image(at(world.legs, 1 - leg), world.dataSectors);
    world.putBack(at(world.legs, leg), copy);
    world.start();
    expect(world.moved(1 - leg, REQ_OP.WRITE)).toBe(0);
    for (const each of world.legs) {
      expect(Buffer.compare(world.image(each, world.dataSectors), before)).toBe(0);
    }
  });
});
