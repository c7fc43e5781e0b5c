// The `[peers]` section of the config file. daemon/nbd/remote/peers.ts explains how the daemon uses it.
import { existsSync } from 'node:fs';
import { isIP } from 'node:net';
import { hostname } from 'node:os';
import * as z from 'zod';

import { ControlError } from '../../../core/control/error.ts';
import { PEER_NAME_PATTERN } from '../../../core/nbd/uri.ts';
import type { ListenAddress } from '../../nbd/server/address.ts';
import { parseListenAddress } from '../../nbd/server/listen.ts';
import type { Peers, WitnessConfig } from '../../nbd/remote/peers.ts';

/** Peers have their own port, so that they do not depend on the listeners and rules for clients. */
const DEFAULT_PORT = 10810;
const ADDRESS_FORMAT = 'expected an IP address or a DNS name, with an optional :PORT, as a string';

const address = z.string({ error: ADDRESS_FORMAT }).transform((text, context) => {
  const host = isIP(text) === 6 ? `[${text}]` : text;
  const parsed =
    parseListenAddress(`tcp:${host}`) ?? parseListenAddress(`tcp:${host}:${DEFAULT_PORT}`);
  if (parsed?.kind === 'tcp' && parsed.port > 0) return { host: parsed.host, port: parsed.port };
  context.addIssue(ADDRESS_FORMAT);
  return z.NEVER;
});
const name = z.string().regex(PEER_NAME_PATTERN, { error: 'expected a host name' });
const path = z.string({ error: 'expected a path, as a string' }).min(1);

const URL_FORMAT = 'expected a URL such as "https://192.0.2.3:2379", without a user or a path';

const witnessUrl = z.string({ error: URL_FORMAT }).transform((text, context) => {
  const url = /^https?:\/\//i.test(text) && URL.canParse(text) ? new URL(text) : undefined;
  if (url !== undefined && url.href === `${url.origin}/`) return url.origin;
  context.addIssue(URL_FORMAT);
  return z.NEVER;
});

export const WITNESS_FILE_KEYS = [
  'witness-ca-file',
  'witness-cert-file',
  'witness-key-file',
] as const;

export const peersSchema = z
  .strictObject(
    {
      hosts: z.record(name, address, { error: 'expected a table: { NAME = "ADDRESS", ... }' }),
      'key-file': path,
      directory: path,
      witness: z
        .array(witnessUrl, { error: 'expected an array: ["https://HOST:2379", ...]' })
        .min(1, { error: 'expected at least one URL' })
        .optional(),
      'witness-ca-file': path.optional(),
      'witness-cert-file': path.optional(),
      'witness-key-file': path.optional(),
    },
    { error: 'expected a table: [peers]' },
  )
  .superRefine((section, context) => {
    const [, certKey, keyKey] = WITNESS_FILE_KEYS;
    if ((section[certKey] === undefined) === (section[keyKey] === undefined)) return;
    const [present, absent] =
      section[certKey] === undefined ? [keyKey, certKey] : [certKey, keyKey];
    context.addIssue({ code: 'custom', path: [present], message: `also set ${absent}` });
  });

/**
 * Finds this host in the section, by `hostName` with or without its domain.
 * @throws ControlError with code `bad-config` if the section does not list this host
 */
export function toPeers(section: z.infer<typeof peersSchema>, hostName = hostname()): Peers {
  const hosts = new Map(Object.entries(section.hosts));
  const self = [hostName, hostName.replace(/\..*/, '')].find((one) => hosts.has(one));
  if (self === undefined) {
    const remedy = "Add it, or give this host's name in [peers] with dmiod --host-name";
    throw new ControlError('bad-config', `[peers] does not list this host, ${hostName}. ${remedy}`);
  }
  const witness = toWitness(section);
  const { directory } = section;
  return { self, hosts, keyFile: section['key-file'], directory, ...(witness && { witness }) };
}

export function toWitness(section: z.infer<typeof peersSchema> | undefined): WitnessConfig | null {
  if (section?.witness === undefined) return null;
  return {
    urls: [...new Set(section.witness)],
    caFile: section['witness-ca-file'],
    certFile: section['witness-cert-file'],
    keyFile: section['witness-key-file'],
  };
}

/**
 * Returns the address at which this host accepts its peers. A DNS name stands for all addresses,
 * because its address can change, and because Debian resolves a host's own name to 127.0.1.1.
 */
export function getPeerListenAddress({ self, hosts }: Peers): ListenAddress {
  const { host = '', port = DEFAULT_PORT } = hosts.get(self) ?? {};
  const wildcard = existsSync('/proc/net/if_inet6') ? '::' : '0.0.0.0';
  return { kind: 'tcp', host: isIP(host) === 0 ? wildcard : host, port };
}
