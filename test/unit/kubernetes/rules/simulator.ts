/** Runs the failover protocol against a simulated API server. Odd seeds have a third leg that is being retired. */
import { volumeSchema, type Volume } from '../../../../kubernetes/api/resources.ts';
import * as protocol from '../../../../kubernetes/rules/protocol.ts';
import { parseLegId } from '../../../../kubernetes/rules/volume.ts';
import {
  canDoWithout,
  FailoverSimulation,
  NODES,
  type AddStep,
  type Kind,
} from '../../../support/failover/simulation.ts';

/** A broken rule or assumption. */
export interface Bug {
  /** Changes what the agent asks for, or what it sees. */
  readonly wrapPorts?: (ports: protocol.Ports) => Partial<protocol.Ports>;
  readonly legsAcceptOldEpochs?: boolean;
  readonly etcdIsRestored?: boolean;
}

const URIS = ['aaaaaaaa', 'bbbbbbbb', 'cccccccc'].map((id) => `nbd://host/volume.${id}?`);

export class Simulation extends FailoverSimulation {
  private readonly bug: Bug;
  private readonly ids: string[];
  private volume: Volume;

  constructor(seed: number, bug: Bug = {}) {
    super(seed, URIS);
    this.bug = bug;
    this.legsAcceptOldEpochs = bug.legsAcceptOldEpochs === true;
    const ids = this.legs.map(({ uri }) => parseLegId(uri));
    this.ids = ids;
    const legs = ids.map((id, index) => ({ id, node: NODES[index], retiring: index === 2 }));
    this.volume = volumeSchema.parse({
      metadata: { name: 'volume' },
      spec: { sizeBytes: 0, legCount: 2, legs, failover: 'automatic', verifyReads: false },
      status: { inSync: ids, legs: Object.fromEntries(ids.map((id) => [id, 'member'])) },
    });
  }

  get hasRemovedLeg(): boolean {
    return Object.values(this.volume.status.legs).includes('removed');
  }

  protected isListed(uri: string): boolean {
    return this.volume.status.inSync.includes(parseLegId(uri));
  }

  protected listStoreSteps(add: AddStep): void {
    add('empty', 'an operator empties the list', () => this.write({ inSync: [] }));
    if (this.bug.etcdIsRestored === true)
      add('restore', 'etcd is restored', () => this.write({ inSync: this.ids }));
  }

  protected listAgentSteps(node: string, add: AddStep): void {
    const addTask = (kind: Kind, name: string, task: (p: protocol.Ports) => Promise<unknown>) =>
      this.offerTask(add, [kind, name, `${node} ${name}`], () => {
        const ports = this.createPorts(node);
        return task({ ...ports, ...this.bug.wrapPorts?.(ports) });
      });
    const isIdle = !this.devices.has(this.volume.status.primary) && this.requests.size === 0;
    addTask(isIdle ? 'agent' : 'takeover', 'take over', (p) => protocol.takeOver(p, 0, () => ({})));
    const mirror = this.readMirror(node);
    if (mirror === undefined) return;
    // The agent decides from its cache whether to start a task, so a task can start at any time.
    const isNeeded = mirror.waitsFor.length > 0 || protocol.needsRecord(this.volume, mirror);
    addTask(isNeeded ? 'agent' : 'crash', 'record', protocol.recordLegs);
    const retiring = this.ids[2];
    if (retiring) addTask('retire', 'retire', (ports) => protocol.retireLeg(ports, retiring));
  }

  private write(fields: Partial<Volume['status']>): Volume {
    const { status } = this.volume;
    this.volume = { ...this.volume, status: { ...status, ...fields } };
    return this.volume;
  }

  private createPorts(node: string): protocol.Ports {
    const send = <T>(name: string, apply: () => T): Promise<T> => this.send(node, name, apply);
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
      ...this.createMirrorPorts(node),
      update,
      removeLeg: (uri) =>
        send('leg-remove', () => {
          const device = this.devices.get(node);
          const leg = this.legs.find((one) => one.uri === uri);
          if (!device?.mirror || !leg || !canDoWithout(device.mirror, leg)) throw new Error('busy');
          this.deactivate(device, leg);
          device.mirror.guarded &= ~leg.bit;
        }),
    };
  }
}
