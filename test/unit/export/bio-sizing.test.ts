import { ZeroingThrottle } from '../../../core/export/bio-sizing.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';

const MIB_SECTORS = 2048;

/** One after the other; returns their lengths in MiB. */
function runZeroing(
  rate: ZeroingThrottle,
  clock: ManualClock,
  msPerMiB: number,
): readonly number[] {
  return Array.from({ length: 6 }, () => {
    const sectors = rate.nextBioSectors;
    const startMs = rate.onSubmit(sectors);
    clock.advance((sectors / MIB_SECTORS) * msPerMiB);
    rate.onComplete(sectors, startMs);
    return sectors / MIB_SECTORS;
  });
}

describe('pieces of a long zeroing', () => {
  it('are what the device does in a second, and never long: it may only have taken note', () => {
    const clock = new ManualClock();
    const rate = new ZeroingThrottle(clock);
    expect(runZeroing(rate, clock, 0)).toEqual([32, 32, 32, 32, 32, 32]);
    expect(runZeroing(rate, clock, 100)).toEqual([32, 16, 8, 8, 8, 8]);
    expect(runZeroing(rate, clock, 1000)).toEqual([8, 4, 4, 4, 4, 4]);
    expect(runZeroing(rate, clock, 0)).toEqual([4, 8, 16, 32, 32, 32]);
  });

  it('are short where many are under way, so that all together are in time', () => {
    const clock = new ManualClock();
    const rate = new ZeroingThrottle(clock);
    const sizes = Array.from({ length: 128 }, () => {
      const sectors = rate.nextBioSectors;
      rate.onSubmit(sectors);
      return sectors / MIB_SECTORS;
    });
    expect(sizes).toEqual([32, ...new Array<number>(127).fill(1)]);
  });
});
