// Runs the rounds of the cluster test (README.md). Two hosts under Pacemaker share a mirror with
// one leg on each host, while a client writes continuously. A round injects a fault (faults.ts),
// waits for recovery, and checks the data. A violation is a message that describes a failed check.
// "The agent" is the OCF resource agent through which Pacemaker moves and monitors the volume.
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../support/util/prng.ts';
import { FailoverClient, type AckedWrite } from './client.ts';
import { waitUntil, type ClusterHost } from './host.ts';
import { SIZE_BYTES, UNTOUCHED_OFFSET, type HostPair } from './pair.ts';

/**
 * The maximum number of bytes that a round may transfer, on both disks together, in the area that
 * the client never writes. A bitmap resync copies only dirty regions and stays below this limit. A
 * full resync exceeds the limit, because it reads the whole area on one disk and reads or writes it
 * on the other.
 */
const MAX_BITMAP_RESYNC_BYTES = (SIZE_BYTES - UNTOUCHED_OFFSET) / 4;

/** The time from a fault to the next acknowledged write. */
export interface Outage {
  readonly totalMs: number;
  /**
   * The part of `totalMs` that was spent waiting for Pacemaker. It ends with the later of two
   * events: the last fencing, or the start of the agent action that restored service. It is 0 if
   * neither happened during the outage.
   */
  readonly pacemakerMs: number;
}

export interface RoundResult {
  readonly violations: readonly string[];
  readonly outages: readonly Outage[];
}

/** Injects one fault. The scenario may leave hosts powered off. */
export type FaultScenario = (cluster: Cluster) => Promise<void>;

export class Cluster {
  readonly pair: HostPair;
  readonly prng: Prng;
  readonly client: FailoverClient;
  private violations: string[] = [];
  private outages: Outage[] = [];

  constructor(pair: HostPair, seed: number) {
    this.pair = pair;
    this.prng = new Prng(seed);
    this.client = new FailoverClient(pair.hosts, new Prng(seed + 1));
  }

  /**
   * The host that acknowledged the last write, or the second host if no write has been acknowledged
   * yet.
   */
  get activeHost(): ClusterHost {
    const [first, second] = this.pair.hosts;
    return this.client.ackedWrites.at(-1)?.host === first.name ? first : second;
  }

  /**
   * Starts Pacemaker and the client, waits until the cluster is healthy, and clears the disks'
   * request logs.
   * @throws Error if the mirror's initial full resync does not appear in those logs, because the
   *   check for unwanted full resyncs would then prove nothing.
   */
  async start(): Promise<void> {
    if (this.pair.takeCopiedBytes() <= MAX_BITMAP_RESYNC_BYTES)
      throw new Error('the initial full resync did not appear in the disk logs');
    await this.pair.startCluster();
    this.client.start();
    await this.waitForService(Date.now());
    await this.waitUntilHealthy();
    this.pair.takeCopiedBytes();
  }

  /**
   * Runs one round: waits for up to 2 s, injects the fault, waits until the cluster is healthy
   * again, and checks the data. Returns the round's outages and violations, including the client's.
   * An exception ends the round and is returned as a violation.
   */
  async runRound(fault: FaultScenario): Promise<RoundResult> {
    [this.violations, this.outages] = [[], []];
    try {
      // Vary the timing of the fault relative to Pacemaker's periodic monitor action.
      await sleep(this.prng.below(2000));
      await fault(this);
      await this.waitUntilHealthy();
      await this.checkInvariants();
    } catch (error) {
      this.violations.push(error instanceof Error ? error.message : String(error));
    }
    const violations = [...this.client.violations.splice(0), ...this.violations];
    return { violations, outages: this.outages };
  }

  /** Records `message` as a violation of the current round if `condition` is false. */
  check(condition: boolean, message: string): void {
    if (!condition) this.violations.push(message);
  }

  /**
   * Runs `cause` and waits until a write that was sent afterward is acknowledged, by `host` if
   * given. Records the time since the start of `cause` as an outage of this round, and then
   * verifies all of the client's data.
   */
  async measureOutage(cause: () => Promise<unknown>, host?: ClusterHost): Promise<void> {
    const fromMs = Date.now();
    await cause();
    const atMs = await this.waitForService(Date.now(), host);
    const fencedMs = this.pair.fencings.findLast((fencing) => fencing.atMs <= atMs)?.atMs ?? 0;
    const calledMs = this.pair.findActionStartMs(this.activeHost, fromMs, atMs);
    const pacemakerMs = Math.max(fromMs, fencedMs, calledMs) - fromMs;
    this.outages.push({ totalMs: atMs - fromMs, pacemakerMs });
    await this.client.verifyAll(this.activeHost);
  }

  /**
   * Waits until a write sent after `afterMs` is acknowledged, by `expectedHost` if given. Returns
   * the time of the acknowledgment.
   */
  async waitForService(afterMs: number, expectedHost?: ClusterHost): Promise<number> {
    const isLater = ({ sentMs, host }: AckedWrite): boolean =>
      sentMs > afterMs && host === (expectedHost?.name ?? host);
    await waitUntil(`${expectedHost?.name ?? 'a host'} serves`, () =>
      this.client.ackedWrites.some(isLater),
    );
    return this.client.ackedWrites.find(isLater)?.ackedMs ?? NaN;
  }

  /** Waits until `count` more writes have been acknowledged. */
  async waitForWrites(count: number): Promise<void> {
    const goal = this.client.ackedWrites.length + count;
    await waitUntil(
      `${count} more writes are acknowledged`,
      () => this.client.ackedWrites.length >= goal,
    );
  }

  /** Waits until the output of `crm_mon` on the host matches `pattern`. */
  async waitForCrmStatus(host: ClusterHost, pattern: RegExp): Promise<void> {
    const isMatch = async (): Promise<boolean> =>
      pattern.test((await host.run('crm_mon -1')).stdout);
    await waitUntil(`crm_mon on ${host.name} shows ${String(pattern)}`, isMatch, 1000);
  }

  /**
   * Boots any host that is off, and waits until either host could take over: both are online,
   * Pacemaker shows no failed action, the mirror is in sync, and the agent on each host has
   * seen that. Then waits for ten more acknowledged writes.
   */
  private async waitUntilHealthy(): Promise<void> {
    const { pair } = this;
    await Promise.all(pair.hosts.filter(({ isOn }) => !isOn).map((host) => pair.boot(host)));
    const isReady = async (): Promise<boolean> => {
      const { stdout } = await this.activeHost.run('crm_mon -1');
      const isStable =
        stdout.includes('Online: [ node-a node-b ]') && !stdout.includes('Failed Res');
      const status = isStable ? await pair.status(this.activeHost) : null;
      return (
        status?.state === 'in-sync' && status.conditions.every(({ code }) => code !== 'witness')
      );
    };
    await waitUntil('both hosts are online and their legs are in sync', isReady, 1000);
    for (const host of pair.hosts) {
      const hasSeen = async (): Promise<boolean> =>
        (await host.run('test -e /run/resource-agents/dmiod-data.seen')).code === 0;
      await waitUntil(`the agent on ${host.name} has seen its leg in sync`, hasSeen, 500);
    }
    await this.waitForWrites(10);
  }

  /**
   * Records a violation unless the client's data is intact, only the active host runs the mirror,
   * the legs are identical, and no full resync took place. Clears the disks' request logs for the
   * next round.
   */
  private async checkInvariants(): Promise<void> {
    const { pair, client, activeHost } = this;
    await client.verifyAll(activeHost);
    const standby = pair.peer(activeHost);
    this.check(
      (await pair.status(standby))?.role === 'forward',
      `${standby.name} does not forward`,
    );
    await client.whilePaused(() => {
      const readData = (host: ClusterHost): Buffer =>
        host.getFile('disk.img').subarray(0, SIZE_BYTES);
      this.check(readData(activeHost).equals(readData(standby)), 'the legs differ');
      return Promise.resolve();
    });
    const copied = pair.takeCopiedBytes();
    const reasons = pair.hosts.flatMap(
      (host) =>
        host
          .getFile('log/dmiod.log')
          .toString()
          .match(/.*needs a full resync.*/g) ?? [],
    );
    this.check(
      copied <= MAX_BITMAP_RESYNC_BYTES,
      `expected a bitmap resync, but ${copied} unchanged bytes were transferred ${reasons.join(' ')}`,
    );
  }
}
