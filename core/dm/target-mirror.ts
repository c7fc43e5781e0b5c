import { isPowerOfTwo, SECTOR_SIZE, sectorsCeil } from '../base/units.ts';
import { computeDiskLogBytes } from '../mirror/bitmap/dm-log-format.ts';
import type { BlockDevice } from '../block/device.ts';
import { escapeWord, parseCount, parseSectors, splitWords } from './args.ts';
import { TableError } from './target.ts';
import type { DeviceReference, Target, TargetEnvironment, TargetType } from './target.ts';

/** The kernel wants 2; but a mirror may be down to one, and its line is to be taken back. */
const MIN_LEGS = 1;
/** The kernel stops at 9 (kcopyd's 8 destinations and a source); we at the bits of a dm-io write. */
const MAX_LEGS = 64;
/** The kernel's smallest region. */
const MIN_REGION_SECTORS = 2;
/** Metadata has 32 bits for it. */
const MAX_REGION_SECTORS = 2 ** 31;

/** Whether a region may have so many sectors. */
export function isValidRegionSize(sectors: number): boolean {
  return isPowerOfTwo(sectors) && sectors >= MIN_REGION_SECTORS && sectors <= MAX_REGION_SECTORS;
}

const USAGE = 'LOGTYPE #LOGARGS LOGARGS... #MIRRORS {DEV OFFSET}... [#FEATURES FEATURE...]';
const LOG_USAGE =
  'core #ARGS REGION_SIZE [sync|nosync], native #ARGS REGION_SIZE [sync|nosync] [external:DIR] ' +
  'or disk #ARGS LOGDEV REGION_SIZE [sync|nosync]';
/** Before the folder, in a table and on a command line. */
export const EXTERNAL_PREFIX = 'external:';
const LOG_TYPES = ['core', 'disk', 'native'] as const;
/** Where dirty regions are remembered: nowhere, on a device of their own, on the legs (ours alone). */
export type MirrorLogType = (typeof LOG_TYPES)[number];

interface MirrorLegArgs {
  readonly path: string;
  readonly startSector: number;
}

interface MirrorFeatures {
  /** A leg that fails is dropped and the rest goes on; without it errors reach the caller. */
  readonly handleErrors: boolean;
  /** The log outlives the failure of the default leg; only with handleErrors. */
  readonly keepLog: boolean;
}

/** What a mirror line says. */
export interface MirrorArgs {
  readonly logType: MirrorLogType;
  /** The device of a `disk` log; null: another log. */
  readonly logDevice: string | null;
  readonly regionSectors: number;
  /** `sync`: copy everything again; `nosync`: the legs are equal already; else the log decides. */
  readonly sync: 'sync' | 'nosync' | undefined;
  /** Of the native log: the folder of the set file that has the metadata; null: it is on the legs. */
  readonly metadataDir: string | null;
  readonly legs: readonly MirrorLegArgs[];
  readonly features: MirrorFeatures;
}

/** What a mirror is made of: its line, its part of the mapped device, its type for `Target.type`. */
export interface MirrorTargetConfig {
  readonly type: TargetType;
  readonly startSector: number;
  readonly sectors: number;
  readonly args: MirrorArgs;
}

/** Makes the target; `devices[i]` is the open device of `parts.args.legs[i]`, that of a log comes last. */
export type BuildMirror = (
  config: MirrorTargetConfig,
  devices: readonly BlockDevice[],
  environment: TargetEnvironment,
) => Target;

/** `mirror`: glue between the table line and core/mirror, which `build` calls. */
export function createMirrorTargetType(build: BuildMirror): TargetType {
  const type: TargetType = {
    name: 'mirror',
    version: [1, 15, 0],
    parse(startSector, sectors, words) {
      const args = parseMirrorArgs(sectors, words);
      const legs = args.legs.map((leg) => ({ ...leg, sectors, writable: true }));
      const devices: readonly DeviceReference[] = [...legs, ...logReferences(sectors, args)];
      const config = { type, startSector, sectors, args };
      return {
        type,
        devices,
        build: (legs, environment) => build(config, legs, environment),
      };
    },
  };
  return type;
}

/**
 * Reads `LOGTYPE #LOGARGS LOGARGS... #MIRRORS {DEV OFFSET}xN [#FEATURES FEATURE...]`.
 * @throws TableError what is wrong, in the user's words
 */
export function parseMirrorArgs(sectors: number, args: readonly string[]): MirrorArgs {
  const words = new ArgReader(args);
  const logType = words.next('the log type');
  const known = LOG_TYPES.find((each) => each === logType);
  if (known === undefined) {
    throw new TableError(
      `unknown mirror log ${JSON.stringify(logType)} (known: ${LOG_TYPES.join(', ')})`,
    );
  }
  const log = parseLog(sectors, known, words.nextGroup('the number of log arguments'));
  const legs = parseLegs(words);
  const legWithOffset = legs.find(({ startSector }) => startSector !== 0);
  if (known === 'native' && legWithOffset !== undefined) {
    throw new TableError(
      `the offset on ${legWithOffset.path} must be 0 with the native log, got ${legWithOffset.startSector}`,
    );
  }
  if (legs.some(({ path }) => path === log.logDevice)) {
    throw new TableError(`${log.logDevice} cannot be both the log device and a leg`);
  }
  const features = words.isEmpty ? [] : words.nextGroup('the number of features');
  if (!words.isEmpty) {
    throw new TableError(
      `mirror has too many arguments, starting at ${words.next('')}. Expected: ${USAGE}`,
    );
  }
  return { ...log, legs, features: parseFeatures(features) };
}

/** The way back: `parseMirrorArgs` of its words gives the same again. */
export function formatMirrorArgs(args: MirrorArgs): string {
  const log = [
    ...(args.logDevice === null ? [] : [escapeWord(args.logDevice)]),
    args.regionSectors,
    ...(args.sync === undefined ? [] : [args.sync]),
    ...(args.metadataDir === null ? [] : [escapeWord(EXTERNAL_PREFIX + args.metadataDir)]),
  ];
  const legs = args.legs.map((leg) => `${escapeWord(leg.path)} ${leg.startSector}`);
  const features = [
    ...(args.features.handleErrors ? ['handle_errors'] : []),
    ...(args.features.keepLog ? ['keep_log'] : []),
  ];
  const words = [args.logType, log.length, ...log, legs.length, ...legs];
  if (features.length > 0) words.push(features.length, ...features);
  return words.join(' ');
}

/** `DIR` of a mirror with `external:DIR`, by its line, which has been parsed; null: it is another table. */
export function parseMetadataDir([line = '']: readonly string[]): string | null {
  const [, , type, logType, count, ...words] = splitWords(line);
  const externalArg =
    type === 'mirror' && logType === 'native' ? words[Number(count) - 1] : undefined;
  return externalArg?.startsWith(EXTERNAL_PREFIX) === true
    ? externalArg.slice(EXTERNAL_PREFIX.length)
    : null;
}

/** A mirror's table line with other legs. */
export function withMirrorLegs(line: string, legs: MirrorArgs['legs']): string {
  const [start = '', length = '', type = '', ...words] = splitWords(line);
  const args = parseMirrorArgs(Number(length), words);
  return `${start} ${length} ${type} ${formatMirrorArgs({ ...args, legs })}`;
}

function parseLog(
  sectors: number,
  logType: MirrorLogType,
  logArgs: readonly string[],
): Pick<MirrorArgs, 'logType' | 'logDevice' | 'regionSectors' | 'sync' | 'metadataDir'> {
  const last = logArgs.at(-1);
  const externalArg =
    logType === 'native' && last?.startsWith(EXTERNAL_PREFIX) === true ? last : undefined;
  const metadataDir = externalArg === undefined ? null : parseExternalDir(externalArg);
  const words = externalArg === undefined ? logArgs : logArgs.slice(0, -1);
  const [logDevice, rest] = logType === 'disk' ? [words[0] ?? null, words.slice(1)] : [null, words];
  const [regionWord, sync] = rest;
  if (regionWord === undefined || rest.length > 2) {
    const counts = { core: '1 or 2', disk: '2 or 3', native: '1 to 3' }[logType];
    throw new TableError(`the ${logType} log takes ${counts} arguments: ${LOG_USAGE}`);
  }
  const regionSectors = parseSectors(regionWord, 'the region size');
  if (!isValidRegionSize(regionSectors)) {
    throw new TableError(
      `the region size must be a power of two from ${MIN_REGION_SECTORS} to ` +
        `${MAX_REGION_SECTORS} sectors, got ${regionSectors}`,
    );
  }
  if (regionSectors > sectors) {
    throw new TableError(
      `the region size (${regionSectors} sectors) exceeds the length of the target (${sectors} sectors)`,
    );
  }
  if (sync !== undefined && sync !== 'sync' && sync !== 'nosync') {
    throw new TableError(
      `expected sync or nosync after the region size, got ${JSON.stringify(sync)}`,
    );
  }
  return { logType, logDevice, regionSectors, sync, metadataDir };
}

function parseExternalDir(externalArg: string): string {
  const dir = externalArg.slice(EXTERNAL_PREFIX.length);
  if (dir !== '' && !/[\0\n\r]/.test(dir)) return dir;
  throw new TableError(
    `expected a directory path after ${EXTERNAL_PREFIX}, got ${JSON.stringify(externalArg)}`,
  );
}

/** The part of the log's device that the log takes. */
function logReferences(
  sectors: number,
  { logDevice, regionSectors }: MirrorArgs,
): readonly DeviceReference[] {
  if (logDevice === null) return [];
  const bytes = computeDiskLogBytes(Math.ceil(sectors / regionSectors), SECTOR_SIZE);
  return [{ path: logDevice, startSector: 0, sectors: sectorsCeil(bytes), writable: true }];
}

function parseLegs(words: ArgReader): MirrorLegArgs[] {
  const count = parseCount(words.next('the number of legs'), 'the number of legs');
  if (count < MIN_LEGS || count > MAX_LEGS) {
    throw new TableError(`a mirror needs 2 to ${MAX_LEGS} legs, got ${count}`);
  }
  const legs: MirrorLegArgs[] = [];
  while (legs.length < count) {
    const path = words.next(`the device of leg ${legs.length}`);
    const startSector = parseSectors(
      words.next(`the offset of leg ${legs.length}`),
      `the offset on ${path}`,
    );
    const duplicate = legs.findIndex((leg) => leg.path === path);
    if (duplicate !== -1)
      throw new TableError(`legs ${duplicate} and ${legs.length} are both ${path}`);
    legs.push({ path, startSector });
  }
  return legs;
}

function parseFeatures(names: readonly string[]): MirrorFeatures {
  for (const name of names) {
    if (name === 'handle_errors' || name === 'keep_log') continue;
    throw new TableError(
      `unknown mirror feature ${JSON.stringify(name)} (known: handle_errors, keep_log)`,
    );
  }
  const features = {
    handleErrors: names.includes('handle_errors'),
    keepLog: names.includes('keep_log'),
  };
  if (features.keepLog && !features.handleErrors) {
    throw new TableError('the mirror feature keep_log requires handle_errors');
  }
  return features;
}

/** The arguments, taken one after the other. */
class ArgReader {
  private readonly words: readonly string[];
  private position = 0;

  constructor(words: readonly string[]) {
    this.words = words;
  }

  get isEmpty(): boolean {
    return this.position === this.words.length;
  }

  next(what: string): string {
    const word = this.words[this.position];
    if (word === undefined) throw new TableError(`mirror is missing ${what}. Expected: ${USAGE}`);
    this.position += 1;
    return word;
  }

  /** `N WORD...`: a count and as many words. */
  nextGroup(what: string): string[] {
    const count = parseCount(this.next(what), what);
    const left = this.words.length - this.position;
    if (count > left) {
      throw new TableError(`${what} is ${count}, but only ${left} arguments follow`);
    }
    this.position += count;
    return this.words.slice(this.position - count, this.position);
  }
}
