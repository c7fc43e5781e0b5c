/** Who may connect, how safely, and how much of it: keys of the config file, and what they mean. */
import { isIP } from 'node:net';
import { join } from 'node:path';
import * as z from 'zod';
import { ControlError } from '../../core/control/error.ts';
import { TLS_MODE } from '../../core/nbd/directory.ts';
import { isPowerOfTwo, parseSize, SIZE_FORMAT } from '../../core/base/units.ts';
import {
  AccessPolicy,
  parseRule,
  ruleError,
  RULE_FORMAT,
  type ExportAccess,
} from '../net/access.ts';
import { LEAST_ARENA_BYTES, MOST_ARENA_BYTES, MOST_CONNECTIONS } from '../net/limits.ts';
import type { ListenAddress } from '../net/address.ts';
import {
  badFile,
  dateProblem,
  loadCertificates,
  loadKeys,
  type TlsFiles,
} from '../tls/credentials.ts';
import { reasonOf } from '../os/system-error.ts';

export const TLS_WORDS = ['off', 'selective', 'required'] as const;
export type TlsWord = (typeof TLS_WORDS)[number];

const ruleList = z.array(
  z.string({ error: `expected a rule: ${RULE_FORMAT}` }).superRefine((text, context) => {
    const problem = ruleError(text);
    if (problem !== undefined) context.addIssue(problem);
  }),
  { error: `expected an array of rules: ${RULE_FORMAT}` },
);
const filePath = z.string({ error: 'expected a path, as a string' }).min(1, {
  error: 'a path must not be empty',
});
const boolean = z.boolean({ error: 'expected true or false' });

const whole = (least: number, most: number): z.ZodNumber => {
  const error = `expected a whole number from ${least} to ${most}`;
  return z.int({ error }).min(least, { error }).max(most, { error });
};

const ARENA_FORMAT = 'a power of two from "64MiB" to "1GiB"';
const arena = z
  .union([z.string(), z.int()], { error: `expected ${ARENA_FORMAT}` })
  .transform((given, context) => {
    const bytes = parseSize(String(given)) ?? 0;
    const isFit = bytes >= LEAST_ARENA_BYTES && bytes <= MOST_ARENA_BYTES;
    if (isFit && isPowerOfTwo(bytes)) return bytes;
    context.addIssue(`expected ${ARENA_FORMAT}`);
    return z.NEVER;
  });

const MEMORY_FORMAT = `${SIZE_FORMAT}, at least 64KiB`;
const memory = z
  .union([z.string(), z.int()], { error: `expected ${MEMORY_FORMAT}` })
  .transform((given, context) => {
    const bytes = parseSize(String(given));
    if (bytes !== undefined && bytes >= 65536) return bytes;
    context.addIssue(`expected ${MEMORY_FORMAT}`);
    return z.NEVER;
  });

/** Of the whole server. */
export const NETWORK_KEYS = {
  'allow-plain-tcp': boolean.optional(),
  allow: ruleList.optional(),
  'allow-read': ruleList.optional(),
  tls: z
    .strictObject(
      {
        mode: z.enum(TLS_WORDS, { error: `expected one of ${TLS_WORDS.join(', ')}` }),
        certificates: filePath.optional(),
        'psk-file': filePath.optional(),
        'verify-clients': boolean.optional(),
        'plain-unix': boolean.optional(),
      },
      { error: 'expected a table: [tls]' },
    )
    .superRefine((given, context) => {
      if (given.mode === 'off') return;
      if (given.certificates === undefined && given['psk-file'] === undefined) {
        context.addIssue('expected certificates = DIR or psk-file = FILE');
      }
    })
    .optional(),
  limits: z
    .strictObject(
      {
        connections: whole(1, MOST_CONNECTIONS).optional(),
        'connections-per-client': whole(1, MOST_CONNECTIONS).optional(),
        'handshake-seconds': whole(1, 3600).optional(),
        'stall-seconds': whole(1, 86400).optional(),
        memory: arena.optional(),
        'memory-per-connection': memory.optional(),
      },
      { error: 'expected a table: [limits]' },
    )
    .optional(),
};

/** Of one device. */
export const ACCESS_KEYS = {
  tls: z.literal('required', { error: 'expected "required"' }).optional(),
  allow: ruleList.optional(),
  'allow-read': ruleList.optional(),
};

const networkSchema = z.object(NETWORK_KEYS);
const accessSchema = z.object(ACCESS_KEYS);
type NetworkConfig = z.infer<typeof networkSchema>;
type AccessConfig = z.infer<typeof accessSchema>;

/** The network side of a daemon's settings. */
export interface NetworkSettings {
  readonly config: NetworkConfig;
  /** By device name. */
  readonly devices: Readonly<Record<string, AccessConfig>>;
}

interface TlsNeed {
  readonly key: 'verify-clients' | 'certificates' | 'psk-file';
  readonly inFile: string;
  readonly option: string;
}

/** What makes somebody known to a rule of that kind: keys of [tls], and how both ways to say each go. */
const KNOWN_BY: Readonly<Record<'subject' | 'psk', readonly TlsNeed[]>> = {
  subject: [
    {
      key: 'verify-clients',
      inFile: 'verify-clients = true',
      option: '--tls-verify-clients',
    },
    { key: 'certificates', inFile: 'certificates = DIR', option: '--tls-certificates DIR' },
  ],
  psk: [{ key: 'psk-file', inFile: 'psk-file = FILE', option: '--tls-psk FILE' }],
};

/** What the rule lacks to match anybody, with this [tls]. Undefined: nothing. */
export function missingFor(rule: string, tls: NetworkConfig['tls']): TlsNeed | undefined {
  const kind = parseRule(rule)?.kind;
  if (kind !== 'subject' && kind !== 'psk') return undefined;
  const isOff = tls === undefined || tls.mode === 'off';
  return KNOWN_BY[kind].find(({ key }) => isOff || !tls[key]);
}

/** Who wrote a rule that matches nobody believes that somebody is let in. */
export function refuseIdleRules(
  rules: AccessConfig,
  tls: NetworkConfig['tls'],
  path: readonly string[],
  context: z.RefinementCtx,
): void {
  for (const key of ['allow', 'allow-read'] as const) {
    for (const [i, rule] of (rules[key] ?? []).entries()) {
      const missing = missingFor(rule, tls);
      if (missing === undefined) continue;
      const message = `this rule can never match unless TLS is enabled with ${missing.inFile} in [tls]`;
      context.addIssue({ code: 'custom', path: [...path, key, i], message });
    }
  }
}

export const DEFAULT_NETWORK: NetworkSettings = { config: {}, devices: {} };

export function tlsWordOf({ config }: NetworkSettings): TlsWord {
  return config.tls?.mode ?? 'off';
}

export function tlsFilesOf({ config: { tls } }: NetworkSettings): TlsFiles {
  return {
    certificates: tls?.certificates,
    pskFile: tls?.['psk-file'],
    verifyClients: tls?.['verify-clients'] === true,
  };
}

/** How closely the files that [tls] names are looked at: `valid` is by the clock, too. */
export type TlsFileCheck = 'none' | 'usable' | 'valid';

/** The first key of [tls] whose files do not pass, and why not. */
export function tlsFileProblem(
  tls: NetworkConfig['tls'],
  check: TlsFileCheck,
): { readonly key: 'certificates' | 'psk-file'; readonly message: string } | undefined {
  if (check === 'none' || tls === undefined || tls.mode === 'off') return undefined;
  const { certificates, 'psk-file': pskFile, 'verify-clients': verifyClients } = tls;
  let key: 'certificates' | 'psk-file' = 'certificates';
  try {
    if (certificates !== undefined) {
      const { cert } = loadCertificates(certificates, verifyClients === true);
      const problem = check === 'valid' ? dateProblem(cert) : undefined;
      if (problem !== undefined) {
        throw badFile(`${join(certificates, 'server-cert.pem')}: ${problem}`);
      }
    }
    key = 'psk-file';
    if (pskFile !== undefined) loadKeys(pskFile);
    return undefined;
  } catch (error) {
    return { key, message: reasonOf(error) };
  }
}

export function policyOf(network: NetworkSettings): AccessPolicy {
  const { config, devices } = network;
  const mode = { off: TLS_MODE.OFF, selective: TLS_MODE.SELECTIVE, required: TLS_MODE.FORCED };
  const byExport = Object.entries(devices).map(([name, given]) => [name, accessOf(given)] as const);
  const plainUnix = config.tls?.['plain-unix'] === true;
  return new AccessPolicy(mode[tlsWordOf(network)], accessOf(config), new Map(byExport), plainUnix);
}

function accessOf(given: Omit<AccessConfig, 'tls'> & { readonly tls?: unknown }): ExportAccess {
  const rules = (texts: readonly string[] | undefined) =>
    texts?.flatMap((text) => parseRule(text) ?? []);
  return {
    allow: rules(given.allow),
    allowRead: rules(given['allow-read']),
    needsTls: given.tls === 'required',
  };
}

/** A client of this export is told a secure URI. */
export function isSecure(network: NetworkSettings, name: string, address: ListenAddress): boolean {
  if (network.devices[name]?.tls === 'required') return true;
  if (tlsWordOf(network) !== 'required') return false;
  return address.kind !== 'unix' || network.config.tls?.['plain-unix'] !== true;
}

/**
 * Anybody on the network could read and change what is served in the clear: somebody has to have
 * said that this is meant. Undefined: nobody can, or it was said.
 */
export function plainTcpProblem(
  { tls, 'allow-plain-tcp': isAllowed }: NetworkConfig,
  address: ListenAddress,
): string | undefined {
  if (address.kind === 'unix' || address.host === undefined || isLoopback(address.host)) {
    return undefined;
  }
  if (tls?.mode === 'required' || isAllowed === true) return undefined;
  return (
    `${address.host} is reachable from other hosts, but TLS is not required. Require TLS, or allow ` +
    'unencrypted connections with --allow-plain-tcp (in the config file: allow-plain-tcp = true)'
  );
}

/** The metrics page has no password, and names devices and legs. Undefined: only this machine reaches it. */
export function remoteMetricsProblem(host: string): string | undefined {
  if (isLoopback(host)) return undefined;
  return (
    `${host} is reachable from other hosts, and the metrics page has no authentication. To allow this, ` +
    'use --allow-remote-metrics (in the config file: allow-remote-metrics = true)'
  );
}

/** @throws ControlError bad-argument */
export function refusePlainTcp({ config }: NetworkSettings, address: ListenAddress): void {
  const problem = plainTcpProblem(config, address);
  if (problem !== undefined) throw new ControlError('bad-argument', problem);
}

export function isLoopback(host: string): boolean {
  const plain = host.replace(/^::ffff:/i, '');
  if (isIP(plain) === 4) return plain.startsWith('127.');
  return plain === '::1' || plain === 'localhost';
}
