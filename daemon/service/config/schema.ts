/**
 * The zod schema of the config file, dmiod.toml: the keys, their allowed values, and the error
 * message for each mistake. network.ts contributes the keys for access rules, TLS and limits.
 * load.ts applies the schema and adds the file name, line and key to each message.
 * docs/reference/configuration.md describes the file for users.
 */
import * as z from 'zod';
import { validateDeviceName } from '../../../core/control/name.ts';
import { METRICS_FORMAT, parseMetricsAddress } from '../../devices/monitoring/metrics.ts';
import { LOG_LEVELS } from '../../host/log/levels.ts';
import { LISTEN_FORMAT, parseListenAddress, validateSocketPath } from '../../nbd/server/listen.ts';
import { alertsSchema } from './alerts.ts';
import { ACCESS_KEYS, NETWORK_KEYS, checkRulesCanMatch, validateMetricsHost } from './network.ts';
import { peersSchema } from './peers.ts';
import { ENGINES } from '../../engine/uring/select-engine.ts';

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

const engine = z.enum(ENGINES, { error: `expected one of ${ENGINES.join(', ')}` });

/** A `[device.NAME]` section, which applies to the device of that name whenever one exists. */
const device = z.strictObject(ACCESS_KEYS, { error: 'expected a table: [device.NAME]' });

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
    peers: peersSchema.optional(),
    alerts: alertsSchema.optional(),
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
  });

export type Config = z.infer<typeof configSchema>;
