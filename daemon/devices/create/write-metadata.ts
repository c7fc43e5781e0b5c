/**
 * Handles the creation request for a RAID 1 mirror with the native log, dmiod's own metadata
 * format, which stores a superblock and bitmaps at the end of each leg (backing store).
 * `createNativeMirror` sizes and formats a new mirror. `adoptMirror` instead prepares to start the
 * mirror that the legs already belong to. Both return a plan, which holds the initial state of each
 * leg (assemble/plan.ts).
 *
 * A region is the unit that one bitmap entry covers. Throughout this file, `marked` lists the legs
 * on which a valid or damaged superblock was found.
 */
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

/** Returns true if the request is for a mirror that stores the metadata on the legs. */
export function isNativeRequest(request: DeviceRequest): boolean {
  const { mirror, table } = request;
  if (mirror !== undefined)
    return getLogType(request) === 'native' && getSpecMetadataDir(request) === null;
  return table !== undefined && isNativeTable(table);
}

/**
 * Selects the native log if the request names no log and a leg has a superblock, so that `dmio
 * serve` can start a mirror that `dmio create` made.
 */
export function inferLogType(
  request: DeviceRequest,
  marked: readonly LegWithMetadata[],
): DeviceRequest {
  const isUnspecified = request.mirror !== undefined && request.log === undefined;
  return isUnspecified && hasSuperblock(marked) ? { ...request, log: 'native' } : request;
}

/**
 * Returns true if the request should start the mirror that is already on the legs instead of
 * creating a new one. That requires a valid superblock that is not left over from an interrupted
 * creation. `dmio create` normally writes new metadata, and adopts the mirror only if given a
 * device-mapper table that matches the superblocks.
 */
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

/** Enables data checksums for a new native mirror unless the request specifies otherwise. */
export function withDefaultChecksums(
  request: DeviceRequest,
  marked: readonly LegWithMetadata[],
): DeviceRequest {
  const isNew = isNativeRequest(request) && !adoptsExistingMirror(request, marked);
  return isNew ? { ...request, checksums: request.checksums ?? 'on' } : request;
}

/**
 * Returns true if all legs of the request's table belong to one mirror with the table's size and
 * region size, as when the table is the output of `dmio table`. Always false without a table, with
 * `--force`, or if the table has the `sync` argument.
 */
function tableMatchesMetadata(
  { table, content }: DeviceRequest,
  marked: readonly LegWithMetadata[],
): boolean {
  // Report no match with `--force` ('accept'), because that option always creates a new mirror.
  if (table === undefined || content.kind === 'accept') return false;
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
  // Report no match if the table has the `sync` argument, because `sync` requests a full resync,
  // which adopting the mirror would not perform. To resync an existing mirror, the user runs `dmio
  // resync`.
  return isOneMirror && allHaveMetadata && sync !== 'sync';
}

function hasSuperblock(marked: readonly LegWithMetadata[]): boolean {
  return marked.some(({ metadata }) => metadata.kind === 'superblock');
}

/**
 * Returns the size in bytes of a new leg file for a device of `sizeBytes`, including any metadata.
 */
export function computeLegFileBytes(request: DeviceRequest, sizeBytes: number): number {
  if (!isNativeRequest(request)) return sizeBytes;
  const sectors = sectorsFloor(sizeBytes);
  return sectorsToBytes(computeMinLegSectors(sectors, regionSectors(request, sectors)));
}

/** The open legs by path, in the order of the request. */
type LegDevices = ReadonlyMap<string, BlockDevice>;

/**
 * Returns the request's table if it has one, and otherwise builds the table of a new mirror.
 * Without an explicit size, the mirror is as large as all legs allow.
 * @param fullDataLegs the files that will be extended for the metadata, so that their whole current
 *   size is available for data
 * @throws ControlError with code `bad-leg` if the metadata leaves no space for data
 */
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

/** Returns the requested region size in sectors, or else the default for a mirror of `sectors`. */
function regionSectors({ regionSizeBytes }: DeviceRequest, sectors: number): number {
  if (regionSizeBytes !== undefined) return sectorsFloor(regionSizeBytes);
  return Math.min(chooseRegionSectors(sectors), maxRegionSectors(sectors));
}

/**
 * Returns the largest power-of-two region size that fits in `sectors`, because dm-mirror allows no
 * region larger than the mirror.
 */
function maxRegionSectors(sectors: number): number {
  return 2 ** Math.max(1, Math.floor(Math.log2(sectors)));
}

/**
 * Checks that each leg has a supported block size and enough space for the data and the metadata.
 * @throws ControlError with code `bad-leg` or `bad-argument`
 */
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

/**
 * The result of creating or adopting a mirror. `undo` restores the sectors that formatting
 * overwrote.
 */
export interface NativeSetup {
  readonly plan: MirrorPlan;
  /**
   * The missing leg files of an adopted mirror, which the caller creates and re-adds once the
   * mirror is running.
   */
  readonly legsToRecreate: readonly string[];
  readonly undo: () => Promise<void>;
}

/**
 * Formats the legs as a new mirror, after extending leg files that have no space for the metadata.
 * @throws ControlError with code `would-lose-data`, `bad-leg` or `io`. The content of the legs is
 *   then unchanged, but files may have been extended.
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
 * Writes new metadata to all legs, and builds the plan by reading the metadata back. The metadata
 * of other mirrors is erased only after all checks have passed. Only the first leg starts in sync,
 * unless the legs are known or declared to be identical.
 * @throws ControlError with code `bad-leg`, `bad-argument` or `io`; with code `would-lose-data`
 *   (`newLegs.sourceError`) if an empty leg would be copied over data. Overwritten sectors are then
 *   restored.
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
 * Plans the start of the mirror that the legs already belong to, so that the command that created a
 * mirror can also restart it. Leg files that this command has just created are deleted again, and
 * returned in `legsToRecreate`.
 * @throws ControlError with code `bad-leg` if a leg is not part of the mirror; with code
 *   `bad-argument` if the requested size or region size differs; with code `would-lose-data`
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
  // Delete the empty files that opening the legs created. The mirror starts without them, and the
  // caller re-adds them afterward.
  for (const path of legsToRecreate) await legs.rollBackOne(path);
  return { plan, legsToRecreate, undo: () => Promise.resolve() };
}

/**
 * Returns a map from old to new directory. For each present leg, the old directory is the one that
 * the superblock records, and the new one is where the leg was found.
 */
function mapMovedDirs({ assembly, legs }: MirrorPlan): ReadonlyMap<string, string> {
  const present = assembly.legs.flatMap(({ entry, input }, i) => {
    const path = legs[i]?.path;
    return input === null || path === undefined ? [] : [[entry.name, path] as const];
  });
  return new Map(present.map(([name, path]) => [dirname(name), dirname(path)]));
}

/**
 * Assigns each path in `legsToRecreate` to the missing leg with the same name, allowing for a
 * directory that has moved.
 * @throws ControlError with code `would-lose-data` if a path matches no missing leg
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
    missing === undefined
      ? `Omit ${unknown}`
      : `To recreate that leg, specify ${missing.path} instead`;
  const message = `${unknown} does not exist, and there is already a mirror on ${plan.paths.join(', ')}${missingText}`;
  throw new ControlError(
    'would-lose-data',
    `${message}. ${hint}. New legs can only be added to a running mirror`,
  );
}
