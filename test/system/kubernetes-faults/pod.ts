// A pod with a controlling owner, together with the work that its kubelet would do.
import type { V1Pod } from '@kubernetes/client-node';

import { BLOCK, type TestCluster, type TestNode } from '../../support/kubernetes/fixture.ts';
import { describeWorkload, PODS } from '../../support/kubernetes/workload.ts';
import { runAsync, runOrThrow } from '../../support/process/run.ts';
import type { FaultInjector } from './faults.ts';
import { trace, Violation } from './trace.ts';

/** A fault can remove the mount at any time, so a command first enters it and checks that it is one. */
const ENTER_MOUNT = 'cd "$0" && [ "$(stat -c %d .)" != "$(stat -c %d ..)" ] && exec "$@"';
const PVS = '/api/v1/persistentvolumes';
const CLAIMS = '/api/v1/namespaces/default/persistentvolumeclaims';

interface Manifest {
  readonly metadata: object;
}

export interface PodOptions {
  readonly cluster: TestCluster;
  readonly faults: FaultInjector;
  readonly node: TestNode;
  readonly name: string;
  readonly volume: string;
  readonly capability: object;
}

export class Pod {
  readonly node: TestNode;
  /** The driver deletes a pod gracefully after its filesystem has failed, and by force in a failover. */
  deletion: 'graceful' | 'forced' | undefined;
  private readonly options: PodOptions;
  /** The machine can get another name, but the pod stays bound to this one. */
  private readonly nodeName: string;
  private readonly path: string;
  private phase: 'New' | 'Pending' | 'Running' | 'Removed' = 'New';
  private seenMs = Date.now();

  constructor(options: PodOptions) {
    this.options = options;
    this.node = options.node;
    this.nodeName = options.node.name;
    this.path = `${PODS}/${options.name}`;
  }

  /** Creates the objects and publishes the volume. Can be repeated. */
  async start(): Promise<void> {
    const { cluster, name, volume } = this.options;
    if (this.phase === 'New') {
      const [pv, claim, pod] = describeWorkload(volume, this.nodeName) as [
        Manifest,
        Manifest,
        Manifest,
      ];
      await this.create(PVS, pv);
      await this.create(CLAIMS, claim);
      await this.create(PODS, { ...pod, metadata: { ...pod.metadata, name } });
      this.phase = 'Pending';
    }
    await this.call('NodeStageVolume', 'NodePublishVolume');
    if (this.phase === 'Running') return;
    await cluster.send('PATCH', `${this.path}/status`, { status: { phase: 'Running' } });
    this.phase = 'Running';
  }

  /** Releases the volume on the pod's node. */
  unmount(): Promise<void> {
    return this.call('NodeUnpublishVolume', 'NodeUnstageVolume');
  }

  async remove(): Promise<void> {
    this.phase = 'Removed';
    await this.options.cluster.send('DELETE', `${this.path}?gracePeriodSeconds=0`);
  }

  async call(...methods: readonly string[]): Promise<void> {
    for (const method of methods) await this.node.call(method, this.toRequest());
  }

  /** Runs a command in the root directory of the volume's filesystem. */
  async run(...command: readonly string[]): Promise<void> {
    await runOrThrow('sh', ['-c', ENTER_MOUNT, this.toRequest().targetPath, ...command]);
  }

  /** Runs qemu-io on the file `data`, or on the export, because the loop device dies with dmiod. */
  async runQemuIo(...commands: readonly string[]): Promise<void> {
    const { volume, capability } = this.options;
    const args = ['-f', 'raw', '-t', 'none', ...commands.flatMap((command) => ['-c', command])];
    const uri = `nbd+unix:///${volume}?socket=${this.node.dir}/nbd.sock`;
    const enter = ['sh', '-c', ENTER_MOUNT, this.toRequest().targetPath];
    const [program = '', ...rest] =
      capability === BLOCK ? ['qemu-io', ...args, uri] : [...enter, 'qemu-io', ...args, 'data'];
    const { code, stdout, stderr } = await runAsync('/', program, ...rest);
    const message = `qemu-io on ${volume} has exited with ${code}: ${stdout}${stderr}`;
    if (stdout.includes('verification failed')) throw new Violation(message);
    if (code !== 0 || stdout + stderr !== '') throw new Error(message);
  }

  /** Sets `deletion` if the driver has deleted the pod, and throws if the driver had no cause. */
  async checkDeletion(): Promise<void> {
    const { cluster, faults, name, capability } = this.options;
    if (!this.shouldExist()) return;
    const startMs = Date.now();
    const object = await cluster.send<V1Pod>('GET', this.path);
    if (!this.shouldExist()) return;
    if (object === undefined) {
      if (!faults.hasSeemedDead(this.nodeName, this.seenMs))
        throw new Violation(`${name} was deleted, although ${this.nodeName} was alive`);
      trace(`  the driver has deleted ${name} by force`);
      this.deletion = 'forced';
      return;
    }
    this.seenMs = startMs;
    if (object.metadata?.deletionTimestamp === undefined || this.deletion !== undefined) return;
    const isIntact = capability === BLOCK || (await this.isWritable());
    // A later pod may have mounted the volume at the same path meanwhile.
    if (isIntact && this.shouldExist())
      throw new Violation(`${name} was deleted, although its volume works`);
    trace(`  the driver has deleted ${name}`);
    this.deletion ??= 'graceful';
  }

  private shouldExist(): boolean {
    return ['Pending', 'Running'].includes(this.phase) && this.deletion !== 'forced';
  }

  private isWritable(): Promise<boolean> {
    return this.run('touch', 'data').then(
      () => true,
      () => false,
    );
  }

  private toRequest() {
    return this.node.toRequest(this.options.volume, this.options.capability);
  }

  private async create(path: string, object: object): Promise<void> {
    await this.options.cluster.send('POST', path, object).catch((error: unknown) => {
      if (!String(error).includes('"AlreadyExists"')) throw error;
    });
  }
}
