/**
 * Devices of the config file. The file makes a device; from then on its record says what it is, and the file only how
 * it is served. Where the two differ the log says so.
 */
import { sectorsToBytes } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { splitWords } from '../../core/dm/args.ts';
import { EXTERNAL_PREFIX, parseMetadataDir } from '../../core/dm/target-mirror.ts';
import { parseCacheSettings, listSpecPaths } from '../devices/create/spec.ts';
import type { DeviceRequest } from '../devices/create/spec.ts';
import {
  formatMirrorLine,
  isMirrorTable,
  listLegPaths,
  tryListTablePaths,
  splitTableLines,
  findLogPath,
  parseMirrorLine,
  parseTableText,
} from '../table/table.ts';
import {
  normalizeMirrorPolicy,
  type DeviceRecord,
  type MirrorPolicy,
} from '../state/device-record.ts';
import type { LoadedRecord } from '../state/store.ts';
import { DEVICE_KINDS, type DeviceConfig } from './schema.ts';

/**
 * A configured device that is not on record yet. Its legs must be there: a daemon that starts before
 * a disk is mounted must not make files where the disk belongs.
 */
export function configToDeviceRequest(name: string, config: DeviceConfig): DeviceRequest {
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
    metadataLocation: config.metadata,
    ...configToMirrorPolicy(config),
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
          hint: 'creating the mirror could overwrite it. If the legs are identical copies, set assume-clean = true',
        },
  };
}

/**
 * What a device is started from: its record, or the config file if it has none.
 * @throws ControlError bad-config
 */
export function resolveStartSource(
  name: string,
  config: DeviceConfig | undefined,
  found: LoadedRecord | undefined,
): DeviceRequest | DeviceRecord {
  if (found === undefined) {
    if (config !== undefined) return configToDeviceRequest(name, config);
    throw new ControlError(
      'bad-config',
      `device ${name} is neither in the config file nor in the state directory`,
    );
  }
  const { record, loadError } = found;
  if (record === null) throw new ControlError('bad-config', loadError ?? 'unknown');
  return config === undefined || record.source !== 'config'
    ? record
    : applyConfigOverrides(config, record);
}

function configToMirrorPolicy(config: DeviceConfig): MirrorPolicy {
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
function applyConfigOverrides(config: DeviceConfig, record: DeviceRecord): DeviceRecord {
  const legs = [...tryListTablePaths(record.table.join('\n')), ...listSpecPaths(config)];
  return {
    ...record,
    readOnly: config['read-only'] === true,
    ...normalizeMirrorPolicy({
      ...configToMirrorPolicy(config),
      checksums: config.checksums ?? record.checksums,
    }),
    cache: parseCacheSettings(config.cache, legs),
  };
}

/** The next start will serve the device in another way than this one does. */
export function needsRestart(config: DeviceConfig, { record }: LoadedRecord): boolean {
  if (record?.source !== 'config') return false;
  return JSON.stringify(applyConfigOverrides(config, record)) !== JSON.stringify(record);
}

/** What the config file says of a device that is not so, in words; undefined: nothing, or the file did not make it. */
export function describeConfigDrift(
  config: DeviceConfig | undefined,
  found: LoadedRecord | undefined,
): string | undefined {
  const record = found?.record ?? null;
  if (config === undefined || record?.source !== 'config') return undefined;
  const settings = recordToSettings(record, config.table !== undefined);
  const differingKeys = COMPARED_KEYS.filter(
    (key) =>
      config[key] !== undefined &&
      normalizeSetting(key, config[key]) !== normalizeSetting(key, settings[key]),
  );
  if (differingKeys.length === 0) return undefined;
  // A device of another kind has its legs by another key.
  const kindDiffers = DEVICE_KINDS.some((kind) => differingKeys.includes(kind));
  const actualKeys = kindDiffers
    ? [...new Set([...DEVICE_KINDS, ...differingKeys])]
    : differingKeys;
  const comparison = `the config file specifies ${formatSettings(config, differingKeys)}, but the device has ${formatSettings(settings, actualKeys)}`;
  return (
    `${comparison}. These settings apply only when the device is created. To change an ` +
    'existing device, use dmio leg, dmio resize or dmio reload'
  );
}

const COMPARED_KEYS = [...DEVICE_KINDS, 'size', 'log', 'metadata', 'write-mostly'] as const;
type ComparedKey = (typeof COMPARED_KEYS)[number];
type Settings = Pick<DeviceConfig, ComparedKey>;

function formatSettings(settings: Settings, keys: readonly ComparedKey[]): string {
  return keys
    .filter((key) => settings[key] !== undefined)
    .map((key) => `${key} = ${JSON.stringify(settings[key])}`)
    .join(', ');
}

/** A device as the config file would describe it. */
function recordToSettings(record: DeviceRecord, asTable: boolean): Settings {
  const table = getEffectiveTable(record);
  const spec = parseTableText(table);
  const legs = listLegPaths(table);
  const size = sectorsToBytes(spec.sectors);
  const [firstLine, ...others] = spec.lines;
  if (!asTable && isMirrorTable(spec)) {
    const log = findLogPath(table);
    const dir = parseMetadataDir(splitTableLines(table));
    const isNative = parseMirrorLine(table)?.args.logType === 'native';
    const writeMostly = record.mirror?.legs.filter((leg) => leg.writeMostly) ?? [];
    return {
      mirror: [...legs],
      size,
      log: isNative ? 'native' : log === undefined ? 'core' : `disk=${log}`,
      metadata: dir === null ? 'internal' : EXTERNAL_PREFIX + dir,
      'write-mostly': writeMostly.map(({ path }) => path).filter((leg) => legs.includes(leg)),
    };
  }
  const isLinear = others.length === 0 && firstLine?.spec.type.name === 'linear';
  return !asTable && isLinear ? { linear: legs[0], size } : { table };
}

/** Its lines, without legs whose successors are being filled: a file that is right then does not name them any more. */
function getEffectiveTable({ table, mirror }: DeviceRecord): string {
  const text = table.join('\n');
  const line = parseMirrorLine(text);
  const legs = mirror?.legs ?? [];
  const replacedLegs = legs.filter(({ slot }) => legs.some(({ replaces }) => replaces === slot));
  if (line === null || replacedLegs.length === 0) return text;
  const isRetained = (path: string): boolean => replacedLegs.every((leg) => leg.path !== path);
  const { args } = line;
  return formatMirrorLine(line, {
    ...args,
    legs: args.legs.filter(({ path }) => isRetained(path)),
  });
}

/** The same for every way to write the same. */
function normalizeSetting(key: ComparedKey, value: Settings[ComparedKey]): string | undefined {
  if (key === 'table' && typeof value === 'string') return normalizeTable(value);
  return JSON.stringify(Array.isArray(value) ? value.toSorted() : value);
}

function normalizeTable(text: string): string {
  const mirror = parseMirrorLine(text);
  if (mirror === null) return JSON.stringify(splitTableLines(text).map(splitWords));
  // Who is in sync is on record.
  const args = { ...mirror.args, sync: undefined };
  if (args.logType === 'native') {
    // Its legs say all else themselves, and are found in any order.
    args.features = { handleErrors: true, keepLog: false };
    args.legs = args.legs.toSorted((a, b) => (a.path < b.path ? -1 : 1));
  }
  return formatMirrorLine(mirror, args);
}
