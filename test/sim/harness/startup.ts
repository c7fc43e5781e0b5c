// How a life begins: what the daemon finds on the disks, and in the record, for each log.
import { Prng } from '../../../core/base/prng.ts';
import type { MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import type { MirrorRecorder } from '../../../core/mirror/superblock/store.ts';
import type { SetParts } from '../../../core/mirror/assemble/load.ts';
import { at } from '../util/at.ts';
import { CHECKERS } from '../checkers/all.ts';
import { watchLeg } from '../checkers/i07-stale-never-served.ts';
import { STRANGER } from '../model/content.ts';
import type { DaemonStart } from './daemon.ts';
import { diskOf } from '../util/disk-index.ts';
import type { SimDisk } from '../devices/disk.ts';
import { SimFailure } from './failure.ts';
import { adoptLength } from './grow.ts';
import { membersOf, type NativeLegs } from '../devices/native-legs.ts';
import { RemoteSite } from '../net/remote-leg.ts';
import type { World } from './simulation.ts';

/** What a start has found. */
export interface Begin {
  readonly start: DaemonStart;
  readonly believed: readonly number[];
  readonly told: string;
}

/** With the native log the legs themselves say what they are. */
export function beginNative(world: World, native: NativeLegs): Begin {
  for (const disk of world.disks) disk.onSubmit = null;
  const all = world.disks.map((_, i) => i);
  let here = all.filter((i) => at(world.present, i));
  // A part of the set that misses writes and cannot know it: nobody who has the rest starts that.
  const best = membersOf(native.decide(all), all);
  const isBlind = membersOf(native.decide(here), here).some((i) => !best.includes(i));
  if (isBlind && world.options.atlas === 'broken') here = all;
  const believed = native.believed();
  if (!world.isLenient) for (const checker of CHECKERS) checker.started?.(world);
  let begun = native.begin(here);
  if (begun.kind === 'refused' || isBlindStart(world, begun.parts.legs, best)) {
    world.say(() => `refused: ${begun.kind === 'refused' ? begun.reason : 'it misses writes'}`);
    // The rest of the legs is brought, and what could not be read can be.
    here = all;
    if (world.options.metaFaultEvery > 0) healMetadata(world);
    begun = native.begin(here);
  }
  if (begun.kind === 'refused' && (world.hasLostWitness || native.isPastForgotten)) {
    // As the reason says: with the legs of one side, and later the others as new ones. The operator knows
    // which served last.
    here = all.filter((i) => at(world.wasMember, i));
    for (const i of all) if (!here.includes(i)) at(world.disks, i).overwrite(STRANGER, false);
    begun = native.begin(here);
  }
  if (begun.kind === 'refused') throw new SimFailure('I10', begun.reason);
  world.present = all.map((i) => here.includes(i));
  const { parts, assembly } = begun;
  // Its leg goes on as one that was put back to the day before.
  if (native.hasOverlooked(assembly)) world.hasLostWitness = true;
  const each = parts.legs.map(
    (leg) => leg.state + (leg.lacks === undefined ? '' : `-${leg.lacks.count}`),
  );
  const told = `${each.join(' ')} gen ${assembly.ruler.generation}${assembly.membersEqual ? ' clean' : ''}`;
  adoptLength(world, begun);
  watchRecords(world, parts.recorder);
  return { start: parts, believed, told };
}

/**
 * The superblocks that could not be read were those that knew better: only the guard in the daemon's
 * state directory tells, and refuses.
 */
export function isBlindStart(
  world: World,
  legs: DaemonStart['legs'],
  best: readonly number[],
): boolean {
  if (world.options.metaFaultEvery === 0) return false;
  return legs.some(({ name, state }) => state === 'in-sync' && !best.includes(diskOf(name)));
}

function healMetadata(world: World): void {
  for (const { faults } of world.disks) {
    faults.heal();
    faults.healLatent(world.rawFrom);
  }
}

/** With the native log, too, each durable record of a life is held against the one before. */
export function watchRecords(world: World, recorder: MirrorRecorder): void {
  let before: MirrorRecord | null = null;
  const record = recorder.record.bind(recorder);
  recorder.record = (state, done) => {
    record(state, (errno) => {
      if (errno === 0) {
        for (const { path, deviceSectors = 0 } of state.legs) {
          const disk = at(world.disks, diskOf(path));
          if (deviceSectors === 0 || deviceSectors === disk.laidSectors) continue;
          disk.laidSectors = deviceSectors;
          disk.hasOldTrailer = true;
        }
        if (before !== null) world.onDurable?.(before, state);
        before = state;
      }
      done(errno);
    });
  };
}

/** What the set file says; with nothing to believe the missing devices come back. */
export function beginCore(world: World): Begin {
  const { setFile, disks } = world;
  const believed = world.durable.believed();
  let parts = setFile.begin(disks, world.present);
  if (parts === null) {
    world.present = world.present.map(() => true);
    parts = setFile.begin(disks, world.present);
  }
  if (parts === null) throw new SimFailure('I10', 'no in-sync leg is available');
  const told =
    parts.legs.map(({ state }) => state).join(' ') + (parts.membersEqual ? ' clean' : '');
  return { start: withLog(world, parts), believed, told };
}

/** Of a set whose legs carry nothing. */
export function withLog(world: World, parts: SetParts): DaemonStart {
  watchRecords(world, parts.recorder);
  return world.diskLog?.begin(parts) ?? parts;
}

/** A remote leg's device stands before its disk. */
export function withSites(world: World, start: DaemonStart): DaemonStart {
  const legs = start.legs.map((leg) => {
    const device = leg.device === null ? null : world.sites[diskOf(leg.name)]?.device;
    return device === undefined || device === null ? leg : { ...leg, device };
  });
  return { ...start, legs };
}

/** The server that has the disk, where the leg is a remote one. */
export function makeSite(world: World, disk: SimDisk, index: number): RemoteSite | null {
  const { remote, seed } = world.options;
  if (remote?.legs[index] !== true) return null;
  const prng = new Prng(seed + 2 ** 51 + index);
  const site = new RemoteSite(disk, remote, world.clock, prng, (line) => world.say(line));
  site.keepsCache = world.options.atlas !== 'anchor';
  site.onSubmit = (bio): void => watchLeg(world, index, bio);
  return site;
}
