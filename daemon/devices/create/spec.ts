/**
 * Defines the request for a new device, validates the request without opening any leg, and converts
 * it to a device-mapper table. Requests come from `dmio create`, `dmio serve` and the config file,
 * and create.ts executes them.
 *
 * A leg is a backing store, and a region is the unit that one dirty bit covers. A mirror keeps the
 * dirty bits in a log of type `native` (with superblocks, on the legs or in an external directory),
 * `disk` (on a separate device, in the kernel's dm-mirror format) or `core` (in memory).
 */
import { statSync } from 'node:fs';
import { SECTOR_SIZE, sectorsToBytes, sectorsFloor } from '../../../core/base/units.ts';
import { parseCacheModes, type CacheMode } from '../../../core/control/cache.ts';
import { ControlError } from '../../../core/control/error.ts';
import { validateLegCount } from '../../../core/control/leg-name.ts';
import { validateLegTimeouts } from '../../../core/control/leg-timeout.ts';
import { PEER_LOSS_UNSUPPORTED_MESSAGE } from '../../../core/control/on-peer-loss.ts';
import { parseSlowLeg, SLOW_LEG_FORMAT } from '../../../core/control/slow-leg.ts';
import { validateDeviceName } from '../../../core/control/name.ts';
import type { DeviceSource } from '../../../core/control/status.ts';
import {
  EXTERNAL_PREFIX,
  formatMirrorArgs,
  parseMetadataDir,
  isValidRegionSize,
  type MirrorLogType,
} from '../../../core/dm/target-mirror.ts';
import { escapeWord } from '../../../core/dm/args.ts';
import { minRegionSectors } from '../../table/geometry.ts';
import { validateLegName } from '../../legs/open-leg.ts';
import { requireReadPolicy } from '../../table/parse-read-policy.ts';
import type { MirrorPolicy } from '../../state/device-record.ts';
import {
  tryListTablePaths,
  splitTableLines,
  listTablePaths,
  parseTableText,
} from '../../table/table.ts';

/**
 * Describes a device to create. Exactly one of `mirror` (a list of legs), `linear` (one leg) and
 * `table` must be set.
 */
export interface DeviceRequest extends MirrorPolicy {
  readonly name: string;
  readonly source: DeviceSource;
  readonly mirror?: readonly string[] | undefined;
  readonly linear?: string | undefined;
  readonly table?: string | undefined;
  readonly sizeBytes?: number | undefined;
  /** `native`, `core` or `disk=PATH`. See `getLogType` for the default. */
  readonly log?: string | undefined;
  readonly regionSizeBytes?: number | undefined;
  /** Where the native log is stored: `internal` (on the legs) or `external:DIR`. */
  readonly metadataLocation?: string | undefined;
  /** The `--cache` settings for the legs, as the user wrote them. See core/control/cache.ts. */
  readonly cache?: readonly string[] | undefined;
  /** The legs in `mirror` that serve reads only when no other leg has the data. */
  readonly writeMostly?: readonly string[] | undefined;
  /** The user declares that the legs are identical, so the initial resync is skipped. */
  readonly assumeClean: boolean;
  readonly readOnly: boolean;
  /** Allows missing leg files to be created, with space for `sizeBytes` of data. */
  readonly mayCreate: boolean;
  /**
   * The advice that is appended to the error for a missing leg, such as the option that would
   * create it.
   */
  readonly createHint: string;
  /** How to treat existing data on the legs of a new mirror. */
  readonly content: ContentPolicy;
  /** Whether to create a new mirror or start the existing one. Applies only to the native log. */
  readonly metadata: MetadataPolicy;
}

/**
 * `new` writes new metadata, `start` requires existing metadata, and `start-or-new` writes new
 * metadata only if none exists.
 */
type MetadataPolicy = 'new' | 'start' | 'start-or-new';

/**
 * The default log type by origin of the request. `dmio serve` writes no metadata to the legs unless
 * `--create` is given.
 */
const DEFAULT_LOG = {
  create: 'native',
  config: 'native',
  serve: 'core',
} as const satisfies Readonly<Record<DeviceSource, MirrorLogType>>;

/**
 * How to treat existing data on the legs. `accept` accepts the data, and normally comes from
 * `--force`.
 */
type ContentPolicy =
  | { readonly kind: 'accept' }
  /**
   * Refuses legs with recognizable data. `hint` ends the error message, and `firstLegHint` replaces
   * it for the first leg, whose data would be kept.
   */
  | { readonly kind: 'refuse'; readonly hint: string; readonly firstLegHint?: string }
  /**
   * Accepts legs that are blank or copies of one another, such as the legs of an earlier mirror.
   */
  | { readonly kind: 'refuse-different'; readonly hint: string };

const LOG_FORMAT = 'native, core or disk=PATH';
const DEFAULT_REGION_BYTES = 512 * 1024;

/**
 * Checks that the options of a request are valid and compatible with each other, and that an
 * external metadata directory exists.
 * @throws ControlError with code `bad-argument`
 */
export function checkDeviceRequest(request: DeviceRequest): void {
  const { name, mirror, sizeBytes, regionSizeBytes, log } = request;
  const errorText =
    validateDeviceName(name) ??
    validateKind(request) ??
    validateLegs(mirror) ??
    validateWriteMostly(request);
  if (errorText !== undefined) throw badArgument(errorText);
  if (sizeBytes !== undefined && (sizeBytes === 0 || sizeBytes % SECTOR_SIZE !== 0)) {
    throw badArgument(
      `the size must be a positive multiple of ${SECTOR_SIZE} bytes, got ${sizeBytes}`,
    );
  }
  if (regionSizeBytes !== undefined && !isRegionSize(regionSizeBytes)) {
    throw badArgument(
      `the region size must be a power of two from 1 KiB to 1 TiB, got ${regionSizeBytes}`,
    );
  }
  if (log !== undefined) checkLog(log);
  if (log !== undefined && mirror === undefined)
    throw badArgument('--log requires --mirror. In a table, specify the log on the mirror line');
  if (regionSizeBytes !== undefined && mirror === undefined)
    throw badArgument(
      '--region-size requires --mirror. In a table, specify the region size on the mirror line',
    );
  if (request.assumeClean && mirror === undefined)
    throw badArgument('--assume-clean requires --mirror. In a table, use nosync');
  // Refuse `--size` together with a table unless leg files may be created with that size, because a
  // table defines the size of the device itself.
  const makesLegs = request.mayCreate && tryListTablePaths(request.table ?? '').length > 0;
  if (sizeBytes !== undefined && request.table !== undefined && !makesLegs)
    throw badArgument('--size cannot be used with this table, which defines its own size');
  checkMetadata(request);
  requireReadPolicy(request.readPolicy, mirror?.length);
  if (request.linear !== undefined && request.legTimeout !== undefined) {
    throw badArgument('--leg-timeout is only valid for a mirror');
  }
  checkSlowLeg(request);
  checkChecksums(request);
  if ((request.onPeerLoss ?? 'continue') !== 'continue' && !hasMetadataOnLegs(request))
    throw badArgument(PEER_LOSS_UNSUPPORTED_MESSAGE);
  // Check the timeouts here only if the request lists the legs directly. For a table, the caller
  // checks the timeouts after parsing the legs.
  if (mirror !== undefined) checkLegTimeouts(request, mirror);
}

/**
 * Throws unless `--slow-leg`, the policy for a leg that responds slowly, is absent, or is well
 * formed and used with `--mirror`.
 */
function checkSlowLeg({ slowLeg, mirror }: DeviceRequest): void {
  if (slowLeg === undefined) return;
  if (mirror === undefined) throw badArgument('--slow-leg requires --mirror');
  if (parseSlowLeg(slowLeg) !== undefined) return;
  throw badArgument(`slow leg ${JSON.stringify(slowLeg)}: expected ${SLOW_LEG_FORMAT}`);
}

function hasMetadataOnLegs(request: DeviceRequest): boolean {
  const isNative = request.mirror !== undefined && getLogType(request) === 'native';
  return isNative && getSpecMetadataDir(request) === null;
}

/**
 * Throws if read verification is requested with checksums off, or if either feature is requested
 * without metadata on the legs.
 */
function checkChecksums(request: DeviceRequest): void {
  const { checksums, verifyReads } = request;
  if (checksums === 'off' && verifyReads === true) {
    throw badArgument(
      'verify-reads requires checksums, but checksums are off. Omit one of the two options',
    );
  }
  if (checksums !== 'on' && verifyReads !== true) return;
  if (hasMetadataOnLegs(request)) return;
  throw badArgument('checksums require a mirror with the native log and internal metadata');
}

/**
 * Checks that the `--leg-timeout` values are valid for these legs.
 * @throws ControlError with code `bad-argument`
 */
export function checkLegTimeouts({ legTimeout }: DeviceRequest, legs: readonly string[]): void {
  const errorText = validateLegTimeouts(legTimeout ?? [], legs);
  if (errorText !== undefined) throw badArgument(errorText);
}

/**
 * Returns the table line for a mirror of `sectors` whose data starts at offset 0 of each leg.
 * @throws ControlError with code `bad-argument` if a region would be larger than the mirror
 */
export function formatMirrorTable(
  request: DeviceRequest,
  sectors: number,
  regionSectors = chooseRegionSectors(request.regionSizeBytes, sectors),
): string {
  const legs = request.mirror ?? [];
  if (regionSectors > sectors) {
    const [region, device] = [regionSectors, sectors].map(sectorsToBytes);
    if (request.regionSizeBytes === undefined) {
      throw badArgument(`size ${device} is too small: a mirror needs at least ${region} bytes`);
    }
    throw badArgument(`region size ${region} exceeds the size of the device (${device} bytes)`);
  }
  const args = formatMirrorArgs({
    logType: getLogType(request),
    logDevice: parseLogDevice(request.log),
    regionSectors,
    // Omit `nosync` with the disk log. That line may be passed to the kernel's dm-mirror, which
    // would skip the resync at every start, even after a crash.
    sync: request.assumeClean && getLogType(request) !== 'disk' ? 'nosync' : undefined,
    metadataDir: parseExternalDir(request.metadataLocation),
    legs: legs.map((path) => ({ path, startSector: 0 })),
    // dmiod always behaves as `handle_errors` specifies: a leg that fails is ejected, and I/O
    // continues.
    features: { handleErrors: true, keepLog: false },
  });
  return `0 ${sectors} mirror ${args}`;
}

export function formatLinearTable(path: string, sectors: number): string {
  return `0 ${sectors} linear ${escapeWord(path)} 0`;
}

/**
 * Returns the region size in sectors: the `requested` size in bytes if there is one, and otherwise
 * 512 KiB. The default is increased for a very large mirror to limit the number of regions, and
 * reduced for a small one because dm-mirror allows no region larger than the mirror.
 */
export function chooseRegionSectors(requested: number | undefined, sectors: number): number {
  if (requested !== undefined) return sectorsFloor(requested);
  let region = Math.max(sectorsFloor(DEFAULT_REGION_BYTES), minRegionSectors(sectors));
  while (region > sectors && region > 2) region /= 2;
  return region;
}

/** Returns true if `bytes` is a power of two from 1 KiB to 1 TiB. */
export function isRegionSize(bytes: number): boolean {
  return isValidRegionSize(bytes / SECTOR_SIZE);
}

/**
 * Returns the cache mode by path for the legs to which `settings` apply.
 * @throws ControlError with code `bad-argument`
 */
export function parseCacheSettings(
  settings: readonly string[] | undefined,
  legs: readonly string[],
): Readonly<Record<string, CacheMode>> {
  const modes = parseCacheModes(settings ?? [], legs);
  if (typeof modes === 'string') throw badArgument(modes);
  return modes;
}

/** Returns an error message unless exactly one of `mirror`, `linear` and `table` is set. */
function validateKind({ mirror, linear, table }: DeviceRequest): string | undefined {
  const input = [mirror, linear, table].filter((kind) => kind !== undefined);
  return input.length === 1 ? undefined : 'specify exactly one of: a mirror, a linear leg, a table';
}

/**
 * Returns the paths of the requested backing devices. A log device is included only if the request
 * is a table.
 */
export function listSpecPaths({
  mirror,
  linear,
  table,
}: Pick<DeviceRequest, 'mirror' | 'linear' | 'table'>): readonly string[] {
  return mirror ?? (linear === undefined ? listTablePaths(parseTableText(table ?? '')) : [linear]);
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

/** Returns an error message if a write-mostly entry is not one of the mirror's legs. */
function validateWriteMostly({ mirror, writeMostly }: DeviceRequest): string | undefined {
  const unknownLeg = (writeMostly ?? []).find((leg) => mirror?.includes(leg) !== true);
  return unknownLeg === undefined
    ? undefined
    : `write-mostly ${unknownLeg}: not a leg of the mirror`;
}

/**
 * Returns the log type for a request that lists the legs in `mirror`. Without an explicit log, the
 * type is `native`, except that `dmio serve` uses `core` unless it has `--create` or `--metadata`.
 */
export function getLogType(request: DeviceRequest): MirrorLogType {
  const { log, source, metadataLocation, mayCreate } = request;
  if (parseLogDevice(log) !== null) return 'disk';
  // Specifying a metadata location, or allowing legs to be created, selects the native log by
  // default.
  const impliesNative = metadataLocation !== undefined || mayCreate;
  const defaultType = impliesNative ? 'native' : DEFAULT_LOG[source];
  return (log ?? defaultType) === 'native' ? 'native' : 'core';
}

/**
 * Formats a setting for an error message, as a config file key or a command-line option depending
 * on the origin of the request.
 */
export function formatOption(
  { source }: DeviceRequest,
  key: 'log' | 'metadata' | 'size',
  value: string | number,
): string {
  return source === 'config' ? `${key} = ${JSON.stringify(value)}` : `--${key} ${value}`;
}

/** Returns the PATH of `disk=PATH`, or null for any other log. */
export function parseLogDevice(log: string | undefined): string | null {
  return log?.startsWith(DISK_PREFIX) === true ? log.slice(DISK_PREFIX.length) : null;
}

/** Applies `absolute` to the PATH of `disk=PATH`. Returns any other log unchanged. */
export function mapLogPath(
  log: string | undefined,
  absolute: (path: string) => string,
): string | undefined {
  const path = parseLogDevice(log);
  return path === null || path === '' ? log : `${DISK_PREFIX}${absolute(path)}`;
}

const DISK_PREFIX = 'disk=';

/** Throws unless `log` is `core`, `native`, or `disk=PATH` with an absolute path. */
function checkLog(log: string): void {
  if (log === 'core' || log === 'native') return;
  const path = parseLogDevice(log);
  if (path !== null) {
    const isPath = path.startsWith('/') && !/[\0\n\r]/.test(path);
    if (isPath) return;
    throw badArgument(
      `log ${JSON.stringify(log)}: expected disk=PATH with the path of a file or block device`,
    );
  }
  throw badArgument(`log ${JSON.stringify(log)}: expected ${LOG_FORMAT}`);
}

/**
 * Throws if the external metadata directory does not exist, or if `--metadata` is used without
 * `--mirror` and the native log.
 */
function checkMetadata(request: DeviceRequest): void {
  const { metadataLocation, mirror } = request;
  const dir = getSpecMetadataDir(request);
  if (dir !== null && statSync(dir, { throwIfNoEntry: false })?.isDirectory() !== true) {
    throw badArgument(`metadata ${EXTERNAL_PREFIX}${dir}: not an existing directory`);
  }
  if (metadataLocation === undefined) return;
  if (mirror === undefined)
    throw badArgument(
      '--metadata requires --mirror. In a table, specify the metadata location on the mirror line',
    );
  if (getLogType(request) === 'native') return;
  throw badArgument(`metadata ${metadataLocation} requires the native log. Use --log native`);
}

/**
 * Returns the DIR of `external:DIR`, or null if the metadata location is `internal` or unspecified.
 * @throws ControlError with code `bad-argument` if the value is malformed or DIR is not absolute
 */
export function parseExternalDir(metadata: string | undefined): string | null {
  if (metadata === undefined || metadata === 'internal') return null;
  const dir = metadata.startsWith(EXTERNAL_PREFIX) ? metadata.slice(EXTERNAL_PREFIX.length) : '';
  if (dir.startsWith('/') && !/[\0\n\r]/.test(dir)) return dir;
  throw badArgument(
    `metadata ${JSON.stringify(metadata)}: expected internal or ${EXTERNAL_PREFIX}DIR`,
  );
}

/**
 * Returns the external metadata directory from the request's options or table, or null if there is
 * none.
 * @throws ControlError with code `bad-argument`
 */
export function getSpecMetadataDir({ metadataLocation, table }: DeviceRequest): string | null {
  return parseExternalDir(metadataLocation) ?? parseMetadataDir(splitTableLines(table ?? ''));
}

/** Applies `absolute` to the DIR of `external:DIR`. Returns any other value unchanged. */
export function mapMetadataPath(
  metadata: string | undefined,
  absolute: (path: string) => string,
): string | undefined {
  if (metadata?.startsWith(EXTERNAL_PREFIX) !== true || metadata === EXTERNAL_PREFIX)
    return metadata;
  return EXTERNAL_PREFIX + absolute(metadata.slice(EXTERNAL_PREFIX.length));
}

function badArgument(message: string): ControlError {
  return new ControlError('bad-argument', message);
}
