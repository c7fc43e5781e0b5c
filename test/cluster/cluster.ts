// A pair with a client on it, and the judge of each round.
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../core/base/prng.ts';
import { Client, type Acknowledged } from './client.ts';
import { until, type Host } from './host.ts';
import { SIZE_BYTES, UNTOUCHED_FROM, type Pair } from './pair.ts';

/** A whole copy reads all of it on one disk, and writes or reads it on the other. */
const DELTA_LIMIT_BYTES = (SIZE_BYTES - UNTOUCHED_FROM) / 4;

/** From a trouble to the first write that was acknowledged again. */
export interface Outage {
  readonly totalMs: number;
  /** Until Pacemaker had fenced, and had called the action of the agent that ended the outage. */
  readonly pacemakerMs: number;
}

export interface Verdict {
  readonly complaints: readonly string[];
  readonly outages: readonly Outage[];
}

export type Trouble = (cluster: Cluster) => Promise<void>;

export class Cluster {
  readonly pair: Pair;
  readonly prng: Prng;
  readonly client: Client;
  private complaints: string[] = [];
  private outages: Outage[] = [];

  constructor(pair: Pair, seed: number) {
    this.pair = pair;
    this.prng = new Prng(seed);
    this.client = new Client(pair.hosts, new Prng(seed + 1));
  }

  /** The host that acknowledged the last write. */
  get serving(): Host {
    const [first, second] = this.pair.hosts;
    return this.client.log.at(-1)?.host === first.name ? first : second;
  }

  async start(): Promise<void> {
    if (this.pair.copiedBytes() <= DELTA_LIMIT_BYTES)
      throw new Error('the first copy did not show');
    await this.pair.startCluster();
    this.client.start();
    await this.served(Date.now());
    await this.settle();
    this.pair.copiedBytes();
  }

  async round(trouble: Trouble): Promise<Verdict> {
    [this.complaints, this.outages] = [[], []];
    try {
      // Any moment between two monitors.
      await sleep(this.prng.below(2000));
      await trouble(this);
      await this.settle();
      await this.judge();
    } catch (error) {
      this.complaints.push(error instanceof Error ? error.message : String(error));
    }
    const complaints = [...this.client.complaints.splice(0), ...this.complaints];
    return { complaints, outages: this.outages };
  }

  complainUnless(isWell: boolean, complaint: string): void {
    if (!isWell) this.complaints.push(complaint);
  }

  /** Does something, and measures how long it takes until a write is acknowledged: by `host`, if one is named. */
  async outage(cause: () => Promise<unknown>, host?: Host): Promise<void> {
    const fromMs = Date.now();
    await cause();
    const atMs = await this.served(Date.now(), host);
    const fencedMs = this.pair.fencings.findLast((fencing) => fencing.atMs <= atMs)?.atMs ?? 0;
    const calledMs = this.pair.actionBeganMs(this.serving, fromMs, atMs);
    const pacemakerMs = Math.max(fromMs, fencedMs, calledMs) - fromMs;
    this.outages.push({ totalMs: atMs - fromMs, pacemakerMs });
    await this.client.checkAll(this.serving);
  }

  /** When the first write was acknowledged that was sent after `afterMs`. */
  async served(afterMs: number, by?: Host): Promise<number> {
    const isLater = ({ sentMs, host }: Acknowledged): boolean =>
      sentMs > afterMs && host === (by?.name ?? host);
    await until(`${by?.name ?? 'a host'} serves`, () => this.client.log.some(isLater));
    return this.client.log.find(isLater)?.atMs ?? NaN;
  }

  /** Lets the client write so many blocks. */
  async write(count: number): Promise<void> {
    const goal = this.client.log.length + count;
    await until(`${count} more writes are acknowledged`, () => this.client.log.length >= goal);
  }

  /** Waits until `crm_mon` on the host shows this. */
  async shown(host: Host, words: RegExp): Promise<void> {
    const isShown = async (): Promise<boolean> => words.test((await host.run('crm_mon -1')).stdout);
    await until(`crm_mon on ${host.name} shows ${String(words)}`, isShown, 1000);
  }

  /** Boots what is off, and waits until either host could take over. */
  private async settle(): Promise<void> {
    const { pair } = this;
    await Promise.all(pair.hosts.filter(({ isOn }) => !isOn).map((host) => pair.boot(host)));
    const isReady = async (): Promise<boolean> => {
      const { stdout } = await this.serving.run('crm_mon -1 --show-node-attributes');
      const isCalm = stdout.includes('Online: [ node-a node-b ]') && !stdout.includes('Failed Res');
      if (!isCalm || stdout.match(/dmiod-data-current\s*: yes/g)?.length !== 2) return false;
      return (await pair.status(this.serving))?.state === 'in-sync';
    };
    await until('both hosts are members, and their legs in sync', isReady, 1000);
    await this.write(10);
  }

  private async judge(): Promise<void> {
    const { pair, client, serving } = this;
    await client.checkAll(serving);
    const idle = pair.other(serving);
    this.complainUnless((await pair.status(idle)) === null, `${idle.name} has the device, too`);
    await client.paused(() => {
      const dataOf = (host: Host): Buffer => host.read('disk.img').subarray(0, SIZE_BYTES);
      this.complainUnless(dataOf(serving).equals(dataOf(idle)), 'the legs differ');
      return Promise.resolve();
    });
    const copied = pair.copiedBytes();
    const reasons = pair.hosts.flatMap(
      (host) =>
        host
          .read('log/dmiod.log')
          .toString()
          .match(/.*needs a full resync.*/g) ?? [],
    );
    this.complainUnless(
      copied <= DELTA_LIMIT_BYTES,
      `no delta: ${copied} bytes were moved in vain ${reasons.join(' ')}`,
    );
  }
}
