/**
 * A client of etcd's JSON gateway, with the two operations that a witness needs: a linearizable read,
 * and a compare-and-swap. endpoint.ts provides the HTTP requests.
 *
 * Nothing in etcd's key-value API tells a data directory from an older copy of itself. Replacing the
 * data requires a restart, however, so the client identifies each *run* of an etcd process by two values
 * from its /metrics page.
 */
import * as z from 'zod';

import { getErrorMessage } from '../../core/control/error.ts';
import { parseJson } from '../../core/control/reply.ts';
import type { StoredKey, WitnessMember } from '../../core/failover/witness.ts';
import type { WitnessConfig } from '../nbd/remote/peers.ts';
import { Endpoint } from './endpoint.ts';

/**
 * Asks all endpoints at once, and never rejects. `members` are in the order of the configuration.
 * `problems` has a message for each endpoint that is unusable. A member may still lack a quorum, in which
 * case its requests fail.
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

/**
 * Returns the current run of the etcd member at `url`.
 * @throws WitnessError
 */
export async function connectMember(config: WitnessConfig, url: string): Promise<WitnessMember> {
  const byUrl = clients.get(config) ?? new Map<string, EtcdClient>();
  const client = byUrl.get(url) ?? new EtcdClient(new Endpoint(url, config));
  clients.set(config, byUrl.set(url, client));
  try {
    return client.toMember(await client.fetchRun());
  } catch (error) {
    // The next attempt reads the certificates again, and does not inherit dead connections.
    if (byUrl.get(url) === client) byUrl.delete(url);
    throw error;
  }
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
  private readonly endpoint: Endpoint;
  /** Settles when the last request for the run has ended. */
  private lastRun: Promise<unknown> = Promise.resolve();
  /** The request for the run that has not started yet. */
  private nextRun: Promise<string> | null = null;

  constructor(endpoint: Endpoint) {
    this.endpoint = endpoint;
  }

  toMember(run: string): WitnessMember {
    return {
      run,
      read: (key) => this.read(key),
      swap: (key, version, value) => this.swap(key, version, value),
      verifyRun: async () => {
        if ((await this.fetchRun()) !== run) throw this.endpoint.error('restarted');
      },
    };
  }

  /**
   * The metrics page is large, so callers share a request. They never share one that has already
   * started, because its answer could predate a restart that the caller must notice.
   */
  fetchRun(): Promise<string> {
    this.nextRun ??= this.lastRun.then(() => {
      this.nextRun = null;
      return this.requestRun();
    });
    this.lastRun = this.nextRun.catch(() => undefined);
    return this.nextRun;
  }

  private async requestRun(): Promise<string> {
    const page = await this.endpoint.request('/metrics');
    const id = /^etcd_server_id\{server_id="([0-9a-f]{1,16})"\} 1$/m.exec(page)?.[1];
    const start = Number(/^process_start_time_seconds (\S+)$/m.exec(page)?.[1]);
    if (id !== undefined && Number.isFinite(start)) return `${id}@${start}`;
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
    const text = await this.endpoint.request(path, JSON.stringify(body));
    const reply = schema.safeParse(parseJson(text));
    if (reply.success) return reply.data;
    throw this.endpoint.error('not-etcd', `the reply to ${path} is invalid`);
  }
}

function toBase64(text: string): string {
  return Buffer.from(text).toString('base64');
}
