/**
 * Mixes random CSI calls with random faults, for DMIOD_TEST_MINUTES (default 20).
 *
 * In each round, two clients work while one or two faults come and go. A client repeats a failed
 * step, as Kubernetes does, so the expected content is always known. Afterward, every volume must
 * become Healthy without help, every leg must hold that content, and no other leg file may exist.
 * The seed determines the choices, but not their timing.
 */
import { existsSync, readdirSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../support/util/prng.ts';
import { volumeSchema, type Volume } from '../../../kubernetes/api/resources.ts';
import { LEASE_SECONDS, parseLegId, toExportName } from '../../../kubernetes/rules/volume.ts';
import { needs } from '../../support/capabilities.ts';
import { BLOCK, CUSTOM, fill, MIB, useCluster } from '../../support/kubernetes/fixture.ts';
import type { TestCluster, TestNode } from '../../support/kubernetes/fixture.ts';
import { SEED } from '../../support/long-run.ts';
import { runAsync } from '../../support/process/run.ts';

const MINUTES = Number(process.env['DMIOD_TEST_MINUTES'] ?? 20);
const CONTROLLER_FLAG = '--replace-leg-after=20';
/** The controller polls the Leases, and then needs two writes. */
const MAX_FALSE_SECONDS = LEASE_SECONDS + 10;
const FAULT_SECONDS = [1, 3, 8, 15, 25, MAX_FALSE_SECONDS + 5];
const WRITTEN_MIB = 16;
/** No fault explains these errors. */
const FATAL = /verification failed|INVALID_ARGUMENT|ALREADY_EXISTS|UNIMPLEMENTED|expect\(/;

const trace = (text: string) => process.stderr.write(`${new Date().toISOString()} ${text}\n`);

/** Rejects unless each MiB of a file or an export is filled with its byte from `content`. */
async function expectContent(path: string, content: readonly number[]): Promise<void> {
  const reads = content.flatMap((byte, mib) => ['-c', `read -q -P ${byte} ${mib}M 1M`]);
  const { stdout, stderr } = await runAsync('/', 'qemu-io', '-rU', '-f', 'raw', ...reads, path);
  if (stdout + stderr !== '') throw new Error(`${path}: ${stdout}${stderr}`);
}

/** Owns one volume at a time, and at most one snapshot. */
class Client {
  name = '';
  content: number[] = [];
  private sizeBytes = 0;
  private snapshot: { id: string; content: number[] } | undefined;
  private node: TestNode;
  private count = 0;
  private readonly cluster: TestCluster;
  private readonly random: Prng;
  private readonly prefix: string;

  constructor(cluster: TestCluster, prefix: string, seed: number) {
    this.cluster = cluster;
    this.prefix = prefix;
    this.random = new Prng(seed);
    this.node = cluster.nodes[0];
  }

  async step(): Promise<void> {
    const others = [
      'read',
      'move',
      'replace',
      'takeSnapshot',
      'expand',
      'setLegs',
      'query',
    ] as const;
    const step = this.random.ratio(1, 2) ? 'write' : this.random.pick(others);
    trace(`  ${this.name} on ${this.node.name}: ${step}`);
    await this[step]();
  }

  /** Replaces the volume with an empty one, a clone or a restored snapshot. */
  async replace(): Promise<void> {
    const { cluster, random, snapshot } = this;
    const name = `${this.prefix}${++this.count}`;
    const { content, ...source } = random.pick([
      { content: Array<number>(WRITTEN_MIB).fill(0), sizeBytes: WRITTEN_MIB * MIB },
      ...(this.name === '' ? [] : [{ content: this.content, cloneOf: this.name }]),
      ...(snapshot ? [{ content: snapshot.content, snapshotId: snapshot.id }] : []),
    ]);
    const options = { sizeBytes: this.sizeBytes, legs: random.pick([1, 2, 2, 3]), ...source };
    await this.repeat(() => cluster.call('CreateVolume', cluster.toCreateRequest(name, options)));
    if (this.name !== '') await this.delete();
    [this.name, this.content, this.sizeBytes] = [name, content, options.sizeBytes];
  }

  async delete(): Promise<void> {
    await this.move();
    await this.repeat(() => this.cluster.call('DeleteVolume', { volumeId: this.name }));
    await this.deleteSnapshot();
  }

  read(): Promise<void> {
    return this.use((uri) => expectContent(uri, this.content));
  }

  private async write(): Promise<void> {
    const [byte, mib] = [this.random.between(1, 255), this.random.below(WRITTEN_MIB)];
    await this.use((uri) => fill(uri, byte, mib));
    this.content = this.content.with(mib, byte);
  }

  private async move(): Promise<void> {
    await this.repeat(() => this.callNode('NodeUnpublishVolume', 'NodeUnstageVolume'));
    this.node = this.random.pick(this.cluster.nodes);
  }

  private async takeSnapshot(): Promise<void> {
    await this.deleteSnapshot();
    const request = { sourceVolumeId: this.name, name: `${this.prefix}${++this.count}` };
    await this.repeat(() => this.cluster.call('CreateSnapshot', request));
    this.snapshot = { id: `${this.name}@${request.name}`, content: this.content };
  }

  private async deleteSnapshot(): Promise<void> {
    const snapshotId = this.snapshot?.id;
    if (snapshotId) await this.repeat(() => this.cluster.call('DeleteSnapshot', { snapshotId }));
    this.snapshot = undefined;
  }

  private async expand(): Promise<void> {
    this.sizeBytes += MIB;
    const request = { volumeId: this.name, capacityRange: { requiredBytes: this.sizeBytes } };
    await this.repeat(() => this.cluster.call('ControllerExpandVolume', request));
  }

  private async setLegs(): Promise<void> {
    const spec = { legCount: this.random.pick([1, 2, 2, 3]) };
    await this.repeat(() =>
      this.cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/${this.name}`, { spec }),
    );
  }

  private query(): Promise<void> {
    const request = { volumeId: this.name, volumeCapabilities: [BLOCK] };
    return this.use(async () => {
      await this.callNode('NodeGetVolumeStats', 'NodeExpandVolume', 'NodeGetInfo');
      for (const method of ['ValidateVolumeCapabilities', 'GetCapacity', 'ListSnapshots'])
        await this.cluster.call(method, request);
    });
  }

  /** Publishes the volume. The I/O bypasses the loop device, which has a cache and dies with dmiod. */
  private use(access: (uri: string) => Promise<void>): Promise<void> {
    return this.repeat(async () => {
      await this.callNode('NodeStageVolume', 'NodePublishVolume');
      await access(`nbd+unix:///${this.name}?socket=${this.node.dir}/nbd.sock`);
    });
  }

  private async callNode(...methods: readonly string[]): Promise<void> {
    for (const method of methods) await this.node.call(method, this.node.toRequest(this.name));
  }

  private repeat(attempt: () => Promise<unknown>): Promise<void> {
    let last = '';
    const onError = (error: unknown) => {
      if (String(error) !== last) trace(`  ${this.name}: ${(last = String(error))}`);
      if (FATAL.test(last)) throw error;
      return sleep(1000, false);
    };
    const describe = () => `a step of ${this.name} succeeds: ${last}`;
    return this.cluster.waitUntil(describe, () => attempt().then(() => true, onError));
  }
}

async function listVolumes(cluster: TestCluster): Promise<Volume[]> {
  const list = await cluster.send<{ items: unknown }>('GET', `${CUSTOM}/dmiodvolumes`);
  return volumeSchema.array().parse(list?.items);
}

/** Asks the daemons whether the volume serves I/O with all its legs. */
async function isHealthy({ nodes }: TestCluster, { metadata, spec, status }: Volume) {
  const find = (name = '') => nodes.find((node) => node.name === name && node.daemonProcess);
  const mirror = await find(status.primary)
    ?.daemon.find(metadata.name)
    .catch(() => undefined);
  if (mirror === undefined || ['failed', 'suspended', 'starting'].includes(mirror.state))
    return false;
  const ids = mirror.legs.filter((l) => l.state === 'in-sync').map(({ leg }) => parseLegId(leg));
  return spec.legs.filter(({ id, node }) => ids.includes(id) && find(node)).length >= spec.legCount;
}

/** Checks the reports until `isDone`. The API server and the controller must be running. */
async function checkReports(cluster: TestCluster, isDone: () => boolean): Promise<void> {
  const trueAtMs = new Map<string, number>();
  while (!isDone()) {
    await sleep(1000);
    for (const volume of await listVolumes(cluster)) {
      const {
        metadata: { name },
        status,
      } = volume;
      if (status.provisioned) expect(status.inSync).not.toEqual([]);
      const isTrue = status.summary?.state !== 'Healthy' || (await isHealthy(cluster, volume));
      if (isTrue || !trueAtMs.has(name)) trueAtMs.set(name, Date.now());
      if (Date.now() - (trueAtMs.get(name) ?? 0) > 1000 * MAX_FALSE_SECONDS)
        throw new Error(`${name} is falsely reported as Healthy: ${JSON.stringify(status)}`);
    }
  }
}

const FAULTS = {
  'killed agent': (node: TestNode) => node.killAgent(),
  'killed daemon': (node: TestNode) => node.killDaemon(),
  'killed pod': (node: TestNode) => node.kill(),
  'power failure': (node: TestNode) => node.powerOff(),
  'full disk': (node: TestNode) => node.setDiskFull(true),
};

async function injectFaults(cluster: TestCluster, random: Prng): Promise<void> {
  const seconds = random.pick(FAULT_SECONDS);
  const outage = random.pick(['API', 'controller', '', '', '']);
  for (let count = random.pick([1, 1, 2]); count > 0; count--) {
    await sleep(random.below(4000));
    const [[name, inject], node] = [
      random.pick(Object.entries(FAULTS)),
      random.pick(cluster.nodes),
    ];
    trace(`${name} on ${node.name} for ${seconds} s${outage && `, without the ${outage}`}`);
    await inject(node);
  }
  if (outage === 'API') cluster.api.pause();
  if (outage === 'controller') await cluster.killController();
  const endMs = Date.now() + 1000 * seconds;
  await (outage ? sleep(1000 * seconds) : checkReports(cluster, () => Date.now() > endMs));
  cluster.api.resume();
  if (outage === 'controller') await cluster.restartController(CONTROLLER_FLAG);
  for (const node of cluster.nodes) await node.setDiskFull(false);
  await cluster.recover();
  trace('the faults have ended');
}

/** Waits until only the clients' volumes, legs and mirrors exist, and compares the legs. */
async function expectConverged(cluster: TestCluster, clients: readonly Client[]): Promise<void> {
  let state = '';
  const isConverged = async () => {
    const volumes = await listVolumes(cluster);
    state = `the cluster converges: ${JSON.stringify(volumes.map((v) => [v.spec, v.status]))}`;
    for (const volume of volumes) {
      const { spec, status } = volume;
      if (status.summary?.state !== 'Healthy' || spec.legs.length !== spec.legCount) return false;
      if (!(await isHealthy(cluster, volume))) return false;
    }
    for (const { name, dir, daemon } of cluster.nodes) {
      const legs = volumes.flatMap((v) =>
        v.spec.legs.filter(({ node }) => node === name).map((leg) => toExportName(v, leg)),
      );
      const mirrors = volumes.filter((v) => v.status.primary === name).map((v) => v.metadata.name);
      const files = ['legs', 'labels']
        .map((sub) => join(dir, 'data', sub))
        .filter((path) => existsSync(path))
        .flatMap((path) => readdirSync(path))
        .filter((file) => !legs.some((leg) => file.startsWith(leg)));
      const devices = (await daemon.call('ls', {})).devices.map((device) => device.name);
      const leaked = [...files, ...devices.filter((d) => ![...legs, ...mirrors].includes(d))];
      state += `\n${name} has leaked: ${leaked.join()}`;
      if (leaked.length > 0) return false;
    }
    return volumes.length === clients.length;
  };
  await cluster.waitUntil(
    () => state,
    async () => (await isConverged()) || sleep(500, false),
  );
  for (const { name, content } of clients)
    for (const file of cluster.nodes.flatMap((node) => node.listLegFiles(name)))
      await expectContent(file, content);
}

describe('the CSI driver', () => {
  needs('mounts', 'loop devices', 'FUSE');

  const getCluster = useCluster({ diskMib: 512 });

  it(
    `keeps the data, reports the truth and converges (seed ${SEED})`,
    async () => {
      const cluster = getCluster();
      await cluster.restartController(CONTROLLER_FLAG);
      const random = new Prng(SEED);
      const clients = ['x', 'y'].map((prefix) => new Client(cluster, prefix, random.u32()));
      for (const client of clients) await client.replace();
      for (const endMs = Date.now() + MINUTES * 60_000; Date.now() < endMs;) {
        const round = { hasFaults: true, isOver: false };
        const faults = injectFaults(cluster, random).finally(() => (round.hasFaults = false));
        const work = clients.map(async (client) => {
          while (round.hasFaults) await client.step().then(() => sleep(700));
        });
        await Promise.all([
          faults.then(() => checkReports(cluster, () => round.isOver)),
          Promise.all(work)
            .then(() => expectConverged(cluster, clients))
            .finally(() => (round.isOver = true)),
        ]);
      }
      for (const client of clients) await client.read().then(() => client.delete());
      await expectConverged(cluster, []);
    },
    (MINUTES + 10) * 60_000,
  );
});
