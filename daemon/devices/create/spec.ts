/** What a new device is to be, checked as far as words alone can be. */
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

/** Exactly one of `mirror`, `linear` and `table` is given. */
export interface DeviceRequest extends MirrorPolicy {
  readonly name: string;
  readonly source: DeviceSource;
  readonly mirror?: readonly string[] | undefined;
  readonly linear?: string | undefined;
  readonly table?: string | undefined;
  readonly sizeBytes?: number | undefined;
  readonly log?: string | undefined;
  readonly regionSizeBytes?: number | undefined;
  /** With the native log: `external:DIR`, or `internal`, on the legs. */
  readonly metadataLocation?: string | undefined;
  /** Of legs: see core/control/cache.ts. */
  readonly cache?: readonly string[] | undefined;
  /** Those of `mirror` that are read only where no other leg is good. */
  readonly writeMostly?: readonly string[] | undefined;
  readonly assumeClean: boolean;
  readonly readOnly: boolean;
  /** Missing legs are made, `sizeBytes` long. */
  readonly mayCreate: boolean;
  /** Ends the sentence that says that a leg is missing: what would make it. */
  readonly createHint: string;
  /** What to do about legs of a new mirror that carry data. */
  readonly content: ContentPolicy;
  /** With the native log: what becomes of legs that are of a mirror already, and of those of none. */
  readonly metadata: MetadataPolicy;
}

/** `new`: it is written; `start`: it must be there; `start-or-new`: written where no leg has any. */
type MetadataPolicy = 'new' | 'start' | 'start-or-new';

/** Of a new mirror whose log nobody has named. `dmio serve` leaves nothing on legs without `--create`. */
const DEFAULT_LOG = {
  create: 'native',
  config: 'native',
  serve: 'core',
} as const satisfies Readonly<Record<DeviceSource, MirrorLogType>>;

type ContentPolicy =
  | { readonly kind: 'take' }
  /** `remedy`: the end of the sentence that refuses; that of the first leg, whose data stays, may be another. */
  | { readonly kind: 'refuse'; readonly hint: string; readonly firstLegHint?: string }
  /** Copies of one another are welcome: they were a mirror before. */
  | { readonly kind: 'refuse-different'; readonly hint: string };

const LOG_FORMAT = 'native, core or disk=PATH';
const DEFAULT_REGION_BYTES = 512 * 1024;

/** @throws ControlError bad-argument, unsupported */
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
  // Of a table it is how long leg files are made.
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
  // Of a table they are checked when its legs are known.
  if (mirror !== undefined) checkLegTimeouts(request, mirror);
}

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

/** @throws ControlError bad-argument */
export function checkLegTimeouts({ legTimeout }: DeviceRequest, legs: readonly string[]): void {
  const errorText = validateLegTimeouts(legTimeout ?? [], legs);
  if (errorText !== undefined) throw badArgument(errorText);
}

/**
 * The line of a mirror whose legs are used from their beginning.
 * @throws ControlError bad-argument: a region would be longer than the mirror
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
    // Not with the kernel's log: this line may be given to dm-mirror, which believes `nosync` at
    // every start, after a crash too.
    sync: request.assumeClean && getLogType(request) !== 'disk' ? 'nosync' : undefined,
    metadataDir: parseExternalDir(request.metadataLocation),
    legs: legs.map((path) => ({ path, startSector: 0 })),
    // What we do in any case: a leg that fails is dropped, the rest goes on.
    features: { handleErrors: true, keepLog: false },
  });
  return `0 ${sectors} mirror ${args}`;
}

export function formatLinearTable(path: string, sectors: number): string {
  return `0 ${sectors} linear ${escapeWord(path)} 0`;
}

/**
 * The default shrinks to fit: no region is longer than its mirror (the kernel's rule). Of a very long one it grows: a
 * mirror has only so many.
 */
export function chooseRegionSectors(requested: number | undefined, sectors: number): number {
  if (requested !== undefined) return sectorsFloor(requested);
  let region = Math.max(sectorsFloor(DEFAULT_REGION_BYTES), minRegionSectors(sectors));
  while (region > sectors && region > 2) region /= 2;
  return region;
}

export function isRegionSize(bytes: number): boolean {
  return isValidRegionSize(bytes / SECTOR_SIZE);
}

/**
 * How each leg is cached, of those of which something is said.
 * @throws ControlError bad-argument
 */
export function parseCacheSettings(
  settings: readonly string[] | undefined,
  legs: readonly string[],
): Readonly<Record<string, CacheMode>> {
  const modes = parseCacheModes(settings ?? [], legs);
  if (typeof modes === 'string') throw badArgument(modes);
  return modes;
}

function validateKind({ mirror, linear, table }: DeviceRequest): string | undefined {
  const input = [mirror, linear, table].filter((kind) => kind !== undefined);
  return input.length === 1 ? undefined : 'specify exactly one of: a mirror, a linear leg, a table';
}

/** What it stands on, but the log of a mirror that is given by its legs. */
export function listSpecPaths({
  mirror,
  linear,
  table,
}: Pick<DeviceRequest, 'mirror' | 'linear' | 'table'>): readonly string[] {
  return mirror ?? (linear === undefined ? listTablePaths(parseTableText(table ?? '')) : [linear]);
}

/** What is wrong with the legs of a mirror, or undefined. */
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

function validateWriteMostly({ mirror, writeMostly }: DeviceRequest): string | undefined {
  const unknownLeg = (writeMostly ?? []).find((leg) => mirror?.includes(leg) !== true);
  return unknownLeg === undefined
    ? undefined
    : `write-mostly ${unknownLeg}: not a leg of the mirror`;
}

/** The log of a mirror that is given by its legs. */
export function getLogType(request: DeviceRequest): MirrorLogType {
  const { log, source, metadataLocation, mayCreate } = request;
  if (parseLogDevice(log) !== null) return 'disk';
  // Only the native log has metadata: who says where it goes, or asks for it, has named it.
  const impliesNative = metadataLocation !== undefined || mayCreate;
  const defaultType = impliesNative ? 'native' : DEFAULT_LOG[source];
  return (log ?? defaultType) === 'native' ? 'native' : 'core';
}

/** A setting as whoever made the request would write it: an option, or a key of the config file. */
export function formatOption(
  { source }: DeviceRequest,
  key: 'log' | 'metadata' | 'size',
  value: string | number,
): string {
  return source === 'config' ? `${key} = ${JSON.stringify(value)}` : `--${key} ${value}`;
}

/** The path of `disk=PATH`; null: another log. */
export function parseLogDevice(log: string | undefined): string | null {
  return log?.startsWith(DISK_PREFIX) === true ? log.slice(DISK_PREFIX.length) : null;
}

/** `disk=PATH` with the path as `absolute` has it; other logs as they are. */
export function mapLogPath(
  log: string | undefined,
  absolute: (path: string) => string,
): string | undefined {
  const path = parseLogDevice(log);
  return path === null || path === '' ? log : `${DISK_PREFIX}${absolute(path)}`;
}

const DISK_PREFIX = 'disk=';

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
 * The folder of `external:DIR`; null: the metadata is on the legs, or there is none.
 * @throws ControlError bad-argument
 */
export function parseExternalDir(metadata: string | undefined): string | null {
  if (metadata === undefined || metadata === 'internal') return null;
  const dir = metadata.startsWith(EXTERNAL_PREFIX) ? metadata.slice(EXTERNAL_PREFIX.length) : '';
  if (dir.startsWith('/') && !/[\0\n\r]/.test(dir)) return dir;
  throw badArgument(
    `metadata ${JSON.stringify(metadata)}: expected internal or ${EXTERNAL_PREFIX}DIR`,
  );
}

/** The same of a device to be. @throws ControlError bad-argument */
export function getSpecMetadataDir({ metadataLocation, table }: DeviceRequest): string | null {
  return parseExternalDir(metadataLocation) ?? parseMetadataDir(splitTableLines(table ?? ''));
}

/** `external:DIR` with the folder as `absolute` has it. */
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
