/**
 * A client of etcd's JSON gateway, with the two operations that a witness needs: a linearizable read,
 * and a compare-and-swap. endpoint.ts provides the HTTP requests.
 *
 * Nothing in etcd's key-value API tells a data directory from an older copy of itself. Replacing the
 * data requires a restart, however, so the client identifies each *run* of an etcd process from its
 * /metrics page (etcd-run.ts).
 */
import * as z from 'zod';

import { getErrorMessage } from '../../core/control/error.ts';
import { parseJson } from '../../core/control/reply.ts';
import type { StoredKey, WitnessMember } from '../../core/failover/witness.ts';
import type { WitnessConfig } from '../nbd/remote/peers.ts';
import { Endpoint } from './endpoint.ts';
import { RunTracker } from './etcd-run.ts';

const CLIENT_MAX_AGE_MS = 10_000;
const PROBE_KEY = 'dmiod/volumes/probe';

/**
 * Asks all endpoints at once, and never rejects. `members` are in the order of the configuration.
 * `problems` has a message for each endpoint that is unusable.
 */
export async function connectWitness(
  config: WitnessConfig,
): Promise<{ members: WitnessMember[]; problems: string[] }> {
  const results = await Promise.allSettled(config.urls.map((url) => connectMember(config, url)));
  return {
    members: results.flatMap((one) => (one.status === 'fulfilled' ? [one.value] : [])),
    problems: results.flatMap((one) =>
      one.status === 'rejected' ? [getErrorMessage(one.reason)] : [],
    ),
  };
}

/** A reload creates a new configuration object, and thereby new connections with the current files. */
const clients = new WeakMap<WitnessConfig, Map<string, EtcdClient>>();
/** The tracker of each URL, which outlasts failures and reloads. */
const trackers = new Map<string, RunTracker>();

type RunNames = ReturnType<RunTracker['identify']>;

/**
 * Returns the current run of the etcd member at `url`, which has recently accepted a new connection and a write.
 * Reads on an open connection would hide an expired certificate, a full quota and a hung disk until a failover.
 * @throws WitnessError
 */
export async function connectMember(
  config: WitnessConfig,
  url: string,
  maxAgeMs = CLIENT_MAX_AGE_MS,
): Promise<WitnessMember> {
  const byUrl = clients.get(config) ?? new Map<string, EtcdClient>();
  clients.set(config, byUrl);
  const known = byUrl.get(url);
  const isRecent = known !== undefined && performance.now() - known.createdMs < maxAgeMs;
  // After a failure, the next attempt reads the certificates again, and does not inherit dead connections.
  byUrl.delete(url);
  const tracker = trackers.get(url) ?? new RunTracker();
  trackers.set(url, tracker);
  const client = isRecent ? known : new EtcdClient(new Endpoint(url, config), tracker);
  const member = client.toMember(await client.fetchRun());
  // The comparison never holds, but etcd first checks the permission and the quota, and writes its log.
  if (!isRecent) await member.swap(PROBE_KEY, Number.MAX_SAFE_INTEGER, 'probe');
  byUrl.set(url, client);
  return member;
}

/** The gateway writes 64-bit integers as strings, and omits every field that has its default value. */
const revision = z.string().regex(/^\d+$/).transform(Number).pipe(z.int().positive());
const rangeReply = z.object({
  header: z.object({ revision }),
  kvs: z
    .tuple([
      z.object({
        mod_revision: revision,
        create_revision: revision,
        version: revision,
        value: z.base64().default(''),
      }),
    ])
    .optional(),
});
const txnReply = z.object({
  header: z.object({ revision }),
  succeeded: z.boolean().default(false),
});

class EtcdClient {
  readonly createdMs = performance.now();
  private readonly endpoint: Endpoint;
  private readonly tracker: RunTracker;
  /** Settles when the last request for the run has ended. */
  private lastRun: Promise<unknown> = Promise.resolve();
  /** The request for the run that has not started yet. */
  private nextRun: Promise<RunNames> | null = null;

  constructor(endpoint: Endpoint, tracker: RunTracker) {
    this.endpoint = endpoint;
    this.tracker = tracker;
  }

  toMember([run, ...formerRuns]: RunNames): WitnessMember {
    return {
      run,
      formerRuns,
      read: (key) => this.read(key),
      swap: (key, version, value) => this.swap(key, version, value),
      verifyRun: async () => {
        if (!(await this.fetchRun()).includes(run)) throw this.endpoint.error('restarted');
      },
    };
  }

  /**
   * The metrics page is large, so callers share a request. They never share one that has already
   * started, because its answer could predate a restart that the caller must notice.
   */
  fetchRun(): Promise<RunNames> {
    this.nextRun ??= this.lastRun.then(() => {
      this.nextRun = null;
      return this.requestRun();
    });
    this.lastRun = Promise.allSettled([this.nextRun]);
    return this.nextRun;
  }

  private async requestRun(): Promise<RunNames> {
    const { text: page, dateMs } = await this.endpoint.request('/metrics');
    const id = /^etcd_server_id\{server_id="([0-9a-f]{1,16})"\} 1$/m.exec(page)?.[1];
    const startSeconds = Number(/^process_start_time_seconds (\S+)$/m.exec(page)?.[1]);
    if (id !== undefined && Number.isFinite(startSeconds))
      return this.tracker.identify({ id, startSeconds, dateMs, receivedMs: performance.now() });
    const cause = '/metrics lacks etcd_server_id or process_start_time_seconds';
    throw this.endpoint.error('not-etcd', cause);
  }

  private async read(key: string): Promise<StoredKey> {
    const { kvs } = await this.call('/v3/kv/range', { key: toBase64(key) }, rangeReply);
    if (kvs === undefined) return { value: null, version: 0, createRevision: 0, writeCount: 0 };
    const [stored] = kvs;
    return {
      value: Buffer.from(stored.value, 'base64').toString(),
      version: stored.mod_revision,
      createRevision: stored.create_revision,
      writeCount: stored.version,
    };
  }

  private async swap(name: string, version: number, value: string | null): Promise<number | null> {
    const key = toBase64(name);
    const compare = [{ key, target: 'MOD', result: 'EQUAL', mod_revision: String(version) }];
    const success = [
      value === null
        ? { request_delete_range: { key } }
        : { request_put: { key, value: toBase64(value) } },
    ];
    const { succeeded, header } = await this.call('/v3/kv/txn', { compare, success }, txnReply);
    if (!succeeded) return null;
    return value === null ? 0 : header.revision;
  }

  private async call<T>(path: string, body: object, schema: z.ZodType<T>): Promise<T> {
    const { text } = await this.endpoint.request(path, JSON.stringify(body));
    const reply = schema.safeParse(parseJson(text));
    if (reply.success) return reply.data;
    throw this.endpoint.error('not-etcd', `the reply to ${path} is invalid`);
  }
}

function toBase64(text: string): string {
  return Buffer.from(text).toString('base64');
}
