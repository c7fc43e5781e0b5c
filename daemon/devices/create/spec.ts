/** What a new device is to be, checked as far as words alone can be. */
import { statSync } from 'node:fs';
import { SECTOR_SIZE, bytesOfSectors, sectorsFloor } from '../../../core/base/units.ts';
import { cacheModes, type CacheMode } from '../../../core/control/cache.ts';
import { ControlError } from '../../../core/control/error.ts';
import { legCountError } from '../../../core/control/leg-name.ts';
import { legTimeoutError } from '../../../core/control/leg-timeout.ts';
import { ONLY_ON_LEGS } from '../../../core/control/on-peer-loss.ts';
import { parseSlowLeg, SLOW_LEG_FORMAT } from '../../../core/control/slow-leg.ts';
import { nameError } from '../../../core/control/name.ts';
import type { DeviceSource } from '../../../core/control/status.ts';
import {
  EXTERNAL,
  formatMirrorArgs,
  metadataFolderOf,
  isRegionLength,
  type MirrorLogType,
} from '../../../core/dm/target-mirror.ts';
import { escapeWord } from '../../../core/dm/args.ts';
import { leastRegionSectors } from '../../table/geometry.ts';
import { legWordsProblem } from '../../legs/open-leg.ts';
import { readPolicyOf } from '../../table/parse-read-policy.ts';
import type { MirrorRules } from '../../state/device-record.ts';
import { legsOfTable, linesOf, pathsOf, readTable } from '../../table/table.ts';

/** Exactly one of `mirror`, `linear` and `table` is given. */
export interface DeviceRequest extends MirrorRules {
  readonly name: string;
  readonly source: DeviceSource;
  readonly mirror?: readonly string[] | undefined;
  readonly linear?: string | undefined;
  readonly table?: string | undefined;
  readonly sizeBytes?: number | undefined;
  readonly log?: string | undefined;
  readonly regionSizeBytes?: number | undefined;
  /** With the native log: `external:DIR`, or `internal`, on the legs. */
  readonly metadataPlace?: string | undefined;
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
  readonly content: ContentRule;
  /** With the native log: what becomes of legs that are of a mirror already, and of those of none. */
  readonly metadata: MetadataRule;
}

/** `new`: it is written; `start`: it must be there; `start-or-new`: written where no leg has any. */
type MetadataRule = 'new' | 'start' | 'start-or-new';

/** Of a new mirror whose log nobody has named. `dmio serve` leaves nothing on legs without `--create`. */
const DEFAULT_LOG = {
  create: 'native',
  config: 'native',
  serve: 'core',
} as const satisfies Readonly<Record<DeviceSource, MirrorLogType>>;

type ContentRule =
  | { readonly kind: 'take' }
  /** `remedy`: the end of the sentence that refuses; that of the first leg, whose data stays, may be another. */
  | { readonly kind: 'refuse'; readonly remedy: string; readonly remedyOfFirst?: string }
  /** Copies of one another are welcome: they were a mirror before. */
  | { readonly kind: 'refuse-different'; readonly remedy: string };

const LOG_FORMAT = 'native, core or disk=PATH';
const DEFAULT_REGION_BYTES = 512 * 1024;

/** @throws ControlError bad-argument, unsupported */
export function checkRequest(request: DeviceRequest): void {
  const { name, mirror, sizeBytes, regionSizeBytes, log } = request;
  const problem =
    nameError(name) ?? kindError(request) ?? legsError(mirror) ?? writeMostlyError(request);
  if (problem !== undefined) throw bad(problem);
  if (sizeBytes !== undefined && (sizeBytes === 0 || sizeBytes % SECTOR_SIZE !== 0)) {
    throw bad(`the size must be a positive multiple of ${SECTOR_SIZE} bytes, got ${sizeBytes}`);
  }
  if (regionSizeBytes !== undefined && !isRegionSize(regionSizeBytes)) {
    throw bad(`the region size must be a power of two from 1 KiB to 1 TiB, got ${regionSizeBytes}`);
  }
  if (log !== undefined) checkLog(log);
  if (log !== undefined && mirror === undefined)
    throw bad('--log requires --mirror. In a table, specify the log on the mirror line');
  if (regionSizeBytes !== undefined && mirror === undefined)
    throw bad(
      '--region-size requires --mirror. In a table, specify the region size on the mirror line',
    );
  if (request.assumeClean && mirror === undefined)
    throw bad('--assume-clean requires --mirror. In a table, use nosync');
  // Of a table it is how long leg files are made.
  const makesLegs = request.mayCreate && legsOfTable(request.table ?? '').length > 0;
  if (sizeBytes !== undefined && request.table !== undefined && !makesLegs)
    throw bad('--size cannot be used with this table, which defines its own size');
  checkMetadata(request);
  readPolicyOf(request.readPolicy, mirror?.length);
  if (request.linear !== undefined && request.legTimeout !== undefined) {
    throw bad('--leg-timeout is only valid for a mirror');
  }
  checkSlowLeg(request);
  checkChecksums(request);
  if ((request.onPeerLoss ?? 'continue') !== 'continue' && !isOnLegs(request))
    throw bad(ONLY_ON_LEGS);
  // Of a table they are checked when its legs are known.
  if (mirror !== undefined) checkLegTimeouts(request, mirror);
}

function checkSlowLeg({ slowLeg, mirror }: DeviceRequest): void {
  if (slowLeg === undefined) return;
  if (mirror === undefined) throw bad('--slow-leg requires --mirror');
  if (parseSlowLeg(slowLeg) !== undefined) return;
  throw bad(`slow leg ${JSON.stringify(slowLeg)}: expected ${SLOW_LEG_FORMAT}`);
}

function isOnLegs(request: DeviceRequest): boolean {
  const isNative = request.mirror !== undefined && logTypeOf(request) === 'native';
  return isNative && folderOf(request) === null;
}

function checkChecksums(request: DeviceRequest): void {
  const { checksums, verifyReads } = request;
  if (checksums === 'off' && verifyReads === true) {
    throw bad(
      'verify-reads requires checksums, but checksums are off. Omit one of the two options',
    );
  }
  if (checksums !== 'on' && verifyReads !== true) return;
  if (isOnLegs(request)) return;
  throw bad('checksums require a mirror with the native log and internal metadata');
}

/** @throws ControlError bad-argument */
export function checkLegTimeouts({ legTimeout }: DeviceRequest, legs: readonly string[]): void {
  const wrong = legTimeoutError(legTimeout ?? [], legs);
  if (wrong !== undefined) throw bad(wrong);
}

/**
 * The line of a mirror whose legs are used from their beginning.
 * @throws ControlError bad-argument: a region would be longer than the mirror
 */
export function mirrorTable(
  request: DeviceRequest,
  sectors: number,
  regionSectors = regionSectorsOf(request.regionSizeBytes, sectors),
): string {
  const legs = request.mirror ?? [];
  if (regionSectors > sectors) {
    const [region, device] = [regionSectors, sectors].map(bytesOfSectors);
    if (request.regionSizeBytes === undefined) {
      throw bad(`size ${device} is too small: a mirror needs at least ${region} bytes`);
    }
    throw bad(`region size ${region} exceeds the size of the device (${device} bytes)`);
  }
  const words = formatMirrorArgs({
    logType: logTypeOf(request),
    logDevice: logDeviceOf(request.log),
    regionSectors,
    // Not with the kernel's log: this line may be given to dm-mirror, which believes `nosync` at
    // every start, after a crash too.
    sync: request.assumeClean && logTypeOf(request) !== 'disk' ? 'nosync' : undefined,
    metadataFolder: externalFolderOf(request.metadataPlace),
    legs: legs.map((path) => ({ path, startSector: 0 })),
    // What we do in any case: a leg that fails is dropped, the rest goes on.
    features: { handleErrors: true, keepLog: false },
  });
  return `0 ${sectors} mirror ${words}`;
}

export function linearTable(path: string, sectors: number): string {
  return `0 ${sectors} linear ${escapeWord(path)} 0`;
}

/**
 * The default shrinks to fit: no region is longer than its mirror (the kernel's rule). Of a very long one it grows: a
 * mirror has only so many.
 */
export function regionSectorsOf(asked: number | undefined, sectors: number): number {
  if (asked !== undefined) return sectorsFloor(asked);
  let region = Math.max(sectorsFloor(DEFAULT_REGION_BYTES), leastRegionSectors(sectors));
  while (region > sectors && region > 2) region /= 2;
  return region;
}

export function isRegionSize(bytes: number): boolean {
  return isRegionLength(bytes / SECTOR_SIZE);
}

/**
 * How each leg is cached, of those of which something is said.
 * @throws ControlError bad-argument
 */
export function cacheOf(
  words: readonly string[] | undefined,
  legs: readonly string[],
): Readonly<Record<string, CacheMode>> {
  const modes = cacheModes(words ?? [], legs);
  if (typeof modes === 'string') throw bad(modes);
  return modes;
}

function kindError({ mirror, linear, table }: DeviceRequest): string | undefined {
  const given = [mirror, linear, table].filter((kind) => kind !== undefined);
  return given.length === 1 ? undefined : 'specify exactly one of: a mirror, a linear leg, a table';
}

/** What it stands on, but the log of a mirror that is given by its legs. */
export function pathsOfRequest({
  mirror,
  linear,
  table,
}: Pick<DeviceRequest, 'mirror' | 'linear' | 'table'>): readonly string[] {
  return mirror ?? (linear === undefined ? pathsOf(readTable(table ?? '')) : [linear]);
}

/** What is wrong with the legs of a mirror, or undefined. */
export function legsError(legs: readonly string[] | undefined): string | undefined {
  if (legs === undefined) return undefined;
  const miscount = legCountError(legs.length);
  if (miscount !== undefined) return miscount;
  const bad = legs.find((leg) => leg === '' || /[\0\n\r]/.test(leg));
  if (bad === undefined) {
    const named = legs.find((leg) => legWordsProblem(leg) !== undefined);
    return named === undefined ? undefined : `leg ${named}: ${legWordsProblem(named) ?? ''}`;
  }
  return `invalid leg ${JSON.stringify(bad)}: a path must not be empty or contain NUL or line breaks`;
}

function writeMostlyError({ mirror, writeMostly }: DeviceRequest): string | undefined {
  const stranger = (writeMostly ?? []).find((leg) => mirror?.includes(leg) !== true);
  return stranger === undefined ? undefined : `write-mostly ${stranger}: not a leg of the mirror`;
}

/** The log of a mirror that is given by its legs. */
export function logTypeOf(request: DeviceRequest): MirrorLogType {
  const { log, source, metadataPlace, mayCreate } = request;
  if (logDeviceOf(log) !== null) return 'disk';
  // Only the native log has metadata: who says where it goes, or asks for it, has named it.
  const isAsked = metadataPlace !== undefined || mayCreate;
  const unsaid = isAsked ? 'native' : DEFAULT_LOG[source];
  return (log ?? unsaid) === 'native' ? 'native' : 'core';
}

/** A setting as whoever made the request would write it: an option, or a key of the config file. */
export function saidAs(
  { source }: DeviceRequest,
  key: 'log' | 'metadata' | 'size',
  value: string | number,
): string {
  return source === 'config' ? `${key} = ${JSON.stringify(value)}` : `--${key} ${value}`;
}

/** The path of `disk=PATH`; null: another log. */
export function logDeviceOf(log: string | undefined): string | null {
  return log?.startsWith(DISK_PREFIX) === true ? log.slice(DISK_PREFIX.length) : null;
}

/** `disk=PATH` with the path as `absolute` has it; other logs as they are. */
export function mapLogPath(
  log: string | undefined,
  absolute: (path: string) => string,
): string | undefined {
  const path = logDeviceOf(log);
  return path === null || path === '' ? log : `${DISK_PREFIX}${absolute(path)}`;
}

const DISK_PREFIX = 'disk=';

function checkLog(log: string): void {
  if (log === 'core' || log === 'native') return;
  const path = logDeviceOf(log);
  if (path !== null) {
    const isPath = path.startsWith('/') && !/[\0\n\r]/.test(path);
    if (isPath) return;
    throw bad(
      `log ${JSON.stringify(log)}: expected disk=PATH with the path of a file or block device`,
    );
  }
  throw bad(`log ${JSON.stringify(log)}: expected ${LOG_FORMAT}`);
}

function checkMetadata(request: DeviceRequest): void {
  const { metadataPlace, mirror } = request;
  const folder = folderOf(request);
  if (folder !== null && statSync(folder, { throwIfNoEntry: false })?.isDirectory() !== true) {
    throw bad(`metadata ${EXTERNAL}${folder}: not an existing directory`);
  }
  if (metadataPlace === undefined) return;
  if (mirror === undefined)
    throw bad(
      '--metadata requires --mirror. In a table, specify the metadata location on the mirror line',
    );
  if (logTypeOf(request) === 'native') return;
  throw bad(`metadata ${metadataPlace} requires the native log. Use --log native`);
}

/**
 * The folder of `external:DIR`; null: the metadata is on the legs, or there is none.
 * @throws ControlError bad-argument
 */
export function externalFolderOf(metadata: string | undefined): string | null {
  if (metadata === undefined || metadata === 'internal') return null;
  const folder = metadata.startsWith(EXTERNAL) ? metadata.slice(EXTERNAL.length) : '';
  if (folder.startsWith('/') && !/[\0\n\r]/.test(folder)) return folder;
  throw bad(`metadata ${JSON.stringify(metadata)}: expected internal or ${EXTERNAL}DIR`);
}

/** The same of a device to be. @throws ControlError bad-argument */
export function folderOf({ metadataPlace, table }: DeviceRequest): string | null {
  return externalFolderOf(metadataPlace) ?? metadataFolderOf(linesOf(table ?? ''));
}

/** `external:DIR` with the folder as `absolute` has it. */
export function mapMetadataPath(
  metadata: string | undefined,
  absolute: (path: string) => string,
): string | undefined {
  if (metadata?.startsWith(EXTERNAL) !== true || metadata === EXTERNAL) return metadata;
  return EXTERNAL + absolute(metadata.slice(EXTERNAL.length));
}

function bad(message: string): ControlError {
  return new ControlError('bad-argument', message);
}
