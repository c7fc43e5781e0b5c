/** A device with the native log: what its legs must be, their first metadata, and the way back to it. */
import { randomUUID } from 'node:crypto';
import { basename, dirname } from 'node:path';
import { bytesOfSectors, sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import { geometryOf, refuseManyRegions } from '../../table/geometry.ts';
import { OverwrittenSectors } from '../../legs/undo-log.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { eraseLegs, formatLegs } from '../../legs/metadata.ts';
import { refuseTruncation } from './kept-data.ts';
import type { NewLegs } from './check-source.ts';
import { makeRoom, wholeFiles, withoutRoom, tooSmall } from './reserve-metadata.ts';
import { drawRun, excludedOf, planNative } from '../assemble/plan.ts';
import { folderOf, logTypeOf, mirrorTable, saidAs, type DeviceRequest } from './spec.ts';
import { isNativeTable, pathsOf, readTable } from '../../table/table.ts';
import type { SetPlan } from '../../runtime/mirror-plan.ts';
import { isHalfMade, type Marked } from '../checks/foreign-metadata.ts';
import { isNameOf } from '../../../core/mirror/format/superblock.ts';
import { nativeSetSectors } from '../../../core/mirror/format/write.ts';
import {
  defaultRegionSectors,
  mapSectorOf,
  MAX_LOGICAL_BLOCK,
  nativeLegSectors,
} from '../../../core/mirror/format/layout.ts';

/** True: the request is for a mirror whose legs carry its metadata. */
export function isNativeRequest(request: DeviceRequest): boolean {
  const { mirror, table } = request;
  if (mirror !== undefined) return logTypeOf(request) === 'native' && folderOf(request) === null;
  return table !== undefined && isNativeTable(table);
}

/**
 * Legs that are of a set with the native log have it, whatever the default: `dmio serve` starts what
 * `dmio create` has made.
 */
export function withLogOfLegs(request: DeviceRequest, marked: readonly Marked[]): DeviceRequest {
  const isUnsaid = request.mirror !== undefined && request.log === undefined;
  return isUnsaid && isOfSet(marked) ? { ...request, log: 'native' } : request;
}

/** The legs are of a mirror already, and the request is to start that. */
export function isAdopting(request: DeviceRequest, marked: readonly Marked[]): boolean {
  if (!isNativeRequest(request) || !isOfSet(marked)) return false;
  if (isHalfMade(marked, request.mirror ?? pathsOf(readTable(request.table ?? '')))) return false;
  return request.metadata !== 'new' || isTakenBack(request, marked);
}

/** A new set with its log on the legs has checksums there, too, if nobody says otherwise. */
export function withChecksums(request: DeviceRequest, marked: readonly Marked[]): DeviceRequest {
  const isNew = isNativeRequest(request) && !isAdopting(request, marked);
  return isNew ? { ...request, checksums: request.checksums ?? 'on' } : request;
}

/** The table is that of the one set whose metadata all its legs carry: `dmio table` has printed it. */
function isTakenBack({ table, content }: DeviceRequest, marked: readonly Marked[]): boolean {
  // By force it is a new set.
  if (table === undefined || content.kind === 'take') return false;
  const { sectors, regionSectors, sync } = geometryOf(table);
  const uuids = marked.map(({ metadata }) => {
    if (metadata.kind === 'invalid') return null;
    const { setUuid, ...has } = metadata.superblock;
    return has.dataSectors === sectors && has.regionSectors === regionSectors ? setUuid : null;
  });
  const isOneSet = uuids[0] !== null && new Set(uuids).size === 1;
  const areAll = pathsOf(readTable(table)).every((path) => marked.some((leg) => leg.path === path));
  // `sync` wants everything copied again: `dmio resync` does that.
  return isOneSet && areAll && sync !== 'sync';
}

function isOfSet(marked: readonly Marked[]): boolean {
  return marked.some(({ metadata }) => metadata.kind === 'superblock');
}

/** Legs that are made for a device of this size: the data and what goes behind it. */
export function createdBytes(request: DeviceRequest, sizeBytes: number): number {
  if (!isNativeRequest(request)) return sizeBytes;
  const sectors = sectorsFloor(sizeBytes);
  return bytesOfSectors(nativeLegSectors(sectors, regionSectors(request, sectors)));
}

/** The open legs of a request, in its order. */
type Blocks = ReadonlyMap<string, BlockDevice>;

/** The line of a new mirror, whose legs are open. `whole`: those that are data to their end. */
function nativeTable(
  request: DeviceRequest,
  legs: Blocks,
  whole: ReadonlySet<string> = new Set(legs.keys()),
): string {
  if (request.table !== undefined) return request.table;
  const sizes = [...legs.values()].map(({ sectors }) => sectors);
  const { sizeBytes } = request;
  const region = regionSectors(
    request,
    sizeBytes === undefined ? Math.min(...sizes) : sectorsFloor(sizeBytes),
  );
  const parts = [...legs].filter(([path]) => !whole.has(path)).map(([, { sectors }]) => sectors);
  const most = Math.min(...sizes, nativeSetSectors(parts, region));
  const sectors = sizeBytes === undefined ? most : sectorsFloor(sizeBytes);
  if (sectors <= 0) {
    const [name, { sectors: has }] = [...legs].reduce((least, leg) =>
      leg[1].sectors < least[1].sectors ? leg : least,
    );
    throw new ControlError(
      'bad-leg',
      `leg ${name} (${bytesOfSectors(has)} bytes) is too small for the ` +
        `metadata of the native log; ${withoutRoom(request)}`,
    );
  }
  return mirrorTable(
    request,
    sectors,
    request.regionSizeBytes === undefined ? Math.min(region, largestRegion(sectors)) : region,
  );
}

function regionSectors({ regionSizeBytes }: DeviceRequest, sectors: number): number {
  if (regionSizeBytes !== undefined) return sectorsFloor(regionSizeBytes);
  return Math.min(defaultRegionSectors(sectors), largestRegion(sectors));
}

/** No region is longer than its mirror (the kernel's rule). */
function largestRegion(sectors: number): number {
  return 2 ** Math.max(1, Math.floor(Math.log2(sectors)));
}

/** @throws ControlError bad-leg, bad-argument: a leg that cannot carry the metadata */
function refuseUnfit(request: DeviceRequest, table: string, legs: Blocks): void {
  const geometry = geometryOf(table);
  const { sectors, regionSectors: region, regions } = geometry;
  refuseManyRegions(table);
  for (const [name, { sectors: has, limits }] of legs) {
    if (limits.logicalBlockSize > MAX_LOGICAL_BLOCK) {
      const way =
        request.mirror === undefined
          ? ''
          : `. For larger blocks, use ${saidAs(request, 'log', 'core')}`;
      throw new ControlError(
        'bad-leg',
        `leg ${name} has a logical block size of ${limits.logicalBlockSize} bytes, but ` +
          `the native log supports at most ${MAX_LOGICAL_BLOCK}${way}`,
      );
    }
    if (has < sectors) throw tooSmall(name, has, sectors);
    if (mapSectorOf(has, regions) >= sectors) continue;
    const wanted = bytesOfSectors(nativeLegSectors(sectors, region));
    const way = request.mirror === undefined ? '' : `; ${withoutRoom(request)}`;
    const more = ` plus the metadata of the native log (${wanted} bytes in total)${way}`;
    throw tooSmall(name, has, sectors, more);
  }
}

/** A set's first metadata, or the set that the legs are of. `undo`: the legs are as they were. */
export interface NativeMade {
  readonly plan: SetPlan;
  /** Files of legs that are gone, which the request would make: to be taken in again when the mirror runs. */
  readonly gone: readonly string[];
  readonly undo: () => Promise<void>;
}

/**
 * A new set whose metadata is on its legs, where there is room for it, or is made.
 * @throws ControlError would-lose-data, bad-leg, io: the legs are as they were, but for their length
 */
export async function formatOnLegs(
  request: DeviceRequest,
  legs: OpenLegs,
  blocks: Blocks,
  marked: readonly Marked[],
  fresh: NewLegs,
): Promise<NativeMade> {
  const whole = wholeFiles(request, legs, marked);
  const table = nativeTable(request, blocks, whole);
  const geometry = geometryOf(table);
  refuseManyRegions(table);
  await refuseTruncation(request, legs, table, marked);
  if (request.mirror !== undefined) {
    for (const path of blocks.keys()) await makeRoom(legs, path, geometry, whole.has(path));
  }
  return formatNew(request, table, blocks, marked, fresh);
}

/**
 * The last step before the device is made: fresh metadata on all legs, read back from them. What they
 * carry of other sets is erased when nothing about the new one can be refused any more.
 * @throws ControlError bad-leg, bad-argument, would-lose-data, io: the legs are as they were
 */
async function formatNew(
  request: DeviceRequest,
  table: string,
  legs: Blocks,
  marked: readonly Marked[],
  fresh: NewLegs,
): Promise<NativeMade> {
  refuseUnfit(request, table, legs);
  if (fresh.lost !== undefined) throw fresh.lost;
  const { sectors, regionSectors: region, regions, sync } = geometryOf(table);
  const devices = [...legs.values()];
  const areEqual = fresh.areAll || sync === 'nosync';
  const kept = new OverwrittenSectors();
  const undo = (): Promise<void> => kept.restore();
  await kept.keepSuperblocks(marked);
  for (const device of devices) {
    await kept.keep(device, mapSectorOf(device.sectors, regions), device.sectors);
  }
  try {
    await eraseLegs(marked);
    await formatLegs({
      uuid: randomUUID(),
      name: request.name,
      run: drawRun(),
      dataSectors: sectors,
      regionSectors: region,
      zeroed: fresh.areAll,
      keepsSums: request.checksums === 'on',
      nowMs: Date.now(),
      legs: [...legs].map(([name, device], i) => {
        const writeMostly = request.writeMostly?.includes(name) === true;
        return { name, uuid: randomUUID(), device, inSync: areEqual || i === 0, writeMostly };
      }),
    });
    const plan = await planNative(legs, { setUuid: null, record: null });
    return { plan, gone: [], undo };
  } catch (error) {
    await undo();
    throw error;
  }
}

/**
 * The set that the legs are of already, for who starts the same legs again and again.
 * @throws ControlError bad-leg, would-lose-data
 */
export async function adoptSet(
  request: DeviceRequest,
  legs: OpenLegs,
  blocks: Blocks,
  marked: readonly Marked[],
): Promise<NativeMade> {
  const gone = [...legs.created];
  const there = new Map([...blocks].filter(([path]) => !gone.includes(path)));
  const laid = new Map(marked.map(({ path, deviceSectors }) => [path, deviceSectors]));
  const found = await planNative(there, { setUuid: null, record: null, laid });
  const plan = withGone(found, gone);
  const [stranger] = excludedOf(plan);
  if (stranger !== undefined) {
    throw new ControlError(
      'bad-leg',
      `cannot use leg ${stranger.path}: ${stranger.reason}. The other legs belong to ` +
        'an existing mirror. To start that mirror, omit this leg',
    );
  }
  const has = bytesOfSectors(plan.assembly.ruler.dataSectors);
  if (request.sizeBytes !== undefined && request.sizeBytes !== has) {
    throw new ControlError(
      'bad-argument',
      `size ${request.sizeBytes} does not match the existing mirror on these legs (${has} bytes)`,
    );
  }
  const region = bytesOfSectors(plan.assembly.ruler.regionSectors);
  if (request.regionSizeBytes !== undefined && request.regionSizeBytes !== region) {
    throw new ControlError(
      'bad-argument',
      `region size ${request.regionSizeBytes} does not match the ` +
        `existing mirror on these legs (${region} bytes)`,
    );
  }
  // What was made a moment ago holds nothing: until it is copied the mirror is without.
  for (const path of gone) await legs.undoOne(path);
  return { plan, gone, undo: () => Promise.resolve() };
}

/** Where the folders are now that the set knows, as the legs say that are there. */
function foldersOf({ assembly, legs }: SetPlan): ReadonlyMap<string, string> {
  const there = assembly.legs.flatMap(({ entry, input }, i) => {
    const path = legs[i]?.path;
    return input === null || path === undefined ? [] : [[entry.name, path] as const];
  });
  return new Map(there.map(([name, path]) => [dirname(name), dirname(path)]));
}

/**
 * The plan calls what the set lacks by these paths.
 * @throws ControlError would-lose-data: one of them is of no leg of the set
 */
function withGone(plan: SetPlan, gone: readonly string[]): SetPlan {
  const isMissing = ({ state }: { readonly state: string }): boolean => state === 'missing';
  const left = [...gone];
  const folders = foldersOf(plan);
  const isPlaceOf = (name: string, path: string): boolean =>
    isNameOf(name, path) ||
    (folders.get(dirname(name)) === dirname(path) && basename(name) === basename(path));
  const legs = plan.legs.map((leg, i) => {
    const name = plan.assembly.legs[i]?.entry.name ?? leg.path;
    const at = isMissing(leg) ? left.findIndex((path) => isPlaceOf(name, path)) : -1;
    const [path = leg.path] = at < 0 ? [] : left.splice(at, 1);
    return { ...leg, path };
  });
  const unknown = gone.find((path) => !legs.some((leg) => isMissing(leg) && leg.path === path));
  if (unknown === undefined) return { ...plan, legs };
  const [missing] = legs.filter(isMissing);
  const without = missing === undefined ? '' : ` whose leg ${missing.path} is missing`;
  const instead =
    missing === undefined ? 'Omit it' : `Specify ${missing.path} instead to recreate that leg`;
  const words = `${unknown} does not exist, and there is already a mirror on ${plan.paths.join(', ')}${without}`;
  throw new ControlError(
    'would-lose-data',
    `${words}. ${instead}. New legs can only be added to a running mirror`,
  );
}
