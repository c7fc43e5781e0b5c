// When clients stop writing without a FLUSH, the bitmap cleaner flushes the legs, so that the mirror
// soon notices a leg that has lost its cache.
import { REQ_OP } from '../../../core/block/op.ts';
import { MirrorFixture } from './mirror-fixture.ts';

const FAILING_FLUSH = { op: REQ_OP.FLUSH, area: 'anywhere' } as const;

function createWrittenMirror(): MirrorFixture {
  const fixture = new MirrorFixture(8);
  fixture.advanceTime(10_000);
  fixture.write(0);
  fixture.submitted = [];
  return fixture;
}

function countFlushes({ submitted }: MirrorFixture): number {
  return submitted.filter(({ leg, op }) => leg === 0 && op === REQ_OP.FLUSH).length;
}

describe('an idle mirror with unflushed writes', () => {
  it('ejects a leg that fails the flush, and marks the written region out of sync', () => {
    const fixture = createWrittenMirror();
    for (const leg of fixture.legs.slice(1)) leg.failureRule = FAILING_FLUSH;
    fixture.advanceTime(10_000);
    expect(fixture.states()).toBe('in-sync failed');
    expect(fixture.mirror.legs[1]?.outOfSync.count).toBe(1);
    expect(fixture.mirror.regionStates.hasLostWrites()).toBe(false);
  });

  it('backs off if no leg can flush', () => {
    const fixture = createWrittenMirror();
    for (const leg of fixture.legs) leg.failureRule = FAILING_FLUSH;
    fixture.advanceTime(300_000);
    expect(countFlushes(fixture)).toBeGreaterThan(0);
    expect(countFlushes(fixture)).toBeLessThan(15);
  });

  it('does not flush while suspended, and flushes once after a resume', () => {
    const fixture = createWrittenMirror();
    fixture.mirror.lifecycle.quiesce(() => undefined);
    fixture.advanceTime(60_000);
    expect(countFlushes(fixture)).toBe(0);
    fixture.mirror.lifecycle.resume();
    fixture.advanceTime(60_000);
    expect(countFlushes(fixture)).toBe(1);
    expect(fixture.mirror.dirtyLog.isArmed).toBe(false);
  });
});
