import { at, wordAt } from '../util/at.ts';
import { ZEROS, type SectorValue } from '../model/content.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import { SimFailure } from '../harness/failure.ts';
import type { ClientOp } from '../model/client-op.ts';
import type { Simulation } from '../harness/simulation.ts';

/** One invariant as code: what it says, and when it looks. */
export interface Checker {
  /** As in the project's mirror facts, section 4.3. */
  readonly name: string;
  readonly description: string;
  /** A request of a client has ended; the model knows of it already. */
  onOpDone?(sim: Simulation, op: ClientOp): void;
  /** A daemon is about to start on what is there. */
  onStartup?(sim: Simulation): void;
  /** Nothing is under way but timers. */
  onIdle?(sim: Simulation): void;
  /** Faults have stopped, and all has been healed that can be. */
  onConverged?(sim: Simulation): void;
}

export function fail(checker: Checker, message: string): never {
  throw new SimFailure(checker.name, message);
}

/** Legs that a restart would believe, by what is durable now or may be in a moment. */
export function getTrustedLegs(sim: Simulation): readonly number[] {
  return sim.durable.getTrustedLegs();
}

/** What leg i shows for a sector of the device. */
export function readVisible(sim: Simulation, leg: number, sector: number): SectorValue {
  if (isOldMetadata(sim, leg, sector)) return ZEROS;
  return wordAt(at(sim.disks, leg).medium.visible, sim.options.dataOffset + sector);
}

/** Its metadata was there before the set grew: whoever starts on it wipes that before anything is read. */
export function isOldMetadata(
  { native, options }: Simulation,
  leg: number,
  sector: number,
): boolean {
  if (native === null || options.grow === undefined) return false;
  const metadata = native.readMetadata(leg);
  const range = metadata.kind === 'superblock' ? metadata.superblock.oldMetadata : null;
  if (range === null) return false;
  return range.firstSector <= sector && sector < range.firstSector + range.sectors;
}

/** No write of a client is under way there. */
export function hasNoWriteInFlight(sim: Simulation, sector: number): boolean {
  return sim.writesInFlight[sector] === 0;
}

/**
 * Legs that hold the truth of the sector's region, by their bits; none where it is in doubt. Asked
 * for every sector of every request: so one list for all, good until the next call.
 */
export function getUpToDateLegs(sim: Simulation, sector: number): readonly number[] {
  const { mirror } = sim.daemon;
  const region = mirror.sectorToRegion(sector);
  UP_TO_DATE_SCRATCH.length = 0;
  if (mirror.inconsistent.test(region)) return UP_TO_DATE_SCRATCH;
  for (const leg of mirror.legs) {
    const disk = getDiskIndex(leg.name);
    if (leg.canRead(region, region) && !hasUndetectedLoss(sim, disk)) UP_TO_DATE_SCRATCH.push(disk);
  }
  return UP_TO_DATE_SCRATCH;
}

const UP_TO_DATE_SCRATCH: number[] = [];

/** What the server of this leg shows is another content: nothing is asked of it until that is noticed. */
export function isContentSwapped(sim: Simulation, disk: number): boolean {
  return sim.remoteSites[disk]?.isContentSwapped === true;
}

/** Its server has lost what it held, which the mirror cannot know yet. */
export function hasUndetectedLoss(sim: Simulation, disk: number): boolean {
  return sim.remoteSites[disk]?.mayBeStale === true;
}

export function getInSyncLegs(sim: Simulation): readonly number[] {
  const disks: number[] = [];
  for (const { state, name } of sim.daemon.mirror.legs) {
    if (state === 'in-sync') disks.push(getDiskIndex(name));
  }
  return disks;
}
