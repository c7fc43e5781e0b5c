/**
 * Reconciles the `[device.NAME]` sections of the config file with the device records, which are the
 * JSON files in the state directory that describe existing devices.
 *
 * A section creates its device on the first start. From then on, the record defines what the device
 * is (its legs, size, log and metadata), because commands such as `dmio leg` can change those. The
 * config file continues to control only how the device is served: read-only mode, caching and the
 * mirror's policies. If the file and the record disagree about the definition, the daemon logs the
 * difference.
 *
 * A "leg" is a backing store of a device. A mirror's "log" is its write-intent bitmap, which is
 * `native` (in dmiod's own metadata), `disk=PATH` (on a separate device) or `core` (in memory).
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
 * Returns the request that creates a configured device which has no record yet. If the legs already
 * carry a mirror's metadata, the request assembles that mirror. Legs with other data are refused
 * unless `assume-clean` is set. Missing leg files are never created, because a daemon that starts
 * before a disk is mounted would create the files in the empty mount point.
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
      ? { kind: 'accept' }
      : {
          kind: 'refuse',
          hint: 'creating the mirror could overwrite it. If the legs are identical copies, set assume-clean = true',
        },
  };
}

/**
 * Returns the definition from which the daemon starts a device:
 *
 * - If the device has no record, a request to create the device from its section, `config`.
 * - If the device was created from the config file and still has a section there, its record with
 *   the section's settings for serving the device.
 * - Otherwise, its record unchanged.
 * @throws ControlError with code `bad-config` if the record could not be loaded, or if there is
 *   neither a record nor a section.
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

/**
 * Returns the record with the settings that the config file may change between starts: read-only
 * mode, the mirror's policies and the cache modes. If the file does not mention `checksums`, the
 * recorded value stays.
 */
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

/**
 * Returns true if the config file has settings for the device that differ from its record and take
 * effect only at the next start.
 */
export function needsRestart(config: DeviceConfig, { record }: LoadedRecord): boolean {
  if (record?.source !== 'config') return false;
  return JSON.stringify(applyConfigOverrides(config, record)) !== JSON.stringify(record);
}

/**
 * Returns a message that describes where the config file's definition of a device differs from the
 * actual device. Only keys that are present in the file are compared. Returns undefined if there is
 * no difference, or if the config file did not create the device.
 */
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
  // If the device is of another kind (mirror, linear or table), its legs are under a different key,
  // so show that key too.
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

/** Formats the given keys as `key = value, ...`, omitting those that are not set. */
function formatSettings(settings: Settings, keys: readonly ComparedKey[]): string {
  return keys
    .filter((key) => settings[key] !== undefined)
    .map((key) => `${key} = ${JSON.stringify(settings[key])}`)
    .join(', ');
}

/**
 * Describes an existing device with the keys of the config file. With `asTable`, the result uses
 * the `table` key even for a plain mirror or linear device.
 */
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

/**
 * Returns the device's table without the legs that `dmio leg replace` is about to remove. A config
 * file that already lists the new leg instead of the old one then matches the table.
 */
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

/**
 * Returns a canonical form of a setting, so that equivalent spellings compare equal. The order of
 * arrays is ignored.
 */
function normalizeSetting(key: ComparedKey, value: Settings[ComparedKey]): string | undefined {
  if (key === 'table' && typeof value === 'string') return normalizeTable(value);
  return JSON.stringify(Array.isArray(value) ? value.toSorted() : value);
}

/**
 * Returns a canonical form of device-mapper table text, ignoring spacing and a mirror's `sync` or
 * `nosync` argument. If the mirror's log is `native`, the order of the legs and features such as
 * `handle_errors` are ignored too.
 */
function normalizeTable(text: string): string {
  const mirror = parseMirrorLine(text);
  if (mirror === null) return JSON.stringify(splitTableLines(text).map(splitWords));
  // Ignore the sync argument, because the stored leg states determine which legs are in sync.
  const args = { ...mirror.args, sync: undefined };
  if (args.logType === 'native') {
    // With the native log, the superblocks on the legs determine the features, and the order of the
    // legs does not matter.
    args.features = { handleErrors: true, keepLog: false };
    args.legs = args.legs.toSorted((a, b) => (a.path < b.path ? -1 : 1));
  }
  return formatMirrorLine(mirror, args);
}
