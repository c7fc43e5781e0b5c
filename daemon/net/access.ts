/** Who may do what with which export: rules of the config file, asked at every option. */
import { BlockList, isIP, isIPv6 } from 'node:net';
import { ACCESS, TLS_MODE } from '../../core/nbd/directory.ts';
import type { Access, ClientPolicy, TlsMode } from '../../core/nbd/directory.ts';
import type { ClientIdentity } from './client.ts';

export const ACCESS_RULE_FORMAT =
  'uid:N, gid:N, address:IP or address:IP/BITS, subject:ATTRIBUTE=VALUE[,...], psk:IDENTITY';

/** One way to be somebody. */
export type AccessRule =
  | { readonly kind: 'uid' | 'gid'; readonly id: number }
  | { readonly kind: 'address'; readonly list: BlockList }
  | { readonly kind: 'subject'; readonly attributes: readonly (readonly [string, string])[] }
  | { readonly kind: 'psk'; readonly identity: string };

/** Undefined: the text is no rule. */
export function parseAccessRule(text: string): AccessRule | undefined {
  const colon = text.indexOf(':');
  const [kind, value] = [text.slice(0, colon), text.slice(colon + 1)];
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

/** What is between commas. `\,` is a comma within a value, as in "Acme, Inc", and `\\` a backslash. */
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
 * Attributes that a rule may name in any case, as OpenSSL spells them. Not all: to OpenSSL `UID` and `uid` are two, and
 * who has the other must not be let in.
 */
const ATTRIBUTES = [
  ...['C', 'ST', 'L', 'street', 'postalCode', 'O', 'OU', 'CN', 'GN', 'SN', 'title'],
  ...['serialNumber', 'emailAddress', 'DC'],
];
const CANONICAL_ATTRIBUTES = new Map(ATTRIBUTES.map((name) => [name.toLowerCase(), name]));

function parseAttribute(part: string): readonly [string, string] | undefined {
  const [, given = '', text = ''] = /^([^=]*)=([^]*)$/.exec(part) ?? [];
  const [name, value] = [given.trim(), text.trim()];
  if (name === '' || value === '') return undefined;
  return [CANONICAL_ATTRIBUTES.get(name.toLowerCase()) ?? name, value];
}

/** What is wrong with the text of a rule, as one clause; undefined: nothing. */
export function validateAccessRule(text: string): string | undefined {
  if (parseAccessRule(text) !== undefined) return undefined;
  if (!text.startsWith('subject:')) return `expected ${ACCESS_RULE_FORMAT}`;
  const bad =
    splitSubject(text.slice('subject:'.length)).find((part) => !parseAttribute(part)) ?? '';
  return `expected ATTRIBUTE=VALUE, got ${JSON.stringify(bad.trim())} (write a comma within a value as \\,)`;
}

export function matchesRule(rule: AccessRule, client: ClientIdentity): boolean {
  switch (rule.kind) {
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

/** Rules for one export. Neither list: everybody may everything; else who is in none may nothing. */
export interface ExportAccess {
  readonly allow?: readonly AccessRule[] | undefined;
  readonly allowRead?: readonly AccessRule[] | undefined;
  readonly needsTls?: boolean | undefined;
}

/** Everything a server knows about who may what. Replaced as a whole when the config changes. */
export class AccessPolicy {
  readonly tls: TlsMode;
  private readonly defaultAccess: ExportAccess;
  private readonly byExport: ReadonlyMap<string, ExportAccess>;
  private readonly allowsPlainUnix: boolean;

  /** `plainUnix`: unix sockets need no TLS even where it is required: nobody can listen there. */
  constructor(
    tls: TlsMode = TLS_MODE.OFF,
    defaultAccess: ExportAccess = {},
    byExport: ReadonlyMap<string, ExportAccess> = new Map(),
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
      getAccess: ({ name }) => this.accessTo(client, name),
    };
  }

  private selectTlsMode(client: ClientIdentity): TlsMode {
    if (client.tls !== null) return TLS_MODE.SECURED;
    // A pair of pipes has no socket that could be given to another thread.
    if (client.kind === 'stdio') return TLS_MODE.OFF;
    if (this.tls === TLS_MODE.FORCED && this.allowsPlainUnix && client.kind === 'unix') {
      return TLS_MODE.SELECTIVE;
    }
    return this.tls;
  }

  private accessTo(client: ClientIdentity, name: string): Access {
    const exportAccess = this.byExport.get(name);
    if (exportAccess?.needsTls === true && client.tls === null && client.kind !== 'stdio') {
      return ACCESS.TLS_FIRST;
    }
    const hasOwnRules = exportAccess?.allow !== undefined || exportAccess?.allowRead !== undefined;
    const { allow, allowRead } = hasOwnRules ? exportAccess : this.defaultAccess;
    if (allow === undefined && allowRead === undefined) return ACCESS.WRITE;
    // The daemon's own /dev/nbdN: `serve --stdio` takes no rules.
    if (client.kind === 'stdio') return ACCESS.WRITE;
    if (allow?.some((rule) => matchesRule(rule, client)) === true) return ACCESS.WRITE;
    if (allowRead?.some((rule) => matchesRule(rule, client)) === true) return ACCESS.READ;
    const rules = [...(allow ?? []), ...(allowRead ?? [])];
    const tlsMayHelp = rules.some(({ kind }) => kind === 'subject' || kind === 'psk');
    const canStartTls = this.tls !== TLS_MODE.OFF && client.tls === null;
    return tlsMayHelp && canStartTls ? ACCESS.TLS_FIRST : ACCESS.NONE;
  }
}
