// A leg that is put back to an earlier day and started alone, while the others have gone on: what they got since is on
// them only, what it got is on it only. All together they have all that was written, on every leg, or do not start.
import { REQ_OP } from '../../../core/block/op.ts';
import { STATES_PER_SECTOR } from '../../../core/mirror/format/layout.ts';
import { DIRTY_STATE } from '../../../core/mirror/bitmap/dirty-state.ts';
import { MAX_HISTORY } from '../../../core/mirror/format/superblock.ts';
import { at } from '../../sim/util/at.ts';
import { NativeFixture, REGION_SECTORS } from './native-fixture.ts';

/** Lives of all legs after the copy: each written (w) or not, stopped (s) or killed (k). */
const HISTORIES = ['ws', 'wk', 's ws', 'ws s', 'wk ws', 'wk s', 'ws k'];

class Scenario {
  private readonly fixture: NativeFixture;
  private writes = 0;

  constructor(legs: number) {
    this.fixture = new NativeFixture(8, { legs });
    this.fixture.reAddsStaleLegs = true;
  }

  /** The n-th write is of region n. */
  write(): void {
    this.writes += 1;
    expect(this.fixture.write(this.writes, this.writes)).toBe(0);
  }

  stop(): void {
    expect(this.fixture.stop()).toBe(0);
  }

  runHistory(history: string): void {
    for (const incarnation of history.split(' ')) {
      this.fixture.start();
      if (incarnation.includes('w')) this.write();
      if (incarnation.includes('s')) this.stop();
    }
  }

  /** A copy of the first leg; what comes back puts it there. */
  backUpFirstLeg(): () => void {
    const { fixture } = this;
    const leg = at(fixture.legs, 0);
    const image = fixture.readImage(leg);
    return () => fixture.restoreImage(leg, image);
  }

  /** The first leg is put back, and lives alone; then all are started. */
  restoreAndDiverge(restore: () => void, isWritten: boolean): string {
    restore();
    this.fixture.start([0]);
    if (isWritten) this.write();
    this.stop();
    return this.startAll();
  }

  /** So many lives without the first leg. */
  runWithoutFirstLeg(count: number): void {
    const others = this.fixture.legs.map((_, i) => i).slice(1);
    for (let i = 0; i < count; i += 1) {
      this.fixture.start(others);
      this.stop();
    }
  }

  /** `refused`, or what the legs lack of all that was written, leg by leg. */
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

describe.each([2, 3])('a leg of %d, put back and started alone', (legs) => {
  const nothingMissing = '|'.repeat(legs - 1);

  it.each(HISTORIES)('is refused where both were written since (%s)', (history) => {
    const scenario = new Scenario(legs);
    scenario.write();
    scenario.stop();
    const restore = scenario.backUpFirstLeg();
    scenario.runHistory(history);
    expect(scenario.restoreAndDiverge(restore, true)).toBe('refused');
  });

  it.each(HISTORIES)('gets what it lacks where it was not written (%s)', (history) => {
    const scenario = new Scenario(legs);
    scenario.write();
    scenario.stop();
    const restore = scenario.backUpFirstLeg();
    scenario.runHistory(history);
    expect(scenario.restoreAndDiverge(restore, false)).toBe(nothingMissing);
  });

  it.each(HISTORIES)('is refused also where the copy is from after a kill (%s)', (history) => {
    const scenario = new Scenario(legs);
    scenario.write();
    const restore = scenario.backUpFirstLeg();
    scenario.runHistory(history);
    expect(scenario.restoreAndDiverge(restore, true)).toBe('refused');
  });

  it('is refused where the copy is of a leg in use', () => {
    const scenario = new Scenario(legs);
    scenario.write();
    const restore = scenario.backUpFirstLeg();
    scenario.write();
    scenario.stop();
    expect(scenario.restoreAndDiverge(restore, true)).toBe('refused');
  });

  it('is filled where the others know nothing of its day any more', () => {
    const scenario = new Scenario(legs);
    scenario.write();
    scenario.stop();
    const restore = scenario.backUpFirstLeg();
    scenario.runHistory('ws');
    scenario.runWithoutFirstLeg(MAX_HISTORY + 1);
    restore();
    expect(scenario.startAll()).toBe(nothingMissing);
  });

  it('brings the others along where they were not started since', () => {
    const scenario = new Scenario(legs);
    scenario.write();
    scenario.stop();
    expect(scenario.restoreAndDiverge(scenario.backUpFirstLeg(), true)).toBe(nothingMissing);
  });
});

describe('a leg put back from a copy that was made while clients wrote without a pause', () => {
  /** Far from the others, so it is clean a while after it was written. */
  const FAR_REGION = STATES_PER_SECTOR;

  /** One region after the other is written, each second one: nothing is ever idle for long enough to be clean. */
  function writeFor(fixture: NativeFixture, seconds: number, first: number): void {
    for (let i = 0; i < seconds; i += 1) {
      expect(fixture.write(1 + ((first + i) % 6), first + i)).toBe(0);
      fixture.advanceTime(1000);
    }
  }

  /** Who copies a leg in use reads its data first, and its metadata last. */
  function copyLiveLeg(fixture: NativeFixture, leg: number, seconds: number): Uint8Array {
    const copy = fixture.readImage(at(fixture.legs, leg));
    // The map says nothing of this write when the copy gets to it.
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
  ])('is copied whole, and nothing is lost (leg %d, copied in %d s)', (leg, seconds) => {
    const fixture = new NativeFixture(FAR_REGION + 1);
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
