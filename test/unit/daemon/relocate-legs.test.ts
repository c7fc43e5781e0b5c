// Which leg of a record is at a place now: names of files and disks may have changed.
import { locateLegs } from '../../../daemon/legs/relocate.ts';

function* words<T>(letters: readonly T[], length: number): Generator<readonly T[]> {
  if (length === 0) yield [];
  else
    for (const rest of words(letters, length - 1)) for (const one of letters) yield [...rest, one];
}

describe('locateLegs', () => {
  /** A disk at each place, none of them twice; -1: none, the highest: a stranger. */
  const arrangements = (legs: number): readonly (readonly number[])[] =>
    [...words([-1, 0, 1, 2, 3].slice(0, legs + 2), legs)].filter((disks) =>
      disks.every((disk, i) => disk === -1 || disks.indexOf(disk) === i),
    );

  it('never takes a disk for a leg that it is not, where both have a key', () => {
    let moves = 0;
    // Of each leg: whether the record has its key, and whether the disk has one now.
    for (const known of words([true, false], 3)) {
      for (const told of words([true, false], 3)) {
        for (const disks of arrangements(3)) {
          const recorded = known.map((isKnown, leg) => (isKnown ? `key ${leg}` : ''));
          const found = disks.map((disk) =>
            disk === -1 ? null : told[disk] === false ? '' : `key ${disk}`,
          );
          const located = locateLegs(recorded, found);
          expect(located.map(({ leg }) => leg).toSorted()).toEqual([0, 1, 2]);
          for (const [place, { leg, isThere }] of located.entries()) {
            const disk = disks[place] ?? -1;
            const isTold = disk !== -1 && known[disk] === true && told[disk] === true;
            if (isTold) expect([leg, isThere]).toEqual([disk, true]);
            if (disk === -1) expect(isThere).toBe(false);
            if (isThere && leg !== disk) {
              expect(leg).toBe(place);
              expect([recorded[leg], found[place]]).toContain('');
            }
            if (isThere && leg !== place) moves += 1;
          }
        }
      }
    }
    expect(moves).toBeGreaterThan(1000);
  });

  it.each([
    ['two disks with one serial number', ['x', 'x'], ['x', 'x'], [0, 1]],
    ['which of two such disks has moved', ['x', 'x', 'y'], ['z', 'y', 'x'], [null, 2, null]],
    ['a disk that is seen twice', ['x', 'y'], ['x', 'x'], [0, null]],
  ])('does not guess: %s', (_, recorded, found, expected) => {
    const located = locateLegs(recorded, found);
    expect(located.map(({ leg, isThere }) => (isThere ? leg : null))).toEqual(expected);
  });
});
