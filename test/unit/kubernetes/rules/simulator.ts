/**
 * Runs the real steps of kubernetes/rules/protocol.ts against a simulated API server and dmiod.
 *
 * The simulation has no clock. Each call of a port becomes a request that can be delayed forever,
 * which covers stalls and API outages. The caller can abandon a request that still takes effect
 * later, which covers lost replies and crashes of the agent. A mirror can lose any leg at any time,
 * which covers partitions and dead nodes, and any node can start a takeover at any time, which covers
 * a wrong NotReady.
 *
 * The simulation assumes that acknowledged writes are durable, and that dmiod's resync and
 * superblock ordering are correct. It does not cover creation, new legs or progress. Sets of legs
 * are bit masks, and a stamp orders superblock updates by epoch and then by sequence.
 */
import { setImmediate as settle } from 'node:timers/promises';

import { Prng } from '../../../support/util/prng.ts';
import { volumeSchema, type Volume } from '../../../../kubernetes/api/resources.ts';
import * as protocol from '../../../../kubernetes/rules/protocol.ts';

const STEPS = 300;
const NODES = ['a', 'b', 'c'];
const STAMPS_PER_EPOCH = 1_000_000;

/** A broken rule or assumption. */
export interface Bug {
  /** Changes what the agent asks for, or what it sees. */
  readonly wrapPorts?: (ports: protocol.Ports) => Partial<protocol.Ports>;
  readonly legsAcceptOldEpochs?: boolean;
  readonly etcdIsRestored?: boolean;
}

export interface Outcome {
  readonly violation: string | undefined;
  readonly trace: readonly string[];
  /** True if a later primary has acknowledged a write while a leg was stale. */
  readonly hasFailedOver: boolean;
  readonly hasRemovedLeg: boolean;
}

interface SimLeg {
  readonly id: string;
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
interface SimDevice {
  readonly epoch: number;
  readonly waits: boolean;
  mirror: SimMirror | undefined;
}

interface Request {
  readonly label: string;
  readonly execute: () => void;
  abandon: (() => void) | undefined;
}

type AddStep = (kind: Kind, label: string, apply: () => void) => void;

/** Faults are rarer than progress, because a run would otherwise seldom get past the first assembly. */
const WEIGHTS = {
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
type Kind = keyof typeof WEIGHTS;

const toUri = (id: string): string => `nbd://host/volume.${id}?`;

/** One run, which its seed determines. Odd seeds have a third leg that is being retired. */
export class Simulation {
  private readonly bug: Bug;
  private readonly random: Prng;
  private readonly weights = { ...WEIGHTS };
  private readonly legs: readonly SimLeg[];
  private readonly all: number;
  private readonly devices = new Map<string, SimDevice>();
  private readonly requests = new Set<Request>();
  private readonly busyLanes = new Set<string>();
  private readonly trace: string[] = [];
  private volume: Volume;
  private sequence = 0;
  /** The legs that hold every acknowledged write. */
  private complete: number;
  private newestWriter = 0;
  private violation: string | undefined;
  private hasFailedOver = false;

  constructor(seed: number, bug: Bug = {}) {
    this.bug = bug;
    this.random = new Prng(seed);
    const ids = ['aaaaaaaa', 'bbbbbbbb', 'cccccccc'].slice(0, 2 + (seed % 2));
    this.all = this.complete = 2 ** ids.length - 1;
    const superblock = { inSync: this.all, active: this.all, stamp: 0 };
    this.legs = ids.map((id, index) => ({ id, bit: 1 << index, owner: 0, superblock }));
    const legs = ids.map((id, index) => ({ id, node: NODES[index], retiring: index === 2 }));
    this.volume = volumeSchema.parse({
      metadata: { name: 'volume' },
      spec: { sizeBytes: 0, legCount: 2, legs, failover: 'automatic', verifyReads: false },
      status: { inSync: ids, legs: Object.fromEntries(ids.map((id) => [id, 'member'])) },
    });
    // Each run has its own mixture of faults.
    for (const kind of Object.keys(WEIGHTS) as Kind[])
      this.weights[kind] *= this.random.pick([0.3, 1, 3]);
  }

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
    const hasRemovedLeg = Object.values(this.volume.status.legs).includes('removed');
    return { violation, trace, hasFailedOver, hasRemovedLeg };
  }

  private checkLegs(): void {
    for (const { id, bit, superblock } of this.legs) {
      if (this.volume.status.inSync.includes(id) && superblock.inSync & bit & ~this.complete)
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
    add('empty', 'an operator empties the list', () => this.write({ inSync: [] }));
    if (this.bug.etcdIsRestored === true) {
      const inSync = this.legs.map(({ id }) => id);
      add('restore', 'etcd is restored', () => this.write({ inSync }));
    }
    for (const node of NODES) {
      const addForNode: AddStep = (kind, label, apply) => add(kind, `${node}: ${label}`, apply);
      this.listAgentSteps(node, addForNode);
      const device = this.devices.get(node);
      if (device !== undefined) this.listDaemonSteps(device, addForNode);
    }
  }

  private listAgentSteps(node: string, add: AddStep): void {
    const addTask = (kind: Kind, name: string, task: (p: protocol.Ports) => Promise<unknown>) => {
      const lane = `${node} ${name}`;
      if (this.busyLanes.has(lane)) return;
      add(kind, `starts to ${name}`, () => {
        const ports = this.createPorts(node);
        const finish = () => this.busyLanes.delete(lane);
        this.busyLanes.add(lane);
        task({ ...ports, ...this.bug.wrapPorts?.(ports) }).then(finish, finish);
      });
    };
    const isIdle = !this.devices.has(this.volume.status.primary) && this.requests.size === 0;
    addTask(isIdle ? 'agent' : 'takeover', 'take over', (p) => protocol.takeOver(p, 0, () => ({})));
    const mirror = this.readMirror(node);
    if (mirror === undefined) return;
    // The agent decides from its cache whether to start a task, so a task can start at any time.
    const isNeeded = mirror.waitsFor.length > 0 || protocol.needsRecord(this.volume, mirror);
    addTask(isNeeded ? 'agent' : 'crash', 'record', protocol.recordLegs);
    const retiring = this.legs[2];
    if (retiring) addTask('retire', 'retire', (ports) => protocol.retireLeg(ports, retiring.id));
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

  private deactivate(device: SimDevice, { bit }: SimLeg): void {
    const { mirror } = device;
    if (mirror === undefined) return;
    for (const set of ['inSync', 'promoting', 'resyncing'] as const) mirror[set] &= ~bit;
    mirror.stamp = this.createStamp(device);
  }

  private createStamp({ epoch }: SimDevice): number {
    return epoch * STAMPS_PER_EPOCH + ++this.sequence;
  }

  private mayClaim(leg: SimLeg, epoch: number): boolean {
    return leg.owner <= epoch || this.bug.legsAcceptOldEpochs === true;
  }

  private select(mask: number): SimLeg[] {
    return this.legs.filter(({ bit }) => mask & bit);
  }

  private write(fields: Partial<Volume['status']>): Volume {
    const { status } = this.volume;
    this.volume = { ...this.volume, status: { ...status, ...fields } };
    return this.volume;
  }

  private readMirror(node: string): protocol.Mirror | undefined {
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
      waitsFor: this.select(getAwaited(device)).map(({ id }) => toUri(id)),
      legs: this.legs.map(({ id, bit }) => ({ leg: toUri(id), state: getState(bit) })),
    };
  }

  private createPorts(node: string): protocol.Ports {
    const send = <T>(name: string, apply: () => T): Promise<T> =>
      new Promise((resolve, reject) => {
        const abandon = () => reject(new Error('timeout'));
        const execute = () => void Promise.resolve().then(apply).then(resolve, reject);
        this.requests.add({ label: `${node}: ${name}`, execute, abandon });
      });
    const update: protocol.Ports['update'] = async (change) => {
      const read = await send('a read of the record', () => this.volume);
      const fields = change(read);
      if (fields === undefined) return read;
      const label = `the write of ${JSON.stringify(fields)}`;
      return (
        (await send(label, () => this.volume === read && this.write(fields))) || update(change)
      );
    };
    return {
      node,
      update,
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
          for (const { id, bit } of this.select(getAwaited(device)))
            if (legs.includes(toUri(id))) device.mirror.guarded &= ~bit;
        }),
      removeLeg: (uri) =>
        send('leg-remove', () => {
          const device = this.devices.get(node);
          const leg = this.legs.find(({ id }) => toUri(id) === uri);
          if (!device?.mirror || !leg || !canDoWithout(device.mirror, leg)) throw new Error('busy');
          this.deactivate(device, leg);
          device.mirror.guarded &= ~leg.bit;
        }),
    };
  }
}

function getAwaited({ mirror, waits }: SimDevice): number {
  return mirror && waits ? mirror.guarded & ~(mirror.inSync | mirror.resyncing) : 0;
}

function canDoWithout({ inSync, promoting }: SimMirror, { bit }: SimLeg): boolean {
  return (inSync & ~promoting & ~bit) !== 0;
}
