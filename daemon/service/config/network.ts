/**
 * The network settings of the config file: access rules, TLS and resource limits. This module
 * defines their schemas (which schema.ts includes), checks for unsafe or ineffective combinations,
 * and builds the NBD server's access policy from them.
 *
 * An access rule matches clients, for example by `uid:N`, by certificate (`subject:`) or by
 * pre-shared key (`psk:`). Rules under `allow` grant read-write access, and rules under
 * `allow-read` grant read-only access.
 */
import { join } from 'node:path';
import { isDeepStrictEqual } from 'node:util';
import * as z from 'zod';
import { ControlError } from '../../../core/control/error.ts';
import { TLS_MODE } from '../../../core/nbd/directory.ts';
import { isPowerOfTwo, parseSize, SIZE_FORMAT } from '../../../core/base/units.ts';
import {
  AccessPolicy,
  parseAccessRule,
  validateAccessRule,
  ACCESS_RULE_FORMAT,
  toExportAccess,
  type AccessRules,
  type ExportAccess,
} from '../../nbd/server/access.ts';
import { MIN_ARENA_BYTES, MAX_ARENA_BYTES, MAX_CONNECTIONS } from '../../nbd/server/limits.ts';
import { isLoopback, type ListenAddress } from '../../nbd/server/address.ts';
import {
  tlsConfigError,
  checkCertificateDates,
  loadCertificates,
  loadPskFile,
  type TlsFiles,
} from '../../nbd/tls/credentials.ts';
import type { Peers } from '../../nbd/remote/peers.ts';
import { describeError } from '../../host/os/system-error.ts';

/** The TLS modes. With `selective`, the client chooses, unless the export itself requires TLS. */
const TLS_MODE_NAMES = ['off', 'selective', 'required'] as const;
export type TlsModeName = (typeof TLS_MODE_NAMES)[number];

const ruleList = z.array(
  z.string({ error: `expected a rule: ${ACCESS_RULE_FORMAT}` }).superRefine((text, context) => {
    const errorText = validateAccessRule(text);
    if (errorText !== undefined) context.addIssue(errorText);
  }),
  { error: `expected an array of rules: ${ACCESS_RULE_FORMAT}` },
);
const filePath = z.string({ error: 'expected a path, as a string' }).min(1, {
  error: 'a path must not be empty',
});
const boolean = z.boolean({ error: 'expected true or false' });

const intInRange = (min: number, max: number): z.ZodNumber => {
  const error = `expected a whole number from ${min} to ${max}`;
  return z.int({ error }).min(min, { error }).max(max, { error });
};

const ARENA_FORMAT = 'a power of two from "64MiB" to "1GiB"';
/** The `memory` limit: the size of the buffer pool for request payloads. Parses to bytes. */
const arena = z
  .union([z.string(), z.int()], { error: `expected ${ARENA_FORMAT}` })
  .transform((input, context) => {
    const bytes = parseSize(String(input)) ?? 0;
    const isInRange = bytes >= MIN_ARENA_BYTES && bytes <= MAX_ARENA_BYTES;
    if (isInRange && isPowerOfTwo(bytes)) return bytes;
    context.addIssue(`expected ${ARENA_FORMAT}`);
    return z.NEVER;
  });

const MEMORY_FORMAT = `${SIZE_FORMAT}, at least 64KiB`;
/** The `memory-per-connection` limit. Parses to bytes. */
const memory = z
  .union([z.string(), z.int()], { error: `expected ${MEMORY_FORMAT}` })
  .transform((input, context) => {
    const bytes = parseSize(String(input));
    if (bytes !== undefined && bytes >= 65536) return bytes;
    context.addIssue(`expected ${MEMORY_FORMAT}`);
    return z.NEVER;
  });

/** The schemas of the top-level keys, which apply to the whole server. */
export const NETWORK_KEYS = {
  'allow-plain-tcp': boolean.optional(),
  allow: ruleList.optional(),
  'allow-read': ruleList.optional(),
  'allow-snapshots': ruleList.optional(),
  tls: z
    .strictObject(
      {
        mode: z.enum(TLS_MODE_NAMES, { error: `expected one of ${TLS_MODE_NAMES.join(', ')}` }),
        certificates: filePath.optional(),
        'psk-file': filePath.optional(),
        'verify-clients': boolean.optional(),
        'plain-unix': boolean.optional(),
      },
      { error: 'expected a table: [tls]' },
    )
    .superRefine((input, context) => {
      if (input.mode === 'off') return;
      if (input.certificates === undefined && input['psk-file'] === undefined) {
        context.addIssue('expected certificates = DIR or psk-file = FILE');
      }
    })
    .optional(),
  limits: z
    .strictObject(
      {
        connections: intInRange(1, MAX_CONNECTIONS).optional(),
        'connections-per-client': intInRange(1, MAX_CONNECTIONS).optional(),
        'control-connections': intInRange(1, 65536).optional(),
        'handshake-seconds': intInRange(1, 3600).optional(),
        'stall-seconds': intInRange(1, 86400).optional(),
        memory: arena.optional(),
        'memory-per-connection': memory.optional(),
      },
      { error: 'expected a table: [limits]' },
    )
    .optional(),
};

export const ACCESS_KEYS = {
  tls: z.literal('required', { error: 'expected "required"' }).optional(),
  allow: ruleList.optional(),
  'allow-read': ruleList.optional(),
};

const networkSchema = z.object(NETWORK_KEYS);
const accessSchema = z.object(ACCESS_KEYS);
type NetworkConfig = z.infer<typeof networkSchema>;
type AccessConfig = z.infer<typeof accessSchema>;

export interface NetworkSettings {
  readonly config: NetworkConfig;
  readonly devices: Readonly<Record<string, AccessConfig>>;
  readonly peers?: Peers | undefined;
  /** True if, without rules, the processes of root and of the daemon's user may connect over TCP. */
  readonly trustsOwnUser?: boolean;
}

/**
 * A key of `[tls]`, with the way to set it in the config file and on the command line, for error
 * messages.
 */
interface TlsRequirement {
  readonly key: 'verify-clients' | 'certificates' | 'psk-file';
  readonly configSyntax: string;
}

/**
 * The TLS settings that must be enabled before a `subject:` or `psk:` rule can match any client.
 */
const TLS_REQUIREMENTS: Readonly<Record<'subject' | 'psk', readonly TlsRequirement[]>> = {
  subject: [
    {
      key: 'verify-clients',
      configSyntax: 'verify-clients = true',
    },
    { key: 'certificates', configSyntax: 'certificates = DIR' },
  ],
  psk: [{ key: 'psk-file', configSyntax: 'psk-file = FILE' }],
};

/**
 * Returns the first TLS setting that `rule` needs but `tls` does not enable, or undefined if
 * nothing is missing.
 */
export function findMissingTlsSetting(
  rule: string,
  tls: NetworkConfig['tls'],
): TlsRequirement | undefined {
  const kind = parseAccessRule(rule)?.kind;
  if (kind !== 'subject' && kind !== 'psk') return undefined;
  const isOff = tls === undefined || tls.mode === 'off';
  return TLS_REQUIREMENTS[kind].find(({ key }) => isOff || !tls[key]);
}

/**
 * Adds a zod issue for each rule that can never match with the given TLS settings, because the user
 * would wrongly believe that the rule admits a client. `path` is the location of the rules in the
 * file.
 */
export function checkRulesCanMatch(
  rules: Pick<NetworkConfig, 'allow' | 'allow-read' | 'allow-snapshots'>,
  tls: NetworkConfig['tls'],
  path: readonly string[],
  context: z.RefinementCtx,
): void {
  for (const key of ['allow', 'allow-read', 'allow-snapshots'] as const) {
    for (const [i, rule] of (rules[key] ?? []).entries()) {
      const missing = findMissingTlsSetting(rule, tls);
      if (missing === undefined) continue;
      const message = `this rule can never match unless TLS is enabled with ${missing.configSyntax} in [tls]`;
      context.addIssue({ code: 'custom', path: [...path, key, i], message });
    }
  }
}

export const DEFAULT_NETWORK: NetworkSettings = { config: {}, devices: {} };

export function getTlsModeName({ config }: NetworkSettings): TlsModeName {
  return config.tls?.mode ?? 'off';
}

/**
 * Returns the locations of the server's TLS credentials, in the form that `loadTlsCredentials`
 * takes.
 */
export function getTlsFiles({ config }: NetworkSettings): TlsFiles {
  const tls = config.tls?.mode === 'off' ? undefined : config.tls;
  return {
    certificates: tls?.certificates,
    pskFile: tls?.['psk-file'],
    verifyClients: tls?.['verify-clients'] === true,
  };
}

/**
 * How thoroughly to check the files that `[tls]` names: not at all, that they can be loaded
 * (`usable`), or also that the server's certificate is within its validity period (`valid`).
 */
export type TlsFileCheck = 'none' | 'usable' | 'valid';

/**
 * Checks the files that `[tls]` names. Returns the first key whose files fail the check, with the
 * error message. Returns undefined if all pass or TLS is off.
 */
export function validateTlsFiles(
  tls: NetworkConfig['tls'],
  check: TlsFileCheck,
): { readonly key: 'certificates' | 'psk-file'; readonly message: string } | undefined {
  if (check === 'none' || tls === undefined || tls.mode === 'off') return undefined;
  const { certificates, 'psk-file': pskFile, 'verify-clients': verifyClients } = tls;
  let key: 'certificates' | 'psk-file' = 'certificates';
  try {
    if (certificates !== undefined) {
      const { cert } = loadCertificates(certificates, verifyClients === true);
      const errorText = check === 'valid' ? checkCertificateDates(cert) : undefined;
      if (errorText !== undefined) {
        throw tlsConfigError(`${join(certificates, 'server-cert.pem')}: ${errorText}`);
      }
    }
    key = 'psk-file';
    if (pskFile !== undefined) loadPskFile(pskFile);
    return undefined;
  } catch (error) {
    return { key, message: describeError(error) };
  }
}

/**
 * Builds the NBD server's access policy from validated settings.
 * @param findOverride returns rules that replace the configured ones of a device
 */
export function buildAccessPolicy(
  network: NetworkSettings,
  findOverride?: (name: string) => AccessRules | undefined,
): AccessPolicy {
  const { config, devices, trustsOwnUser } = network;
  const mode = { off: TLS_MODE.OFF, selective: TLS_MODE.SELECTIVE, required: TLS_MODE.FORCED };
  const get = (name: string): ExportAccess | undefined => {
    const rules = findOverride?.(name) ?? devices[name];
    const isImposed = !isDeepStrictEqual(rules, devices[name]);
    return rules && { ...toExportAccess(rules), isImposed };
  };
  const plainUnix = config.tls?.['plain-unix'] === true;
  return new AccessPolicy(
    mode[getTlsModeName(network)],
    { ...toExportAccess(config), trustsOwnUser },
    { get },
    plainUnix,
  );
}

/**
 * Returns true if a client must use TLS to reach the export `name` at `address`, so that the
 * export's URI needs the `nbds` scheme. The `[tls]` key `plain-unix` exempts Unix sockets from the
 * server-wide `required` mode, but not from a device's own `tls = "required"`.
 */
export function requiresTls(
  network: NetworkSettings,
  name: string,
  address: ListenAddress,
): boolean {
  if (network.devices[name]?.tls === 'required') return true;
  if (getTlsModeName(network) !== 'required') return false;
  return address.kind !== 'unix' || network.config.tls?.['plain-unix'] !== true;
}

/**
 * Returns an error message if listening on `address` would allow unencrypted connections from other
 * hosts without `allow-plain-tcp`, and undefined otherwise. Explicit consent is required because
 * anyone on the network could read and modify the data.
 */
export function validatePlainTcp(
  { tls, 'allow-plain-tcp': isAllowed }: NetworkConfig,
  address: ListenAddress,
): string | undefined {
  if (address.kind !== 'tcp' || isLoopback(address.host)) return undefined;
  if (tls?.mode === 'required' || isAllowed === true) return undefined;
  return (
    `${address.host} is reachable from other hosts, but TLS is not required. Require TLS, or allow ` +
    'unencrypted connections with allow-plain-tcp = true in the config file, or with dmiod --allow-plain-tcp'
  );
}

/**
 * Returns an error message unless `host`, the address that serves the HTTP metrics page, is a
 * loopback address. The page has no authentication and reveals the names of devices and the paths
 * of their backing storage. The caller skips this check if `allow-remote-metrics` is set.
 */
export function validateMetricsHost(host: string): string | undefined {
  if (isLoopback(host)) return undefined;
  return (
    `${host} is reachable from other hosts, and the metrics page has no authentication. To allow this, ` +
    'use --allow-remote-metrics (in the config file: allow-remote-metrics = true)'
  );
}

/**
 * Like `validatePlainTcp`, but throws the message.
 * @throws ControlError with code `bad-argument`
 */
export function checkPlainTcpAllowed({ config }: NetworkSettings, address: ListenAddress): void {
  const errorText = validatePlainTcp(config, address);
  if (errorText !== undefined) throw new ControlError('bad-argument', errorText);
}
