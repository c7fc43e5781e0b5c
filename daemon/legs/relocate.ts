/**
 * Finds the legs of a mirror without superblocks after their paths have changed.
 *
 * Such a leg is known only by the path and the key (identity.ts) in the device record. Paths can change
 * between starts: sdb and sdc may swap at boot, or a user may rename files. Trusting the paths alone
 * could then treat a stale leg as in sync.
 */
import { sectorsToBytes } from '../../core/base/units.ts';
import { assert } from '../../core/base/assert.ts';
import type { Log } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { LegRecord, SuperblockUpdate } from '../../core/mirror/superblock/update.ts';
import type { DeviceRecord } from '../state/device-record.ts';
import type { OpenLegs } from './open-legs.ts';
import { isUnconfirmedKey, type LegKey } from '../state/leg-keys.ts';

/** Identifies the recorded leg that is assigned to one of the mirror's paths. */
interface LegLocation {
  /** The index of the leg in the device record. */
  readonly leg: number;
  /** False if nothing is at the path, or if the file or disk there is not this leg. */
  readonly isPresent: boolean;
}

/**
 * Returns the leg that is assigned to each of the mirror's paths.
 *
 * `recorded[i]` is the stored key of leg i, and `found[i]` is the key of whatever is now at the
 * path of leg i. The empty string means that no key is available, and null means that nothing is at
 * the path. The first matching rule applies to path i:
 *
 * 1. If the found key equals `recorded[i]`, the path holds leg i.
 * 2. If the found key belongs to exactly one other leg and was found only once, that leg has moved
 *    here.
 * 3. If the found key or `recorded[i]` is empty, the path is assumed to hold leg i, unless leg i
 *    was found elsewhere.
 * 4. Otherwise, the path holds no leg of this mirror.
 *
 * A leg that was not found keeps its own path if that path is free, and otherwise gets one of the
 * remaining paths. For example, recorded keys [A, B] and found keys [B, null] assign leg 1 to path
 * 0, and the absent leg 0 to path 1.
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
 * Returns the leg states in `mirror` with each leg at its current path, and logs a warning for each
 * leg that has moved. Afterward, exactly the legs that were found and are large enough remain open
 * in `legs`. The others are in `legs.missing`, and keep their recorded keys.
 *
 * A foreign file or disk at a leg's path is closed, and the leg is marked as manually failed. This
 * prevents an automatic re-add from overwriting what may be the good leg of another mirror.
 * @throws ControlError with code `no-leg` if a leg has moved or been replaced and no in-sync leg is
 *   present
 */
export async function relocateLegs(
  { name, keys, spec }: DeviceRecord,
  mirror: SuperblockUpdate,
  legs: OpenLegs,
  log: Log,
): Promise<SuperblockUpdate> {
  const paths = mirror.legs.map(({ path }) => path);
  for (const path of paths) {
    const hasBytes = sectorsToBytes(legs.devices.get(path)?.sectors ?? 0);
    const needsBytes = sectorsToBytes(spec.sectors);
    const reason = `${path} is too small: it has ${hasBytes} bytes, but needs ${needsBytes}`;
    if (legs.devices.has(path) && hasBytes < needsBytes) await legs.markMissing(path, reason);
  }
  const located = locateLegs(
    mirror.legs.map((leg) => toComparableKey(keys[leg.path])),
    mirror.legs.map((leg) =>
      legs.isOpen(leg.path) ? toComparableKey(legs.keys.get(leg.path)) : null,
    ),
  );
  const found: LegRecord[] = [];
  let isChanged = false;
  for (const [position, { leg, isPresent }] of located.entries()) {
    const [path, recordedLeg] = [paths[position], mirror.legs[leg]];
    assert(path !== undefined && recordedLeg !== undefined, 'the leg is not in the device record');
    const isForeign = !isPresent && !legs.missing.has(path);
    if (isForeign) {
      await legs.markMissing(
        path,
        `${path} ${isUnconfirmedKey(keys[path]) ? OTHER_MIRROR_REASON : REPLACED_REASON}`,
      );
    }
    const hasMoved = isPresent && path !== recordedLeg.path;
    isChanged ||= isForeign || hasMoved;
    if (!isPresent) legs.setKey(path, keys[recordedLeg.path] ?? '');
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

const OTHER_MIRROR_REASON = 'has become a leg of another mirror';
const REPLACED_REASON = 'is not the file or disk that was previously at this path';

/** Returns "-" for a leg that must not be used until an operator re-adds it, so that no key matches. */
function toComparableKey(key: LegKey = ''): string {
  return isUnconfirmedKey(key) ? '-' : key;
}

/**
 * Throws if no in-sync leg is open. This check is needed only after a leg has moved or been
 * replaced. In other cases, the later step that starts the mirror from its stored leg states
 * reports the problem.
 */
function checkInSyncLegPresent(name: string, found: readonly LegRecord[], legs: OpenLegs): void {
  if (found.some(({ path, state }) => state === 'in-sync' && legs.isOpen(path))) return;
  const descriptions = found.map(
    ({ path, state }) => legs.missing.get(path) ?? `${path} was ${state}`,
  );
  throw new ControlError(
    'no-leg',
    `no in-sync leg is available: ${descriptions.join(', ')}. To start from the remaining legs anyway, run ` +
      `dmio remove ${shellQuote(name)} and then dmio create --force --from with the most up-to-date leg`,
    {
      code: 'only-stale-legs',
      legs: found.map(({ path }) => path).filter((path) => legs.isOpen(path)),
    },
  );
}
