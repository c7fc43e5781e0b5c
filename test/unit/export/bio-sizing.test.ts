/*
 * Tests ZeroingThrottle, which chooses the size of the bios into which a long zeroing request is
 * split, so that each bio completes well within the leg timeout.
 */

import { ZeroingThrottle } from '../../../core/export/bio-sizing.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';

const MIB_SECTORS = 2048;

/**
 * Simulates six bios in sequence, with the sizes that `throttle` chooses, on a device that needs
 * `msPerMiB`. Advances `clock` accordingly, and returns the sizes in MiB.
 */
function runZeroing(
  throttle: ZeroingThrottle,
  clock: ManualClock,
  msPerMiB: number,
): readonly number[] {
  return Array.from({ length: 6 }, () => {
    const sectors = throttle.nextBioSectors;
    const startMs = throttle.onSubmit(sectors);
    clock.advance((sectors / MIB_SECTORS) * msPerMiB);
    throttle.onComplete(sectors, startMs);
    return sectors / MIB_SECTORS;
  });
}

describe('the bios of a long zeroing request', () => {
  it('shrink to about a second of work on a slow device, but stay between 4 and 32 MiB', () => {
    const clock = new ManualClock();
    const throttle = new ZeroingThrottle(clock);
    expect(runZeroing(throttle, clock, 0)).toEqual([32, 32, 32, 32, 32, 32]);
    expect(runZeroing(throttle, clock, 100)).toEqual([32, 16, 8, 8, 8, 8]);
    expect(runZeroing(throttle, clock, 1000)).toEqual([8, 4, 4, 4, 4, 4]);
    expect(runZeroing(throttle, clock, 0)).toEqual([4, 8, 16, 32, 32, 32]);
  });

  it('are small while many are in flight, so that all of them complete in time', () => {
    const clock = new ManualClock();
    const throttle = new ZeroingThrottle(clock);
    const sizes = Array.from({ length: 128 }, () => {
      const sectors = throttle.nextBioSectors;
      throttle.onSubmit(sectors);
      return sectors / MIB_SECTORS;
    });
    expect(sizes).toEqual([32, ...new Array<number>(127).fill(1)]);
  });
});
