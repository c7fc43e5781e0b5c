// Defines the request for a new device, validates it without opening any leg, and converts it to a spec.
import { SECTOR_SIZE, sectorsToBytes, sectorsFloor } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { validateLegCount } from '../../../core/control/leg-name.ts';
import { validateDeviceName } from '../../../core/control/name.ts';
import type { GivenOptions } from '../../../core/control/options.ts';
import type { LegWithMetadata } from '../../legs/inspect/superblocks.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { checkNoStoreOptions, type StoreRequest } from '../../state/spec/new-store.ts';
import { minRegionSectors, isValidRegionSize } from '../../state/spec/geometry.ts';
import { validateLegName } from '../../legs/open-leg.ts';
import { checkLegSize } from '../../legs/reserve-metadata.ts';
import type { SectorUndoLog } from '../../legs/undo-log.ts';
import type { MirrorPlan } from '../../engine/running-device/mirror-plan.ts';
import type { MirrorSpec } from '../../state/spec/spec.ts';
import type { DeviceContext } from '../context.ts';

/** Describes a device to create. Exactly one of `mirror` and `linear` must be set. */
export interface DeviceRequest extends StoreRequest {
  readonly name: string;
  readonly mirror?: readonly string[] | undefined;
  /**
   * The leg whose data the user wants to keep (`--from`), which must be the first in `mirror`.
   */
  readonly from?: string | undefined;
  readonly linear?: string | undefined;
  readonly sizeBytes?: number | undefined;
  readonly regionSizeBytes?: number | undefined;
  /** The logical block size of a new mirror, which otherwise depends on the legs. */
  readonly blockBytes?: number | undefined;
  readonly options: GivenOptions;
  /** The legs in `mirror` that serve reads only when no other leg has the data. */
  readonly writeMostly?: readonly string[] | undefined;
  /** The user declares that the legs are identical, so they are neither zeroed nor copied. */
  readonly assumeClean: boolean;
  readonly readOnly: boolean;
  /** The writer epoch with which to claim the legs. See `OpenLegsOptions.epoch`. */
  readonly epoch?: number | undefined;
  /** Permits `dmio create` to overwrite existing data and metadata. */
  readonly force?: boolean | undefined;
  /** With `force`, also overwrites the current legs of another mirror. */
  readonly replacesMirror?: boolean | undefined;
  /** Stops the zeroing of the legs. */
  readonly signal?: AbortSignal;
}

/** Returns true if the request is for a mirror that reads as zeros, so that no leg keeps its data. */
export function erasesLegs({ from, assumeClean, readOnly }: DeviceRequest): boolean {
  return from === undefined && !assumeClean && !readOnly;
}

/** A request for a mirror, and what create.ts has found out about the open legs. */
export interface Creation {
  readonly request: DeviceRequest;
  readonly legs: OpenLegs;
  /** The legs on which a valid or damaged superblock was found. */
  readonly marked: readonly LegWithMetadata[];
  /** The legs that were missing or empty before they were opened. */
  readonly emptyLegs: readonly string[];
  /** Receives every sector before it is overwritten, and is restored if the creation fails. */
  readonly undoLog: SectorUndoLog;
  readonly context: DeviceContext;
}

/** A mirror that is ready for `activateDevice`. */
export interface PreparedMirror {
  readonly spec: MirrorSpec;
  readonly plan: MirrorPlan;
  /** The size of the snapshot store that the caller must format, if any. */
  readonly newStoreBytes?: number | undefined;
}

const DEFAULT_REGION_BYTES = 512 * 1024;

/**
 * Checks that the layout settings of a request are valid and compatible.
 * @throws ControlError with code `bad-argument`
 */
export function checkDeviceRequest(request: DeviceRequest): void {
  const { name, mirror, sizeBytes, regionSizeBytes, linear } = request;
  if ((mirror === undefined) === (linear === undefined))
    throw badArgument('specify either --mirror LEG LEG... or --linear LEG');
  const errorText =
    validateDeviceName(name) ??
    validateLegs(mirror) ??
    validateWriteMostly(request) ??
    validateFrom(request);
  if (errorText !== undefined) throw badArgument(errorText);
  if (sizeBytes !== undefined && (sizeBytes === 0 || sizeBytes % SECTOR_SIZE !== 0)) {
    throw badArgument(
      `the size must be a positive multiple of ${SECTOR_SIZE} bytes, got ${sizeBytes}`,
    );
  }
  if (regionSizeBytes !== undefined && !isValidRegionSize(regionSizeBytes / SECTOR_SIZE)) {
    throw badArgument(
      `the region size must be a power of two from 1 KiB to 1 TiB, got ${regionSizeBytes}`,
    );
  }
  if (regionSizeBytes !== undefined && mirror === undefined)
    throw badArgument('--region-size requires --mirror');
  if (request.assumeClean && mirror === undefined)
    throw badArgument('--assume-clean requires --mirror');
  checkStoreRequest(request);
}

function checkStoreRequest(request: DeviceRequest): void {
  if (request.mirror !== undefined && !request.readOnly) return;
  if ((request.snapshotSpaceBytes ?? request.snapshotSpacePercent) !== undefined)
    throw badArgument('--snapshot-space requires a writable --mirror');
  checkNoStoreOptions(request);
}

/**
 * Returns the spec for a mirror of `sectors` on the legs in `request.mirror`.
 * @throws ControlError with code `bad-argument` if a region would be larger than the mirror
 */
export function buildMirrorSpec(
  request: DeviceRequest,
  sectors: number,
  preferredRegionSectors?: number,
): MirrorSpec {
  const regionSectors = chooseRegionSectors(
    request.regionSizeBytes,
    sectors,
    preferredRegionSectors,
  );
  if (regionSectors > sectors) {
    const [region, device] = [regionSectors, sectors].map(sectorsToBytes);
    if (request.regionSizeBytes === undefined) {
      throw badArgument(`size ${device} is too small: a mirror needs at least ${region} bytes`);
    }
    throw badArgument(`region size ${region} exceeds the size of the device (${device} bytes)`);
  }
  return { kind: 'mirror', sectors, regionSectors, legs: listSpecPaths(request) };
}

/**
 * Returns the requested size in sectors, or else the size of the smallest leg.
 * @throws ControlError with code `bad-leg` if a leg is smaller than the requested size
 */
export function chooseDeviceSectors(request: DeviceRequest, legs: OpenLegs): number {
  const devices = [...legs.getBlockDevices(listSpecPaths(request))];
  if (request.sizeBytes === undefined) return Math.min(...devices.map(([, leg]) => leg.sectors));
  const sectors = sectorsFloor(request.sizeBytes);
  for (const [path, leg] of devices) checkLegSize(path, leg, sectors);
  return sectors;
}

/**
 * Returns the region size in sectors: the `requested` size in bytes if there is one, and otherwise
 * 512 KiB. The default is increased for a very large mirror to limit the number of regions, and
 * reduced for a small one because no region may be larger than the mirror.
 * @param preferred replaces the default, in sectors, and is reduced in the same way
 */
export function chooseRegionSectors(
  requested: number | undefined,
  sectors: number,
  preferred = Math.max(sectorsFloor(DEFAULT_REGION_BYTES), minRegionSectors(sectors)),
): number {
  if (requested !== undefined) return sectorsFloor(requested);
  return Math.min(preferred, 2 ** Math.max(1, Math.floor(Math.log2(sectors))));
}

/** Returns the paths of the requested legs. */
export function listSpecPaths({
  mirror,
  linear,
}: Pick<DeviceRequest, 'mirror' | 'linear'>): readonly string[] {
  return mirror ?? (linear === undefined ? [] : [linear]);
}

/**
 * Returns an error message if the number of legs or the name of a leg is invalid, and otherwise
 * undefined.
 */
export function validateLegs(legs: readonly string[] | undefined): string | undefined {
  if (legs === undefined) return undefined;
  const countError = validateLegCount(legs.length);
  if (countError !== undefined) return countError;
  const invalid = legs.find((leg) => leg === '' || /[\0\n\r]/.test(leg));
  if (invalid === undefined) {
    const malformed = legs.find((leg) => validateLegName(leg) !== undefined);
    return malformed === undefined
      ? undefined
      : `leg ${malformed}: ${validateLegName(malformed) ?? ''}`;
  }
  return `invalid leg ${JSON.stringify(invalid)}: a path must not be empty or contain NUL or line breaks`;
}

/** Returns an error message if `--from` does not suit the rest of the request. */
function validateFrom({ from, mirror, assumeClean }: DeviceRequest): string | undefined {
  if (from === undefined) return undefined;
  if (mirror === undefined) return '--from requires --mirror';
  if (from !== mirror[0]) return `--from ${from}: not a leg of the mirror. Add it to --mirror`;
  // A leg that wrongly counts as in sync could be copied over the source by a resync or a repair.
  return assumeClean ? '--from copies the data to the other legs. Omit --assume-clean' : undefined;
}

function validateWriteMostly({ mirror, writeMostly }: DeviceRequest): string | undefined {
  const unknownLeg = (writeMostly ?? []).find((leg) => mirror?.includes(leg) !== true);
  return unknownLeg === undefined
    ? undefined
    : `write-mostly ${unknownLeg}: not a leg of the mirror`;
}

function badArgument(message: string): ControlError {
  return new ControlError('bad-argument', message);
}
