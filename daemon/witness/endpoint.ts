/** HTTP requests to one etcd member, with limits on time and size, and errors that name a remedy. */
import { createPrivateKey, X509Certificate } from 'node:crypto';
import { lookup } from 'node:dns/promises';
import type { LookupAddress } from 'node:dns';
import { Agent as HttpAgent, request, type IncomingMessage } from 'node:http';
import { Agent as HttpsAgent } from 'node:https';
import type { LookupFunction } from 'node:net';
import { createSecureContext, type SecureContext } from 'node:tls';
import { gunzipSync } from 'node:zlib';
import * as z from 'zod';

import { ignore, isOperationalError } from '../../core/base/expected-errors.ts';
import { ControlError } from '../../core/control/error.ts';
import { parseJson } from '../../core/control/reply.ts';
import { listAuthorities } from '../host/os/authorities.ts';
import { describeRedirect } from '../host/os/redirect.ts';
import { describeError, getErrorCode } from '../host/os/system-error.ts';
import type { WitnessConfig } from '../nbd/remote/peers.ts';
import { readCredentialFile, readKeyFile, SECURITY_LEVEL } from '../nbd/tls/credentials.ts';

/** Includes the wait for a connection, the name lookup and the TLS handshake. */
const TIMEOUT_MS = 3000;
/** The largest reply is /metrics, which has about 150 KiB in etcd 3.4. */
const MAX_REPLY_BYTES = 8 * 2 ** 20;
const AGENT_OPTIONS = { keepAlive: true, maxSockets: 16, timeout: 15_000 };

const REMEDIES = {
  unreachable: 'Check the address in [peers] witness, and that etcd is running there',
  unhealthy: 'Check the log of etcd, and the free space on its disk',
  restarted: 'No action is needed unless this repeats',
  'bad-file': 'Correct the file, or its name in [peers]',
  'server-certificate':
    "Check [peers] witness-ca-file, the clock, and that etcd's certificate names this address",
  'client-certificate':
    'Set [peers] witness-cert-file and witness-key-file to a valid certificate that etcd trusts',
  'not-etcd':
    'Check that [peers] witness has the scheme and client port of etcd 3.4 or later, with its JSON gateway enabled',
  denied:
    "dmiod cannot log in as an etcd user, so use an etcd without 'auth enable', protected by client certificates",
} as const;

type Failure = keyof typeof REMEDIES;

/** A failed use of one member. The message names its URL, the cause and a remedy. */
export class WitnessError extends ControlError {
  /** True if the configuration may be correct, because a witness that is down fails in the same way. */
  readonly mayBeOutage: boolean;

  constructor(url: string, failure: Failure, cause: string) {
    super('io', `cannot use the witness ${url}: ${cause}. ${REMEDIES[failure]}`);
    this.mayBeOutage = ['unreachable', 'unhealthy', 'restarted'].includes(failure);
  }
}

interface Reply {
  readonly text: string;
  /** The server's clock according to the Date header, which is rounded down to a second. NaN without that header. */
  readonly dateMs: number;
}

/** The connections to one URL, with the certificates as they were at its creation. */
export class Endpoint {
  private readonly url: string;
  /** Keeps connections open. An idle connection does not keep the process running. */
  private readonly agent: HttpAgent;

  /** @throws WitnessError if a certificate file is unusable */
  constructor(url: string, config: WitnessConfig) {
    this.url = url;
    try {
      this.agent = url.startsWith('https:')
        ? new HttpsAgent({ ...AGENT_OPTIONS, secureContext: loadSecureContext(config) })
        : new HttpAgent(AGENT_OPTIONS);
    } catch (error) {
      throw this.error('bad-file', describeError(error));
    }
  }

  error(failure: Failure, cause = 'etcd has restarted'): WitnessError {
    return new WitnessError(this.url, failure, cause);
  }

  /**
   * Sends a GET, or a POST if there is a `body`, exactly once. Returns a successful reply.
   * @throws WitnessError
   */
  async request(path: string, body?: string): Promise<Reply> {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    let reply: IncomingMessage;
    let text: string;
    try {
      reply = await new Promise((resolve, reject) => {
        const method = body === undefined ? 'GET' : 'POST';
        const headers = { 'accept-encoding': 'gzip', 'content-type': 'application/json' };
        const options = { method, headers, signal, agent: this.agent, lookup: lookupCached };
        request(this.url + path, options, resolve)
          .on('error', reject)
          .end(body);
        // A request that waits for a free connection would report the abort only when it gets one.
        signal.addEventListener('abort', reject);
      });
      text = await readBody(reply);
    } catch (error) {
      if (signal.aborted) throw this.error('unreachable', `no reply in ${TIMEOUT_MS / 1000} s`);
      throw this.error(...classifyError(error));
    }
    if (reply.statusCode === 200) return { text, dateMs: Date.parse(reply.headers.date ?? '') };
    const status = reply.statusCode ?? 0;
    const redirect = describeRedirect(this.url, status, reply.headers.location);
    if (redirect !== null) throw this.error('not-etcd', redirect);
    throw this.error(...classifyReply(path, status, text));
  }
}

async function readBody(reply: IncomingMessage): Promise<string> {
  const chunks: Buffer[] = [];
  let lengthBytes = 0;
  for await (const chunk of reply as AsyncIterable<Buffer>) {
    lengthBytes += chunk.length;
    if (lengthBytes > MAX_REPLY_BYTES) throw new Error('the reply is too large');
    chunks.push(chunk);
  }
  const body = Buffer.concat(chunks);
  if (reply.headers['content-encoding'] !== 'gzip') return body.toString();
  return gunzipSync(body, { maxOutputLength: MAX_REPLY_BYTES }).toString();
}

/** Classifies by the codes of Node.js, which include those of OpenSSL and of the HTTP parser. */
function classifyError(error: unknown): [Failure, string] {
  const code = getErrorCode(error) ?? '';
  if (/^ERR_SSL_.*ALERT_.*(CERTIFICATE|UNKNOWN_CA)/.test(code))
    return ['client-certificate', `etcd rejects this host's certificate (${code})`];
  if (/CERT|^UNABLE_TO_|^INVALID_(CA|PURPOSE)$/.test(code))
    return ['server-certificate', `its certificate is not trusted (${code})`];
  if (/^(EPROTO$|ERR_SSL_|HPE_)/.test(code))
    return ['not-etcd', `the server speaks another protocol (${code})`];
  if (code === 'ECONNREFUSED') return ['unreachable', 'connection refused'];
  if (code === 'ECONNRESET' || code === 'EPIPE')
    return ['unreachable', 'connection closed, possibly for a wrong scheme or client certificate'];
  return ['unreachable', describeError(error)];
}

const errorReply = z.object({ message: z.string(), code: z.int().optional() });
/** The gRPC status codes in the gateway's errors. */
const GRPC = { CANCELLED: 1, FAILED_PRECONDITION: 9 } as const;

function classifyReply(path: string, status: number, text: string): [Failure, string] {
  const { message = text.trim(), code } = errorReply.safeParse(parseJson(text)).data ?? {};
  const cause = `${path} returned HTTP ${status} (${message.slice(0, 200)})`;
  // The gateway uses 408 for a timeout, and 429 for the NOSPACE alarm.
  if (status >= 500 || status === 408 || status === 429) return ['unhealthy', cause];
  // etcd 3.6 answers a canceled request with 499, and a member that is still a learner with 400
  // (api/v3rpc/rpctypes/error.go, and `HTTPStatusFromCode` of grpc-gateway 2). Both states pass.
  if (code === GRPC.CANCELLED || code === GRPC.FAILED_PRECONDITION) return ['unhealthy', cause];
  // The requests are always well-formed, so any other 400 from the gateway means that it wants a user name.
  const isDenied = path !== '/metrics' && [400, 401, 403].includes(status);
  return [isDenied ? 'denied' : 'not-etcd', cause];
}

/** The last addresses of each name, and the lookup that is in flight for it. */
const knownAddresses = new Map<string, LookupAddress[]>();
const lookups = new Map<string, Promise<LookupAddress[]>>();

/**
 * Answers with the previous addresses of a name while it looks the name up again, because the DNS server
 * may be a guest of the host that was just lost. Only one lookup per name is in flight, because
 * getaddrinfo(3) cannot be canceled, and occupies a thread of the pool that also performs disk I/O.
 */
const lookupCached: LookupFunction = (name, options, callback) => {
  const fresh =
    lookups.get(name) ?? lookup(name, { all: true }).finally(() => lookups.delete(name));
  if (!lookups.has(name)) {
    lookups.set(name, fresh);
    fresh.then((addresses) => knownAddresses.set(name, addresses), ignore(isOperationalError));
  }
  Promise.resolve(knownAddresses.get(name) ?? fresh).then(
    (addresses) => {
      if (options.all === true) callback(null, addresses);
      else callback(null, addresses[0]?.address ?? '', addresses[0]?.family);
    },
    (error: unknown) => callback(error as NodeJS.ErrnoException, ''),
  );
};

/** Parsing the system's authorities is slow, and is attempted every few seconds during an outage. */
let lastContext: { readonly pems: string; readonly context: SecureContext } | undefined;

function loadSecureContext({ caFile, certFile, keyFile }: WitnessConfig): SecureContext {
  const ca = caFile === undefined ? listAuthorities() : readCertificates(caFile);
  const cert = certFile === undefined ? undefined : readCertificates(certFile);
  const key = keyFile === undefined ? undefined : readKeyFile(keyFile);
  if (cert !== undefined && key !== undefined && !isKeyOf(cert, key))
    throw new Error(`${keyFile}: is not the unencrypted private key of ${certFile}`);
  const pems = JSON.stringify([ca, cert, key]);
  if (lastContext?.pems !== pems) {
    const ciphers = `DEFAULT:@SECLEVEL=${SECURITY_LEVEL}`;
    lastContext = { pems, context: createSecureContext({ ca, cert, key, ciphers }) };
  }
  return lastContext.context;
}

/** OpenSSL silently accepts a file without any certificate, so this checks the first one. */
function readCertificates(file: string): string {
  const text = readCredentialFile(file);
  try {
    new X509Certificate(text);
  } catch (cause) {
    throw new Error(`${file}: does not contain a valid certificate`, { cause });
  }
  return text;
}

function isKeyOf(cert: string, key: string): boolean {
  try {
    return new X509Certificate(cert).checkPrivateKey(createPrivateKey(key));
  } catch (error) {
    if (!isOperationalError(error)) throw error;
    return false;
  }
}
