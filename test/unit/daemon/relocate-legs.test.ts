// Tests locateLegs, which works out which leg of a mirror is at each path after files or disks may
// have been renamed. A key identifies a file or disk, for example by serial number. locateLegs
// compares the keys that the daemon recorded for the legs with the keys found at the paths now. An
// empty key means that the identity is unknown, and null means that nothing is at the path.
import { locateLegs } from '../../../daemon/legs/relocate.ts';

/** Yields every sequence of `length` items from `alphabet`. */
function* sequences<T>(alphabet: readonly T[], length: number): Generator<readonly T[]> {
  if (length === 0) yield [];
  else
    for (const rest of sequences(alphabet, length - 1))
      for (const item of alphabet) yield [...rest, item];
}

describe('locateLegs', () => {
  /**
   * Returns every assignment of distinct disks to `legs` paths, as one disk number per path. Disks
   * 0 to `legs - 1` are the mirror's own, disk `legs` is foreign, and -1 means no disk. `legs` must
   * be at most 3.
   */
  const listArrangements = (legs: number): readonly (readonly number[])[] =>
    [...sequences([-1, 0, 1, 2, 3].slice(0, legs + 2), legs)].filter((disks) =>
      disks.every((disk, i) => disk === -1 || disks.indexOf(disk) === i),
    );

  it('never mistakes a disk for another leg if both the record and the disk have a key', () => {
    let moves = 0;
    // For each leg, vary whether the record has a key and whether the disk has one now.
    for (const hasRecordedKey of sequences([true, false], 3)) {
      for (const hasDiskKey of sequences([true, false], 3)) {
        for (const disks of listArrangements(3)) {
          const recorded = hasRecordedKey.map((isKnown, leg) => (isKnown ? `key ${leg}` : ''));
          const found = disks.map((disk) =>
            disk === -1 ? null : hasDiskKey[disk] === false ? '' : `key ${disk}`,
          );
          const located = locateLegs(recorded, found);
          expect(located.map(({ leg }) => leg).toSorted()).toEqual([0, 1, 2]);
          for (const [position, { leg, isPresent }] of located.entries()) {
            const disk = disks[position] ?? -1;
            const isIdentified =
              disk !== -1 && hasRecordedKey[disk] === true && hasDiskKey[disk] === true;
            if (isIdentified) {
              expect(leg).toEqual(disk);
              expect(isPresent).toBe(true);
            }
            if (disk === -1) expect(isPresent).toBe(false);
            if (isPresent && leg !== disk) {
              expect(leg).toBe(position);
              expect([recorded[leg], found[position]]).toContain('');
            }
            if (isPresent && leg !== position) moves += 1;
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
    expect(located.map(({ leg, isPresent }) => (isPresent ? leg : null))).toEqual(expected);
  });
});
