/**
 * An application that makes random calls. It repeats a failed step, as Kubernetes does, so the
 * expected content is always known. That content is the start of a block volume, or the file `data`.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { BLOCK, CUSTOM, EXT4, MIB, XFS } from '../../support/kubernetes/fixture.ts';
import type { TestCluster, TestNode, VolumeOptions } from '../../support/kubernetes/fixture.ts';
import { Prng } from '../../support/util/prng.ts';
import type { FaultInjector } from './faults.ts';
import { Pod } from './pod.ts';
import { trace, Violation } from './trace.ts';

const WRITTEN_MIB = 16;
/** The first store of such a volume holds all written data, so no fault that prevents its growth costs a snapshot. */
const VOLUME_MIB = 12 * WRITTEN_MIB;
const MIN_XFS_MIB = 300;
const LEG_COUNTS = [1, 2, 2, 3];
const RARE_STEPS = [
  'read',
  'move',
  'replace',
  'takeSnapshot',
  'expand',
  'setLegs',
  'query',
] as const;
/** No fault explains these errors. */
const FATAL = /INVALID_ARGUMENT|ALREADY_EXISTS|UNIMPLEMENTED|refusing to run mkfs/;

export interface ClientOptions {
  readonly cluster: TestCluster;
  readonly faults: FaultInjector;
  readonly prefix: string;
  readonly seed: number;
  /** Each empty volume gets one of these. */
  readonly capabilities: readonly object[];
}

/** What a clone or a restored snapshot inherits. */
interface Image {
  readonly capability: object;
  readonly sizeBytes: number;
  /** The byte with which each MiB is filled. */
  readonly content: readonly number[];
}

/** Returns the commands of qemu-io that verify `content`. */
export function toReadCommands(content: readonly number[]): string[] {
  return content.map((byte, mib) => `read -q -P ${byte} ${mib}M 1M`);
}

/** Owns one volume at a time, at most one snapshot, and at most one pod. */
export class Client {
  name = '';
  image: Image = { capability: BLOCK, sizeBytes: 0, content: [] };
  pod: Pod | undefined;
  /** The pods that the driver has deleted by force, whose nodes have yet to release the volume. */
  private readonly orphans = new Set<Pod>();
  private snapshot: { id: string; image: Image } | undefined;
  private node: TestNode;
  private count = 0;
  private podCount = 0;
  private readonly options: ClientOptions;
  private readonly cluster: TestCluster;
  private readonly random: Prng;

  constructor(options: ClientOptions) {
    this.options = options;
    this.cluster = options.cluster;
    this.random = new Prng(options.seed);
    this.node = options.cluster.nodes[0];
  }

  async step(): Promise<void> {
    const step = this.random.ratio(1, 2) ? 'write' : this.random.pick(RARE_STEPS);
    trace(`  ${this.name} on ${this.node.name}: ${step}`);
    await this[step]();
  }

  /** Replaces the volume with an empty one, a clone or a restored snapshot. */
  async replace(legs = this.random.pick(LEG_COUNTS)): Promise<void> {
    const { cluster, random, snapshot } = this;
    const name = `${this.options.prefix}${++this.count}`;
    const capability = random.pick(this.options.capabilities);
    const sizeBytes = (capability === XFS ? MIN_XFS_MIB : VOLUME_MIB) * MIB;
    const empty = { capability, sizeBytes, content: Array<number>(WRITTEN_MIB).fill(0) };
    const { image, ...source } = random.pick<VolumeOptions & { image: Image }>([
      { image: empty },
      ...(this.name === '' ? [] : [{ image: this.image, cloneOf: this.name }]),
      ...(snapshot ? [{ image: snapshot.image, snapshotId: snapshot.id }] : []),
    ]);
    const request = cluster.toCreateRequest(name, { legs, ...image, ...source });
    await this.repeat(() => cluster.call('CreateVolume', request));
    if (this.name !== '') await this.delete();
    [this.name, this.image] = [name, image];
    if (image === empty && capability !== BLOCK)
      await this.use((pod) =>
        pod.run('sh', '-c', `truncate -s ${WRITTEN_MIB}M data && sync data .`),
      );
  }

  async delete(): Promise<void> {
    await this.move();
    await this.repeat(() => this.cluster.call('DeleteVolume', { volumeId: this.name }));
    await this.deleteSnapshot();
  }

  read(): Promise<void> {
    return this.use((pod) => pod.runQemuIo(...toReadCommands(this.image.content)));
  }

  /** Starts a pod on one of `nodes`, which reads and writes, and stops that pod again. */
  async visit(nodes: readonly TestNode[]): Promise<void> {
    this.node = this.random.pick(nodes);
    trace(`  ${this.name} must start on ${this.node.name}`);
    await this.read();
    await this.write();
    await this.move();
  }

  /** Prepares for the comparison of the legs. A filesystem is verified now, and then unmounted. */
  async settle(): Promise<void> {
    if (this.image.capability !== BLOCK) await this.read().then(() => this.move());
    for (const pod of this.orphans) await this.repeat(() => pod.unmount());
  }

  private async write(): Promise<void> {
    const [byte, mib] = [this.random.between(1, 255), this.random.below(WRITTEN_MIB)];
    await this.use((pod) => pod.runQemuIo(`write -q -P ${byte} ${mib}M 1M`, 'flush'));
    this.image = { ...this.image, content: this.image.content.with(mib, byte) };
  }

  private async move(): Promise<void> {
    await this.repeat(() => this.stopPod());
    this.node = this.random.pick(this.cluster.nodes);
  }

  private async takeSnapshot(): Promise<void> {
    await this.deleteSnapshot();
    const request = { sourceVolumeId: this.name, name: `${this.options.prefix}${++this.count}` };
    await this.repeat(() => this.cluster.call('CreateSnapshot', request));
    this.snapshot = { id: `${this.name}@${request.name}`, image: this.image };
  }

  private async deleteSnapshot(): Promise<void> {
    const snapshotId = this.snapshot?.id;
    if (snapshotId) await this.repeat(() => this.cluster.call('DeleteSnapshot', { snapshotId }));
    this.snapshot = undefined;
  }

  private async expand(): Promise<void> {
    // Growing a mounted ext4 requires CAP_SYS_RESOURCE, which containers and sandboxes often lack.
    if (this.image.capability === EXT4) return;
    const sizeBytes = this.image.sizeBytes + MIB;
    const request = { volumeId: this.name, capacityRange: { requiredBytes: sizeBytes } };
    await this.repeat(() => this.cluster.call('ControllerExpandVolume', request));
    this.image = { ...this.image, sizeBytes };
  }

  private async setLegs(): Promise<void> {
    const spec = { legCount: this.random.pick(LEG_COUNTS) };
    await this.repeat(() =>
      this.cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/${this.name}`, { spec }),
    );
  }

  private query(): Promise<void> {
    const request = { volumeId: this.name, volumeCapabilities: [this.image.capability] };
    return this.use(async (pod) => {
      await pod.call('NodeGetVolumeStats', 'NodeExpandVolume', 'NodeGetInfo');
      for (const method of ['ValidateVolumeCapabilities', 'GetCapacity', 'ListSnapshots'])
        await this.cluster.call(method, request);
    });
  }

  /** Starts a pod unless one runs, and calls `access`. */
  private use(access: (pod: Pod) => Promise<void>): Promise<void> {
    let needsNewMount = false;
    return this.repeat(async () => {
      if (needsNewMount) await this.stopPod();
      needsNewMount = false;
      const pod = await this.startPod();
      // Unlike an nbd device, the loop device under a filesystem does not survive a restart of dmiod.
      needsNewMount = this.image.capability !== BLOCK;
      await access(pod);
    });
  }

  private async startPod(): Promise<Pod> {
    const { node, name: volume, image } = this;
    if ([...this.orphans].some((pod) => pod.node === node))
      throw new Error(`${node.name} has yet to clean up after an earlier pod`);
    const name = `${volume}-${this.pod === undefined ? ++this.podCount : this.podCount}`;
    this.pod ??= new Pod({ ...this.options, node, name, volume, capability: image.capability });
    await this.pod.start();
    return this.pod;
  }

  private async stopPod(): Promise<void> {
    const { pod } = this;
    if (pod === undefined) return;
    await pod.checkDeletion();
    if (pod.deletion === 'forced') {
      this.orphans.add(pod);
      this.node = this.random.pick(this.cluster.nodes.filter((node) => node !== pod.node));
    } else {
      await pod.unmount();
      await pod.remove();
    }
    this.pod = undefined;
  }

  /** Does what the kubelets do for deleted pods, whatever the application is waiting for. */
  private async cleanUp(): Promise<void> {
    if (this.pod?.deletion !== undefined) await this.stopPod();
    for (const pod of this.orphans)
      await pod.unmount().then(
        () => this.orphans.delete(pod),
        () => undefined,
      );
  }

  private repeat(attempt: () => Promise<unknown>): Promise<void> {
    let last = '';
    const onError = (error: unknown) => {
      if (String(error) !== last) trace(`  ${this.name}: ${(last = String(error))}`);
      if (error instanceof Violation || FATAL.test(last)) throw error;
      return sleep(1000, false);
    };
    return this.cluster.waitUntil(
      () => `a step of ${this.name} succeeds: ${last}`,
      () =>
        this.cleanUp()
          .then(attempt)
          .then(() => true, onError),
    );
  }
}
