/**
 * Reconciles the `[device.NAME]` sections of the config file with the device records, which are the
 * JSON files in the state directory that describe existing devices.
 *
 * A section creates its device on the first start. From then on, the record defines what the device
 * is (its legs, size, log and metadata), because commands such as `dmio leg` can change those. The
 * config file continues to control only how the device is served: read-only mode and the options
 * (core/control/options.ts). If the file and the record disagree about the definition, the daemon logs the
 * difference.
 *
 * A "leg" is a backing store of a device. A mirror's "log" is its write-intent bitmap, which is
 * `native` (in dmiod's own metadata), `disk=PATH` (on a separate device) or `core` (in memory).
 */
import { isDeepStrictEqual } from 'node:util';
import { sectorsToBytes } from '../../core/base/units.ts';
import { getImageSectors } from '../../core/mirror/format/superblock.ts';
import { ControlError } from '../../core/control/error.ts';
import type { DeviceRequest } from '../devices/create/spec.ts';
import type { DeviceRecord } from '../state/device-record.ts';
import type { LoadedRecord } from '../state/store.ts';
import { formatMetadataOptions, getCapabilities, parseMetadataOptions } from '../table/metadata.ts';
import { formatDeviceSpec } from '../table/print.ts';
import {
  type DeviceSpec,
  createMirrorSpec,
  isLinear,
  listDevicePaths,
  withLegs,
  listLegs,
} from '../table/spec.ts';
import { DEVICE_KINDS, getConfigOptions, type DeviceConfig } from './schema.ts';
import {
  listGivenOptions,
  mergeOptions,
  omitOptions,
  withDefaults,
  type GivenOptions,
} from '../../core/control/options.ts';

/**
 * Returns the request that creates a configured device which has no record yet. If the legs already
 * carry a mirror's metadata, the request assembles that mirror. Legs with other data are refused,
 * except that `assume-clean` accepts copies of the first leg. Missing leg files are never created,
 * because a daemon that starts before a disk is mounted would create the files in the empty mount
 * point.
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
    regionSizeBytes: config['region-size'],
    metadataSpec: parseMetadataOptions(config, '/'),
    options: getConfigOptions(config),
    writeMostly: config['write-mostly'],
    assumeClean,
    readOnly: config['read-only'] === true,
    mayCreate: false,
    createHint: '',
    metadata: 'start-or-new',
    content: assumeClean
      ? {
          kind: 'refuse-different',
          hint: 'the legs are not identical copies, as assume-clean claims. To overwrite the leg, use dmio create --force',
        }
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

/**
 * Returns the record with the settings that the config file may change between starts: read-only
 * mode and the options. An option that was deleted from the file returns to its default, except
 * that the superblock preserves a safety option.
 */
function applyConfigOverrides(config: DeviceConfig, record: DeviceRecord): DeviceRecord {
  const configOptions = getConfigOptions(config);
  const options = { ...omitOptions(record.options, record.configOptions), ...configOptions };
  return { ...record, readOnly: config['read-only'] === true, options, configOptions };
}

/**
 * Returns true if the config file has settings for the device that differ from its record and take
 * effect only at the next start.
 */
export function needsRestart(config: DeviceConfig, { record }: LoadedRecord): boolean {
  if (record?.source !== 'config') return false;
  const { readOnly, options } = applyConfigOverrides(config, record);
  return (
    readOnly !== record.readOnly ||
    !isDeepStrictEqual(withDefaults(options), withDefaults(record.options))
  );
}

/** Returns one warning for each option whose value in the config file is not that in `options`. */
export function listOptionDrift(
  config: DeviceConfig | undefined,
  options: GivenOptions,
): readonly string[] {
  const configured = mergeOptions(getConfigOptions(config ?? {}));
  return listGivenOptions(configured)
    .filter(({ key }) => !isDeepStrictEqual(configured[key], options[key]))
    .map(
      ({ key, name }) =>
        `warning: the config file specifies ${name} = ${JSON.stringify(configured[key])}, which applies again at the next start`,
    );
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
      normalizeSetting(config, key) !== normalizeSetting(settings, key),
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
    'existing device, use dmio leg or dmio resize, or dmio reload if it is not a mirror'
  );
}

const COMPARED_KEYS = [...DEVICE_KINDS, 'size', 'log', 'metadata', 'write-mostly'] as const;
type ComparedKey = (typeof COMPARED_KEYS)[number];
type Settings = Pick<DeviceConfig, ComparedKey>;

/** Formats the given keys as `key = value, ...`, omitting those that are not set. */
function formatSettings(settings: Settings, keys: readonly ComparedKey[]): string {
  return keys
    .filter((key) => settings[key] !== undefined)
    .map(
      (key) =>
        `${key} = ${JSON.stringify(key === 'table' ? formatTableSetting(settings.table) : settings[key])}`,
    )
    .join(', ');
}

/**
 * Describes an existing device with the keys of the config file. With `asTable`, the result uses
 * the `table` key even for a plain mirror or linear device.
 */
function recordToSettings(record: DeviceRecord, asTable: boolean): Settings {
  // Omit a leg that is being replaced, because that leg is about to leave the mirror.
  const states = record.mirror?.legs ?? [];
  const replaced = states.filter(({ slot }) => states.some(({ replaces }) => replaces === slot));
  const legs = listLegs(record.spec).filter(({ path }) =>
    replaced.every((leg) => leg.path !== path),
  );
  const sectors = getImageSectors(record.spec.sectors, record.mirror);
  const spec = withLegs({ ...record.spec, sectors }, legs);
  const size = sectorsToBytes(spec.sectors);
  if (asTable) return { table: spec };
  if (spec.kind !== 'mirror')
    return isLinear(spec) ? { linear: listDevicePaths(spec)[0], size } : { table: spec };
  return {
    mirror: legs.map(({ path }) => path),
    size,
    ...formatMetadataOptions(spec.metadata),
    'write-mostly': states
      .filter((leg) => leg.writeMostly && !replaced.includes(leg))
      .map(({ path }) => path),
  };
}

/** Returns a string that is equal for equivalent values of a setting. Lists are unordered. */
function normalizeSetting(settings: Settings, key: ComparedKey): string | undefined {
  const { table, [key]: value } = settings;
  if (key !== 'table') return JSON.stringify(Array.isArray(value) ? value.toSorted() : value);
  if (table?.kind !== 'mirror') return formatTableSetting(table);
  // Ignore the sync argument, because the stored leg states determine which legs are in sync. If
  // the metadata describes the mirror, the features and the order of the legs do not matter either.
  if (!getCapabilities(table.metadata).canAssemble)
    return formatTableSetting({ ...table, sync: undefined });
  const legs = table.legs.toSorted((a, b) => (a.path < b.path ? -1 : 1));
  return formatTableSetting(createMirrorSpec(table, legs));
}

function formatTableSetting(spec: DeviceSpec | undefined): string | undefined {
  return spec && formatDeviceSpec(spec).join('\n');
}
