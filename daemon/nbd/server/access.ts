/**
 * Access control for NBD exports: parses the `allow` and `allow-read` rules of the configuration
 * and decides what a client may do with an export (nothing, read, or read and write).
 *
 * The handshake consults the policy for every NBD option that names an export, so a decision
 * reflects whether the client has started TLS by then.
 *
 * Without rules, a client needs a credential that the administrator has handed out: the permission to
 * open a Unix socket, a pre-shared key, or a verified certificate. Reaching a TCP port proves nothing,
 * not even on the loopback address, which is open to every local user and to many containers.
 *
 * An internal client is a connection that the daemon arranged itself, for an attached /dev/nbdN or an
 * incoming transfer. Internal clients never use TLS and may always read and write. So may peers, and
 * their listeners admit nobody else.
 */
import { BlockList, isIP, isIPv6 } from 'node:net';
import * as z from 'zod';
import { INCOMING_NAME } from '../../../core/base/snapshots.ts';
import { ACCESS, TLS_MODE } from '../../../core/nbd/directory.ts';
import type { Access, ClientPolicy, TlsMode } from '../../../core/nbd/directory.ts';
import { isOwnLocalClient, isPeer, type ClientIdentity } from './client.ts';

export const ACCESS_RULE_FORMAT =
  'uid:N, gid:N, address:IP or address:IP/BITS, subject:ATTRIBUTE=VALUE[,...], psk:IDENTITY, anyone';

/**
 * A condition on the identity of a client: the user or group of the process on a Unix socket, the
 * IP address or subnet, attributes of a verified certificate's subject, or the name of a TLS
 * pre-shared key (PSK). `anyone` matches every client.
 */
export type AccessRule =
  | { readonly kind: 'anyone' }
  | { readonly kind: 'uid' | 'gid'; readonly id: number }
  | { readonly kind: 'address'; readonly list: BlockList }
  | { readonly kind: 'subject'; readonly attributes: readonly (readonly [string, string])[] }
  | { readonly kind: 'psk'; readonly identity: string };

/**
 * Parses a rule in the syntax of `ACCESS_RULE_FORMAT`. Returns undefined if the text is not a valid
 * rule.
 */
export function parseAccessRule(text: string): AccessRule | undefined {
  if (text === 'anyone') return { kind: text };
  const colon = text.indexOf(':');
  if (colon < 0) return undefined;
  const kind = text.slice(0, colon);
  const value = text.slice(colon + 1);
  switch (kind) {
    case 'uid':
    case 'gid':
      return /^\d{1,10}$/.test(value) ? { kind, id: Number(value) } : undefined;
    case 'address':
      return parseAddress(value);
    case 'subject':
      return parseSubject(value);
    case 'psk':
      return value === '' ? undefined : { kind, identity: value };
    default:
      return undefined;
  }
}

/**
 * Parses `IP` or `IP/BITS` into a rule for that subnet. Node's `BlockList` serves only as a subnet
 * matcher.
 */
function parseAddress(text: string): AccessRule | undefined {
  const [ip = '', bits, ...extra] = text.split('/');
  const family = isIP(ip) === 6 ? 'ipv6' : 'ipv4';
  if (isIP(ip) === 0 || extra.length > 0) return undefined;
  const maxPrefix = family === 'ipv6' ? 128 : 32;
  const prefix = bits === undefined ? maxPrefix : /^\d{1,3}$/.test(bits) ? Number(bits) : -1;
  if (prefix < 0 || prefix > maxPrefix) return undefined;
  const list = new BlockList();
  list.addSubnet(ip, prefix, family);
  return { kind: 'address', list };
}

function parseSubject(text: string): AccessRule | undefined {
  const parts = splitSubject(text);
  const attributes = parts.flatMap((part) => {
    const attribute = parseAttribute(part);
    return attribute === undefined ? [] : [attribute];
  });
  return attributes.length === parts.length ? { kind: 'subject', attributes } : undefined;
}

/**
 * Splits a subject at its unescaped commas. `\,` stands for a comma within a value, as in "Acme\,
 * Inc", and `\\` stands for a backslash.
 */
function splitSubject(text: string): readonly string[] {
  let part = '';
  const parts: string[] = [];
  for (const [piece] of text.matchAll(/\\[\\,]|[^]/g)) {
    if (piece === ',') {
      parts.push(part);
      part = '';
    } else part += piece.length === 2 ? piece.slice(1) : piece;
  }
  return [...parts, part];
}

/**
 * The subject attributes that a rule may write in any letter case, in OpenSSL's spelling. Other
 * attributes must match exactly, because OpenSSL treats `UID` and `uid` as different attributes,
 * and a rule for one must not admit a certificate that has the other.
 */
const ATTRIBUTES = [
  ...['C', 'ST', 'L', 'street', 'postalCode', 'O', 'OU', 'CN', 'GN', 'SN', 'title'],
  ...['serialNumber', 'emailAddress', 'DC'],
];
const CANONICAL_ATTRIBUTES = new Map(ATTRIBUTES.map((name) => [name.toLowerCase(), name]));

function parseAttribute(part: string): readonly [string, string] | undefined {
  const [, given = '', text = ''] = /^([^=]*)=([^]*)$/.exec(part) ?? [];
  const name = given.trim();
  const value = text.trim();
  if (name === '' || value === '') return undefined;
  return [CANONICAL_ATTRIBUTES.get(name.toLowerCase()) ?? name, value];
}

/**
 * Returns an error message that explains why `text` is not a valid rule, or undefined if the rule
 * is valid.
 */
export function validateAccessRule(text: string): string | undefined {
  if (parseAccessRule(text) !== undefined) return undefined;
  if (!text.startsWith('subject:')) return `expected ${ACCESS_RULE_FORMAT}`;
  const bad =
    splitSubject(text.slice('subject:'.length)).find((part) => !parseAttribute(part)) ?? '';
  return `expected ATTRIBUTE=VALUE, got ${JSON.stringify(bad.trim())} (write a comma within a value as \\,)`;
}

/**
 * Returns true if the client satisfies the rule. A `gid` rule also matches supplementary groups,
 * and a `subject` rule requires all of its attributes.
 */
export function matchesRule(rule: AccessRule, client: ClientIdentity): boolean {
  switch (rule.kind) {
    case 'anyone':
      return true;
    case 'uid':
      return client.credentials?.uid === rule.id;
    case 'gid': {
      const { credentials } = client;
      return credentials?.gid === rule.id || credentials?.groups.includes(rule.id) === true;
    }
    case 'address': {
      const { address } = client;
      return address !== null && rule.list.check(address, isIPv6(address) ? 'ipv6' : 'ipv4');
    }
    case 'subject': {
      const subject = client.tls?.subject;
      if (subject === null || subject === undefined) return false;
      return rule.attributes.every(([name, value]) => subject[name]?.includes(value) === true);
    }
    case 'psk':
      return client.tls?.psk === rule.identity;
  }
}

/**
 * The access rules for one export. `allow` grants read and write access, and `allowRead` grants
 * read access. If either list is present, a client that matches no rule is denied. If both are
 * absent, the server's default `allow` and `allowRead` lists apply. If those are absent too, every
 * authenticated client may read and write. `needsTls` requires TLS for this export.
 */
export interface ExportAccess {
  readonly allow?: readonly AccessRule[] | undefined;
  readonly allowRead?: readonly AccessRule[] | undefined;
  readonly needsTls?: boolean | undefined;
  /** True if the rules do not come from this host's configuration, so that no line there changes them. */
  readonly isImposed?: boolean;
}

/** The server-wide rules. If `allowSnapshots` is present, a client must also match it to open a snapshot. */
interface DefaultAccess extends ExportAccess {
  readonly allowSnapshots?: readonly AccessRule[] | undefined;
  /** True if the processes of root and of the server's own user count as authenticated on TCP. */
  readonly trustsOwnUser?: boolean | undefined;
}

/** The access keys of a `[device.NAME]` section, as they are stored and sent to peers. */
export const accessRulesSchema = z.object({
  tls: z.literal('required').optional(),
  allow: z.array(z.string()).optional(),
  'allow-read': z.array(z.string()).optional(),
});
export type AccessRules = z.infer<typeof accessRulesSchema>;

/** Parses the rules. An invalid rule admits nobody. */
export function toExportAccess(
  input: Omit<AccessRules, 'tls'> & {
    readonly tls?: unknown;
    readonly 'allow-snapshots'?: readonly string[] | undefined;
  },
): DefaultAccess {
  const parse = (texts: readonly string[] | undefined) =>
    texts?.flatMap((text) => parseAccessRule(text) ?? []);
  return {
    allow: parse(input.allow),
    allowRead: parse(input['allow-read']),
    allowSnapshots: parse(input['allow-snapshots']),
    needsTls: input.tls === 'required',
  };
}

/**
 * The TLS mode and all access rules of a server. A policy is immutable: reloading the configuration
 * replaces the whole object.
 */
export class AccessPolicy {
  readonly tls: TlsMode;
  private readonly defaultAccess: DefaultAccess;
  private readonly byExport: Pick<ReadonlyMap<string, ExportAccess>, 'get'>;
  private readonly allowsPlainUnix: boolean;

  /**
   * Creates a policy. `defaultAccess` applies to exports that have no lists of their own in
   * `byExport`. `allowsPlainUnix` exempts Unix sockets from a server-wide TLS requirement, because
   * their traffic does not cross a network.
   */
  constructor(
    tls: TlsMode = TLS_MODE.OFF,
    defaultAccess: DefaultAccess = {},
    byExport: AccessPolicy['byExport'] = new Map(),
    allowsPlainUnix = false,
  ) {
    this.tls = tls;
    this.defaultAccess = defaultAccess;
    this.byExport = byExport;
    this.allowsPlainUnix = allowsPlainUnix;
  }

  rulesFor(client: ClientIdentity): ClientPolicy {
    return {
      tls: this.selectTlsMode(client),
      getAccess: ({ name, parent }) => {
        // A write by any other client would silently become part of the received snapshot.
        if (client.kind !== 'internal' && isIncoming(name)) return ACCESS.NONE;
        const access = this.accessTo(client, parent?.name ?? name);
        const isSnapshot = parent !== undefined;
        return isSnapshot && access >= ACCESS.READ ? this.limitSnapshot(client, access) : access;
      },
      explainDenial: ({ name, parent }) =>
        isIncoming(name) ? undefined : this.explainDenial(client, parent?.name ?? name),
    };
  }

  /**
   * Returns the change to the configuration that would admit a refused client to the device `name` or
   * its snapshots. The client receives this text, so it reveals none of the existing rules.
   */
  private explainDenial(client: ClientIdentity, name: string): string | undefined {
    const section = this.byExport.get(name);
    const rule = formatRuleFor(client);
    if (rule === undefined || client.usesPeerListener === true || section?.isImposed === true)
      return undefined;
    if (section?.needsTls === true && client.tls === null) return undefined;
    const file = "the server's configuration file";
    const addTo = (list: string): string =>
      `To admit the client, add ${rule} to ${list} in ${file}`;
    if (this.accessTo(client, name) >= ACCESS.READ) return addTo('allow-snapshots');
    if (hasRules(section)) return addTo(`allow under [device.${name}]`);
    if (hasRules(this.defaultAccess)) return addTo('allow');
    const line = `allow = ["uid:${process.geteuid?.() ?? 0}", ${rule}]`;
    return `The client has not authenticated. To admit it, put the line ${line} at the top of ${file}, and list all other clients there too`;
  }

  /** Returns the access to a snapshot for a client that has `access` to its device. */
  private limitSnapshot(client: ClientIdentity, access: Access): Access {
    const rules = this.defaultAccess.allowSnapshots;
    if (rules === undefined || client.kind === 'internal' || isPeer(client)) return access;
    return rules.some((rule) => matchesRule(rule, client)) ? access : this.refuse(client, rules);
  }

  /**
   * Returns whether TLS is unavailable (OFF), optional (SELECTIVE), mandatory (FORCED) or already
   * established (SECURED) for this client. The result is always OFF for an internal client. With
   * `allowsPlainUnix`, FORCED becomes SELECTIVE on a Unix socket.
   */
  private selectTlsMode(client: ClientIdentity): TlsMode {
    if (client.tls !== null) return TLS_MODE.SECURED;
    if (client.usesPeerListener === true) return isPeer(client) ? TLS_MODE.OFF : TLS_MODE.FORCED;
    // Internal clients need no TLS, because their sockets are private.
    if (client.kind === 'internal') return TLS_MODE.OFF;
    if (this.tls === TLS_MODE.FORCED && this.allowsPlainUnix && client.kind === 'unix') {
      return TLS_MODE.SELECTIVE;
    }
    return this.tls;
  }

  /**
   * Returns the client's access to the export `name`. `ACCESS.TLS_FIRST` means that the client must
   * start TLS and ask again, either because the export requires TLS or because a certificate or PSK
   * might still match a rule.
   */
  private accessTo(client: ClientIdentity, name: string): Access {
    if (client.usesPeerListener === true) return isPeer(client) ? ACCESS.WRITE : ACCESS.NONE;
    const exportAccess = this.byExport.get(name);
    if (exportAccess?.needsTls === true && client.tls === null && client.kind !== 'internal') {
      return ACCESS.TLS_FIRST;
    }
    if (client.kind === 'internal') return ACCESS.WRITE;
    const rules = [exportAccess, this.defaultAccess].find(hasRules);
    if (rules === undefined) return this.isAuthenticated(client) ? ACCESS.WRITE : ACCESS.NONE;
    const { allow, allowRead } = rules;
    if (allow?.some((rule) => matchesRule(rule, client)) === true) return ACCESS.WRITE;
    if (allowRead?.some((rule) => matchesRule(rule, client)) === true) return ACCESS.READ;
    return this.refuse(client, [...(allow ?? []), ...(allowRead ?? [])]);
  }

  private isAuthenticated(client: ClientIdentity): boolean {
    const { credentials, tls } = client;
    // The kind does not suffice, because a TCP socket that was reset early looks like a Unix socket.
    if ((credentials ?? tls?.psk ?? tls?.subject ?? null) !== null) return true;
    return this.defaultAccess.trustsOwnUser === true && isOwnLocalClient(client);
  }

  /** Returns the answer for a client that matches none of `rules`. */
  private refuse(client: ClientIdentity, rules: readonly AccessRule[]): Access {
    const tlsMayHelp = rules.some(({ kind }) => kind === 'subject' || kind === 'psk');
    const canStartTls = this.tls !== TLS_MODE.OFF && client.tls === null;
    return tlsMayHelp && canStartTls ? ACCESS.TLS_FIRST : ACCESS.NONE;
  }
}

function isIncoming(exportName: string): boolean {
  return exportName.endsWith(`@${INCOMING_NAME}`);
}

function hasRules(access: ExportAccess | undefined): boolean {
  return access?.allow !== undefined || access?.allowRead !== undefined;
}

/** Returns a rule that matches the strongest identity of the client, as a TOML string. */
function formatRuleFor({ tls, credentials, address }: ClientIdentity): string | undefined {
  const psk = tls?.psk ?? null;
  const commonName = tls?.subject?.['CN']?.[0]?.replace(/[\\,]/g, '\\$&');
  if (psk !== null) return JSON.stringify(`psk:${psk}`);
  if (commonName !== undefined) return JSON.stringify(`subject:CN=${commonName}`);
  if (credentials !== null) return `"uid:${credentials.uid}"`;
  return address === null ? undefined : `"address:${address}"`;
}
