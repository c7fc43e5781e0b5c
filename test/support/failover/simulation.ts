/**
 * Runs the real steps of core/failover/protocol.ts against a simulated dmiod. A subclass adds the store.
 *
 * The simulation has no clock. Each call of a port becomes a request that can be delayed forever,
 * which covers stalls and outages of the store. The caller can abandon a request that still takes effect
 * later, which covers lost replies and crashes of the agent. A mirror can lose any leg at any time,
 * which covers partitions and dead nodes, and any node can start a takeover at any time, which covers
 * a wrong suspicion.
 *
 * The simulation assumes that acknowledged writes are durable, and that dmiod's resync and
 * superblock ordering are correct. It does not cover creation, new legs or progress. Sets of legs
 * are bit masks, and a stamp orders superblock updates by epoch and then by sequence.
 */
import { setImmediate as settle } from 'node:timers/promises';

import { AssertionError } from '../../../core/base/assert.ts';
import type { Mirror, Ports, Entry } from '../../../core/failover/protocol.ts';
import { Prng } from '../util/prng.ts';

const STEPS = 300;
export const NODES = ['a', 'b', 'c'];
const STAMPS_PER_EPOCH = 1_000_000;

export interface Outcome {
  readonly violation: string | undefined;
  readonly trace: readonly string[];
  /** True if a later primary has acknowledged a write while a leg was stale. */
  readonly hasFailedOver: boolean;
}

interface SimLeg {
  readonly uri: string;
  readonly bit: number;
  /** The epoch with which the leg has been claimed. */
  owner: number;
  superblock: { inSync: number; active: number; stamp: number };
}

interface SimMirror {
  inSync: number;
  /** The in-sync legs whose promotion has not been reported yet. */
  promoting: number;
  resyncing: number;
  /** The legs that the mirror waits for whenever they are absent. */
  guarded: number;
  stamp: number;
  /** The stamp of the last superblock that the mirror has read or written. */
  base: number;
}

/** A device record of dmiod. `mirror` is undefined while the daemon is down or starting. */
export interface SimDevice {
  readonly epoch: number;
  readonly waits: boolean;
  mirror: SimMirror | undefined;
}

interface Request {
  readonly label: string;
  readonly execute: () => void;
  abandon: (() => void) | undefined;
}

export type AddStep = (kind: Kind, label: string, apply: () => void) => void;

/** Faults are rarer than progress, because a run would otherwise seldom get past the first assembly. */
export const WEIGHTS = {
  progress: 4,
  agent: 2,
  return: 1,
  loss: 0.3,
  abandon: 0.4,
  late: 0.15,
  retire: 0.4,
  crash: 0.03,
  takeover: 0.03,
  restore: 0.03,
  empty: 0.002,
};
export type Kind = keyof typeof WEIGHTS;

/** One run, which its seed determines. Odd seeds have a third leg. */
export abstract class FailoverSimulation {
  protected readonly random: Prng;
  protected readonly legs: readonly SimLeg[];
  protected readonly devices = new Map<string, SimDevice>();
  protected readonly requests = new Set<Request>();
  protected readonly busyLanes = new Set<string>();
  /** The legs that hold every acknowledged write. */
  protected complete: number;
  /** An injected bug. */
  protected legsAcceptOldEpochs = false;
  private readonly weights: typeof WEIGHTS;
  private readonly all: number;
  private readonly trace: string[] = [];
  private sequence = 0;
  private newestWriter = 0;
  private violation: string | undefined;
  private hasFailedOver = false;

  /** @param uris the names of three legs, which are on the `NODES` in that order */
  constructor(seed: number, uris: readonly string[], weights = WEIGHTS) {
    this.random = new Prng(seed);
    const used = uris.slice(0, 2 + (seed % 2));
    this.all = this.complete = 2 ** used.length - 1;
    const superblock = { inSync: this.all, active: this.all, stamp: 0 };
    this.legs = used.map((uri, index) => ({ uri, bit: 1 << index, owner: 0, superblock }));
    // Each run has its own mixture of faults.
    this.weights = { ...weights };
    for (const kind of Object.keys(WEIGHTS) as Kind[])
      this.weights[kind] *= this.random.pick([0.3, 1, 3]);
  }

  /** Returns true if the store vouches for the leg, whichever host asks. */
  protected abstract isListed(uri: string): boolean;
  protected abstract listStoreSteps(add: AddStep): void;
  protected abstract listAgentSteps(node: string, add: AddStep): void;

  async run(): Promise<Outcome> {
    while (this.trace.length < STEPS && this.violation === undefined) {
      const steps: { weight: number; label: string; apply: () => void }[] = [];
      this.listSteps((kind, label, apply) => {
        steps.push({ weight: this.weights[kind], label, apply });
      });
      let pick = (this.random.u32() / 2 ** 32) * steps.reduce((sum, s) => sum + s.weight, 0);
      const step = steps.find(({ weight }) => (pick -= weight) < 0);
      this.trace.push(step?.label ?? '');
      step?.apply();
      await settle();
      this.checkLegs();
    }
    const { violation, trace, hasFailedOver } = this;
    return { violation, trace, hasFailedOver };
  }

  private checkLegs(): void {
    for (const { uri, bit, superblock } of this.legs) {
      if (this.isListed(uri) && superblock.inSync & bit & ~this.complete)
        this.violation ??= 'a listed leg lacks an acknowledged write, but claims to be in sync';
    }
    if ((this.selectSuperblock(this.all)?.inSync ?? this.all) & ~this.complete)
      this.violation ??= 'an assembly from all legs would lose an acknowledged write';
  }

  private listSteps(add: AddStep): void {
    for (const request of this.requests) {
      const { label, execute, abandon } = request;
      add(abandon ? 'progress' : 'late', `${label} takes effect`, () => {
        this.requests.delete(request);
        execute();
      });
      if (abandon === undefined) continue;
      add('abandon', `${label} times out`, () => {
        request.abandon = undefined;
        abandon();
      });
    }
    this.listStoreSteps(add);
    for (const node of NODES) {
      const addForNode: AddStep = (kind, label, apply) => add(kind, `${node}: ${label}`, apply);
      this.listAgentSteps(node, addForNode);
      const device = this.devices.get(node);
      if (device !== undefined) this.listDaemonSteps(device, addForNode);
    }
  }

  private listDaemonSteps(device: SimDevice, add: AddStep): void {
    const { epoch, mirror } = device;
    if (mirror === undefined) {
      for (let present = 1; present <= this.all; present++) {
        if (this.select(present).every((leg) => this.mayClaim(leg, epoch)))
          add('return', `assembles from legs ${present}`, () => this.assemble(device, present));
      }
      return;
    }
    add('crash', 'the daemon crashes', () => (device.mirror = undefined));
    const active = mirror.inSync | mirror.resyncing;
    const isCommitted =
      getAwaited(device) === 0 &&
      this.select(active).every((l) => l.owner === epoch && l.superblock.stamp === mirror.stamp);
    for (const leg of this.legs) {
      const addForLeg: AddStep = (kind, label, apply) => add(kind, `${label} ${leg.bit}`, apply);
      this.listLegSteps(device, mirror, leg, addForLeg);
      if (!isCommitted || !(mirror.resyncing & leg.bit)) continue;
      addForLeg('progress', 'has resynced leg', () => {
        if (!(mirror.inSync & ~this.complete)) this.complete |= leg.bit;
        this.deactivate(device, leg);
        for (const set of ['inSync', 'promoting', 'guarded'] as const) mirror[set] |= leg.bit;
      });
    }
    if (!isCommitted) return;
    if (mirror.promoting) add('progress', 'reports the promotion', () => (mirror.promoting = 0));
    add('return', `acknowledges a write with epoch ${epoch}`, () => {
      if (mirror.inSync & ~this.complete)
        this.violation = 'a mirror serves from a leg that lacks an acknowledged write';
      if (epoch < this.newestWriter)
        this.violation = 'an old primary acknowledges a write after its successor has';
      this.hasFailedOver ||=
        0 < this.newestWriter && this.newestWriter < epoch && active < this.all;
      this.complete &= active;
      this.newestWriter = epoch;
    });
  }

  private listLegSteps(device: SimDevice, mirror: SimMirror, leg: SimLeg, add: AddStep): void {
    const { bit, superblock } = leg;
    const active = mirror.inSync | mirror.resyncing;
    if (active & bit && canDoWithout(mirror, leg))
      add('loss', 'loses leg', () => this.deactivate(device, leg));
    // As `isAheadOfMirror` in daemon/legs/inspect/superblocks.ts. This includes a leg that was
    // being resynced from a third leg, without which three legs would be unsafe.
    const isAhead = superblock.stamp > mirror.base && (superblock.inSync & mirror.inSync) === 0;
    if (!(active & bit) && this.mayClaim(leg, device.epoch) && !isAhead) {
      add('loss', 're-adds leg', () => {
        leg.owner = device.epoch;
        mirror.resyncing |= bit;
        mirror.stamp = this.createStamp(device);
      });
    }
    // dmiod updates the superblocks of returning legs first.
    const writable = getAwaited(device) === 0 ? mirror.guarded & mirror.resyncing || active : 0;
    if (!(writable & bit) || leg.owner !== device.epoch || superblock.stamp === mirror.stamp)
      return;
    add('progress', 'writes the superblock of leg', () => {
      leg.superblock = { inSync: mirror.inSync, active, stamp: mirror.stamp };
      mirror.base = mirror.stamp;
      if (!(mirror.resyncing & bit)) return;
      // A leg whose own superblock says "resyncing" cannot start a mirror, so dmiod stops waiting for it.
      mirror.guarded &= ~bit;
      this.complete &= ~bit;
    });
  }

  private assemble(device: SimDevice, present: number): void {
    for (const leg of this.select(present)) leg.owner = device.epoch;
    const found = this.selectSuperblock(present);
    if (found !== undefined)
      device.mirror = { ...found, promoting: 0, resyncing: 0, stamp: this.createStamp(device) };
  }

  private selectSuperblock(present: number) {
    const candidates = this.select(present).filter((leg) => leg.superblock.inSync & leg.bit);
    const base = Math.max(...candidates.map(({ superblock }) => superblock.stamp));
    const best = candidates.filter(({ superblock }) => superblock.stamp === base);
    const inSync = best.reduce((mask, { bit }) => mask | bit, 0);
    return best[0] && { base, inSync, guarded: best[0].superblock.active };
  }

  protected deactivate(device: SimDevice, { bit }: SimLeg): void {
    const { mirror } = device;
    if (mirror === undefined) return;
    for (const set of ['inSync', 'promoting', 'resyncing'] as const) mirror[set] &= ~bit;
    mirror.stamp = this.createStamp(device);
  }

  private createStamp({ epoch }: SimDevice): number {
    return epoch * STAMPS_PER_EPOCH + ++this.sequence;
  }

  private mayClaim(leg: SimLeg, epoch: number): boolean {
    return leg.owner <= epoch || this.legsAcceptOldEpochs;
  }

  protected select(mask: number): SimLeg[] {
    return this.legs.filter(({ bit }) => mask & bit);
  }

  protected readMirror(node: string): Mirror | undefined {
    const device = this.devices.get(node);
    if (device?.mirror === undefined) return undefined;
    const { inSync, promoting, resyncing, stamp } = device.mirror;
    const getState = (bit: number) => {
      if (bit & (promoting | resyncing)) return 'resyncing';
      return bit & inSync ? 'in-sync' : 'failed';
    };
    return {
      epoch: device.epoch,
      legStatesToken: String(stamp),
      waitsFor: this.select(getAwaited(device)).map(({ uri }) => uri),
      legs: this.legs.map(({ uri, bit }) => ({ leg: uri, state: getState(bit) })),
    };
  }

  /** Queues a request, which takes effect in a later step. */
  protected send<T>(node: string, name: string, apply: () => T): Promise<T> {
    return new Promise((resolve, reject) => {
      const abandon = () => reject(new Error('timeout'));
      const execute = () => void Promise.resolve().then(apply).then(resolve, reject);
      this.requests.add({ label: `${node}: ${name}`, execute, abandon });
    });
  }

  /** Adds a step that starts `task`, unless an earlier task of the same lane is still running. */
  protected offerTask(
    add: AddStep,
    [kind, name, lane]: readonly [Kind, string, string],
    task: () => Promise<unknown>,
  ): void {
    if (this.busyLanes.has(lane)) return;
    add(kind, `starts to ${name}`, () => {
      const finish = () => this.busyLanes.delete(lane);
      this.busyLanes.add(lane);
      task().then(finish, (error: unknown) => {
        // Tasks fail all the time, by refusal or timeout, but never by an assertion.
        if (error instanceof AssertionError) this.violation ??= error.message;
        finish();
      });
    });
  }

  /** Returns the ports to the dmiod of a node. */
  protected createMirrorPorts(
    node: string,
    send = <T>(name: string, apply: () => T) => this.send(node, name, apply),
  ): Omit<Ports<Entry>, 'update'> {
    return {
      node,
      readMirror: () => send('status', () => this.readMirror(node)),
      removeMirror: () => send('remove', () => void this.devices.delete(node)),
      startMirror: ({ status: { epoch } }, policy) =>
        send('assemble', () => {
          if (this.devices.has(node)) throw new Error('exists');
          this.devices.set(node, { epoch, waits: policy !== 'continue', mirror: undefined });
        }),
      confirmFenced: ({ legs = [], ifToken }) =>
        send('confirm-fenced', () => {
          const device = this.devices.get(node);
          if (device?.mirror === undefined) throw new Error('no-device');
          if (ifToken !== undefined && ifToken !== String(device.mirror.stamp))
            throw new Error('busy');
          for (const { uri, bit } of this.select(getAwaited(device)))
            if (legs.includes(uri)) device.mirror.guarded &= ~bit;
        }),
    };
  }
}

export function getAwaited({ mirror, waits }: SimDevice): number {
  return mirror && waits ? mirror.guarded & ~(mirror.inSync | mirror.resyncing) : 0;
}

export function canDoWithout({ inSync, promoting }: SimMirror, { bit }: SimLeg): boolean {
  return (inSync & ~promoting & ~bit) !== 0;
}
