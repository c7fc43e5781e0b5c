/**
 * Runs core/failover/witness.ts against a simulated etcd that restarts, is emptied and goes back in time.
 * A volume also changes without the witness: by a move, and by `dmio failover`. Outdated marks have
 * their own simulation in test/sim.
 */
import {
  VolumeWitness,
  type StoredKey,
  type WitnessMember,
  type WitnessPorts,
} from '../../../core/failover/witness.ts';
import {
  FailoverSimulation,
  getAwaited,
  NODES,
  WEIGHTS,
  type AddStep,
  type Kind,
  type SimDevice,
} from '../../support/failover/simulation.ts';

/** Breaks a rule, by changing what a host asks for or what it sees. */
export type Bug = (ports: WitnessPorts) => Partial<WitnessPorts>;

interface Etcd {
  readonly revision: number;
  readonly key: StoredKey;
}

interface Daemon {
  readonly run: string;
  readonly witness: VolumeWitness;
  /** The run of etcd that the daemon has last seen. */
  witnessRun: string;
}

const ABSENT: StoredKey = { value: null, version: 0, createRevision: 0, writeCount: 0 };
const MIXTURE = {
  ...WEIGHTS,
  abandon: 0.1,
  takeover: 0.15,
  retire: 0.1,
  crash: 0.01,
  restore: 0.02,
};
/** Only a recent backup can pass for the present state. */
const RECENT_BACKUPS = 4;
const URIS = NODES.map((node) => `peer://${node}/leg`);

export class Simulation extends FailoverSimulation {
  private readonly bug: Bug | undefined;
  private readonly daemons = new Map<string, Daemon>();
  private etcd: Etcd = { revision: 1, key: ABSENT };
  /** Every state that etcd has had. */
  private readonly backups = [this.etcd];
  private timeMs = 0;
  private witnessRun = 'first';

  constructor(seed: number, bug?: Bug) {
    super(seed, URIS, MIXTURE);
    this.bug = bug;
    for (const node of NODES) this.startDaemon(node);
    this.devices.set('a', { epoch: 1, waits: true, mirror: undefined });
  }

  /** Whether a record has a vote depends on the host that asks, so only the acknowledged writes are checked. */
  protected isListed(): boolean {
    return false;
  }

  protected listStoreSteps(add: AddStep): void {
    // A restore is most dangerous while a leg is stale.
    const hasStaleLeg = this.legs.some(({ bit }) => !(this.complete & bit));
    add(hasStaleLeg ? 'loss' : 'restore', 'etcd is restored from a backup', () => {
      this.etcd = this.pickBackup();
      this.witnessRun = String(this.tick());
    });
    add('crash', 'an old value is put back', () => this.put(this.pickBackup().key.value));
    add('empty', 'the key is deleted', () => this.put(null));
  }

  protected listAgentSteps(node: string, add: AddStep): void {
    const daemon = this.daemons.get(node);
    if (daemon === undefined || NODES.indexOf(node) >= this.legs.length) return;
    const { run, witness } = daemon;
    const addTask = (kind: Kind, name: string, task: () => Promise<unknown>): void =>
      this.offerTask(add, [kind, name, run], task);
    add('crash', 'restarts', () => this.startDaemon(node));
    if (daemon.witnessRun !== this.witnessRun)
      add('loss', 'finds a new etcd', () => (daemon.witnessRun = this.witnessRun));
    const device = this.devices.get(node);
    if (device === undefined) {
      const lost = { host: this.random.pick(NODES), epoch: this.timeMs };
      // Both sides of a failed link ask the witness at about the same time.
      const isRace = [...this.devices.values()].some((other) => getAwaited(other) !== 0);
      addTask(isRace ? 'loss' : 'takeover', 'take over', () => witness.takeOver(lost));
      add('crash', 'assembles without the witness', () =>
        this.devices.set(node, { epoch: this.tick(), waits: true, mirror: undefined }),
      );
      return;
    }
    if (this.legs.some(({ owner }) => owner > device.epoch))
      add('loss', 'becomes a forwarder', () => this.devices.delete(node));
    if (device.mirror === undefined) return;
    if (getAwaited(device) === 0) addTask('agent', 'agree', () => witness.agree());
    else {
      addTask('agent', 'continue', () => witness.continueWithoutLegs());
      this.listFailovers(node, device, add);
    }
  }

  /** Adds `dmio failover` for each host for which a mirror waits. */
  private listFailovers(node: string, device: SimDevice, add: AddStep): void {
    const { mirror, epoch } = device;
    if (mirror === undefined) return;
    for (const leg of this.select(getAwaited(device))) {
      const host = NODES[this.legs.indexOf(leg)] ?? '';
      // The operator knows that the remaining legs are current, and that no other host has a mirror.
      const current = this.legs.reduce((all, one) => all & one.superblock.inSync, this.complete);
      const isRight = (mirror.inSync & ~current) === 0 && this.devices.size === 1;
      if (host === node || !isRight || leg.owner > epoch) continue;
      add('retire', `powers off ${host}, and fails over`, () => {
        this.startDaemon(host);
        mirror.guarded &= ~leg.bit;
      });
    }
  }

  private pickBackup(): Etcd {
    return this.random.pick(this.backups.slice(-RECENT_BACKUPS));
  }

  private tick(): number {
    return (this.timeMs += 1000);
  }

  private put(value: string | null): number {
    const revision = this.etcd.revision + 1;
    const { createRevision, writeCount } = this.etcd.key;
    const key = {
      value,
      version: revision,
      createRevision: createRevision || revision,
      writeCount: writeCount + 1,
    };
    this.etcd = { revision, key: value === null ? ABSENT : key };
    this.backups.push(this.etcd);
    return revision;
  }

  private startDaemon(node: string): void {
    const run = `${node}${this.tick()}`;
    const device = this.devices.get(node);
    if (device !== undefined) device.mirror = undefined;
    // The calls within a daemon end with it, but its requests to other machines can still arrive.
    const send = <T>(name: string, apply: () => T, isLocal = false): Promise<T> => {
      const checkAlive = (): void => {
        if (this.daemons.get(node)?.run !== run) throw new Error('the daemon has ended');
      };
      checkAlive();
      return this.send(node, name, () => {
        if (isLocal) checkAlive();
        return apply();
      });
    };
    const createMember = (witnessRun: string): WitnessMember => ({
      run: witnessRun,
      read: () => send('a read of the record', () => this.etcd.key),
      swap: (_, version, value) =>
        send(`the write of ${value}`, () =>
          this.etcd.key.version === version ? this.put(value) : null,
        ),
      formerRuns: [],
      verifyRun: () =>
        send('a check of the run', () => {
          if (witnessRun !== this.witnessRun) throw new Error('etcd has restarted');
        }),
    });
    const ports: WitnessPorts = {
      ...this.createMirrorPorts(node, (name, apply) => send(name, apply, true)),
      nowMs: () => this.tick(),
      getRun: (host) => (host === node ? run : this.daemons.get(host)?.run),
      listMembers: () => [createMember(this.daemons.get(node)?.witnessRun ?? '')],
      askConsent: (uri) => {
        const epoch = this.devices.get(node)?.epoch;
        return send(`the consent for ${uri}`, () => {
          const index = URIS.indexOf(uri);
          const other = this.daemons.get(NODES[index] ?? '');
          if (other === undefined || this.legs[index]?.owner !== epoch) throw new Error('refused');
          return { run: other.run, serial: other.witness.seenSerial };
        });
      },
    };
    const witness = new VolumeWitness('volume', { ...ports, ...this.bug?.(ports) });
    this.daemons.set(node, { run, witness, witnessRun: this.witnessRun });
  }
}
