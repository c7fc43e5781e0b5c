/**
 * A start of a mirror whose legs carry nothing: files and disks are known by path and key, and names may have changed
 * since, of disks at a boot, of files by hand.
 */
import { assert } from '../../core/base/assert.ts';
import type { Log } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import type { TableSpec } from '../../core/dm/parse.ts';
import type { LegRecord, MirrorRecord } from '../../core/mirror/superblock/update.ts';
import type { DeviceRecord } from '../state/device-record.ts';
import type { OpenLegs } from './open-legs.ts';
import { isUnnamed, type LegKey } from '../state/leg-keys.ts';

/** Which leg of a record is at a place now. */
interface Located {
  /** Its number in the record. */
  readonly leg: number;
  /** False: nothing is there, or something else. */
  readonly isThere: boolean;
}

/**
 * Names change places: of disks at a boot, of files by hand. `recorded[i]` is what told leg i from other
 * files and disks, `found[i]` what tells the one at its place now: '' where nothing does, null where
 * nothing is there.
 *
 * | at a place is                                              | so it is                       |
 * |------------------------------------------------------------|--------------------------------|
 * | what the record knows there                                | the leg of this place          |
 * | what it knows of one leg elsewhere, and nowhere else       | that leg: it has moved         |
 * | what cannot be told from the leg of this place, since one  | the leg of this place, unless  |
 * |   of the two has no key                                    | that was found elsewhere       |
 * | anything else                                              | no leg                         |
 *
 * Legs that are nowhere get the places that are left, their own if they can.
 */
export function locateLegs(
  recorded: readonly string[],
  found: readonly (string | null)[],
): readonly Located[] {
  assert(
    recorded.length === found.length,
    'the number of located legs differs from the device record',
  );
  const told = found.map((key, place) => {
    if (key === null || key === '') return NOBODY;
    if (key === recorded[place]) return place;
    return isOnce(recorded, key) && isOnce(found, key) ? recorded.indexOf(key) : NOBODY;
  });
  const there = told.map((leg, place) => {
    const [known, key] = [recorded[place], found[place]];
    const isUntold = key !== null && (key === '' || known === '') && !told.includes(place);
    return leg === NOBODY && isUntold ? place : leg;
  });
  const homeless = there.flatMap((leg, place) =>
    leg !== NOBODY && !there.includes(place) ? [place] : [],
  );
  return there.map((leg, place) => {
    if (leg !== NOBODY) return { leg, isThere: true };
    const away = there.includes(place) ? homeless.shift() : place;
    assert(away !== undefined, 'more locations than legs');
    return { leg: away, isThere: false };
  });
}

const NOBODY = -1;

function isOnce(keys: readonly (string | null)[], key: string): boolean {
  return keys.indexOf(key) === keys.lastIndexOf(key);
}

/**
 * The mirror with each leg where it is now; those that are open are there. What is at a leg's path and is no leg is let
 * go, and stays out until an operator takes it in: it may be the good leg of another set.
 * @throws ControlError no-leg: names have changed, and no leg in sync is there
 */
export async function findLegs(
  { name, keys }: DeviceRecord,
  mirror: MirrorRecord,
  spec: TableSpec,
  legs: OpenLegs,
  log: Log,
): Promise<MirrorRecord> {
  const paths = mirror.legs.map(({ path }) => path);
  const references = spec.lines.flatMap((line) => line.spec.devices);
  await legs.dropShort(references.filter(({ path }) => paths.includes(path)));
  const located = locateLegs(
    mirror.legs.map((leg) => keyAt(leg, keys[leg.path])),
    mirror.legs.map((leg) => (legs.isOpen(leg.path) ? keyAt(leg, legs.keys.get(leg.path)) : null)),
  );
  const found: LegRecord[] = [];
  let isChanged = false;
  for (const [place, { leg, isThere }] of located.entries()) {
    const [path, was] = [paths[place], mirror.legs[leg]];
    assert(path !== undefined && was !== undefined, 'the leg is not in the device record');
    const isStranger = !isThere && !legs.missing.has(path);
    if (isStranger) {
      await legs.closeOne(path);
      legs.missing.set(path, `${path} ${isUnnamed(keys[path]) ? TAKEN : OTHER}`);
    }
    const hasMoved = isThere && path !== was.path;
    isChanged ||= isStranger || hasMoved;
    if (!isThere) legs.keys.set(path, keys[was.path] ?? '');
    else if (hasMoved)
      log.warn({ device: name, leg: path, was: was.path }, 'the path of the leg has changed');
    found.push({ ...was, path, failedByHand: was.failedByHand || isStranger });
  }
  if (isChanged) refuseWithoutGood(name, found, legs);
  return { ...mirror, legs: found };
}

const TAKEN = 'has become a leg of another mirror';
const OTHER = 'is not the file or disk that was previously at this path';

/** The table has where on its disk a leg begins: one that begins elsewhere is no leg of that place. */
function keyAt({ startSector }: LegRecord, key: LegKey = ''): string {
  // Every real key begins with a number here, so no file matches an unconfirmed leg.
  if (isUnnamed(key)) return '-';
  return key === '' ? '' : `${startSector} ${key}`;
}

/** Where all names are as they were, the set file has the words. */
function refuseWithoutGood(name: string, found: readonly LegRecord[], legs: OpenLegs): void {
  if (found.some(({ path, state }) => state === 'in-sync' && legs.isOpen(path))) return;
  const each = found.map(({ path, state }) => legs.missing.get(path) ?? `${path} was ${state}`);
  throw new ControlError(
    'no-leg',
    `no in-sync leg is available: ${each.join(', ')}. To start from the remaining legs anyway, run ` +
      `dmio remove ${name} and then dmio create --force with the most recent leg first`,
    {
      code: 'only-stale-legs',
      legs: found.map(({ path }) => path).filter((path) => legs.isOpen(path)),
    },
  );
}
