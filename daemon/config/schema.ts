/**
 * The zod schema of the config file, dmiod.toml: the keys, their allowed values, and the error
 * message for each mistake. network.ts contributes the keys for access rules, TLS and limits.
 * load.ts applies the schema and adds the file name, line and key to each message.
 * docs/configuration.md describes the file for users.
 *
 * A "leg" is a backing store of a device: a file, a block device, an NBD export, or another device
 * of this daemon (`dm:NAME`). The `log` key of a device selects where a mirror stores its
 * write-intent bitmap.
 */
import * as z from 'zod';
import { validateDeviceName } from '../../core/control/name.ts';
import { parseSize, SECTOR_SIZE, SIZE_FORMAT } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { validateLegNames } from '../../core/control/leg-name.ts';
import { validateRegionCount } from '../table/geometry.ts';
import { isRegionSize, validateLegs } from '../devices/create/spec.ts';
import { METRICS_FORMAT, parseMetricsAddress } from '../monitoring/metrics.ts';
import { LOG_LEVELS } from '../log/levels.ts';
import { LISTEN_FORMAT, parseListenAddress, validateSocketPath } from '../net/listen.ts';
import { parseDeviceSpec } from '../table/parse.ts';
import { listDevicePaths } from '../table/spec.ts';
import { ACCESS_KEYS, NETWORK_KEYS, checkRulesCanMatch, validateMetricsHost } from './network.ts';
import { ENGINES } from '../uring/select-engine.ts';
import { buildOptionShape } from '../../core/control/option-schema.ts';
import {
  buildOptions,
  listGivenOptions,
  validateOption,
  type DeviceOptions,
  type GivenOptions,
} from '../../core/control/options.ts';

const path = z
  .string({ error: 'expected a path, as a string' })
  .min(1, { error: 'a path must not be empty' })
  .refine((text) => !text.includes('\0'), { error: 'a path must not contain NUL' });

const boolean = z.boolean({ error: 'expected true or false' });

const listenAddress = z
  .string({ error: `expected ${LISTEN_FORMAT}, as a string` })
  .transform((text, context) => {
    const address = parseListenAddress(text);
    if (address !== undefined) return address;
    context.addIssue(`${JSON.stringify(text)}: expected ${LISTEN_FORMAT}`);
    return z.NEVER;
  });

const metricsAddress = z
  .string({ error: `expected ${METRICS_FORMAT}, as a string` })
  .transform((text, context) => {
    const address = parseMetricsAddress(text);
    if (address !== undefined) return address;
    context.addIssue(`${JSON.stringify(text)}: expected ${METRICS_FORMAT}`);
    return z.NEVER;
  });

/**
 * A size, given as a number of bytes or as a string with a unit. Parses to bytes, and must be a
 * whole number of sectors.
 */
const sizeBytes = z
  .union([z.string(), z.int()], { error: `expected ${SIZE_FORMAT}` })
  .transform((input, context) => {
    const bytes = parseSize(String(input));
    if (bytes === undefined) context.addIssue(`expected ${SIZE_FORMAT}`);
    else if (bytes === 0 || bytes % SECTOR_SIZE !== 0) {
      context.addIssue(`expected a positive multiple of ${SECTOR_SIZE} bytes`);
    } else return bytes;
    return z.NEVER;
  });

const regionSizeBytes = sizeBytes.refine(isRegionSize, {
  error: 'expected a power of two from 1 KiB to 1 TiB',
});

const leg = path.superRefine((input, context) => {
  const errorText = validateLegNames([input]);
  if (errorText !== undefined) context.addIssue(errorText);
});

/** The legs of a mirror. Checks their number and names, and rejects duplicates. */
const legs = z.array(path, { error: 'expected an array of legs' }).superRefine((input, context) => {
  const duplicate = input.find((leg, i) => input.indexOf(leg) !== i);
  const duplicateError =
    duplicate === undefined ? undefined : `leg ${JSON.stringify(duplicate)} is specified twice`;
  const errorText = validateLegs(input) ?? validateLegNames(input) ?? duplicateError;
  if (errorText !== undefined) context.addIssue(errorText);
});

/**
 * Parses a device-mapper table. Rejects a device that is given as a number,
 * because `5` looks like an offset and `8:16` may be a different disk after each boot.
 */
const tableLines = z
  .string({ error: 'expected table lines, as a string' })
  .transform((text, context) => {
    try {
      const spec = parseDeviceSpec(text);
      const paths = listDevicePaths(spec);
      const errorText = validateLegNames(paths);
      const number = paths.find((path) => /^\d+(?::\d+)?$/.test(path));
      if (errorText === undefined && number === undefined) return spec;
      context.addIssue(
        errorText ??
          `ambiguous device ${number}: specify a path (for a file in this directory: ./${number})`,
      );
    } catch (error) {
      if (!(error instanceof ControlError)) throw error;
      context.addIssue(error.message);
    }
    return z.NEVER;
  });

const engine = z.enum(ENGINES, { error: `expected one of ${ENGINES.join(', ')}` });

/** Converts `verifyReads` to `verify-reads`. */
type KebabCase<S extends string> = S extends `${infer First}${infer Rest}`
  ? `${First extends Lowercase<First> ? First : `-${Lowercase<First>}`}${KebabCase<Rest>}`
  : S;

/** The config keys of the device options (core/control/options.ts). */
const OPTION_KEYS = buildOptionShape('name') as {
  [K in keyof DeviceOptions as KebabCase<K>]: z.ZodOptional<z.ZodType<DeviceOptions[K]>>;
};

/** Returns the device options that a `[device.NAME]` section specifies. */
export function getConfigOptions(section: Readonly<Record<string, unknown>>): GivenOptions {
  return buildOptions(({ name }) => section[name]);
}

const METADATA_FORMAT = 'expected "internal" or "external:/DIR"';
const LOG_FORMAT = 'expected "native", "core" or "disk=PATH"';

/**
 * A `[device.NAME]` section. The refinement checks the rules that involve several keys:
 *
 * - Exactly one of `mirror`, `linear` and `table` is set, and the MIRROR_ONLY_KEYS need `mirror`.
 * - The options suit the device, and settings that name a leg refer to a leg of this device.
 * - `size` is not combined with `table`, and external metadata needs the `native` log.
 * - The region size neither exceeds `size` nor results in too many regions.
 */
const device = z
  .strictObject(
    {
      mirror: legs.optional(),
      linear: leg.optional(),
      table: tableLines.optional(),
      size: sizeBytes.optional(),
      log: z
        .string({ error: LOG_FORMAT })
        .regex(/^(?:core|native|disk=.+)$/, { error: LOG_FORMAT })
        .optional(),
      'region-size': regionSizeBytes.optional(),
      metadata: z
        .string({ error: METADATA_FORMAT })
        .regex(/^(?:internal|external:\/.*)$/, { error: METADATA_FORMAT })
        .optional(),
      ...OPTION_KEYS,
      'write-mostly': z.array(path, { error: 'expected an array of legs' }).optional(),
      'read-only': boolean.optional(),
      'assume-clean': boolean.optional(),
      ...ACCESS_KEYS,
    },
    { error: 'expected a table: [device.NAME]' },
  )
  .superRefine((input, context) => {
    const kinds = DEVICE_KINDS.filter((kind) => input[kind] !== undefined);
    if (kinds.length !== 1) {
      const found = kinds.length === 0 ? 'none' : kinds.join(' and ');
      context.addIssue(`expected exactly one of ${DEVICE_KINDS.join(', ')}; found ${found}`);
    }
    const [kind] = kinds;
    for (const key of MIRROR_ONLY_KEYS) {
      if (input[key] !== undefined && kind !== undefined && kind !== 'mirror') {
        context.addIssue({
          code: 'custom',
          path: [key],
          message: 'this key is only valid for a mirror',
        });
      }
    }
    const { table, linear = '' } = input;
    const legNames = input.mirror ?? (table === undefined ? [linear] : listDevicePaths(table));
    // The location of a mirror's metadata is checked when the device is created.
    const isMirror = table === undefined ? kind !== 'linear' : table.kind === 'mirror';
    const target = { isMirror, hasSuperblocks: isMirror, legs: legNames };
    const options = getConfigOptions(input);
    for (const option of listGivenOptions(options)) {
      const message = validateOption(option, options, target);
      if (message !== undefined) context.addIssue({ code: 'custom', path: [option.name], message });
    }
    const unknownLeg = input['write-mostly']?.find((leg) => !legNames.includes(leg));
    if (unknownLeg !== undefined) {
      const message = `the device has no leg ${unknownLeg}`;
      context.addIssue({ code: 'custom', path: ['write-mostly'], message });
    }
    if (input.size !== undefined && kind === 'table') {
      context.addIssue({
        code: 'custom',
        path: ['size'],
        message: 'not valid with a table, which defines its own size',
      });
    }
    const isExternal = input.metadata?.startsWith('external:') === true;
    if (isExternal && input.log !== undefined && input.log !== 'native') {
      const message = 'external metadata requires the native log';
      context.addIssue({ code: 'custom', path: ['metadata'], message });
    }
    const { size, 'region-size': regionSize } = input;
    if (size !== undefined && regionSize !== undefined) {
      const isLarger = regionSize > size;
      const message = isLarger
        ? `exceeds the size of the device (${size} bytes)`
        : validateRegionCount(size, regionSize);
      if (message !== undefined) {
        context.addIssue({ code: 'custom', path: ['region-size'], message });
      }
    }
  });

/** The keys that define a device's layout. Each device must have exactly one of them. */
export const DEVICE_KINDS = ['mirror', 'linear', 'table'] as const;
const MIRROR_ONLY_KEYS = [
  'log',
  'region-size',
  'metadata',
  'write-mostly',
  'assume-clean',
] as const;

const MODE_FORMAT = 'expected an octal mode as a string, such as "0660"';
const socketMode = z
  .string({ error: MODE_FORMAT })
  .regex(/^0?[0-7]{3}$/, { error: MODE_FORMAT })
  .transform((text) => Number.parseInt(text, 8));

const deviceName = z.string().superRefine((name, context) => {
  const errorText = validateDeviceName(name);
  if (errorText !== undefined) context.addIssue(errorText);
});

const SECONDS_FORMAT = 'expected seconds, 0.1 to 86400';

/**
 * The whole file. The refinements reject, in this order:
 *
 * 1. a device that requires TLS while TLS is off
 * 2. a `metrics` address that other hosts can reach, unless `allow-remote-metrics` is set
 * 3. access rules that can never match a client with the given TLS settings
 * 4. a device that is its own leg
 */
export const configSchema = z
  .strictObject({
    control: path
      .superRefine((text, context) => {
        const errorText = validateSocketPath(text);
        if (errorText !== undefined) context.addIssue(errorText);
      })
      .optional(),
    'state-dir': path.optional(),
    listen: z
      .array(listenAddress, { error: `expected an array of ${LISTEN_FORMAT}` })
      .min(1, { error: 'expected at least one address' })
      .optional(),
    'socket-mode': socketMode.optional(),
    metrics: metricsAddress.optional(),
    'allow-remote-metrics': boolean.optional(),
    engine: engine.optional(),
    'log-level': z
      .enum(LOG_LEVELS, { error: `expected one of ${LOG_LEVELS.join(', ')}` })
      .optional(),
    'auto-re-add': boolean.optional(),
    're-add-delay': z
      .number({ error: SECONDS_FORMAT })
      .min(0.1, { error: SECONDS_FORMAT })
      .max(86_400, { error: SECONDS_FORMAT })
      .optional(),
    ...NETWORK_KEYS,
    device: z.record(deviceName, device, { error: 'expected tables: [device.NAME]' }).default({}),
  })
  .superRefine((input, context) => {
    if ((input.tls?.mode ?? 'off') !== 'off') return;
    for (const [name, { tls }] of Object.entries(input.device)) {
      if (tls === undefined) continue;
      const message = 'TLS is disabled. Set mode = "selective" or "required" in [tls]';
      context.addIssue({ code: 'custom', path: ['device', name, 'tls'], message });
    }
  })
  .superRefine(({ metrics, 'allow-remote-metrics': isAllowed }, context) => {
    if (metrics === undefined || isAllowed === true) return;
    const message = validateMetricsHost(metrics.host);
    if (message !== undefined) context.addIssue({ code: 'custom', path: ['metrics'], message });
  })
  .superRefine(({ tls, device, ...common }, context) => {
    checkRulesCanMatch(common, tls, [], context);
    for (const [name, input] of Object.entries(device)) {
      checkRulesCanMatch(input, tls, ['device', name], context);
    }
  })
  .superRefine(({ device }, context) => {
    for (const [name, { mirror, linear }] of Object.entries(device)) {
      if (!(mirror ?? [linear]).includes(`dm:${name}`)) continue;
      const path = ['device', name, mirror === undefined ? 'linear' : 'mirror'];
      context.addIssue({ code: 'custom', path, message: 'a device cannot use itself as a leg' });
    }
  });

export type Config = z.infer<typeof configSchema>;
export type DeviceConfig = Config['device'][string];
