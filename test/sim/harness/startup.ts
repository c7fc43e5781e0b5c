// Assembles the mirror when a simulated daemon starts, from the superblocks on the legs. This module
// also simulates an operator resolving a refused assembly.
//
// To assemble is to read the stored leg states and decide which legs are in sync. An "update" is
// one write of those states. A leg's "ancestry" is the history of earlier activations in its
// superblock, from which assembly detects a split brain.
import { Prng } from '../../support/util/prng.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import type { SuperblockStore } from '../../../core/mirror/superblock/store.ts';
import { at } from '../util/at.ts';
import { CHECKERS } from '../checkers/all.ts';
import { checkLegRead } from '../checkers/i07-stale-never-served.ts';
import { checkVerdicts } from '../checkers/i23-power-cut.ts';
import { FOREIGN_TAG } from '../model/content.ts';
import type { DaemonStart } from './daemon.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import type { SimDisk } from '../devices/disk.ts';
import { SimFailure } from './failure.ts';
import { adoptMirrorSize, recordLegSize } from './grow.ts';
import { listInSyncDisks } from '../devices/formatted-legs.ts';
import { RemoteSite } from '../net/remote-leg.ts';
import type { Simulation } from './simulation.ts';

/**
 * The result of assembly. `trustedLegs` lists the disks that the stored metadata considers in sync,
 * and `summary` is for the trace.
 */
export interface StartupResult {
  readonly start: DaemonStart;
  readonly trustedLegs: readonly number[];
  readonly summary: string;
}

/**
 * Assembles the mirror from the superblocks on the present legs, after running the startup
 * checkers. Sets `sim.present` to the legs that were used. A simulated operator intervenes in three
 * cases:
 *
 * - In the `broken` fault mode (any fault on any leg), all legs are used if an assembly of only the
 *   present ones would consider a stale leg in sync ("trust" it).
 * - If assembly is refused or trusts a stale leg, the operator clears any injected metadata faults
 *   and tries again with all legs.
 * - If assembly is still refused and a leg's ancestry is known to be lost, the operator wipes the
 *   legs that were never in sync under the previous daemon and assembles the others.
 * @throws SimFailure if the mirror cannot be assembled at all.
 */
export function assembleMirror(sim: Simulation): StartupResult {
  const { native } = sim;
  for (const disk of sim.disks) disk.onSubmit = null;
  const all = sim.disks.map((_, i) => i);
  let present = all.filter((i) => at(sim.present, i));
  // In `broken` mode, start with all legs if assembling only the present legs would trust a leg
  // that missed writes. Only the absent legs' superblocks may know of those writes, and an operator
  // who has the absent legs would not start without them.
  const trustedWithAll = listInSyncDisks(native.planAssembly(all), all);
  const missesWrites = listInSyncDisks(native.planAssembly(present), present).some(
    (i) => !trustedWithAll.includes(i),
  );
  if (missesWrites && sim.options.atlas === 'broken') present = all;
  const trustedLegs = native.getTrustedLegs();
  if (!sim.areCheckersPaused) for (const checker of CHECKERS) checker.onStartup?.(sim);
  let result = native.assemble(present);
  if (result.kind === 'refused' || trustsStaleLeg(sim, result.parts.legs, trustedWithAll)) {
    sim.log(
      () => `refused: ${result.kind === 'refused' ? result.reason : 'a stale leg is trusted'}`,
    );
    // The operator supplies the remaining legs and repairs any unreadable metadata.
    present = all;
    if (sim.options.metaFaultEvery > 0) clearMetadataFaults(sim);
    result = native.assemble(present);
  }
  if (result.kind === 'refused' && (sim.hasLostLineage || native.isRollbackBeyondHistory)) {
    // If ancestry was lost, assembly may refuse because the legs look like a split brain. Act as an
    // operator who follows the error message: assemble the legs that served last, and wipe the
    // others.
    present = all.filter((i) => at(sim.wasInSync, i));
    for (const i of all) if (!present.includes(i)) at(sim.disks, i).overwrite(FOREIGN_TAG, false);
    result = native.assemble(present);
  }
  checkVerdicts(sim, native.verdicts);
  if (result.kind === 'refused') throw new SimFailure('I10', result.reason);
  const isLeftOut = (i: number): boolean =>
    native.verdicts.get(at(sim.disks, i).name)?.kind === 'leave-out';
  sim.present = all.map((i) => present.includes(i) && !isLeftOut(i));
  const { parts, assembly } = result;
  // Record that ancestry was lost if a leg's newest superblock was unreadable, because assembly
  // then used an older superblock.
  if (native.missedNewerSuperblock(assembly)) sim.hasLostLineage = true;
  const legStates = parts.legs.map(
    (leg) => leg.state + (leg.outOfSync === undefined ? '' : `-${leg.outOfSync.count}`),
  );
  const summary = `${legStates.join(' ')} gen ${assembly.authoritative.generation}${assembly.isClean ? ' clean' : ''}`;
  adoptMirrorSize(sim, parts);
  observeCommits(sim, parts.superblockStore);
  return { start: parts, trustedLegs, summary };
}

/**
 * Returns whether assembly considered a stale leg in sync because injected faults hid the newer
 * superblocks. `trustedWithAll` lists the disks that are in sync according to all superblocks.
 * Always returns false in runs without metadata faults.
 *
 * A real daemon would refuse such an assembly by comparing it with the last update noted in its
 * state directory. The simulator does not include that check.
 */
function trustsStaleLeg(
  sim: Simulation,
  legs: DaemonStart['legs'],
  trustedWithAll: readonly number[],
): boolean {
  if (sim.options.metaFaultEvery === 0) return false;
  return legs.some(
    ({ name, state }) => state === 'in-sync' && !trustedWithAll.includes(getDiskIndex(name)),
  );
}

/**
 * Clears the injected errors and delays of all disks, including those of the data area. Bad blocks
 * are cleared only in the metadata area.
 */
function clearMetadataFaults(sim: Simulation): void {
  for (const { faults } of sim.disks) {
    faults.clear();
    faults.clearBadBlocks(sim.metadataStart);
  }
}

/**
 * Wraps `store.commit` so that `sim.onCommit` sees each durable update together with its
 * predecessor. The first update has no predecessor and is not reported. Also notes when a leg's
 * metadata has moved to the new end of an enlarged disk.
 */
function observeCommits(sim: Simulation, store: SuperblockStore): void {
  let previous: SuperblockUpdate | null = null;
  const commit = store.commit.bind(store);
  store.commit = (update, done) => {
    commit(update, (errno) => {
      if (errno === 0) {
        for (const { path, deviceSectors = 0 } of sim.daemon.isChanging ? [] : update.legs)
          recordLegSize(sim.disks[getDiskIndex(path)], deviceSectors);
        if (previous !== null) sim.onCommit?.(previous, update);
        previous = update;
      }
      done(errno);
    });
  };
}

/**
 * Returns `start` with each remote leg's disk replaced by the NBD client device through which the
 * mirror reaches it.
 */
export function withRemoteDevices(sim: Simulation, start: DaemonStart): DaemonStart {
  const legs = start.legs.map((leg) => {
    const device = leg.device === null ? null : sim.remoteSites[getDiskIndex(leg.name)]?.device;
    return device === undefined || device === null ? leg : { ...leg, device };
  });
  return { ...start, legs };
}

/** Creates the simulated server for a disk, or returns null if the leg is local. */
export function createRemoteSite(sim: Simulation, disk: SimDisk, index: number): RemoteSite | null {
  const { remote, seed } = sim.options;
  if (remote?.legs[index] !== true) return null;
  const prng = new Prng(seed + 2 ** 51 + index);
  const site = new RemoteSite(disk, remote, sim.clock, prng, (line) => sim.log(line));
  site.keepsCache = sim.options.atlas !== 'anchor';
  site.onSubmit = (bio): void => checkLegRead(sim, index, bio);
  return site;
}
