// Tests when the mirror ejects a leg that does not complete a request. The timeout counts from the
// time at which the other leg completed the request, or at which the leg's disk last made progress.
// The mirror checks timeouts periodically, so the tests allow a fraction of the timeout as slack.
import type { BlockDevice } from '../../../core/block/device.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { submitToMirror, createMirror } from '../../support/fakes/mirror.ts';

const TIMEOUT_MS = 3000;

/** A two-leg mirror with a manual clock and one FLUSH that is stalled on both legs. */
class Fixture {
  readonly loop = createManualLoop();
  readonly clock = new ManualClock();
  readonly a = new MemoryDevice({ loop: this.loop, sectors: 64, name: 'a' });
  readonly b = new MemoryDevice({ loop: this.loop, sectors: 64, name: 'b' });
  private progressOfB = 0;
  private readonly mirror = createMirror([this.a, this.b], {
    clock: this.clock,
    legTimeoutMs: () => TIMEOUT_MS,
  });

  constructor() {
    Object.assign(this.b, { progress: () => this.progressOfB } satisfies Partial<BlockDevice>);
    this.mirror.start();
    this.advanceTime(0);
    this.a.stall();
    this.b.stall();
    submitToMirror(this.mirror, REQ_OP.FLUSH);
  }

  get states(): readonly string[] {
    return this.mirror.legs.map(({ reportedState: state }) => state);
  }

  /** Lets leg `a` complete the FLUSH. */
  completeOnA(): void {
    this.a.release();
    this.advanceTime(0);
  }

  /**
   * Advances the clock by `ms` while the disk of leg `b` reports progress in writing back its
   * cache.
   */
  makeProgressOnB(ms: number): void {
    for (let elapsedMs = 0; elapsedMs < ms; elapsedMs += 100) {
      this.progressOfB += 1;
      this.advanceTime(100);
    }
  }

  advanceTime(ms: number): void {
    this.clock.advance(ms);
    runUntilIdle(this.loop);
  }
}

describe('an unresponsive leg', () => {
  it('is ejected one timeout after the request if the other leg responded at once', () => {
    const fixture = new Fixture();
    fixture.completeOnA();
    fixture.advanceTime(TIMEOUT_MS - 100);
    expect(fixture.states).toEqual(['in-sync', 'in-sync']);
    fixture.advanceTime(TIMEOUT_MS / 8 + 100);
    expect(fixture.states).toEqual(['in-sync', 'failed']);
  });

  it('gets a full timeout from the response of the other leg if that leg was slow too', () => {
    const fixture = new Fixture();
    fixture.advanceTime(4000);
    fixture.completeOnA();
    fixture.advanceTime(TIMEOUT_MS - 100);
    expect(fixture.states).toEqual(['in-sync', 'in-sync']);
    fixture.advanceTime(TIMEOUT_MS / 8 + 100);
    expect(fixture.states).toEqual(['in-sync', 'failed']);
  });

  it('is kept while its disk makes progress, and for one timeout afterward', () => {
    const fixture = new Fixture();
    fixture.completeOnA();
    fixture.makeProgressOnB(10 * TIMEOUT_MS);
    expect(fixture.states).toEqual(['in-sync', 'in-sync']);
    fixture.advanceTime(TIMEOUT_MS - 400);
    expect(fixture.states).toEqual(['in-sync', 'in-sync']);
    fixture.advanceTime(TIMEOUT_MS / 4 + 400);
    expect(fixture.states).toEqual(['in-sync', 'failed']);
  });

  it('is not ejected right after the daemon itself stalled, because a completion may be waiting', () => {
    const fixture = new Fixture();
    fixture.completeOnA();
    fixture.advanceTime(100);
    fixture.clock.skipWithoutFiring(10 * TIMEOUT_MS);
    fixture.advanceTime(0);
    expect(fixture.states).toEqual(['in-sync', 'in-sync']);
    fixture.advanceTime(TIMEOUT_MS * 1.25);
    expect(fixture.states).toEqual(['in-sync', 'failed']);
  });
});
