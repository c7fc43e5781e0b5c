/*
 * Defines the interface of the simulator's invariant checkers, and helpers with which the checkers
 * inspect the simulated disks.
 *
 * A leg number in these helpers is an index into `sim.disks`. A sector's visible value is what a
 * read from that disk would return now, which includes data in the disk's volatile cache. Sector
 * numbers are relative to the start of the mirror's data.
 *
 * A remote leg is a disk behind a simulated NBD server.
 */

import { at, wordAt } from '../util/at.ts';
import { ZEROS, type SectorValue } from '../model/content.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import { SimFailure } from '../harness/failure.ts';
import type { ClientOp } from '../model/client-op.ts';
import type { Simulation } from '../harness/simulation.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';

/**
 * Checks one invariant. The simulation calls the optional hooks, which report a violation with
 * `fail`. A checker without hooks only names an invariant that is checked elsewhere.
 */
export interface Checker {
  /** The name in failure messages, usually a number from core/mirror/invariants.md. */
  readonly name: string;
  /** The invariant in one sentence, which failure messages quote. */
  readonly description: string;
  /** Called when a client request has completed and the reference model has been updated. */
  onOpDone?(sim: Simulation, op: ClientOp): void;
  /** Called just before a daemon starts on the current contents of the disks. */
  onStartup?(sim: Simulation): void;
  /** Called when no I/O is in flight and only timers are pending. */
  onIdle?(sim: Simulation): void;
  /** Called when fault injection has stopped and the mirror has finished all possible repairs. */
  onConverged?(sim: Simulation): void;
}

/** Ends the simulation by throwing a `SimFailure` that names the checker and its invariant. */
export function fail(checker: Checker, message: string): never {
  throw new SimFailure(checker.name, `${message} (invariant: ${checker.description})`);
}

/**
 * Returns the legs that a restart could treat as in-sync, according to metadata that is durable or
 * is being written.
 */
export function getTrustedLegs(sim: Simulation): readonly number[] {
  return sim.durable.getTrustedLegs();
}

/** Returns the visible value of a sector on a leg. */
export function readVisible(sim: Simulation, leg: number, sector: number): SectorValue {
  return isMasked(sim, leg, sector) ? ZEROS : wordAt(at(sim.disks, leg).medium.visible, sector);
}

/** Calls `visit` for each value that a sector of a leg may show after a power cut. */
export function forEachPossibleValue(
  sim: Simulation,
  leg: number,
  sector: number,
  visit: (value: SectorValue) => void,
): void {
  if (isMasked(sim, leg, sector)) visit(ZEROS);
  else at(sim.disks, leg).medium.forEachPossibleValue(sector, visit);
}

/**
 * Returns true if the sector is not zeroed yet, so that it shows zeros whatever the disk holds. A restart can
 * use a trusted leg alone, so its own bitmap decides. Any other leg is used only through the mirror's map.
 */
export function isMasked(sim: Simulation, leg: number, sector: number): boolean {
  if (sim.options.zeroesLazily !== true) return false;
  const stored = getTrustedLegs(sim).includes(leg) ? sim.native.readUnzeroed(leg, sector) : null;
  return (stored ?? sim.daemon.mirror.dirtyLog.unzeroed).countMasked(sector, 1) > 0;
}

/** Returns true if no client write to the sector is in flight. */
export function hasNoWriteInFlight(sim: Simulation, sector: number): boolean {
  return sim.writesInFlight[sector] === 0;
}

/**
 * Returns the legs that have a current copy of the sector according to the mirror's in-memory
 * bitmaps, except those for which `hasUndetectedLoss` is true. The list is empty if the mirror has
 * marked the sector's region as inconsistent, which means that the in-sync legs may differ there.
 * The same holds for a listed bad block.
 *
 * The result is valid only until the next call. The array is reused because this function runs for
 * every sector of every request.
 */
export function getUpToDateLegs(sim: Simulation, sector: number): readonly number[] {
  const { mirror } = sim.daemon;
  const region = mirror.sectorToRegion(sector);
  UP_TO_DATE_SCRATCH.length = 0;
  if (mirror.regionStates.inconsistent.test(region) || isListedAsBad(sim, sector))
    return UP_TO_DATE_SCRATCH;
  for (const leg of mirror.legs) {
    const disk = getDiskIndex(leg.name);
    if (leg.canRead(region, region) && !hasUndetectedLoss(sim, disk)) UP_TO_DATE_SCRATCH.push(disk);
  }
  return UP_TO_DATE_SCRATCH;
}

const UP_TO_DATE_SCRATCH: number[] = [];

/**
 * Returns true if the NBD server of this remote leg has restarted with an empty or older disk
 * image, and the leg has not been reopened for a full resync since. Checkers exempt such a leg.
 * Returns false for a local leg.
 */
export function isContentSwapped(sim: Simulation, disk: number): boolean {
  return sim.remoteSites[disk]?.isContentSwapped === true;
}

/**
 * Returns true if the NBD server of this remote leg may have lost data and the mirror cannot know
 * that yet.
 */
export function hasUndetectedLoss(sim: Simulation, disk: number): boolean {
  return sim.remoteSites[disk]?.mayBeStale === true;
}

/** Returns the legs that the running daemon considers in-sync. */
export function getInSyncLegs(sim: Simulation): readonly number[] {
  const disks: number[] = [];
  for (const { state, name } of sim.daemon.mirror.legs) {
    if (state === 'in-sync') disks.push(getDiskIndex(name));
  }
  return disks;
}

/** Returns true if injected read errors can have left the sector's block without a good copy. */
export function mayBeLost(sim: Simulation, sector: number): boolean {
  const block = Math.floor(sector / CHECKSUM_BLOCK_SECTORS);
  if (!sim.disks.some(({ faults }) => faults.failedReadBlocks.has(block))) return false;
  return (
    sim.options.atlas === 'broken' ||
    [...sim.badRangesWithoutAnchor].some(
      ({ firstSector, sectors }) => firstSector <= sector && sector < firstSector + sectors,
    )
  );
}

/**
 * Returns true if the mirror lists the sector as bad, and has a reason to. In-sync legs may hold any
 * data there (core/mirror/bad-blocks.ts). The data that clients read is still checked.
 */
export function isListedAsBad(sim: Simulation, sector: number): boolean {
  return sim.daemon.mirror.badBlocks.overlaps(sector, 1) && mayBeLost(sim, sector);
}
