// Two daemons, an etcd and a verifying writer. Each pair has ports of its own, so that tests can wait
// concurrently for the daemons' real timers. A pair that has passed its test is cleared, and serves the next one.
import assert from 'node:assert/strict';
import { mkdtempSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { COMMAND } from '../../../core/nbd/proto.ts';
import { IS_LONG_RUN } from '../long-run.ts';
import { encodeRequest } from '../nbd/messages.ts';
import { Network } from '../nbd/peer-network.ts';
import { RawClient } from '../nbd/raw-client.ts';
import { TaggedWriter, WriteOracle } from '../nbd/tagged-writer.ts';
import { pollUntil } from '../util/poll.ts';
import { Prng } from '../util/prng.ts';
import { Etcd } from './etcd.ts';
import { HOST_OPTIONS } from './move-fixture.ts';
import { MoveHost } from './move-hosts.ts';
import { getPeerAddress } from './peers.ts';
import { clearHosts } from './shared-hosts.ts';
import { pauseProcess } from './test-process.ts';

/** Small enough that the slow writer overwrites its slots. */
const DATA_BYTES = 2 ** 17;
export const QUEUE_DEPTH = 2;
/** CI shares its processors with other tests, so only the soak applies the documented time limits exactly. */
const TIME_TOLERANCE = IS_LONG_RUN ? 1 : 4;
/** Only catches hangs. Jest's timeout must be longer, so that a failure includes the logs. */
const TIMEOUT_MS = 230_000;
/** Each status makes both hosts check the witness, which is expensive. */
const STATUS_INTERVAL_MS = 500;

const idlePairs: WitnessPair[] = [];
let nextPort = 11_000;
/** Pairs are set up one at a time, because many starting daemons would delay the heartbeats of the others. */
let lastSetup: Promise<unknown> = Promise.resolve();

export type Loss = 'dies' | 'hangs';

const createOracle = (): WriteOracle => new WriteOracle(DATA_BYTES, 1536);

/** Host "a" starts as the server of the volume "data", and "b" as its forwarder. */
export class WitnessPair {
  readonly a: MoveHost;
  readonly b: MoveHost;
  readonly etcd: Etcd;
  readonly network = new Network((nextPort += 10));
  private readonly dir: string;
  private oracle = createOracle();
  private readonly writers: TaggedWriter[] = [];
  private isClosed = false;

  /** Runs `test` with a pair below `root`, and then checks that the pair recovers with all its data. */
  static async run(
    root: string,
    test: (pair: WitnessPair) => Promise<void>,
    memberCount = 1,
  ): Promise<void> {
    const idle = memberCount === 1 ? idlePairs.pop() : undefined;
    const pair = idle ?? new WitnessPair(mkdtempSync(join(root, 'p')), memberCount);
    const work = async (): Promise<boolean> => {
      const setup = lastSetup.then(async () => {
        if (idle === undefined) await pair.open();
        await pair.a.createVolume('data', 16);
      });
      lastSetup = setup.catch(() => undefined);
      await setup;
      await pair.waitForHealth();
      await test(pair);
      await pair.audit();
      return memberCount === 1 && (await pair.clear());
    };
    let timer: NodeJS.Timeout | undefined;
    const timeout = new Promise<never>((_, reject) => {
      timer = setTimeout(() => reject(new Error('the test has timed out')), TIMEOUT_MS);
    });
    let isReusable = false;
    try {
      isReusable = await Promise.race([work(), timeout]);
    } catch (error) {
      const logs = pair.hosts.map(({ name, daemon }) => `${name}:\n${daemon?.stderr.slice(-6000)}`);
      throw new Error([(error as Error).stack, ...logs].join('\n'), { cause: error });
    } finally {
      clearTimeout(timer);
      if (isReusable) idlePairs.push(pair);
      else await pair.close();
    }
  }

  /** Stops the pairs that `run` has kept. Call this after the last test. */
  static async closeIdle(): Promise<void> {
    await Promise.all(idlePairs.splice(0).map((pair) => pair.close()));
  }

  private constructor(dir: string, memberCount: number) {
    const options = { ...HOST_OPTIONS, wrapper: ['setpriv', '--pdeathsig', 'KILL'] };
    this.dir = dir;
    this.a = new MoveHost(join(dir, 'a'), options);
    this.b = new MoveHost(join(dir, 'b'), options);
    this.etcd = new Etcd(join(dir, 'etcd'), { memberCount });
  }

  get hosts(): readonly MoveHost[] {
    return [this.a, this.b];
  }

  /** Waits until the host admits a writer, and starts one that cannot reconnect. */
  async startWriter(host: MoveHost): Promise<TaggedWriter> {
    await this.waitUntil(`host ${host.name} admits a writer`, async () => {
      const address = { kind: 'unix', path: host.socket } as const;
      const client = await RawClient.open(address, 'data').catch(() => undefined);
      client?.socket.destroy();
      return client?.isReadOnly === false;
    });
    const load = { queueDepth: QUEUE_DEPTH, intervalMs: 100 };
    const prng = new Prng(this.writers.length + 1);
    const writer = await TaggedWriter.start(host.socket, 'data', this.oracle, prng, load);
    this.writers.push(writer);
    await waitForNewWrite(writer);
    return writer;
  }

  /** Writes one sector in each MiB that the writers do not use, without a flush. */
  async writeUnusedSectors(host: MoveHost): Promise<void> {
    const client = await RawClient.open({ kind: 'unix', path: host.socket }, 'data');
    for (let offset = 2 ** 20; offset < 16 * 2 ** 20; offset += 2 ** 20) {
      client.send(
        encodeRequest({ type: COMMAND.WRITE, offset, length: 512 }, Buffer.alloc(512, 1)),
      );
      assert.equal((await client.readReply()).error, 0);
    }
    client.socket.destroy();
  }

  /** Sends one READ. The result tells whether the host has returned data so far. */
  startRead(host: MoveHost): () => boolean {
    let hasServed = false;
    const read = async (): Promise<void> => {
      const client = await RawClient.open({ kind: 'unix', path: host.socket }, 'data');
      client.send(encodeRequest({ type: COMMAND.READ, offset: 0, length: 512 }));
      hasServed = (await client.readReply()).error === 0;
      client.socket.destroy();
    };
    read().catch(() => undefined);
    return () => hasServed;
  }

  /** Makes a host fall silent, and returns the function that brings it back. */
  async lose(host: MoveHost, loss: Loss): Promise<() => Promise<void>> {
    if (loss === 'hangs') {
      pauseProcess(host.daemon?.pid ?? assert.fail());
      return () => Promise.resolve(host.daemon?.signal('SIGCONT'));
    }
    const repair = this.network.cut(host.name);
    await host.kill();
    return async () => {
      assert.ok(!this.isClosed, 'the test has ended');
      repair();
      await host.start();
    };
  }

  /** Returns true if the witness has let the host continue without the other one. */
  hasContinued(host: MoveHost): boolean {
    return host.daemon?.stderr.includes('continuing without a host') === true;
  }

  /** Waits until the status of the host has a `witness` condition with this message. */
  async waitForReason(host: MoveHost, reason: RegExp): Promise<void> {
    let found: string[] = [];
    await this.waitUntil(
      () => `host ${host.name} reports ${String(reason)}, instead of: ${found.join(' | ')}`,
      async () => {
        const { conditions } = await host.status();
        found = conditions.map(({ code, message }) => `${code}: ${message}`);
        return conditions.some(({ code, message }) => code === 'witness' && reason.test(message));
      },
      STATUS_INTERVAL_MS,
    );
  }

  /** Waits until one host serves, the other forwards, and neither has a condition. Returns the server's name. */
  async waitForHealth(): Promise<string> {
    let found: string[] = [];
    const summarize = async (host: MoveHost): Promise<string> => {
      const { role, conditions } = await host.status();
      return [role, ...conditions.map(({ message }) => message)].join(' ');
    };
    await this.waitUntil(
      () => `the volume is healthy: ${found.join(' | ')}`,
      async () => {
        found = await Promise.all(this.hosts.map((host) => summarize(host).catch(String)));
        return found.toSorted().join() === 'forward,serve';
      },
      STATUS_INTERVAL_MS,
    );
    return found[0] === 'serve' ? 'a' : 'b';
  }

  waitUntil(
    description: string | (() => string),
    condition: () => boolean | Promise<boolean>,
    intervalMs = 200,
  ): Promise<void> {
    const check = (): boolean | Promise<boolean> => {
      assert.ok(!this.isClosed, 'the test has ended');
      return condition();
    };
    return pollUntil(check, { description, intervalMs, timeoutMs: 150_000 });
  }

  private async open(): Promise<void> {
    assert.ok(!this.isClosed, 'the test has ended');
    const { a, b, network, etcd } = this;
    for (const [host, other] of [
      [a, b],
      [b, a],
    ] as const) {
      const own = `${host.name} = "${getPeerAddress(host.name)}:${network.peerPort}"`;
      const remote = `${other.name} = "${await network.addLink(host.name, other.name)}"`;
      const peers = `hosts = { ${own}, ${remote} }\nkey-file = "${this.dir}/peers.key"\ndirectory = "legs"`;
      const text = `re-add-delay = 1\n[peers]\n${peers}\n${etcd.formatConfig()}`;
      writeFileSync(join(host.dir, 'dmiod.toml'), text);
    }
    await Promise.all([etcd.create(), a.start(), b.start()]);
  }

  private async audit(): Promise<void> {
    await this.waitForHealth();
    for (const writer of this.writers) await writer.stop();
    for (const { dir } of this.hosts) {
      const image = readFileSync(join(dir, 'legs/data.img')).subarray(0, DATA_BYTES);
      assert.deepEqual(this.oracle.findViolations(image).join('\n'), '');
    }
  }

  /** Removes the volume. Returns true if the pair can serve another test. */
  private async clear(): Promise<boolean> {
    this.oracle = createOracle();
    this.writers.length = 0;
    return (await clearHosts(this.hosts)).length === this.hosts.length;
  }

  private async close(): Promise<void> {
    this.isClosed = true;
    await Promise.all([this.a.kill(), this.b.kill(), this.etcd.kill()]);
    this.network.close();
  }
}

/** Waits until a write succeeds that was not yet in flight at the time of the call. */
export async function waitForNewWrite(writer: TaggedWriter): Promise<void> {
  const before = writer.acknowledged;
  await pollUntil(
    () => {
      assert.ok(!writer.isFinished, 'the client has lost its connection');
      assert.deepEqual(writer.errors, new Map());
      return writer.acknowledged > before + QUEUE_DEPTH;
    },
    { intervalMs: 50, timeoutMs: 150_000 },
  );
}

/** Checks the duration of `pause` against a limit. The long run also prints the duration. */
export async function measurePause<T>(
  label: string,
  limitSeconds: number,
  pause: Promise<T>,
): Promise<T> {
  const startMs = performance.now();
  const result = await pause;
  const seconds = (performance.now() - startMs) / 1000;
  const text = `pause of ${seconds.toFixed(1)} s: ${label}`;
  if (IS_LONG_RUN) process.stderr.write(`${text}\n`);
  assert.ok(seconds < limitSeconds * TIME_TOLERANCE, `${text}; the limit is ${limitSeconds} s`);
  return result;
}
