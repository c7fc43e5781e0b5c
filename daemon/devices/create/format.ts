// Checks the legs of a new mirror, takes them from any previous user, and writes the new metadata.
import { randomUUID } from 'node:crypto';
import { fallBackOn } from '../../../core/base/expected-errors.ts';
import { sectorsToBytes, sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { stackLimits } from '../../../core/block/limits.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import {
  encodeSafetyOptions,
  mergeOptions,
  NEW_DEVICE_OPTIONS,
} from '../../../core/control/options.ts';
import {
  LABEL_SECTORS,
  chooseRegionSectors as chooseDefaultRegionSectors,
  locateBitmap,
  MAX_LOGICAL_BLOCK_BYTES,
  computeMinLegSectors,
  computeDataSectors,
  DATA_PER_CHECKSUM_SECTOR,
  UNIT_SECTORS,
} from '../../../core/mirror/format/layout.ts';
import { findLegEntry, NO_OPTION_CODES } from '../../../core/mirror/format/superblock.ts';
import { MIN_ZEROED_SECTORS } from '../../../core/mirror/zeroing/policy.ts';
import { isEmptyExport } from '../../legs/holes.ts';
import type { LegVerdict } from '../../legs/inspect/decide.ts';
import { decideNewLegs } from '../../legs/inspect/new-legs.ts';
import { computeMarginSectors } from '../../legs/margin.ts';
import { eraseLegMetadata, formatLegs } from '../../legs/metadata-io.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { requirePrivateLeg } from '../../legs/private-legs.ts';
import {
  getExtendableFile,
  legTooSmallError,
  extendForMetadata,
} from '../../legs/reserve-metadata.ts';
import type { MirrorPlan } from '../../engine/running-device/mirror-plan.ts';
import { checkRegionCount, countSpecRegions } from '../../state/spec/geometry.ts';
import type { MirrorSpec } from '../../state/spec/spec.ts';
import { dryRunBuild } from '../startup/start-runtime.ts';
import {
  newIncarnationId,
  planWritableMirror,
  planToSpec,
  planNewMirror,
} from '../start-plan/plan.ts';
import { approvePlan } from '../start-plan/approve.ts';
import {
  type Creation,
  type DeviceRequest,
  buildMirrorSpec,
  chooseRegionSectors,
  listSpecPaths,
  type PreparedMirror,
  chooseDeviceSectors,
  erasesLegs,
} from './spec.ts';
import { allocateStore } from '../../legs/allocate-store.ts';
import { getStoreSectors, checkNewStore, checkNoStoreOptions } from '../../state/spec/new-store.ts';
import { eraseRange, hasData } from '../../legs/erase.ts';
import {
  chooseStoreBytes,
  DEFAULT_STORE_PERCENT,
  MIN_STORE_BYTES,
} from '../../../core/control/snapshots.ts';
import { BLOCK_BYTES } from '../../../core/snapshot/layout.ts';
import { getOffsetSectors, getWholeDevice } from '../../../core/block/offset-device.ts';
import { chooseDataOffset } from '../../legs/label.ts';

/** What the creation leaves to the running mirror, because zeroing it would take too long. */
interface Unerased {
  /** The first region that is not zeroed on every leg, if there is one. */
  readonly firstRegion: number | undefined;
  readonly hasOldChecksums: boolean;
}

/** The verdict on each leg, by path. */
type Verdicts = ReadonlyMap<string, LegVerdict>;

/**
 * Prepares a new mirror on the open legs.
 * @throws ControlError with code `would-lose-data`, `bad-leg`, `bad-argument` or `io`
 */
export async function formatMirror(creation: Creation): Promise<PreparedMirror> {
  if (creation.legs.isReadOnly) return prepareReadOnlyMirror(creation);
  const isEmpty = await startsEmpty(creation);
  const newStoreBytes = chooseNewStoreBytes(creation, isEmpty);
  const request = { ...creation.request, snapshotSpaceBytes: newStoreBytes };
  if (newStoreBytes === undefined) checkNoStoreOptions(request);
  return { ...(await formatWritableMirror({ ...creation, request }, isEmpty)), newStoreBytes };
}

/** Returns true if the mirror keeps no data, so that a store and a margin can take the end of the legs. */
async function startsEmpty({ request, legs }: Creation): Promise<boolean> {
  if (!request.assumeClean) return request.from === undefined;
  const paths = listSpecPaths(request);
  // Files get neither by default, so they need not be read.
  if (paths.every((path) => getExtendableFile(legs, path) !== undefined)) return false;
  for (const device of legs.getBlockDevices(paths).values())
    if (await hasData(device).catch(fallBackOn(isControlError, true))) return false;
  return true;
}

/**
 * Returns the size in sectors that dmiod may choose for a new mirror on the leg. Every disk gets room for a
 * label, even one that stays plain for now.
 */
function computeCapacity(legs: OpenLegs, path: string, region: number, isEmpty: boolean): number {
  const { sectors } = getWholeDevice(legs.getBlockDeviceOrAbsent(path));
  const labelSectors = legs.isDisk(path) ? LABEL_SECTORS : legs.getDataOffset(path);
  const capacity = computeDataSectors(sectors - labelSectors, region);
  return capacity - (isEmpty ? computeMarginSectors(legs, path, capacity) : 0);
}

/** Prepares a read-only mirror of plain images. */
async function prepareReadOnlyMirror(creation: Creation): Promise<PreparedMirror> {
  const { request, legs } = creation;
  const spec = buildMirrorSpec(request, chooseDeviceSectors(request, legs));
  return { spec, plan: planPlainImages(request, spec, await decideLegs(creation, spec)) };
}

/** Returns the plan of a read-only mirror whose legs have no metadata. */
function planPlainImages(
  { name, writeMostly }: DeviceRequest,
  spec: MirrorSpec,
  verdicts: Verdicts,
): MirrorPlan {
  const isInSync = (path: string): boolean => verdicts.get(path)?.kind === 'in-sync';
  return approvePlan(planNewMirror(name, spec, isInSync, writeMostly), verdicts, {
    isReadOnly: true,
  });
}

/** Returns the verdicts as they stand once all legs read as zeros, which completes their full resync. */
function afterZeroing(verdicts: Verdicts): Verdicts {
  return new Map([...verdicts.keys()].map((path) => [path, { kind: 'in-sync' }]));
}

/**
 * Erases the superblocks of other mirrors. Unless a leg keeps its data, then zeroes the parts of each leg
 * that the new mirror uses. In that case the superblocks are never restored, so that neither a failure nor
 * a crash leaves half-erased legs that can be assembled.
 */
async function eraseOldContent(creation: Creation, spec: MirrorSpec): Promise<Unerased> {
  const { request, legs, marked, emptyLegs, undoLog } = creation;
  if (!erasesLegs(request)) await undoLog.saveSuperblocks(marked);
  await eraseLegMetadata(marked);
  let dataEnd = spec.sectors;
  let hasOldChecksums = false;
  const failure = new AbortController();
  const eraseLeg = async ([leg, device]: readonly [string, BlockDevice]): Promise<void> => {
    const onProgress = (): void => {
      failure.signal.throwIfAborted();
      if (request.signal?.aborted === true)
        throw new ControlError(
          'io',
          `the zeroing of leg ${leg} was interrupted. Repeat the command`,
        );
    };
    // A file may have been filled with zeros to reserve its space.
    const keepsAllocation = request.force !== true && getExtendableFile(legs, leg) !== undefined;
    const erase = (from: number, to: number): Promise<number> =>
      eraseRange(device, from, to, { keepsAllocation, onProgress });
    const reached = await erase(0, spec.sectors);
    dataEnd = Math.min(dataEnd, reached);
    const metadataSector = computeDataSectors(device.sectors, spec.regionSectors);
    const end = device.sectors - (device.sectors % sectorsFloor(device.limits.logicalBlockSize));
    // Partition tables and other RAID systems keep signatures at the end of a disk.
    const tailSector = Math.max(metadataSector, end - MIN_ZEROED_SECTORS);
    await erase(tailSector, end);
    const usedEnd = Math.min(tailSector, metadataSector + countChecksumSectors(spec));
    if ((await erase(metadataSector, usedEnd)) < usedEnd) hasOldChecksums = true;
  };
  const paths = erasesLegs(request) ? spec.legs.filter((leg) => !emptyLegs.includes(leg)) : [];
  await Promise.all(
    [...legs.getBlockDevices(paths)].map((leg) =>
      eraseLeg(leg).catch((error: unknown) => failure.abort(error)),
    ),
  );
  failure.signal.throwIfAborted();
  const firstRegion = dataEnd < spec.sectors ? Math.floor(dataEnd / spec.regionSectors) : undefined;
  return { firstRegion, hasOldChecksums };
}

function countChecksumSectors({ sectors }: MirrorSpec): number {
  return Math.ceil(sectors / DATA_PER_CHECKSUM_SECTOR / UNIT_SECTORS) * UNIT_SECTORS;
}

async function decideLegs(creation: Creation, spec: MirrorSpec): Promise<Verdicts> {
  const { force, from, assumeClean, sizeBytes } = creation.request;
  checkRegionCount(spec);
  const by = force === true ? 'force' : 'operator';
  const hasExplicitSize = sizeBytes !== undefined;
  const purpose = { by, from, assumeClean, hasExplicitSize } as const;
  return decideNewLegs({
    ...creation,
    ...purpose,
    spec,
    name: creation.request.name,
    replacesMirror: creation.request.replacesMirror === true,
    isErased: erasesLegs(creation.request),
  });
}

/** Returns true if this command created all legs, so that they contain only zeros. */
function areAllCreated({ request, legs }: Creation): boolean {
  return listSpecPaths(request).every((path) => legs.created.includes(path));
}

/**
 * Formats the legs as a new mirror, after extending leg files that have no space for the metadata,
 * and builds the plan by reading the metadata back. The metadata of other mirrors is erased only
 * after all checks have passed. Only the first leg starts in sync, unless the legs are zeroed or
 * declared to be identical. The request's options replace those of `NEW_DEVICE_OPTIONS`.
 */
async function formatWritableMirror(creation: Creation, isEmpty: boolean): Promise<PreparedMirror> {
  const { request, legs, marked, undoLog } = creation;
  const { mirror = [], sizeBytes } = request;
  const options = mergeOptions(NEW_DEVICE_OPTIONS.mirror, request.options);
  // Without an explicit size, and always with `--from`, the whole of a regular file without
  // metadata counts as data.
  const isAllData = (path: string): boolean =>
    getExtendableFile(legs, path) !== undefined && !marked.some((leg) => leg.path === path);
  const inherited = findInheritedStore(creation);
  const fullDataLegs = new Set(
    inherited === null
      ? mirror.filter(
          (path) => isAllData(path) && (sizeBytes === undefined || path === request.from),
        )
      : [],
  );
  const origin = inherited?.origin ?? buildSpecWithMetadata(creation, fullDataLegs, isEmpty);
  const decided = await decideLegs(creation, origin);
  const spec = inherited?.spec ?? (await reserveStore(creation, origin));
  const overwritten = isEmpty ? mirror : request.assumeClean ? [] : mirror.slice(1);
  for (const path of overwritten) legs.setDataOffset(path, chooseDataOffset(legs, path, spec));
  for (const path of mirror) await extendForMetadata(legs, path, spec, fullDataLegs.has(path));
  const blocks = legs.getBlockDevices(mirror);
  checkLegsFitMetadata(spec, blocks, options.checksums === 'on');
  if (erasesLegs(request)) {
    // The zeroing cannot be undone, so check first that the legs suit a mirror of this geometry.
    const definition = { ...request, options: {}, spec: origin };
    const plan = planPlainImages(request, origin, afterZeroing(decided));
    dryRunBuild({ definition, legs, plan }, creation.context);
  }
  for (const path of overwritten) await requirePrivateLeg(legs, path);
  await legs.takeOver();
  const unerased = await eraseOldContent(creation, spec);
  for (const device of blocks.values()) {
    const bitmapSector = locateBitmap(device.sectors, countSpecRegions(spec));
    await undoLog.save(device, bitmapSector, device.sectors);
    // Zeroed legs keep their labels, because the old start of a disk would describe data that is gone.
    if (!erasesLegs(request))
      await undoLog.save(getWholeDevice(device), 0, getOffsetSectors(device));
  }
  const zeroed =
    erasesLegs(request) || areAllCreated(creation) || (await areAllEmptyExports(request, blocks));
  const verdicts = zeroed ? afterZeroing(decided) : decided;
  await formatLegs({
    uuid: randomUUID(),
    name: request.name,
    run: newIncarnationId(),
    dataSectors: spec.sectors,
    originSectors: spec.originSectors,
    regionSectors: spec.regionSectors,
    zeroed,
    firstUnzeroedRegion: unerased.firstRegion,
    keepsChecksums: options.checksums === 'on' && !unerased.hasOldChecksums,
    optionCodes: encodeSafetyOptions(options, NO_OPTION_CODES),
    blockBytes: legs.blockBytes,
    nowMs: Date.now(),
    legs: [...blocks].map(([name, device]) => {
      const inSync = verdicts.get(name)?.kind === 'in-sync';
      const writeMostly = request.writeMostly?.includes(name) === true;
      return { name, uuid: randomUUID(), device, inSync, writeMostly };
    }),
  });
  const proposed = await planWritableMirror(blocks, { mirrorUuid: null, record: null });
  const plan = approvePlan(proposed, verdicts, { isReadOnly: false });
  return { spec: planToSpec(plan), plan: { ...plan, inheritedStore: inherited?.start } };
}

/**
 * If `--from` names a leg of a mirror with a snapshot store, and no size is given, returns the specs of
 * the origin and of the whole mirror that keep the store in place. Otherwise returns null.
 *
 * A leg that has left its mirror looks like one after a power cut, which the store survives. Nothing
 * shows whether the leg has been written since, so all blocks count as changed. A leg that was being
 * resynced holds a mixture of states, and loses its checkpoints. So does a leg that was not zeroed yet,
 * whose former content would appear in the snapshots.
 * @throws ControlError with code `bad-argument` if the request asks for a new store
 */
function findInheritedStore({
  request,
  marked,
}: Creation): { origin: MirrorSpec; spec: MirrorSpec; start: MirrorPlan['inheritedStore'] } | null {
  const metadata = marked.find(({ path }) => path === request.from)?.metadata;
  if (metadata?.kind !== 'superblock' || request.sizeBytes !== undefined) return null;
  const { superblock } = metadata;
  const { originSectors, dataSectors: sectors } = superblock;
  if (originSectors === 0) return null;
  if (request.snapshotSpaceBytes !== undefined) {
    const hint = 'To keep its snapshots, omit --snapshot-space. To discard them, add --size';
    throw new ControlError(
      'bad-argument',
      `leg ${request.from} already has a snapshot store. ${hint}`,
    );
  }
  const region = chooseRegionSectors(request.regionSizeBytes, sectors, superblock.regionSectors);
  const origin = buildMirrorSpec(request, originSectors, region);
  const isComplete = findLegEntry(superblock, superblock.legUuid)?.state !== 'resyncing';
  return {
    origin,
    spec: { ...origin, sectors, originSectors },
    start: isComplete && !superblock.isZeroing ? 'distrust' : 'discard',
  };
}

/**
 * Returns the size in bytes of a new leg file for a device of `sizeBytes`, including the metadata.
 */
export function computeLegFileBytes(request: DeviceRequest, sizeBytes: number): number {
  const sectors = sectorsFloor(sizeBytes);
  return sectorsToBytes(computeMinLegSectors(sectors, regionSectors(request, sectors)));
}

/** The open legs by path, in the order of the request. */
type LegDevices = ReadonlyMap<string, BlockDevice>;

/**
 * Returns the spec of a new mirror on the legs in `request.mirror`.
 * Without an explicit size, the mirror is as large as all legs allow.
 * @param fullDataLegs the files that will be extended for the metadata, so that their whole current
 *   size is available for data
 * @throws ControlError with code `bad-leg` if the metadata leaves no space for data
 */
function buildSpecWithMetadata(
  { request, legs: open }: Creation,
  fullDataLegs: ReadonlySet<string>,
  isEmpty: boolean,
): MirrorSpec {
  const legs = open.getBlockDevices(listSpecPaths(request));
  const sizes = [...legs.values()].map(({ sectors }) => sectors);
  const { sizeBytes } = request;
  const requested = sizeBytes === undefined ? undefined : sectorsFloor(sizeBytes);
  const region = regionSectors(request, requested ?? Math.min(...sizes));
  const capacities = [...legs]
    .filter(([path]) => !fullDataLegs.has(path))
    .map(([path]) => computeCapacity(open, path, region, isEmpty));
  const sectors = requested ?? Math.min(...sizes, subtractStore(request, Math.min(...capacities)));
  if (sectors <= 0) {
    const [name, { sectors: legSectors }] = [...legs].reduce((smallest, leg) =>
      leg[1].sectors < smallest[1].sectors ? leg : smallest,
    );
    throw new ControlError(
      'bad-leg',
      `leg ${name} (${sectorsToBytes(legSectors)} bytes) is too small for the metadata. Use a larger leg`,
    );
  }
  return buildMirrorSpec(request, sectors, region);
}

function regionSectors({ regionSizeBytes }: DeviceRequest, sectors: number): number {
  return chooseRegionSectors(regionSizeBytes, sectors, chooseDefaultRegionSectors(sectors));
}

/**
 * Checks that each leg has a supported block size and enough space for the data and the metadata.
 * @throws ControlError with code `bad-leg` or `bad-argument`
 */
function checkLegsFitMetadata(spec: MirrorSpec, legs: LegDevices, hasChecksums: boolean): void {
  const { sectors, regionSectors: region } = spec;
  for (const [name, { sectors: legSectors, limits }] of legs) {
    if (limits.logicalBlockSize > MAX_LOGICAL_BLOCK_BYTES) {
      throw new ControlError(
        'bad-leg',
        `leg ${name} has a logical block size of ${limits.logicalBlockSize} bytes, but ` +
          `a mirror supports at most ${MAX_LOGICAL_BLOCK_BYTES}. Use a leg with smaller blocks`,
      );
    }
    if (legSectors < sectors) throw legTooSmallError(name, legSectors, sectors);
    const capacity = hasChecksums
      ? computeDataSectors(legSectors, region)
      : locateBitmap(legSectors, countSpecRegions(spec));
    if (capacity >= sectors) continue;
    const requiredBytes = sectorsToBytes(computeMinLegSectors(sectors, region));
    const suffix = ` plus the metadata (${requiredBytes} bytes in total). Use a smaller --size or a larger leg`;
    throw legTooSmallError(name, legSectors, sectors, suffix);
  }
}

/**
 * Returns true if the mirror starts without a resync, and its legs are exports that hold only zeros.
 * Such a mirror would otherwise ask the servers about each region in order to learn its checksums.
 */
async function areAllEmptyExports(
  { assumeClean }: DeviceRequest,
  legs: LegDevices,
): Promise<boolean> {
  if (!assumeClean) return false;
  return (await Promise.all([...legs.values()].map(isEmptyExport))).every(Boolean);
}

/**
 * Returns the size of the new snapshot store, or undefined for none. A store is hard to add later to legs
 * that cannot be extended, so an empty mirror on such legs gets one by default, as far as it fits.
 */
function chooseNewStoreBytes({ request, legs }: Creation, isEmpty: boolean): number | undefined {
  const { snapshotSpaceBytes, snapshotSpacePercent, sizeBytes } = request;
  if (snapshotSpaceBytes !== undefined)
    return snapshotSpaceBytes === 0 ? undefined : snapshotSpaceBytes;
  const devices = [...legs.getBlockDevices(listSpecPaths(request))];
  const smallestBytes = sectorsToBytes(Math.min(...devices.map(([, { sectors }]) => sectors)));
  const region = regionSectors(request, sectorsFloor(sizeBytes ?? smallestBytes));
  const capacities = devices
    .filter(([path]) => getExtendableFile(legs, path) === undefined)
    .map(([path]) => computeCapacity(legs, path, region, isEmpty));
  const capacityBytes = Math.min(...capacities.map(sectorsToBytes));
  const percent = snapshotSpacePercent ?? DEFAULT_STORE_PERCENT;
  const originBytes = sizeBytes ?? Math.min(smallestBytes, capacityBytes / (1 + percent / 100));
  if (snapshotSpacePercent !== undefined) return chooseStoreBytes(originBytes, percent);

  if (!isEmpty || capacities.length === 0) return undefined;
  const spareBytes = Math.min(capacityBytes - originBytes, (originBytes * percent) / 100);
  const bytes = spareBytes - (spareBytes % 2 ** 20);
  // A mere remainder might not even hold the tables, which grow with the origin.
  if (bytes < Math.max(MIN_STORE_BYTES, originBytes / 100)) return undefined;
  return devices.some(([, { limits }]) => limits.logicalBlockSize > BLOCK_BYTES)
    ? undefined
    : bytes;
}

/**
 * Returns how much of a leg's `capacitySectors` is left for the origin beside the requested store.
 * @throws ControlError with code `bad-argument` if the store would take the whole leg
 */
function subtractStore(request: DeviceRequest, capacitySectors: number): number {
  const storeSectors = getStoreSectors(request);
  if (storeSectors === 0 || storeSectors < capacitySectors) return capacitySectors - storeSectors;
  const reason = 'leaves no space for data on the smallest leg. Use a smaller size';
  throw new ControlError(
    'bad-argument',
    `--snapshot-space ${request.snapshotSpaceBytes} ${reason}`,
  );
}

/**
 * Returns the spec of the mirror that consists of `origin` and the requested snapshot store, if any. Like
 * the metadata, the store extends a regular file, and takes the end of any other leg.
 * @throws ControlError with code `bad-argument`, `bad-leg` or `no-space`
 */
async function reserveStore({ request, legs }: Creation, origin: MirrorSpec): Promise<MirrorSpec> {
  if (request.snapshotSpaceBytes === undefined) return origin;
  const action = `create ${request.name}`;
  const originSectors = origin.sectors;
  const sectors = originSectors + getStoreSectors(request);
  const devices = legs.getBlockDevices(origin.legs);
  const blockBytes = stackLimits(
    [...devices.values()].map(({ limits }) => limits),
  ).logicalBlockSize;
  checkNewStore({ originSectors, sectors, blockBytes }, request, action, request.name);
  const spec = { ...origin, sectors, originSectors };
  checkRegionCount(spec);
  const files = [...devices].flatMap(([path, device]) => {
    const file = getExtendableFile(legs, path);
    if (device.sectors < (file === undefined ? sectors : originSectors))
      throw legTooSmallError(path, device.sectors, originSectors, ' plus the snapshot space');
    return file === undefined ? [] : [{ file, sectors }];
  });
  await allocateStore(files, { startSector: originSectors, endSector: sectors }, action);
  return spec;
}
