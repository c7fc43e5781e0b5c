// Tests which changes in the speed of a leg raise the `leg-slow` warning, and when the warning ends.
import type { Bio } from '../../../core/block/bio.ts';
import { IoOrigin } from '../../../core/block/buffer-ref.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { createMirror, submitToMirror } from '../../support/fakes/mirror.ts';

const MINUTE_MS = 60_000;
const STEP_MS = 250;

/** Returns the time that a disk needs for a bio, in milliseconds. */
type Speed = (bio: Bio) => number;
const SSD: Speed = () => 0.1;
const HARD_DISK: Speed = () => 12;
const FAILING: Speed = () => 200;
const STALLED: Speed = () => 60 * MINUTE_MS;

interface Load {
  readonly op?: ReqOp;
  readonly flags?: number;
  readonly sectors?: number;
  /** The number of requests that the client sends at once. */
  readonly depth?: number;
}

/** A mirror on the disks `a` and `b`, which work off their bios one by one. */
class Fixture {
  readonly clock = new ManualClock();
  readonly events: MirrorEvent[] = [];
  readonly mirror;
  readonly speeds: { a: Speed; b: Speed };
  /** If true, the disks work on all bios at once, as across a long network link. */
  isParallel = false;
  private readonly loop = createManualLoop();
  private readonly issuer = new IoOrigin();

  constructor(a: Speed, b: Speed) {
    this.speeds = { a, b };
    this.mirror = createMirror([this.createDisk('a'), this.createDisk('b')], {
      clock: this.clock,
      onEvent: (event) => this.events.push(event),
      readPolicy: { kind: 'least-pending' },
      legTimeoutMs: () => 0,
    });
    this.mirror.start();
    runUntilIdle(this.loop);
  }

  get kinds(): readonly string[] {
    return this.events.map(({ kind }) => kind);
  }

  get legB() {
    return at(getMirrorStatus(this.mirror).legs, 1);
  }

  run(durationMs: number, load: Load = {}): void {
    const { op = REQ_OP.WRITE, flags = REQ_FLAG.NONE, sectors = 8, depth = 1 } = load;
    const { clock, mirror, issuer } = this;
    const bytes = new Uint8Array(op === REQ_OP.FLUSH ? 0 : sectors * 512);
    for (const endMs = clock.nowMs() + durationMs; clock.nowMs() < endMs;) {
      const results = Array.from({ length: depth }, (_, i) =>
        submitToMirror(mirror, op, { bytes, flags, issuer, sector: i * sectors }),
      );
      do {
        clock.advance(STEP_MS);
        runUntilIdle(this.loop);
      } while (results.some(({ errno }) => errno === -1) && clock.nowMs() < endMs);
    }
  }

  private createDisk(name: 'a' | 'b'): MemoryDevice {
    const { clock, loop } = this;
    const disk = new MemoryDevice({ loop, sectors: 4096, name });
    const submit = disk.submit.bind(disk);
    let freeAtMs = 0;
    disk.submit = (bio) => {
      freeAtMs = Math.max(clock.nowMs(), this.isParallel ? 0 : freeAtMs) + this.speeds[name](bio);
      clock.after(freeAtMs - clock.nowMs(), () => {
        submit(bio);
        runUntilIdle(loop);
      });
    };
    return disk;
  }
}

/** Returns a mirror whose leg b has been reported as slow. */
function createWarnedFixture(): Fixture {
  const fixture = new Fixture(SSD, SSD);
  fixture.run(20_000);
  fixture.speeds.b = FAILING;
  fixture.run(3 * MINUTE_MS);
  expect(fixture.kinds).toEqual(['leg-slow']);
  return fixture;
}

describe('a leg that has slowed down', () => {
  it.each<[string, Load]>([
    ['read', { op: REQ_OP.READ }],
    ['write', { depth: 4 }],
    ['fua-write', { flags: REQ_FLAG.FUA }],
    ['flush', { op: REQ_OP.FLUSH }],
  ])('is reported after minutes of a slow %s, and recovers', (operation, load) => {
    const fixture = new Fixture(SSD, HARD_DISK);
    fixture.run(20_000, load);
    fixture.speeds.b = () => 400;
    fixture.run(2 * MINUTE_MS, load);
    expect([fixture.events, fixture.legB.reason]).toEqual([[], null]);
    fixture.run(MINUTE_MS, load);
    expect(fixture.events).toMatchObject([{ kind: 'leg-slow', leg: 'b', operation }]);
    expect(fixture.legB.reason).toMatchObject({
      code: 'slow',
      fasterLeg: 'a',
      readsAvoided: operation === 'read',
    });
    fixture.speeds.b = HARD_DISK;
    fixture.run(50_000, load);
    expect(fixture.kinds).toEqual(['leg-slow', 'leg-latency-recovered']);
    expect(fixture.legB.reason).toBeNull();
  });

  it('is reported if it completes nothing at all', () => {
    const fixture = new Fixture(SSD, STALLED);
    fixture.run(3 * MINUTE_MS);
    expect(fixture.kinds).toEqual(['leg-slow']);
  });

  it('stays reported for as long as it is slow', () => {
    const fixture = createWarnedFixture();
    fixture.run(60 * MINUTE_MS);
    expect(fixture.kinds).toEqual(['leg-slow']);
    expect(fixture.legB.reason).toMatchObject({ code: 'slow' });
  });

  it('is no longer reported once the mirror is idle, and is reported again under load', () => {
    const fixture = createWarnedFixture();
    fixture.clock.advance(45_000);
    expect(fixture.legB).toMatchObject({ reason: null, slow: false });
    expect(fixture.clock.armedCount).toBe(0);
    fixture.run(3 * MINUTE_MS);
    expect(fixture.kinds).toEqual(['leg-slow', 'leg-latency-recovered', 'leg-slow']);
  });

  it('is no longer reported on an idle mirror whose remote legs get heartbeats', () => {
    const fixture = createWarnedFixture();
    for (const { device } of fixture.mirror.legs) Object.assign(device ?? {}, { remote: {} });
    fixture.speeds.b = SSD;
    fixture.mirror.heartbeat.arm();
    fixture.run(10_000, { op: REQ_OP.READ });
    fixture.speeds.b = FAILING;
    fixture.run(10_000);
    fixture.clock.advance(5 * MINUTE_MS);
    expect(fixture.kinds).toEqual(['leg-slow', 'leg-latency-recovered']);
  });

  it('is not reported as recovered when it becomes unreachable', () => {
    const { mirror, clock, events, speeds } = createWarnedFixture();
    speeds.b = STALLED;
    clock.advance(1000);
    mirror.heartbeat.markUnreachable(at(mirror.legs, 1), { code: 'unreachable' });
    clock.advance(MINUTE_MS);
    expect(events.map(({ kind }) => kind)).not.toContain('leg-latency-recovered');
  });
});

describe('no warning is raised', () => {
  const SLOW_STICK: Speed = ({ sectors }) => 2 + sectors / 4;

  it.each<[string, [Speed, Speed, Load], [Speed, Speed, Load]]>([
    ['for a leg that has always been slow', [SSD, FAILING, {}], [SSD, FAILING, {}]],
    ['when a hard disk starts to seek', [SSD, SSD, {}], [SSD, HARD_DISK, { depth: 32 }]],
    ['when the queue grows', [SSD, () => 30, {}], [SSD, () => 30, { depth: 32 }]],
    ['when the requests grow', [SSD, SLOW_STICK, {}], [SSD, SLOW_STICK, { sectors: 1024 }]],
    ['when equal disks slow down alike', [SSD, SSD, {}], [() => 100, FAILING, {}]],
    ['when the host delays unequal disks', [SSD, HARD_DISK, {}], [() => 300, () => 312, {}]],
    ['when unequal disks slow down alike', [() => 3, () => 30, {}], [() => 30, () => 300, {}]],
  ])('%s', (_, ...phases) => {
    const fixture = new Fixture(SSD, SSD);
    for (const [i, [a, b, load]] of phases.entries()) {
      Object.assign(fixture.speeds, { a, b });
      fixture.run((i === 0 ? 1 : 4) * MINUTE_MS, load);
    }
    expect(fixture.events).toEqual([]);
  });

  it('when the queue to a distant leg shrinks', () => {
    const fixture = new Fixture(SSD, () => 80);
    fixture.isParallel = true;
    fixture.run(MINUTE_MS, { depth: 32 });
    fixture.run(4 * MINUTE_MS);
    expect(fixture.events).toEqual([]);
  });

  it('for a leg that is slow for ten seconds, twice a minute', () => {
    const fixture = new Fixture(SSD, SSD);
    for (let round = 0; round < 40; round += 1) {
      fixture.speeds.b = SSD;
      fixture.run(20_000);
      fixture.speeds.b = FAILING;
      fixture.run(10_000);
    }
    expect(fixture.events).toEqual([]);
  });
});
