// Which leg is late, by whose clock.
import { REQ_OP } from '../../../core/block/op.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { submitToMirror, createMirror } from '../../support/fakes/mirror.ts';

const TIMEOUT_MS = 3000;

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
    Object.assign(this.b, { progress: () => this.progressOfB });
    this.mirror.start();
    this.advanceTime(0);
    this.a.stall();
    this.b.stall();
    submitToMirror(this.mirror, REQ_OP.FLUSH);
  }

  get states(): readonly string[] {
    return this.mirror.legs.map(({ reportedState: state }) => state);
  }

  completeOnA(): void {
    this.a.release();
    this.advanceTime(0);
  }

  /** B's disk writes what is in its cache. */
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

describe('a leg that does not answer', () => {
  it('is out after its time-out when the other has answered', () => {
    const fixture = new Fixture();
    fixture.completeOnA();
    fixture.advanceTime(TIMEOUT_MS - 100);
    expect(fixture.states).toEqual(['in-sync', 'in-sync']);
    fixture.advanceTime(TIMEOUT_MS / 8 + 100);
    expect(fixture.states).toEqual(['in-sync', 'failed']);
  });

  it('is not late for being a little slower than the other, which was slow too', () => {
    const fixture = new Fixture();
    fixture.advanceTime(4000);
    fixture.completeOnA();
    fixture.advanceTime(TIMEOUT_MS - 100);
    expect(fixture.states).toEqual(['in-sync', 'in-sync']);
    fixture.advanceTime(TIMEOUT_MS / 8 + 100);
    expect(fixture.states).toEqual(['in-sync', 'failed']);
  });

  it('is waited for while its disk is at work, and for a time-out after that', () => {
    const fixture = new Fixture();
    fixture.completeOnA();
    fixture.makeProgressOnB(10 * TIMEOUT_MS);
    expect(fixture.states).toEqual(['in-sync', 'in-sync']);
    fixture.advanceTime(TIMEOUT_MS - 400);
    expect(fixture.states).toEqual(['in-sync', 'in-sync']);
    fixture.advanceTime(TIMEOUT_MS / 4 + 400);
    expect(fixture.states).toEqual(['in-sync', 'failed']);
  });

  it('is not late while nobody looked: its answer may be here', () => {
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
