/**
 * A start of a mirror whose legs carry nothing: files and disks are known by path and key, and names may have changed
 * since, of disks at a boot, of files by hand.
 */
import { assert } from '../../core/base/assert.ts';
import type { Log } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import type { TableSpec } from '../../core/dm/parse.ts';
import type { LegRecord, SuperblockUpdate } from '../../core/mirror/superblock/update.ts';
import type { DeviceRecord } from '../state/device-record.ts';
import type { OpenLegs } from './open-legs.ts';
import { isUnconfirmedKey, type LegKey } from '../state/leg-keys.ts';

/** Which leg of a record is at a place now. */
interface LegLocation {
  /** Its number in the record. */
  readonly leg: number;
  /** False: nothing is there, or something else. */
  readonly isPresent: boolean;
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
): readonly LegLocation[] {
  assert(
    recorded.length === found.length,
    'the number of located legs differs from the device record',
  );
  const matchedByKey = found.map((key, position) => {
    if (key === null || key === '') return NO_MATCH;
    if (key === recorded[position]) return position;
    return isUnique(recorded, key) && isUnique(found, key) ? recorded.indexOf(key) : NO_MATCH;
  });
  const legAtPosition = matchedByKey.map((leg, position) => {
    const [known, key] = [recorded[position], found[position]];
    const isAmbiguous =
      key !== null && (key === '' || known === '') && !matchedByKey.includes(position);
    return leg === NO_MATCH && isAmbiguous ? position : leg;
  });
  const displaced = legAtPosition.flatMap((leg, position) =>
    leg !== NO_MATCH && !legAtPosition.includes(position) ? [position] : [],
  );
  return legAtPosition.map((leg, position) => {
    if (leg !== NO_MATCH) return { leg, isPresent: true };
    const missingLeg = legAtPosition.includes(position) ? displaced.shift() : position;
    assert(missingLeg !== undefined, 'more locations than legs');
    return { leg: missingLeg, isPresent: false };
  });
}

const NO_MATCH = -1;

function isUnique(keys: readonly (string | null)[], key: string): boolean {
  return keys.indexOf(key) === keys.lastIndexOf(key);
}

/**
 * The mirror with each leg where it is now; those that are open are there. What is at a leg's path and is no leg is let
 * go, and stays out until an operator takes it in: it may be the good leg of another set.
 * @throws ControlError no-leg: names have changed, and no leg in sync is there
 */
export async function relocateLegs(
  { name, keys }: DeviceRecord,
  mirror: SuperblockUpdate,
  spec: TableSpec,
  legs: OpenLegs,
  log: Log,
): Promise<SuperblockUpdate> {
  const paths = mirror.legs.map(({ path }) => path);
  const references = spec.lines.flatMap((line) => line.spec.devices);
  await legs.dropUndersized(references.filter(({ path }) => paths.includes(path)));
  const located = locateLegs(
    mirror.legs.map((leg) => keyWithOffset(leg, keys[leg.path])),
    mirror.legs.map((leg) =>
      legs.isOpen(leg.path) ? keyWithOffset(leg, legs.keys.get(leg.path)) : null,
    ),
  );
  const found: LegRecord[] = [];
  let isChanged = false;
  for (const [position, { leg, isPresent }] of located.entries()) {
    const [path, recordedLeg] = [paths[position], mirror.legs[leg]];
    assert(path !== undefined && recordedLeg !== undefined, 'the leg is not in the device record');
    const isForeign = !isPresent && !legs.missing.has(path);
    if (isForeign) {
      await legs.closeOne(path);
      legs.missing.set(
        path,
        `${path} ${isUnconfirmedKey(keys[path]) ? TAKEN_REASON : REPLACED_REASON}`,
      );
    }
    const hasMoved = isPresent && path !== recordedLeg.path;
    isChanged ||= isForeign || hasMoved;
    if (!isPresent) legs.keys.set(path, keys[recordedLeg.path] ?? '');
    else if (hasMoved)
      log.warn(
        { device: name, leg: path, was: recordedLeg.path },
        'the path of the leg has changed',
      );
    found.push({ ...recordedLeg, path, failedByHand: recordedLeg.failedByHand || isForeign });
  }
  if (isChanged) checkInSyncLegPresent(name, found, legs);
  return { ...mirror, legs: found };
}

const TAKEN_REASON = 'has become a leg of another mirror';
const REPLACED_REASON = 'is not the file or disk that was previously at this path';

/** The table has where on its disk a leg begins: one that begins elsewhere is no leg of that place. */
function keyWithOffset({ startSector }: LegRecord, key: LegKey = ''): string {
  // Every real key begins with a number here, so no file matches an unconfirmed leg.
  if (isUnconfirmedKey(key)) return '-';
  return key === '' ? '' : `${startSector} ${key}`;
}

/** Where all names are as they were, the set file has the words. */
function checkInSyncLegPresent(name: string, found: readonly LegRecord[], legs: OpenLegs): void {
  if (found.some(({ path, state }) => state === 'in-sync' && legs.isOpen(path))) return;
  const descriptions = found.map(
    ({ path, state }) => legs.missing.get(path) ?? `${path} was ${state}`,
  );
  throw new ControlError(
    'no-leg',
    `no in-sync leg is available: ${descriptions.join(', ')}. To start from the remaining legs anyway, run ` +
      `dmio remove ${name} and then dmio create --force with the most recent leg first`,
    {
      code: 'only-stale-legs',
      legs: found.map(({ path }) => path).filter((path) => legs.isOpen(path)),
    },
  );
}
