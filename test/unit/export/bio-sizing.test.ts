import { ZeroingPace } from '../../../core/export/bio-sizing.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';

const MIB = 2048;

/** One after the other; returns their lengths in MiB. */
function zero(pace: ZeroingPace, clock: ManualClock, msPerMiB: number): readonly number[] {
  return Array.from({ length: 6 }, () => {
    const sectors = pace.pieceSectors;
    const began = pace.began(sectors);
    clock.advance((sectors / MIB) * msPerMiB);
    pace.ended(sectors, began);
    return sectors / MIB;
  });
}

describe('pieces of a long zeroing', () => {
  it('are what the device does in a second, and never long: it may only have taken note', () => {
    const clock = new ManualClock();
    const pace = new ZeroingPace(clock);
    expect(zero(pace, clock, 0)).toEqual([32, 32, 32, 32, 32, 32]);
    expect(zero(pace, clock, 100)).toEqual([32, 16, 8, 8, 8, 8]);
    expect(zero(pace, clock, 1000)).toEqual([8, 4, 4, 4, 4, 4]);
    expect(zero(pace, clock, 0)).toEqual([4, 8, 16, 32, 32, 32]);
  });

  it('are short where many are under way, so that all together are in time', () => {
    const clock = new ManualClock();
    const pace = new ZeroingPace(clock);
    const taken = Array.from({ length: 128 }, () => {
      const sectors = pace.pieceSectors;
      pace.began(sectors);
      return sectors / MIB;
    });
    expect(taken).toEqual([32, ...new Array<number>(127).fill(1)]);
  });
});
