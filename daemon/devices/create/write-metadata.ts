/** A device with the native log: what its legs must be, their first metadata, and the way back to it. */
import { randomUUID } from 'node:crypto';
import { basename, dirname } from 'node:path';
import { sectorsToBytes, sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import { parseMirrorGeometry, checkRegionCount } from '../../table/geometry.ts';
import { SectorUndoLog } from '../../legs/undo-log.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { eraseLegMetadata, formatLegs } from '../../legs/metadata.ts';
import { refuseTruncation } from './kept-data.ts';
import type { NewLegsInfo } from './check-source.ts';
import {
  extendForMetadata,
  findFullDataFiles,
  formatNoMetadataHint,
  legTooSmallError,
} from './reserve-metadata.ts';
import { newIncarnationId, listExcludedInputs, planNativeMirror } from '../assemble/plan.ts';
import {
  getSpecMetadataDir,
  getLogType,
  formatMirrorTable,
  formatOption,
  type DeviceRequest,
} from './spec.ts';
import { isNativeTable, listTablePaths, parseTableText } from '../../table/table.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';
import { isPartiallyCreated, type LegWithMetadata } from '../checks/foreign-metadata.ts';
import { matchesLegName } from '../../../core/mirror/format/superblock.ts';
import { computeMirrorSectors } from '../../../core/mirror/format/write.ts';
import {
  chooseRegionSectors,
  locateBitmap,
  MAX_LOGICAL_BLOCK_BYTES,
  computeMinLegSectors,
} from '../../../core/mirror/format/layout.ts';

/** True: the request is for a mirror whose legs carry its metadata. */
export function isNativeRequest(request: DeviceRequest): boolean {
  const { mirror, table } = request;
  if (mirror !== undefined)
    return getLogType(request) === 'native' && getSpecMetadataDir(request) === null;
  return table !== undefined && isNativeTable(table);
}

/**
 * Legs that are of a set with the native log have it, whatever the default: `dmio serve` starts what
 * `dmio create` has made.
 */
export function inferLogType(
  request: DeviceRequest,
  marked: readonly LegWithMetadata[],
): DeviceRequest {
  const isUnspecified = request.mirror !== undefined && request.log === undefined;
  return isUnspecified && hasSuperblock(marked) ? { ...request, log: 'native' } : request;
}

/** The legs are of a mirror already, and the request is to start that. */
export function adoptsExistingMirror(
  request: DeviceRequest,
  marked: readonly LegWithMetadata[],
): boolean {
  if (!isNativeRequest(request) || !hasSuperblock(marked)) return false;
  if (
    isPartiallyCreated(
      marked,
      request.mirror ?? listTablePaths(parseTableText(request.table ?? '')),
    )
  )
    return false;
  return request.metadata !== 'new' || tableMatchesMetadata(request, marked);
}

/** A new set with its log on the legs has checksums there, too, if nobody says otherwise. */
export function withDefaultChecksums(
  request: DeviceRequest,
  marked: readonly LegWithMetadata[],
): DeviceRequest {
  const isNew = isNativeRequest(request) && !adoptsExistingMirror(request, marked);
  return isNew ? { ...request, checksums: request.checksums ?? 'on' } : request;
}

/** The table is that of the one set whose metadata all its legs carry: `dmio table` has printed it. */
function tableMatchesMetadata(
  { table, content }: DeviceRequest,
  marked: readonly LegWithMetadata[],
): boolean {
  // By force it is a new set.
  if (table === undefined || content.kind === 'take') return false;
  const { sectors, regionSectors, sync } = parseMirrorGeometry(table);
  const uuids = marked.map(({ metadata }) => {
    if (metadata.kind === 'invalid') return null;
    const { mirrorUuid, ...geometry } = metadata.superblock;
    return geometry.dataSectors === sectors && geometry.regionSectors === regionSectors
      ? mirrorUuid
      : null;
  });
  const isOneMirror = uuids[0] !== null && new Set(uuids).size === 1;
  const allHaveMetadata = listTablePaths(parseTableText(table)).every((path) =>
    marked.some((leg) => leg.path === path),
  );
  // `sync` wants everything copied again: `dmio resync` does that.
  return isOneMirror && allHaveMetadata && sync !== 'sync';
}

function hasSuperblock(marked: readonly LegWithMetadata[]): boolean {
  return marked.some(({ metadata }) => metadata.kind === 'superblock');
}

/** Legs that are made for a device of this size: the data and what goes behind it. */
export function computeLegFileBytes(request: DeviceRequest, sizeBytes: number): number {
  if (!isNativeRequest(request)) return sizeBytes;
  const sectors = sectorsFloor(sizeBytes);
  return sectorsToBytes(computeMinLegSectors(sectors, regionSectors(request, sectors)));
}

/** The open legs of a request, in its order. */
type LegDevices = ReadonlyMap<string, BlockDevice>;

/** The line of a new mirror, whose legs are open. `whole`: those that are data to their end. */
function buildNativeTable(
  request: DeviceRequest,
  legs: LegDevices,
  fullDataLegs: ReadonlySet<string> = new Set(legs.keys()),
): string {
  if (request.table !== undefined) return request.table;
  const sizes = [...legs.values()].map(({ sectors }) => sectors);
  const { sizeBytes } = request;
  const region = regionSectors(
    request,
    sizeBytes === undefined ? Math.min(...sizes) : sectorsFloor(sizeBytes),
  );
  const fixedLegSectors = [...legs]
    .filter(([path]) => !fullDataLegs.has(path))
    .map(([, { sectors }]) => sectors);
  const maxSectors = Math.min(...sizes, computeMirrorSectors(fixedLegSectors, region));
  const sectors = sizeBytes === undefined ? maxSectors : sectorsFloor(sizeBytes);
  if (sectors <= 0) {
    const [name, { sectors: legSectors }] = [...legs].reduce((smallest, leg) =>
      leg[1].sectors < smallest[1].sectors ? leg : smallest,
    );
    throw new ControlError(
      'bad-leg',
      `leg ${name} (${sectorsToBytes(legSectors)} bytes) is too small for the ` +
        `metadata of the native log; ${formatNoMetadataHint(request)}`,
    );
  }
  return formatMirrorTable(
    request,
    sectors,
    request.regionSizeBytes === undefined ? Math.min(region, maxRegionSectors(sectors)) : region,
  );
}

function regionSectors({ regionSizeBytes }: DeviceRequest, sectors: number): number {
  if (regionSizeBytes !== undefined) return sectorsFloor(regionSizeBytes);
  return Math.min(chooseRegionSectors(sectors), maxRegionSectors(sectors));
}

/** No region is longer than its mirror (the kernel's rule). */
function maxRegionSectors(sectors: number): number {
  return 2 ** Math.max(1, Math.floor(Math.log2(sectors)));
}

/** @throws ControlError bad-leg, bad-argument: a leg that cannot carry the metadata */
function checkLegsFitMetadata(request: DeviceRequest, table: string, legs: LegDevices): void {
  const geometry = parseMirrorGeometry(table);
  const { sectors, regionSectors: region, regions } = geometry;
  checkRegionCount(table);
  for (const [name, { sectors: legSectors, limits }] of legs) {
    if (limits.logicalBlockSize > MAX_LOGICAL_BLOCK_BYTES) {
      const hint =
        request.mirror === undefined
          ? ''
          : `. For larger blocks, use ${formatOption(request, 'log', 'core')}`;
      throw new ControlError(
        'bad-leg',
        `leg ${name} has a logical block size of ${limits.logicalBlockSize} bytes, but ` +
          `the native log supports at most ${MAX_LOGICAL_BLOCK_BYTES}${hint}`,
      );
    }
    if (legSectors < sectors) throw legTooSmallError(name, legSectors, sectors);
    if (locateBitmap(legSectors, regions) >= sectors) continue;
    const requiredBytes = sectorsToBytes(computeMinLegSectors(sectors, region));
    const hint = request.mirror === undefined ? '' : `; ${formatNoMetadataHint(request)}`;
    const suffix = ` plus the metadata of the native log (${requiredBytes} bytes in total)${hint}`;
    throw legTooSmallError(name, legSectors, sectors, suffix);
  }
}

/** A set's first metadata, or the set that the legs are of. `undo`: the legs are as they were. */
export interface NativeSetup {
  readonly plan: MirrorPlan;
  /** Files of legs that are gone, which the request would make: to be taken in again when the mirror runs. */
  readonly legsToRecreate: readonly string[];
  readonly undo: () => Promise<void>;
}

/**
 * A new set whose metadata is on its legs, where there is room for it, or is made.
 * @throws ControlError would-lose-data, bad-leg, io: the legs are as they were, but for their length
 */
export async function createNativeMirror(
  request: DeviceRequest,
  legs: OpenLegs,
  blocks: LegDevices,
  marked: readonly LegWithMetadata[],
  newLegs: NewLegsInfo,
): Promise<NativeSetup> {
  const fullDataLegs = findFullDataFiles(request, legs, marked);
  const table = buildNativeTable(request, blocks, fullDataLegs);
  const geometry = parseMirrorGeometry(table);
  checkRegionCount(table);
  await refuseTruncation(request, legs, table, marked);
  if (request.mirror !== undefined) {
    for (const path of blocks.keys())
      await extendForMetadata(legs, path, geometry, fullDataLegs.has(path));
  }
  return writeInitialMetadata(request, table, blocks, marked, newLegs);
}

/**
 * The last step before the device is made: fresh metadata on all legs, read back from them. What they
 * carry of other sets is erased when nothing about the new one can be refused any more.
 * @throws ControlError bad-leg, bad-argument, would-lose-data, io: the legs are as they were
 */
async function writeInitialMetadata(
  request: DeviceRequest,
  table: string,
  legs: LegDevices,
  marked: readonly LegWithMetadata[],
  newLegs: NewLegsInfo,
): Promise<NativeSetup> {
  checkLegsFitMetadata(request, table, legs);
  if (newLegs.sourceError !== undefined) throw newLegs.sourceError;
  const { sectors, regionSectors: region, regions, sync } = parseMirrorGeometry(table);
  const devices = [...legs.values()];
  const areEqual = newLegs.allCreated || sync === 'nosync';
  const undoLog = new SectorUndoLog();
  const undo = (): Promise<void> => undoLog.restore();
  await undoLog.saveSuperblocks(marked);
  for (const device of devices) {
    await undoLog.save(device, locateBitmap(device.sectors, regions), device.sectors);
  }
  try {
    await eraseLegMetadata(marked);
    await formatLegs({
      uuid: randomUUID(),
      name: request.name,
      run: newIncarnationId(),
      dataSectors: sectors,
      regionSectors: region,
      zeroed: newLegs.allCreated,
      keepsChecksums: request.checksums === 'on',
      nowMs: Date.now(),
      legs: [...legs].map(([name, device], i) => {
        const writeMostly = request.writeMostly?.includes(name) === true;
        return { name, uuid: randomUUID(), device, inSync: areEqual || i === 0, writeMostly };
      }),
    });
    const plan = await planNativeMirror(legs, { setUuid: null, record: null });
    return { plan, legsToRecreate: [], undo };
  } catch (error) {
    await undo();
    throw error;
  }
}

/**
 * The set that the legs are of already, for who starts the same legs again and again.
 * @throws ControlError bad-leg, would-lose-data
 */
export async function adoptMirror(
  request: DeviceRequest,
  legs: OpenLegs,
  blocks: LegDevices,
  marked: readonly LegWithMetadata[],
): Promise<NativeSetup> {
  const legsToRecreate = [...legs.created];
  const present = new Map([...blocks].filter(([path]) => !legsToRecreate.includes(path)));
  const formattedSectors = new Map(marked.map(({ path, deviceSectors }) => [path, deviceSectors]));
  const found = await planNativeMirror(present, { setUuid: null, record: null, formattedSectors });
  const plan = assignRecreatedLegs(found, legsToRecreate);
  const [foreignLeg] = listExcludedInputs(plan);
  if (foreignLeg !== undefined) {
    throw new ControlError(
      'bad-leg',
      `cannot use leg ${foreignLeg.path}: ${foreignLeg.reason}. The other legs belong to ` +
        'an existing mirror. To start that mirror, omit this leg',
    );
  }
  const mirrorBytes = sectorsToBytes(plan.assembly.authoritative.dataSectors);
  if (request.sizeBytes !== undefined && request.sizeBytes !== mirrorBytes) {
    throw new ControlError(
      'bad-argument',
      `size ${request.sizeBytes} does not match the existing mirror on these legs (${mirrorBytes} bytes)`,
    );
  }
  const region = sectorsToBytes(plan.assembly.authoritative.regionSectors);
  if (request.regionSizeBytes !== undefined && request.regionSizeBytes !== region) {
    throw new ControlError(
      'bad-argument',
      `region size ${request.regionSizeBytes} does not match the ` +
        `existing mirror on these legs (${region} bytes)`,
    );
  }
  // What was made a moment ago holds nothing: until it is copied the mirror is without.
  for (const path of legsToRecreate) await legs.rollBackOne(path);
  return { plan, legsToRecreate, undo: () => Promise.resolve() };
}

/** Where the folders are now that the set knows, as the legs say that are there. */
function mapMovedDirs({ assembly, legs }: MirrorPlan): ReadonlyMap<string, string> {
  const present = assembly.legs.flatMap(({ entry, input }, i) => {
    const path = legs[i]?.path;
    return input === null || path === undefined ? [] : [[entry.name, path] as const];
  });
  return new Map(present.map(([name, path]) => [dirname(name), dirname(path)]));
}

/**
 * The plan calls what the set lacks by these paths.
 * @throws ControlError would-lose-data: one of them is of no leg of the set
 */
function assignRecreatedLegs(plan: MirrorPlan, legsToRecreate: readonly string[]): MirrorPlan {
  const isMissing = ({ state }: { readonly state: string }): boolean => state === 'missing';
  const unassigned = [...legsToRecreate];
  const movedDirs = mapMovedDirs(plan);
  const matchesLeg = (name: string, path: string): boolean =>
    matchesLegName(name, path) ||
    (movedDirs.get(dirname(name)) === dirname(path) && basename(name) === basename(path));
  const legs = plan.legs.map((leg, i) => {
    const name = plan.assembly.legs[i]?.entry.name ?? leg.path;
    const index = isMissing(leg) ? unassigned.findIndex((path) => matchesLeg(name, path)) : -1;
    const [path = leg.path] = index < 0 ? [] : unassigned.splice(index, 1);
    return { ...leg, path };
  });
  const unknown = legsToRecreate.find(
    (path) => !legs.some((leg) => isMissing(leg) && leg.path === path),
  );
  if (unknown === undefined) return { ...plan, legs };
  const [missing] = legs.filter(isMissing);
  const missingText = missing === undefined ? '' : ` whose leg ${missing.path} is missing`;
  const hint =
    missing === undefined ? 'Omit it' : `Specify ${missing.path} instead to recreate that leg`;
  const message = `${unknown} does not exist, and there is already a mirror on ${plan.paths.join(', ')}${missingText}`;
  throw new ControlError(
    'would-lose-data',
    `${message}. ${hint}. New legs can only be added to a running mirror`,
  );
}
