// Tests assembly with a leg that was rolled back, that is, restored from an old image. If that leg
// is then started alone, both it and the other legs may hold writes that the other side does not
// have. Assembling all legs must either bring every write to every leg or report a split brain. The
// tests run the real mirror code on in-memory legs (`MirrorFixture`).
//
// A region is marked as clean some time after its last write.
import { REQ_OP } from '../../../core/block/op.ts';
import { STATES_PER_SECTOR } from '../../../core/mirror/format/layout.ts';
import { DIRTY_STATE } from '../../../core/mirror/bitmap/dirty-state.ts';
import { MAX_HISTORY } from '../../../core/mirror/format/superblock.ts';
import { at } from '../../sim/util/at.ts';
import { MirrorFixture, REGION_SECTORS } from './mirror-fixture.ts';

/**
 * What happens to the whole mirror after the image is taken. Each word is one activation, which may
 * write (w), and ends with a clean stop (s) or is killed (k).
 */
const HISTORIES = ['ws', 'wk', 's ws', 'ws s', 'wk ws', 'wk s', 'ws k'];

/**
 * A running mirror whose first leg can be backed up and rolled back. Stale legs are re-added at
 * each start.
 */
class Scenario {
  private readonly fixture: MirrorFixture;
  private writes = 0;

  constructor(legs: number) {
    this.fixture = new MirrorFixture(8, { legs });
    this.fixture.reAddsStaleLegs = true;
  }

  /** Makes the next write. Write number n fills region n with the byte n. */
  write(): void {
    this.writes += 1;
    expect(this.fixture.write(this.writes, this.writes)).toBe(0);
  }

  stop(): void {
    expect(this.fixture.stop()).toBe(0);
  }

  /** Runs one of the HISTORIES on all legs. */
  runHistory(history: string): void {
    for (const incarnation of history.split(' ')) {
      this.fixture.start();
      if (incarnation.includes('w')) this.write();
      if (incarnation.includes('s')) this.stop();
    }
  }

  /** Takes an image of the first leg, and returns a function that restores the image. */
  backUpFirstLeg(): () => void {
    const { fixture } = this;
    const leg = at(fixture.legs, 0);
    const image = fixture.readImage(leg);
    return () => fixture.restoreImage(leg, image);
  }

  /**
   * Rolls back the first leg with `restore`, starts it alone, writes once if `isWritten` is true,
   * and stops the mirror. Then returns the result of `startAll`.
   */
  restoreAndDiverge(restore: () => void, isWritten: boolean): string {
    restore();
    this.fixture.start([0]);
    if (isWritten) this.write();
    this.stop();
    return this.startAll();
  }

  /** Starts and stops the mirror `count` times without the first leg. */
  runWithoutFirstLeg(count: number): void {
    const others = this.fixture.legs.map((_, i) => i).slice(1);
    for (let i = 0; i < count; i += 1) {
      this.fixture.start(others);
      this.stop();
    }
  }

  /**
   * Starts all legs. Returns "refused" for a split brain, and otherwise the numbers of the writes
   * that each leg is missing, with "|" between the legs. For example, "2,3|" means that leg 0 is
   * missing writes 2 and 3.
   */
  startAll(): string {
    const { fixture, writes } = this;
    try {
      fixture.start();
    } catch (error) {
      expect(String(error)).toMatch(/split brain/);
      return 'refused';
    }
    const listMissingWrites = (image: Uint8Array): string =>
      Array.from({ length: writes }, (_, i) => i + 1)
        .filter((region) => image[region * REGION_SECTORS * 512] !== region)
        .join();
    return fixture.legs
      .map((leg) => listMissingWrites(fixture.readImage(leg, fixture.dataSectors)))
      .join('|');
  }
}

describe.each([2, 3])('one of %d legs that is rolled back and started alone', (legs) => {
  const nothingMissing = '|'.repeat(legs - 1);

  it.each(HISTORIES)(
    'causes a split brain if both sides were written since the image (%s)',
    (history) => {
      const scenario = new Scenario(legs);
      scenario.write();
      scenario.stop();
      const restore = scenario.backUpFirstLeg();
      scenario.runHistory(history);
      expect(scenario.restoreAndDiverge(restore, true)).toBe('refused');
    },
  );

  it.each(HISTORIES)('is resynced if it was not written (%s)', (history) => {
    const scenario = new Scenario(legs);
    scenario.write();
    scenario.stop();
    const restore = scenario.backUpFirstLeg();
    scenario.runHistory(history);
    expect(scenario.restoreAndDiverge(restore, false)).toBe(nothingMissing);
  });

  it.each(HISTORIES)(
    'also causes a split brain if the image was taken after a crash (%s)',
    (history) => {
      const scenario = new Scenario(legs);
      scenario.write();
      const restore = scenario.backUpFirstLeg();
      scenario.runHistory(history);
      expect(scenario.restoreAndDiverge(restore, true)).toBe('refused');
    },
  );

  it('also causes a split brain if the image was taken while the mirror was running', () => {
    const scenario = new Scenario(legs);
    scenario.write();
    const restore = scenario.backUpFirstLeg();
    scenario.write();
    scenario.stop();
    expect(scenario.restoreAndDiverge(restore, true)).toBe('refused');
  });

  it('is resynced if the image is older than the history in the other superblocks', () => {
    const scenario = new Scenario(legs);
    scenario.write();
    scenario.stop();
    const restore = scenario.backUpFirstLeg();
    scenario.runHistory('ws');
    scenario.runWithoutFirstLeg(MAX_HISTORY + 1);
    restore();
    expect(scenario.startAll()).toBe(nothingMissing);
  });

  it('becomes the resync source if the other legs have not run since the image', () => {
    const scenario = new Scenario(legs);
    scenario.write();
    scenario.stop();
    expect(scenario.restoreAndDiverge(scenario.backUpFirstLeg(), true)).toBe(nothingMissing);
  });
});

describe('a leg restored from an image that was taken during continuous writes', () => {
  /**
   * A region in a different bitmap sector from the busy regions, so that it becomes clean soon
   * after a write.
   */
  const FAR_REGION = STATES_PER_SECTOR;

  /**
   * Writes regions 1 to 6 in turn for `seconds` seconds, one region per second, so that they never
   * stay idle long enough to become clean. The fill byte starts at `first` and increases with each
   * write.
   */
  function writeFor(fixture: MirrorFixture, seconds: number, first: number): void {
    for (let i = 0; i < seconds; i += 1) {
      expect(fixture.write(1 + ((first + i) % 6), first + i)).toBe(0);
      fixture.advanceTime(1000);
    }
  }

  /**
   * Returns an image as a sequential copy of a live leg would produce it: the data is read first,
   * and the metadata `seconds` later. In between, this function writes FAR_REGION through the
   * mirror and advances the clock.
   */
  function copyLiveLeg(fixture: MirrorFixture, leg: number, seconds: number): Uint8Array {
    const copy = fixture.readImage(at(fixture.legs, leg));
    // The image misses this write. After a long enough delay, the copied bitmap does not show it
    // either.
    expect(fixture.write(FAR_REGION, 99)).toBe(0);
    if (seconds > 0) fixture.advanceTime(seconds * 1000);
    const metadata = fixture.readImage(at(fixture.legs, leg)).subarray(fixture.dataSectors * 512);
    copy.set(metadata, fixture.dataSectors * 512);
    return copy;
  }

  it.each([
    [0, 0],
    [0, 15],
    [1, 0],
    [1, 15],
  ])('gets a full resync and loses no data (leg %d, image taken over %d s)', (leg, seconds) => {
    const fixture = new MirrorFixture(FAR_REGION + 1);
    writeFor(fixture, 10, 1);
    const copy = copyLiveLeg(fixture, leg, seconds);
    writeFor(fixture, 15, 40);
    expect(fixture.mirror.dirtyLog.dirtyState.states[FAR_REGION]).toBe(DIRTY_STATE.CLEAN);
    const before = fixture.readImage(at(fixture.legs, 1 - leg), fixture.dataSectors);
    fixture.restoreImage(at(fixture.legs, leg), copy);
    fixture.start();
    expect(fixture.countDataSectors(1 - leg, REQ_OP.WRITE)).toBe(0);
    for (const device of fixture.legs) {
      expect(Buffer.compare(fixture.readImage(device, fixture.dataSectors), before)).toBe(0);
    }
  });
});
