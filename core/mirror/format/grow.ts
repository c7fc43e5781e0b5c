import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import type { BlockDevice } from '../../block/device.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import type { NativeAssembly, NativeLegPlan } from '../assemble/select-superblock.ts';
import {
  eraseNative,
  firstErrno,
  wipeRange,
  writeMaps,
  writeSuperblocks,
  type SuperblockWrite,
  writeRange,
} from './write.ts';
import {
  holdsSet,
  mapShape,
  MAX_REGIONS_OF_MAP,
  nativeDataSectors,
  STATES_PER_SECTOR,
  sumsOf,
  trailerOf,
  type LaidLeg,
  type SectorRange,
} from './layout.ts';
import { payloadAt, REGION_STATE } from './bitmap-format.ts';
import type { Superblock } from './superblock.ts';
import { readOnce } from './read.ts';

// A set becomes longer while nobody uses it: growing.md says what is durable before what.

type Assembled = Extract<NativeAssembly, { kind: 'assembled' }>;
type Geometry = Pick<Superblock, 'dataSectors' | 'regionSectors'>;

/** A leg that may have grown: how long it was when its metadata was laid, and how long it is. */
export interface GrownLeg {
  readonly laidSectors: number;
  readonly sectors: number;
}

/** Data that a leg has room for, its metadata at the new end or where it is. */
export function roomAfterGrowth(leg: GrownLeg, { dataSectors, regionSectors }: Geometry): number {
  const most = MAX_REGIONS_OF_MAP * regionSectors;
  const rooms = [leg.sectors, leg.laidSectors].map((sectors) =>
    Math.min(most, nativeDataSectors(sectors, regionSectors)),
  );
  // A leg that is not there, or was cut, has none. Nor is the room for sums one for data.
  const room = rooms.find((data) => {
    if (data === 0) return false;
    const end = newEnd(leg, dataSectors, { dataSectors: data, regionSectors });
    return data <= nativeDataSectors(end, regionSectors);
  });
  return Math.max(dataSectors, room ?? 0);
}

/**
 * The length at whose end the leg has its metadata when the set has grown: all there is, unless the
 * new would lie over the old, which counts until the new is whole. 0: there is no room.
 */
export function newEnd(
  { laidSectors, sectors }: GrownLeg,
  dataSectors: number,
  next: Geometry,
): number {
  const old = trailerOf(laidSectors, Math.ceil(dataSectors / next.regionSectors));
  const trailer = trailerOf(sectors, Math.ceil(next.dataSectors / next.regionSectors));
  const isClear = sectors === laidSectors || trailer.firstSector >= old.firstSector + old.sectors;
  if (isClear && holdsSet(sectors, next)) return sectors;
  return holdsSet(laidSectors, next) ? laidSectors : 0;
}

export interface Growth {
  /** Of all legs, each in sync, and of a set that is recorded clean and frozen. */
  readonly assembly: Assembled;
  /** As its map says. */
  readonly states: Uint8Array;
  /** By input of the assembly. */
  readonly devices: readonly BlockDevice[];
  readonly dataSectors: number;
  readonly nowMs: number;
}

/** True: every leg is there, in sync, and no region is in doubt. */
export function mayGrow({ legs, membersEqual }: Assembled): boolean {
  return membersEqual && legs.every(({ state }) => state === 'in-sync');
}

/** A leg of a set that grows: where its metadata is, and where it is to be. */
interface GrowingLeg extends LaidLeg {
  readonly plan: NativeLegPlan;
  readonly isMoved: boolean;
}

/**
 * Writes what makes the set longer; its next start finds it so. `done` gets 0, or the errno and the
 * device that gave it: then the set is as it was, or longer on some legs. Only a start can tell, and
 * nobody may go on with the set before.
 */
export function growNative(
  client: DmIoClient,
  growth: Growth,
  done: (errno: number, device: BlockDevice | null) => void,
): void {
  const { assembly, dataSectors, devices } = growth;
  const { ruler } = assembly;
  assert(mayGrow(assembly), 'cannot grow a mirror with an out-of-sync leg');
  assert(dataSectors > ruler.dataSectors, 'the new size must exceed the current size');
  const next = { dataSectors, regionSectors: ruler.regionSectors };
  const legs = assembly.legs.map((plan): GrowingLeg => {
    const device = devices[plan.input ?? -1];
    assert(device !== undefined, 'cannot grow a missing leg');
    const leg = { laidSectors: plan.deviceSectors, sectors: device.sectors };
    const deviceSectors = newEnd(leg, ruler.dataSectors, next);
    assert(deviceSectors > 0, 'a leg is too small for the new size');
    return { plan, device, deviceSectors, isMoved: deviceSectors !== leg.laidSectors };
  });
  const moved = legs.filter(({ isMoved }) => isMoved);
  const step = (of: readonly GrowingLeg[], then: () => void) => (errno: number, leg: number) => {
    if (errno === ERRNO.OK) then();
    else done(errno, of[leg]?.device ?? null);
  };
  const isGrown = (): void => done(ERRNO.OK, null);
  const writeNext = (): void => {
    const bring = (): void => bringSums(client, growth, legs, step(legs, isGrown));
    writeNextSuperblocks(client, growth, legs, [], step(legs, bring));
  };
  // Somebody else may have had the room behind the old end.
  eraseNative(
    client,
    moved,
    step(moved, () => {
      writeMaps(client, legs, nextMap(growth), step(legs, writeNext));
    }),
  );
}

export const GROWTH = {
  /** As it was, and what is new is dirty: legs may differ there, and one that misses this lacks it. */
  stateOf(region: number, states: Uint8Array, firstNew: number): number {
    return region < firstNew ? (states[region] ?? REGION_STATE.DIRTY) : REGION_STATE.DIRTY;
  },
  /** Where the metadata of a leg was there will be data; null: it stays where it is. */
  leftOver(
    { plan, isMoved }: GrowingLeg,
    { dataSectors, regionSectors }: Geometry,
    hasSums: boolean,
  ): SectorRange | null {
    if (!isMoved) return null;
    const { deviceSectors } = plan;
    const trailer = trailerOf(deviceSectors, Math.ceil(dataSectors / regionSectors));
    const sums = hasSums
      ? (sumsOf(deviceSectors, { dataSectors, regionSectors })?.sectors ?? 0)
      : 0;
    return { firstSector: trailer.firstSector - sums, sectors: trailer.sectors + sums };
  },
};

/** Null: the leg had none that count. */
function sumsBefore({ plan }: GrowingLeg, before: Geometry): SectorRange | null {
  return plan.own?.superblock.hasSums === true ? sumsOf(plan.deviceSectors, before) : null;
}

/**
 * Checksums lie before the map, so they have another place now. No superblock says yet that they count: a crash here
 * costs them, and nothing else.
 */
function bringSums(
  client: DmIoClient,
  growth: Growth,
  legs: readonly GrowingLeg[],
  done: (errno: number, leg: number) => void,
): void {
  const { ruler } = growth.assembly;
  const next = { dataSectors: growth.dataSectors, regionSectors: ruler.regionSectors };
  const brought: GrowingLeg[] = [];
  const bring = (index: number): void => {
    const leg = legs[index];
    if (leg === undefined) {
      if (brought.length === 0) done(ERRNO.OK, -1);
      else writeNextSuperblocks(client, growth, legs, brought, done);
      return;
    }
    const from = sumsBefore(leg, ruler);
    const to = sumsOf(leg.deviceSectors, next);
    if (from === null || to === null) {
      bring(index + 1);
      return;
    }
    moveSums(client, { device: leg.device, from, to }, (errno) => {
      if (errno === ERRNO.OK) brought.push(leg);
      bring(index + 1);
    });
  };
  bring(0);
}

function nextMap({ assembly, states, dataSectors }: Growth): Parameters<typeof writeMaps>[2] {
  const { setUuid, regionSectors, dataSectors: before } = assembly.ruler;
  const shape = mapShape(Math.ceil(dataSectors / regionSectors));
  const firstNew = Math.floor(before / regionSectors);
  const fill = (sector: Uint8Array, index: number): void => {
    sector.fill(0);
    if (index >= shape.stateSectors) return;
    const first = index * STATES_PER_SECTOR;
    const end = Math.min(shape.regions, first + STATES_PER_SECTOR);
    for (let region = first; region < end; region += 1) {
      sector[payloadAt(0) + region - first] = GROWTH.stateOf(region, states, firstNew);
    }
  };
  return { shape, setUuid, fill };
}

/**
 * To the copy that is not the newest; where the metadata has moved there is neither. Once more for legs that have
 * their checksums with them: `brought`.
 */
function writeNextSuperblocks(
  client: DmIoClient,
  { assembly, dataSectors, nowMs }: Growth,
  legs: readonly GrowingLeg[],
  brought: readonly GrowingLeg[],
  done: (errno: number, leg: number) => void,
): void {
  const { ruler, lastSequence } = assembly;
  const isAgain = brought.length > 0;
  const common = {
    ...ruler,
    sequence: lastSequence + (isAgain ? 2 : 1),
    generation: ruler.generation + 1,
    clean: false,
    writtenAtMs: nowMs,
    dataSectors,
    legs: assembly.legs.map(({ entry, own }) => {
      const { run, sequence } = own?.superblock ?? entry.last;
      return { ...entry, last: { run, sequence } };
    }),
  };
  // A leg may have some that do not count.
  const areKept = assembly.legs.some(({ own }) => own?.superblock.hasSums === true);
  const writes = legs.map((leg): SuperblockWrite => {
    const { plan, device, deviceSectors } = leg;
    const { uuid: legUuid, slot } = plan.entry;
    const leftOver = GROWTH.leftOver(leg, ruler, areKept);
    const hasSums = brought.includes(leg);
    const superblock = { ...common, legUuid, slot, deviceSectors, leftOver, hasSums };
    return { device, copy: (plan.own?.copy === 'a') === isAgain ? 'a' : 'b', superblock };
  });
  writeSuperblocks(client, writes, firstErrno(done));
}

/**
 * The first thing of a start: where a leg had its metadata before the set grew there is data now, or may be one
 * day, and it begins as zeros. No client has written there, for the first superblock of a life says no more of
 * it: so legs that are no members are wiped, too. A member where that fails is filled like one that has missed
 * the growth.
 */
export function wipeLeftOvers(
  client: DmIoClient,
  assembly: Assembled,
  devices: readonly BlockDevice[],
  done: (assembly: Assembled) => void,
): void {
  const due = assembly.legs.filter(({ own }) => (own?.superblock.leftOver ?? null) !== null);
  const failed: NativeLegPlan[] = [];
  let left = due.length;
  if (left === 0) done(assembly);
  for (const plan of due) {
    const device = devices[plan.input ?? -1];
    const range = plan.own?.superblock.leftOver ?? null;
    assert(
      device !== undefined && range !== null,
      'no leftover metadata to erase, or the leg is missing',
    );
    wipeRange(client, device, range, (errno) => {
      if (errno !== ERRNO.OK && plan.state === 'in-sync') failed.push(plan);
      left -= 1;
      if (left === 0) done(withoutMembers(assembly, failed));
    });
  }
}

/** These have to be filled, if another member can do that. */
function withoutMembers(assembly: Assembled, out: readonly NativeLegPlan[]): Assembled {
  const isOther = ({ state }: NativeLegPlan, plan: NativeLegPlan): boolean =>
    state === 'in-sync' && !out.includes(plan);
  if (out.length === 0 || !assembly.legs.some((plan) => isOther(plan, plan))) return assembly;
  const legs = assembly.legs.map((plan): NativeLegPlan =>
    out.includes(plan) ? { ...plan, state: 'resyncing' } : plan,
  );
  return { ...assembly, legs };
}

/** 1 MiB: the sums of 1 GiB. */
const STEP = 2048;

export interface SumsToMove {
  readonly device: BlockDevice;
  readonly from: SectorRange;
  /** No shorter than `from`, which it may overlap. */
  readonly to: SectorRange;
}

/** Copies the checksums of a leg to their next place. `done` gets 0 or an errno: then they are good for nothing. */
export function moveSums(
  client: DmIoClient,
  { device, from, to }: SumsToMove,
  done: (errno: number) => void,
): void {
  // Nothing is written over that is still to be read.
  const isUpwards = to.firstSector > from.firstSector;
  const steps = Math.ceil(from.sectors / STEP);
  const move = (index: number): void => {
    if (index === steps) {
      done(ERRNO.OK);
      return;
    }
    const at = (isUpwards ? steps - 1 - index : index) * STEP;
    const sectors = Math.min(STEP, from.sectors - at);
    readOnce(client, device, from.firstSector + at, sectors, (readErrno, bytes) => {
      if (readErrno !== ERRNO.OK) {
        done(readErrno);
        return;
      }
      writeRange(client, device, to.firstSector + at, bytes, (errno) => {
        if (errno === ERRNO.OK) move(index + 1);
        else done(errno);
      });
    });
  };
  move(0);
}
