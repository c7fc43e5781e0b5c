// How a life begins: what the daemon finds on the disks, and in the record, for each log.
import { Prng } from '../../../core/base/prng.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import type { SuperblockStore } from '../../../core/mirror/superblock/store.ts';
import type { LoadedMirrorOptions } from '../../../core/mirror/assemble/load.ts';
import { at } from '../util/at.ts';
import { CHECKERS } from '../checkers/all.ts';
import { checkLegRead } from '../checkers/i07-stale-never-served.ts';
import { FOREIGN_TAG } from '../model/content.ts';
import type { DaemonStart } from './daemon.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import type { SimDisk } from '../devices/disk.ts';
import { SimFailure } from './failure.ts';
import { adoptMirrorSize } from './grow.ts';
import { listInSyncDisks, type NativeLegs } from '../devices/native-legs.ts';
import { RemoteSite } from '../net/remote-leg.ts';
import type { Simulation } from './simulation.ts';

/** What a start has found. */
export interface StartupResult {
  readonly start: DaemonStart;
  readonly trustedLegs: readonly number[];
  readonly summary: string;
}

/** With the native log the legs themselves say what they are. */
export function assembleNativeLog(sim: Simulation, native: NativeLegs): StartupResult {
  for (const disk of sim.disks) disk.onSubmit = null;
  const all = sim.disks.map((_, i) => i);
  let present = all.filter((i) => at(sim.present, i));
  // A part of the set that misses writes and cannot know it: nobody who has the rest starts that.
  const trustedWithAll = listInSyncDisks(native.planAssembly(all), all);
  const missesWrites = listInSyncDisks(native.planAssembly(present), present).some(
    (i) => !trustedWithAll.includes(i),
  );
  if (missesWrites && sim.options.atlas === 'broken') present = all;
  const trustedLegs = native.getTrustedLegs();
  if (!sim.areCheckersPaused) for (const checker of CHECKERS) checker.onStartup?.(sim);
  let result = native.assemble(present);
  if (result.kind === 'refused' || trustsStaleLeg(sim, result.parts.legs, trustedWithAll)) {
    sim.log(() => `refused: ${result.kind === 'refused' ? result.reason : 'it misses writes'}`);
    // The rest of the legs is brought, and what could not be read can be.
    present = all;
    if (sim.options.metaFaultEvery > 0) clearMetadataFaults(sim);
    result = native.assemble(present);
  }
  if (result.kind === 'refused' && (sim.hasLostLineage || native.isRollbackBeyondHistory)) {
    // As the reason says: with the legs of one side, and later the others as new ones. The operator knows
    // which served last.
    present = all.filter((i) => at(sim.wasInSync, i));
    for (const i of all) if (!present.includes(i)) at(sim.disks, i).overwrite(FOREIGN_TAG, false);
    result = native.assemble(present);
  }
  if (result.kind === 'refused') throw new SimFailure('I10', result.reason);
  sim.present = all.map((i) => present.includes(i));
  const { parts, assembly } = result;
  // Its leg goes on as one that was put back to the day before.
  if (native.missedNewerSuperblock(assembly)) sim.hasLostLineage = true;
  const legStates = parts.legs.map(
    (leg) => leg.state + (leg.outOfSync === undefined ? '' : `-${leg.outOfSync.count}`),
  );
  const summary = `${legStates.join(' ')} gen ${assembly.authoritative.generation}${assembly.isClean ? ' clean' : ''}`;
  adoptMirrorSize(sim, result);
  observeCommits(sim, parts.superblockStore);
  return { start: parts, trustedLegs, summary };
}

/**
 * The superblocks that could not be read were those that knew better: only the guard in the daemon's
 * state directory tells, and refuses.
 */
export function trustsStaleLeg(
  sim: Simulation,
  legs: DaemonStart['legs'],
  trustedWithAll: readonly number[],
): boolean {
  if (sim.options.metaFaultEvery === 0) return false;
  return legs.some(
    ({ name, state }) => state === 'in-sync' && !trustedWithAll.includes(getDiskIndex(name)),
  );
}

function clearMetadataFaults(sim: Simulation): void {
  for (const { faults } of sim.disks) {
    faults.clear();
    faults.clearBadBlocks(sim.metadataStart);
  }
}

/** With the native log, too, each durable record of a life is held against the one before. */
export function observeCommits(sim: Simulation, store: SuperblockStore): void {
  let previous: SuperblockUpdate | null = null;
  const commit = store.commit.bind(store);
  store.commit = (update, done) => {
    commit(update, (errno) => {
      if (errno === 0) {
        for (const { path, deviceSectors = 0 } of update.legs) {
          const disk = at(sim.disks, getDiskIndex(path));
          if (deviceSectors === 0 || deviceSectors === disk.formattedSectors) continue;
          disk.formattedSectors = deviceSectors;
          disk.hasOldTrailer = true;
        }
        if (previous !== null) sim.onCommit?.(previous, update);
        previous = update;
      }
      done(errno);
    });
  };
}

/** What the set file says; with nothing to believe the missing devices come back. */
export function assembleFromStateFile(sim: Simulation): StartupResult {
  const { stateFile, disks } = sim;
  const trustedLegs = sim.durable.getTrustedLegs();
  let parts = stateFile.assemble(disks, sim.present);
  if (parts === null) {
    sim.present = sim.present.map(() => true);
    parts = stateFile.assemble(disks, sim.present);
  }
  if (parts === null) throw new SimFailure('I10', 'no in-sync leg is available');
  const summary = parts.legs.map(({ state }) => state).join(' ') + (parts.isClean ? ' clean' : '');
  return { start: withDirtyLog(sim, parts), trustedLegs, summary };
}

/** Of a set whose legs carry nothing. */
export function withDirtyLog(sim: Simulation, parts: LoadedMirrorOptions): DaemonStart {
  observeCommits(sim, parts.superblockStore);
  return sim.diskLog?.load(parts) ?? parts;
}

/** A remote leg's device stands before its disk. */
export function withRemoteDevices(sim: Simulation, start: DaemonStart): DaemonStart {
  const legs = start.legs.map((leg) => {
    const device = leg.device === null ? null : sim.remoteSites[getDiskIndex(leg.name)]?.device;
    return device === undefined || device === null ? leg : { ...leg, device };
  });
  return { ...start, legs };
}

/** The server that has the disk, where the leg is a remote one. */
export function createRemoteSite(sim: Simulation, disk: SimDisk, index: number): RemoteSite | null {
  const { remote, seed } = sim.options;
  if (remote?.legs[index] !== true) return null;
  const prng = new Prng(seed + 2 ** 51 + index);
  const site = new RemoteSite(disk, remote, sim.clock, prng, (line) => sim.log(line));
  site.keepsCache = sim.options.atlas !== 'anchor';
  site.onSubmit = (bio): void => checkLegRead(sim, index, bio);
  return site;
}
