// Which leg is late, by whose clock.
import { REQ_OP } from '../../../core/block/op.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { ask, setOn } from '../../support/fakes/mirror.ts';

const TIMEOUT_MS = 3000;

class World {
  readonly loop = createManualLoop();
  readonly clock = new ManualClock();
  readonly a = new MemoryDevice({ loop: this.loop, sectors: 64, name: 'a' });
  readonly b = new MemoryDevice({ loop: this.loop, sectors: 64, name: 'b' });
  private progressOfB = 0;
  private readonly set = setOn([this.a, this.b], {
    clock: this.clock,
    legTimeoutMs: () => TIMEOUT_MS,
  });

  constructor() {
    Object.assign(this.b, { progress: () => this.progressOfB });
    this.set.start();
    this.pass(0);
    this.a.hold();
    this.b.hold();
    ask(this.set, REQ_OP.FLUSH);
  }

  get states(): readonly string[] {
    return this.set.legs.map(({ shownState: state }) => state);
  }

  answerOnA(): void {
    this.a.release();
    this.pass(0);
  }

  /** B's disk writes what is in its cache. */
  workOnB(ms: number): void {
    for (let gone = 0; gone < ms; gone += 100) {
      this.progressOfB += 1;
      this.pass(100);
    }
  }

  pass(ms: number): void {
    this.clock.advance(ms);
    runUntilIdle(this.loop);
  }
}

describe('a leg that does not answer', () => {
  it('is out after its time-out when the other has answered', () => {
    const world = new World();
    world.answerOnA();
    world.pass(TIMEOUT_MS - 100);
    expect(world.states).toEqual(['in-sync', 'in-sync']);
    world.pass(TIMEOUT_MS / 8 + 100);
    expect(world.states).toEqual(['in-sync', 'failed']);
  });

  it('is not late for being a little slower than the other, which was slow too', () => {
    const world = new World();
    world.pass(4000);
    world.answerOnA();
    world.pass(TIMEOUT_MS - 100);
    expect(world.states).toEqual(['in-sync', 'in-sync']);
    world.pass(TIMEOUT_MS / 8 + 100);
    expect(world.states).toEqual(['in-sync', 'failed']);
  });

  it('is waited for while its disk is at work, and for a time-out after that', () => {
    const world = new World();
    world.answerOnA();
    world.workOnB(10 * TIMEOUT_MS);
    expect(world.states).toEqual(['in-sync', 'in-sync']);
    world.pass(TIMEOUT_MS - 400);
    expect(world.states).toEqual(['in-sync', 'in-sync']);
    world.pass(TIMEOUT_MS / 4 + 400);
    expect(world.states).toEqual(['in-sync', 'failed']);
  });

  it('is not late while nobody looked: its answer may be here', () => {
    const world = new World();
    world.answerOnA();
    world.pass(100);
    world.clock.jump(10 * TIMEOUT_MS);
    world.pass(0);
    expect(world.states).toEqual(['in-sync', 'in-sync']);
    world.pass(TIMEOUT_MS * 1.25);
    expect(world.states).toEqual(['in-sync', 'failed']);
  });
});
