/**
 * Devices of the config file. The file makes a device; from then on its record says what it is, and the file only how
 * it is served. Where the two differ the log says so.
 */
import { bytesOfSectors } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { splitWords } from '../../core/dm/args.ts';
import { EXTERNAL, metadataFolderOf } from '../../core/dm/target-mirror.ts';
import { cacheOf, pathsOfRequest } from '../devices/create/spec.ts';
import type { DeviceRequest } from '../devices/create/spec.ts';
import {
  formatMirrorLine,
  isMirror,
  legPathsOf,
  legsOfTable,
  linesOf,
  logPathOf,
  mirrorLineOf,
  readTable,
} from '../table/table.ts';
import { rulesOf, type DeviceRecord, type MirrorRules } from '../state/device-record.ts';
import type { FoundRecord } from '../state/store.ts';
import { KINDS, type DeviceConfig } from './schema.ts';

/**
 * A configured device that is not on record yet. Its legs must be there: a daemon that starts before
 * a disk is mounted must not make files where the disk belongs.
 */
export function requestOfConfig(name: string, config: DeviceConfig): DeviceRequest {
  const assumeClean = config['assume-clean'] === true;
  return {
    name,
    source: 'config',
    mirror: config.mirror,
    linear: config.linear,
    table: config.table,
    sizeBytes: config.size,
    log: config.log,
    regionSizeBytes: config['region-size'],
    metadataPlace: config.metadata,
    ...rulesIn(config),
    cache: config.cache,
    writeMostly: config['write-mostly'],
    assumeClean,
    readOnly: config['read-only'] === true,
    mayCreate: false,
    createHint: '',
    metadata: 'start-or-new',
    content: assumeClean
      ? { kind: 'take' }
      : {
          kind: 'refuse',
          remedy:
            'creating the mirror could overwrite it. If the legs are identical copies, set assume-clean = true',
        },
  };
}

/**
 * What a device is started from: its record, or the config file if it has none.
 * @throws ControlError bad-config
 */
export function planOf(
  name: string,
  config: DeviceConfig | undefined,
  found: FoundRecord | undefined,
): DeviceRequest | DeviceRecord {
  if (found === undefined) {
    if (config !== undefined) return requestOfConfig(name, config);
    throw new ControlError(
      'bad-config',
      `device ${name} is neither in the config file nor in the state directory`,
    );
  }
  const { record, damage } = found;
  if (record === null) throw new ControlError('bad-config', damage ?? 'unknown');
  return config === undefined || record.source !== 'config' ? record : servedAs(config, record);
}

function rulesIn(config: DeviceConfig): MirrorRules {
  return {
    readPolicy: config['read-policy'],
    legTimeout: config['leg-timeout'],
    slowLeg: config['slow-leg'],
    checksums: config.checksums,
    verifyReads: config['verify-reads'],
    onPeerLoss: config['on-peer-loss'],
  };
}

/** How a device is served the file may change from one start to the next. */
function servedAs(config: DeviceConfig, record: DeviceRecord): DeviceRecord {
  const legs = [...legsOfTable(record.table.join('\n')), ...pathsOfRequest(config)];
  return {
    ...record,
    readOnly: config['read-only'] === true,
    ...rulesOf({ ...rulesIn(config), checksums: config.checksums ?? record.checksums }),
    cache: cacheOf(config.cache, legs),
  };
}

/** The next start will serve the device in another way than this one does. */
export function needsRestart(config: DeviceConfig, { record }: FoundRecord): boolean {
  if (record?.source !== 'config') return false;
  return JSON.stringify(servedAs(config, record)) !== JSON.stringify(record);
}

/** What the config file says of a device that is not so, in words; undefined: nothing, or the file did not make it. */
export function differenceOf(
  config: DeviceConfig | undefined,
  found: FoundRecord | undefined,
): string | undefined {
  const record = found?.record ?? null;
  if (config === undefined || record?.source !== 'config') return undefined;
  const settings = settingsOf(record, config.table !== undefined);
  const wrong = COMPARED.filter(
    (key) => config[key] !== undefined && plain(key, config[key]) !== plain(key, settings[key]),
  );
  if (wrong.length === 0) return undefined;
  // A device of another kind has its legs by another key.
  const isOfLegs = KINDS.some((kind) => wrong.includes(kind));
  const real = isOfLegs ? [...new Set([...KINDS, ...wrong])] : wrong;
  const both = `the config file specifies ${inWords(config, wrong)}, but the device has ${inWords(settings, real)}`;
  return (
    `${both}. These settings apply only when the device is created. To change an ` +
    'existing device, use dmio leg, dmio resize or dmio reload'
  );
}

const COMPARED = [...KINDS, 'size', 'log', 'metadata', 'write-mostly'] as const;
type Compared = (typeof COMPARED)[number];
type Settings = Pick<DeviceConfig, Compared>;

function inWords(settings: Settings, keys: readonly Compared[]): string {
  return keys
    .filter((key) => settings[key] !== undefined)
    .map((key) => `${key} = ${JSON.stringify(settings[key])}`)
    .join(', ');
}

/** A device as the config file would describe it. */
function settingsOf(record: DeviceRecord, asTable: boolean): Settings {
  const table = tableOf(record);
  const spec = readTable(table);
  const legs = legPathsOf(table);
  const size = bytesOfSectors(spec.sectors);
  const [only, ...others] = spec.lines;
  if (!asTable && isMirror(spec)) {
    const log = logPathOf(table);
    const folder = metadataFolderOf(linesOf(table));
    const isNative = mirrorLineOf(table)?.args.logType === 'native';
    const writeMostly = record.mirror?.legs.filter((leg) => leg.writeMostly) ?? [];
    return {
      mirror: [...legs],
      size,
      log: isNative ? 'native' : log === undefined ? 'core' : `disk=${log}`,
      metadata: folder === null ? 'internal' : EXTERNAL + folder,
      'write-mostly': writeMostly.map(({ path }) => path).filter((leg) => legs.includes(leg)),
    };
  }
  const isLinear = others.length === 0 && only?.spec.type.name === 'linear';
  return !asTable && isLinear ? { linear: legs[0], size } : { table };
}

/** Its lines, without legs whose successors are being filled: a file that is right then does not name them any more. */
function tableOf({ table, mirror }: DeviceRecord): string {
  const text = table.join('\n');
  const line = mirrorLineOf(text);
  const legs = mirror?.legs ?? [];
  const leaving = legs.filter(({ slot }) => legs.some(({ replaces }) => replaces === slot));
  if (line === null || leaving.length === 0) return text;
  const stays = (path: string): boolean => leaving.every((leg) => leg.path !== path);
  const { args } = line;
  return formatMirrorLine(line, { ...args, legs: args.legs.filter(({ path }) => stays(path)) });
}

/** The same for every way to write the same. */
function plain(key: Compared, value: Settings[Compared]): string | undefined {
  if (key === 'table' && typeof value === 'string') return plainTable(value);
  return JSON.stringify(Array.isArray(value) ? value.toSorted() : value);
}

function plainTable(text: string): string {
  const mirror = mirrorLineOf(text);
  if (mirror === null) return JSON.stringify(linesOf(text).map(splitWords));
  // Who is in sync is on record.
  const args = { ...mirror.args, sync: undefined };
  if (args.logType === 'native') {
    // Its legs say all else themselves, and are found in any order.
    args.features = { handleErrors: true, keepLog: false };
    args.legs = args.legs.toSorted((a, b) => (a.path < b.path ? -1 : 1));
  }
  return formatMirrorLine(mirror, args);
}
