// Injects and ends the faults of each round, and remembers which of them justify a failover.
import { setTimeout as sleep } from 'node:timers/promises';

import { LEASE_SECONDS } from '../../../kubernetes/rules/volume.ts';
import type { TestCluster, TestNode } from '../../support/kubernetes/fixture.ts';
import type { Prng } from '../../support/util/prng.ts';
import { trace } from './trace.ts';

export const CONTROLLER_FLAG = '--replace-leg-after=20';
const FAULT_SECONDS = [1, 3, 8, 15, 25, LEASE_SECONDS + 15];
/** A Lease can be up to 10 seconds old when its agent stops. */
const MIN_EXPIRY_MS = 1000 * (LEASE_SECONDS - 10);
/** The controller notices a renewal at its next poll. */
const POLL_LAG_MS = 5000;

const FAULTS = [
  'killed agent',
  'killed daemon',
  'killed pod',
  'power failure',
  'full disk',
  'failed disk',
  'missing disk',
  'blocked port',
  'flapping node',
  'renamed node',
] as const;
type Fault = (typeof FAULTS)[number];

/** A period in which a node showed one of the two signs that a failover needs. */
interface Sign {
  readonly node: string;
  readonly kind: 'expired Lease' | 'not Ready';
  readonly fromMs: number;
  untilMs: number;
}

export interface Round {
  readonly seconds: number;
  /** The part of the control plane that is down as well, or an empty string. */
  readonly outage: string;
  /** The nodes that have no fault, or only a flapping Ready condition. */
  readonly goodNodes: readonly TestNode[];
}

export class FaultInjector {
  private readonly cluster: TestCluster;
  private readonly random: Prng;
  private readonly signs: Sign[] = [];
  /** Each fault occurs once before any is repeated, so that short runs cover them all. */
  private unused: Fault[] = [];
  private active: { fault: Fault; node: TestNode }[] = [];
  private flapping: Promise<void>[] = [];
  private outage = '';
  private renamings = 0;

  constructor(cluster: TestCluster, random: Prng) {
    this.cluster = cluster;
    this.random = random;
  }

  /** Injects one or two faults, which last until `end`. */
  async begin(): Promise<Round> {
    const { cluster, random } = this;
    const seconds = random.pick(FAULT_SECONDS);
    const outage = (this.outage = random.pick(['API', 'controller', '', '', '', '']));
    for (let count = random.pick([1, 2]); count > 0; count--) {
      await sleep(random.below(4000));
      const fault = this.drawFault();
      // A machine that is out of the cluster can have no other fault.
      const isFree = (node: TestNode) =>
        this.active.every((a) => a.node !== node || ![fault, a.fault].includes('renamed node'));
      const node = random.pick(cluster.nodes.filter(isFree));
      trace(`${fault} on ${node.name} for ${seconds} s${outage && `, without the ${outage}`}`);
      this.active.push({ fault, node });
      await this.inject(fault, node);
    }
    if (outage === 'API') cluster.api.pause();
    if (outage === 'controller') await cluster.killController();
    const isGood = (node: TestNode) =>
      this.active.every((a) => a.node !== node || a.fault === 'flapping node');
    return { seconds, outage, goodNodes: cluster.nodes.filter(isGood) };
  }

  /** Does what an administrator would do, without touching any object of the driver. */
  async end(): Promise<void> {
    const { cluster } = this;
    const active = this.active.splice(0);
    cluster.api.resume();
    if (this.outage === 'controller') await cluster.restartController(CONTROLLER_FLAG);
    await Promise.all(this.flapping.splice(0));
    for (const { node } of active) {
      await node.repairDisk();
      await node.setDiskFull(false);
      node.setPortRule('accept');
    }
    for (const { fault, node } of active)
      if (fault === 'renamed node') await node.join(`${node.name[0]}${++this.renamings}`);
    await cluster.recover();
    for (const sign of this.signs)
      if (cluster.nodes.some(({ name }) => name === sign.node))
        sign.untilMs = Math.min(sign.untilMs, Date.now() + POLL_LAG_MS);
    trace('the faults have ended');
  }

  /** Returns true if the node with this name has shown both signs of death since `sinceMs`. */
  hasSeemedDead(name: string, sinceMs: number): boolean {
    const shown = this.signs.filter(
      ({ node, fromMs, untilMs }) => node === name && fromMs <= Date.now() && untilMs >= sinceMs,
    );
    return new Set(shown.map(({ kind }) => kind)).size === 2;
  }

  private drawFault(): Fault {
    if (this.unused.length === 0) this.unused = [...FAULTS];
    const fault = this.random.pick(this.unused);
    this.unused = this.unused.filter((other) => other !== fault);
    return fault;
  }

  private async inject(fault: Fault, node: TestNode): Promise<void> {
    const show = (kind: Sign['kind'], afterMs = 0) =>
      this.signs.push({ node: node.name, kind, fromMs: Date.now() + afterMs, untilMs: Infinity });
    if (fault.startsWith('killed')) show('expired Lease', MIN_EXPIRY_MS);
    if (fault === 'power failure' || fault === 'renamed node') show('expired Lease');
    if (['power failure', 'renamed node', 'flapping node'].includes(fault)) show('not Ready');
    const actions = {
      'killed agent': () => node.killAgent(),
      'killed daemon': () => node.killDaemon(),
      'killed pod': () => node.kill(),
      'power failure': () => node.powerOff(),
      'full disk': () => node.setDiskFull(true),
      'failed disk': () => node.failDisk(),
      'missing disk': () => node.bootWithoutDisk(),
      'blocked port': () => node.setPortRule(this.random.pick(['drop', 'reject'] as const)),
      'flapping node': () => this.flapping.push(this.flap(node, this.random.between(1000, 8000))),
      'renamed node': () => node.leave(),
    };
    await actions[fault]();
  }

  private async flap(node: TestNode, durationMs: number): Promise<void> {
    for (let count = 0; this.active.length > 0; count++) {
      // A request can time out while the API server is paused.
      await node.flap(count % 2 === 0 ? 'False' : 'Unknown', durationMs).catch(() => undefined);
      await sleep(1000);
    }
  }
}
