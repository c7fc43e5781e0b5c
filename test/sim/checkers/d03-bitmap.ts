/*
 * Simulator checker for invariant D3: wherever the trusted legs may differ, the write-intent bitmap
 * on each of those legs marks the region as dirty. A trusted leg is one that a restart could treat
 * as in-sync.
 *
 * The check runs before each daemon start, after each client write, and whenever no I/O is in
 * flight.
 */

import { locateBitmap, STATES_PER_SECTOR } from '../../../core/mirror/format/layout.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import { at } from '../util/at.ts';
import type { SectorValue } from '../model/content.ts';
import type { Simulation } from '../harness/simulation.ts';
import {
  getTrustedLegs,
  fail,
  hasNoWriteInFlight,
  isMasked,
  readVisible,
  type Checker,
  isListedAsBad,
} from './checker.ts';

export const bitmapCoverageChecker: Checker = {
  name: 'D3',
  description: 'wherever trusted legs may differ, the bitmap of each marks the region as dirty',
  onStartup(sim) {
    if (!sim.isModelDisabled) check(sim, 0, sim.options.sectors, false);
  },
  onOpDone(sim, op) {
    if (op.isWrite) check(sim, op.sector, op.sector + op.sectors, true);
  },
  onIdle(sim) {
    check(sim, 0, sim.options.sectors, true);
  },
};

/**
 * Checks the sectors in [start, end), except those with a write in flight. Every trusted leg needs
 * the dirty bit, because the mirror may restart from any one of them. The other legs would then be
 * resynced only in the regions that this one leg marks as dirty. A leg that lists the sector as unzeroed
 * needs no bit, because its map would hide the sector on all legs.
 *
 * With `afterPowerCut`, the check also covers every value that a power cut could leave in the data
 * and in the bitmap. Otherwise the check covers only the values that reads would return now.
 */
function check(sim: Simulation, start: number, end: number, afterPowerCut: boolean): void {
  const legs = getTrustedLegs(sim);
  if (legs.length < 2) return;
  const { regionSectors } = sim.options;
  for (let sector = start; sector < end; sector += 1) {
    if (!hasNoWriteInFlight(sim, sector) || legsAgree(sim, legs, sector, afterPowerCut)) continue;
    if (isListedAsBad(sim, sector)) continue;
    const region = Math.floor(sector / regionSectors);
    for (const leg of legs) {
      if (isMarkedDirty(sim, leg, region, afterPowerCut) || isMasked(sim, leg, sector)) continue;
      const values = listPossibleValues(sim, legs, sector, afterPowerCut).join(' or ');
      fail(
        bitmapCoverageChecker,
        `legs ${legs.join()} hold ${values} in sector ${sector}, but the bitmap of leg ${leg} is clean`,
      );
    }
  }
}

/**
 * Returns true if all legs show the same value in the sector and, with `afterPowerCut`, a power cut
 * could not change that value on any of them.
 */
function legsAgree(
  sim: Simulation,
  legs: readonly number[],
  sector: number,
  afterPowerCut: boolean,
): boolean {
  const visible = readVisible(sim, at(legs, 0), sector);
  for (const leg of legs) {
    if (readVisible(sim, leg, sector) !== visible) return false;
    const isCertain = (): boolean => at(sim.disks, leg).medium.isCertain(sector, visible);
    if (afterPowerCut && !isMasked(sim, leg, sector) && !isCertain()) return false;
  }
  return true;
}

/** Returns the distinct values that the legs may hold in the sector, for the failure message. */
function listPossibleValues(
  sim: Simulation,
  legs: readonly number[],
  sector: number,
  afterPowerCut: boolean,
): SectorValue[] {
  const values = new Set<SectorValue>();
  for (const leg of legs) {
    values.add(readVisible(sim, leg, sector));
    const { medium } = at(sim.disks, leg);
    if (afterPowerCut) medium.forEachPossibleValue(sector, (value) => values.add(value));
  }
  return [...values];
}

/**
 * Returns true if the leg's on-disk bitmap marks the region as dirty. With `afterPowerCut`, this
 * must hold for every version of the bitmap sector that a power cut could leave.
 */
function isMarkedDirty(
  sim: Simulation,
  leg: number,
  region: number,
  afterPowerCut: boolean,
): boolean {
  const { medium } = at(sim.disks, leg);
  const { native, options } = sim;
  const regions = Math.ceil(options.sectors / options.regionSectors);
  const index = Math.floor(region / STATES_PER_SECTOR);
  const sector = locateBitmap(native.getFormattedSectors(leg), regions) + index;
  // Count the region as dirty if its bitmap sector is invalid, because the mirror does the same at
  // startup.
  const decodesAsDirty = (content: SectorValue): boolean => {
    const states = native.decodeBitmapSector(leg, content, index);
    return states === null || states[region] === REGION_STATE.DIRTY;
  };
  let isAlwaysDirty = decodesAsDirty(at(medium.visible, sector));
  if (afterPowerCut) {
    medium.forEachPossibleValue(sector, (content) => {
      isAlwaysDirty &&= decodesAsDirty(content);
    });
  }
  return isAlwaysDirty;
}
