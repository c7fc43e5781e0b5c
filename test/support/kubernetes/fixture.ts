// A real API server, a controller, and three nodes with a daemon and an agent each. No kubelet runs,
// so the tests make the CSI calls and set the nodes' Ready conditions themselves.
import { randomBytes } from 'node:crypto';
import { mkdirSync, readdirSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { rmdirSync, unlinkSync } from 'node:fs';
import { request } from 'node:https';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { Daemon } from '../../../kubernetes/agent/host.ts';
import { toLeaseName } from '../../../kubernetes/api/names.ts';
import {
  API_VERSION,
  DRIVER,
  GROUP,
  NODE_TOPOLOGY_KEY,
} from '../../../kubernetes/api/resources.ts';
import { nodeSchema, volumeSchema } from '../../../kubernetes/api/resources.ts';
import type { DmiodNode, Volume } from '../../../kubernetes/api/resources.ts';
import { findFreePort } from '../process/nbd-servers.ts';
import { runAsync, runOrThrow } from '../process/run.ts';
import { DMIO, DMIOD, TestProcess } from '../process/test-process.ts';
import { ROOT } from '../root.ts';
import { pollUntil } from '../util/poll.ts';
import { createTempDir } from '../util/temp-dir.ts';
import { ApiServer } from './api-server.ts';
import { callCsi, CsiError } from './csi-client.ts';
import { ApiProxy } from './proxy.ts';
import { TcpRelay, type PortRule } from './relay.ts';
import { IMAGE_PATH } from './tools.ts';
import { listMounts } from '../../../daemon/host/os/mounts.ts';

export const MIB = 2 ** 20;
const ACCESS_MODE = { mode: 'SINGLE_NODE_WRITER' };
export const BLOCK = { block: {}, accessMode: ACCESS_MODE };
export const EXT4 = { mount: { fsType: 'ext4' }, accessMode: ACCESS_MODE };
export const XFS = { mount: { fsType: 'xfs' }, accessMode: ACCESS_MODE };
export const CUSTOM = `/apis/${GROUP}/${API_VERSION}`;
const PROGRAM = join(ROOT, 'dist/csi-test/dmiod-csi.js');
const WAIT_MS = 150_000;

/** Repeats a CSI call for as long as the answer asks for that, as the sidecars and the kubelet do. */
export async function retry<T>(call: () => Promise<T>): Promise<T> {
  let result: { value: T } | undefined;
  let last: unknown;
  const attempt = async (): Promise<boolean> => {
    try {
      result = { value: await call() };
    } catch (error) {
      if (!(error instanceof CsiError && /ABORTED|UNAVAILABLE/.test(error.code))) throw error;
      last = error;
    }
    return result !== undefined;
  };
  const description = () => `the call succeeds: ${String(last)}`;
  await pollUntil(attempt, { description, intervalMs: 200, timeoutMs: WAIT_MS });
  return (result as { value: T }).value;
}

/** Starts a program that the kernel kills if the test process dies, and waits for its "ready". */
async function start(
  dir: string,
  args: string[],
  kubeconfig = '',
  ...env: string[]
): Promise<TestProcess> {
  const wrapper = ['setpriv', '--pdeathsig', 'KILL', 'env', `KUBECONFIG=${kubeconfig}`, ...env];
  const child = new TestProcess(dir, args, wrapper);
  return child.waitUntil(() => /"msg":"ready|"ready"/.test(child.stderr + child.stdout), WAIT_MS);
}

export class TestNode {
  name: string;
  readonly dir: string;
  readonly daemon: Daemon;
  /** The agent reaches the API server through this proxy. */
  readonly proxy: ApiProxy;
  readonly processes: TestProcess[] = [];
  daemonProcess: TestProcess | undefined;
  agentProcess: TestProcess | undefined;
  port = 0;
  private relay: TcpRelay | undefined;
  private readonly diskFaults = new Set<'failed' | 'missing'>();
  private readonly cluster: TestCluster;

  constructor(cluster: TestCluster, name: string) {
    this.cluster = cluster;
    this.name = name;
    this.dir = join(cluster.dir, name);
    this.daemon = new Daemon(join(this.dir, 'control.sock'));
    this.proxy = new ApiProxy(cluster.api);
  }

  /** Starts whatever is not running, and makes the node Ready. */
  async powerOn(): Promise<void> {
    this.port ||= await findFreePort();
    mkdirSync(join(this.dir, 'data/state'), { recursive: true });
    await this.startDaemon();
    await this.startAgent();
    await this.cluster.waitUntil(`the agent of ${this.name} has reported`, async () => {
      const node = await this.cluster.readNode(this.name);
      return node?.status.conditions[0]?.status !== 'Unknown';
    });
    await this.setReady(true);
  }

  /** Kills the daemon and the agent, and drops the node's mounts. The Node stays Ready. */
  async kill(): Promise<void> {
    await Promise.all([this.killAgent(), this.killDaemon()]);
    for (const { mountPoint: path } of listMounts().toReversed())
      if (path.startsWith(`${this.dir}/kubelet/`)) await runAsync('/', 'umount', '--lazy', path);
    for (const file of readdirSync(this.dir).filter((name) => name.endsWith('.loop'))) {
      const path = join(this.dir, file);
      const { device } = JSON.parse(readFileSync(path, 'utf8')) as { device: string };
      await runAsync('/', 'losetup', '--detach', device);
      rmSync(path);
    }
    for (const { mountPoint: path } of listMounts())
      if (path.startsWith(`${this.dir}/`)) await runAsync('/', 'umount', '--lazy', path);
  }

  async powerOff(): Promise<void> {
    await this.kill();
    await this.skipSilence();
  }

  /** Gives a silent node the objects that it would have a minute later: all its reports have expired. */
  async skipSilence(): Promise<void> {
    const { cluster, name } = this;
    await this.shortenLease(3);
    const { status } = (await cluster.readNode(name)) ?? {};
    const conditions = status?.conditions.map((one) => ({ ...one, status: 'Unknown' }));
    await cluster.send('PATCH', `${CUSTOM}/dmiodnodes/${name}/status`, { status: { conditions } });
    await this.setReady(false);
  }

  /** Lets the Lease expire early, unless the agent renews it. */
  async shortenLease(leaseDurationSeconds: number): Promise<void> {
    const path = `/apis/coordination.k8s.io/v1/namespaces/default/leases/${toLeaseName(this.name)}`;
    await this.cluster.send('PATCH', path, { spec: { leaseDurationSeconds } });
  }

  async killDaemon(): Promise<void> {
    await this.daemonProcess?.stop('SIGKILL');
    this.daemonProcess = undefined;
  }

  async killAgent(): Promise<void> {
    await this.agentProcess?.stop('SIGKILL');
    this.agentProcess = undefined;
  }

  async startAgent(): Promise<void> {
    if (this.agentProcess !== undefined) return;
    const { dir, cluster } = this;
    const kubeconfig = join(dir, 'kubeconfig');
    cluster.api.writeKubeconfig(kubeconfig, {
      url: await this.proxy.listen(),
      token: await cluster.createToken('dmiod-node'),
    });
    const flags = {
      'node-name': this.name,
      host: '127.0.0.1',
      port: this.port,
      'data-dir': join(dir, 'data'),
      'kubelet-dir': join(dir, 'kubelet'),
      control: this.daemon.socket,
      'nbd-socket': join(dir, 'nbd.sock'),
      'psk-file': join(cluster.dir, 'keys'),
      'ready-file': join(dir, 'ready'),
      dmio: DMIO,
    };
    const args = Object.entries(flags).map(([flag, value]) => `--${flag}=${value}`);
    this.agentProcess = await start(
      dir,
      [PROGRAM, 'agent', ...args],
      kubeconfig,
      `PATH=${IMAGE_PATH}`,
    );
    this.processes.push(this.agentProcess);
  }

  private async startDaemon(): Promise<void> {
    if (this.daemonProcess !== undefined) return;
    const config = `
      listen = ["unix:${this.dir}/nbd.sock", "tcp:127.0.0.1:${this.relay?.targetPort ?? this.port}"]
      allow = ["uid:0", "psk:dmiod"]
      re-add-delay = 2
      [tls]
      mode = "required"
      psk-file = "${this.cluster.dir}/keys"
      plain-unix = true`;
    writeFileSync(join(this.dir, 'dmiod.toml'), config, { mode: 0o600 });
    const flags = ['--config=dmiod.toml', '--control=control.sock', '--state-dir=data/state'];
    const run = join(this.dir, 'run');
    mkdirSync(run, { recursive: true });
    writeFileSync(join(run, 'started'), '');
    this.daemonProcess = await start(this.dir, [DMIOD, ...flags], '', `RUNTIME_DIRECTORY=${run}`);
    this.processes.push(this.daemonProcess);
  }

  /** Puts the data directory on a small ext4 filesystem. Call this before the first `powerOn`. */
  async createDisk(mib: number): Promise<void> {
    const disk = `${this.dir}-disk`;
    await runOrThrow('mkfs.ext4', ['-q', '-b4096', '-m0', `${disk}.img`, `${mib}M`]);
    await runOrThrow('mount', ['--mkdir', '-o', 'loop', `${disk}.img`, disk]);
    mkdirSync(this.dir);
    symlinkSync(disk, join(this.dir, 'data'));
  }

  /** Fills the filesystem from `createDisk`, or frees that space again. */
  async setDiskFull(isFull: boolean): Promise<void> {
    const fillUp = 'sync -f .; fallocate -l 9G filler; cat /dev/zero >> filler2';
    await runAsync(`${this.dir}-disk`, 'sh', '-c', `${isFull ? fillUp : 'rm filler*'}; sync -f .`);
  }

  /** Makes the kernel give up the filesystem from `createDisk`, as after errors of the disk. */
  async failDisk(): Promise<void> {
    this.diskFaults.add('failed');
    const script = 'mount -o remount,abort "$0"; ! touch "$0/canary"';
    await runOrThrow('sh', ['-c', script, `${this.dir}-disk`]);
  }

  /** Reboots without the disk from `createDisk`, so that `rootDataDir` becomes the data directory. */
  async bootWithoutDisk(): Promise<void> {
    await this.kill();
    this.diskFaults.add('missing');
    mkdirSync(this.rootDataDir, { recursive: true });
    this.linkDataDir(this.rootDataDir);
    await this.powerOn();
  }

  /** The directory on the root filesystem that the disk normally hides. */
  get rootDataDir(): string {
    return `${this.dir}-root`;
  }

  /** Shuts a node with a failed or missing disk down, and mounts the disk again. Call `powerOn` next. */
  async repairDisk(): Promise<void> {
    if (this.diskFaults.size === 0) return;
    const disk = `${this.dir}-disk`;
    await this.kill();
    // The kernel closes the files of a killed daemon with a delay.
    await pollUntil(async () => (await runAsync('/', 'umount', disk)).code === 0);
    // This detaches the copies in other mount namespaces, which would keep the aborted filesystem alive.
    rmdirSync(disk);
    await runAsync('/', 'e2fsck', '-p', `${disk}.img`);
    await runOrThrow('mount', ['--mkdir', '-o', 'loop', `${disk}.img`, disk]);
    this.linkDataDir(disk);
    this.diskFaults.clear();
  }

  private linkDataDir(target: string): void {
    unlinkSync(join(this.dir, 'data'));
    symlinkSync(target, join(this.dir, 'data'));
  }

  /** Lets the other nodes connect through a relay. Call this before the first `powerOn`. */
  async createRelay(): Promise<void> {
    this.relay = new TcpRelay(await findFreePort());
    this.port = await this.relay.listen();
  }

  /** Blocks or opens the daemon's port for incoming connections. Requires `createRelay`. */
  setPortRule(rule: PortRule): void {
    if (this.relay === undefined) throw new Error(`node ${this.name} has no relay`);
    this.relay.setRule(rule);
  }

  /** True if the daemon runs, has its disk, and can be reached. */
  get canServeLegs(): boolean {
    const isOpen = (this.relay?.rule ?? 'accept') === 'accept';
    return this.daemonProcess !== undefined && this.diskFaults.size === 0 && isOpen;
  }

  /** Lets only the Node lose its readiness for a while, as when the kubelet stalls or restarts. */
  async flap(status: 'False' | 'Unknown', durationMs: number): Promise<void> {
    const path = `/api/v1/nodes/${this.name}/status`;
    await this.cluster.send('PATCH', path, { status: { conditions: [{ type: 'Ready', status }] } });
    await sleep(durationMs);
    await this.setReady(true);
  }

  /** Switches the machine off, and deletes its Node. */
  async leave(): Promise<void> {
    await this.powerOff();
    await this.cluster.send('DELETE', `/api/v1/nodes/${this.name}`);
  }

  /** Lets a machine that has left join again with its disk, under any name. */
  async join(name: string): Promise<void> {
    this.name = name;
    await this.cluster.send('POST', '/api/v1/nodes', { metadata: { name } });
    await this.powerOn();
  }

  /** Closes the servers that run in the test's process. */
  close(): void {
    this.proxy.close();
    this.relay?.close();
  }

  async setReady(isReady: boolean): Promise<void> {
    const conditions = [{ type: 'Ready', status: isReady ? 'True' : 'Unknown' }];
    const path = `/api/v1/nodes/${this.name}/status`;
    await this.cluster.send('PATCH', path, { status: { conditions } });
  }

  call<Response = unknown>(method: string, args: object): Promise<Response> {
    return callCsi(join(this.dir, 'kubelet/plugins', DRIVER, 'csi.sock'), 'Node', method, args);
  }

  /** Returns the arguments of the Node service's calls for a volume. */
  toRequest(volumeId: string, volumeCapability: object = BLOCK) {
    const stagingTargetPath = join(this.dir, 'kubelet/staging', volumeId);
    const targetPath = join(this.dir, 'kubelet/pod', volumeId);
    return { volumeId, volumeCapability, stagingTargetPath, targetPath, volumePath: targetPath };
  }

  /** Stages and publishes a volume, and returns the path that a pod would get. */
  async use(name: string, capability: object = BLOCK): Promise<string> {
    const args = this.toRequest(name, capability);
    await retry(() => this.call('NodeStageVolume', args));
    await retry(() => this.call('NodePublishVolume', args));
    return args.targetPath;
  }

  async release(name: string): Promise<void> {
    await retry(() => this.call('NodeUnpublishVolume', this.toRequest(name)));
    await retry(() => this.call('NodeUnstageVolume', this.toRequest(name)));
  }

  listLegFiles(volume: string): string[] {
    const dir = join(this.dir, 'data/legs');
    const names = readdirSync(dir).filter((name) => name.startsWith(`${volume}.`));
    return names.map((name) => join(dir, name));
  }
}

export interface VolumeOptions {
  readonly legs?: number;
  readonly sizeBytes?: number;
  /** The node that the scheduler has chosen. */
  readonly node?: TestNode;
  readonly capability?: object;
  readonly snapshotId?: string;
  readonly cloneOf?: string;
  readonly parameters?: object;
}

export class TestCluster {
  readonly dir: string;
  readonly api: ApiServer;
  readonly nodes: readonly [TestNode, TestNode, TestNode];
  readonly socket: string;
  private controller: TestProcess | undefined;

  private constructor(dir: string, api: ApiServer) {
    this.dir = dir;
    this.api = api;
    this.socket = join(dir, 'csi.sock');
    this.nodes = [new TestNode(this, 'a'), new TestNode(this, 'b'), new TestNode(this, 'c')];
  }

  static async create(): Promise<TestCluster> {
    const dir = createTempDir();
    return new TestCluster(dir, await ApiServer.start(join(dir, 'api')));
  }

  async start(): Promise<void> {
    const { api, dir } = this;
    writeFileSync(join(dir, 'keys'), `dmiod:${randomBytes(32).toString('hex')}\n`, { mode: 0o600 });
    await api.helm('install', 'dmiod', join(ROOT, 'kubernetes/chart'), '--set=image.repository=x');
    for (const { name } of this.nodes)
      await this.send('POST', '/api/v1/nodes', { metadata: { name } });
    await Promise.all([this.restartController(), ...this.nodes.map((node) => node.powerOn())]);
    await this.recover();
  }

  async restartController(...flags: readonly string[]): Promise<void> {
    await this.killController();
    const args = [PROGRAM, 'controller', `--endpoint=${this.socket}`, ...flags];
    const kubeconfig = join(this.dir, 'controller.conf');
    this.api.writeKubeconfig(kubeconfig, { token: await this.createToken('dmiod-controller') });
    this.controller = await start(this.dir, args, kubeconfig);
  }

  /** Starts a second replica of the controller, which the caller has to stop. */
  async startOtherController(...flags: readonly string[]) {
    const socket = join(this.dir, 'other.sock');
    const args = [PROGRAM, 'controller', `--endpoint=${socket}`, ...flags];
    return { socket, process: await start(this.dir, args, join(this.dir, 'controller.conf')) };
  }

  async killController(): Promise<void> {
    await this.controller?.stop('SIGKILL');
  }

  /** Returns a token of one of the chart's service accounts, so that the tests cover its roles. */
  async createToken(account: string): Promise<string> {
    const path = `/api/v1/namespaces/default/serviceaccounts/${account}/token`;
    const spec = { expirationSeconds: 86_400 };
    return (
      (await this.send<{ status: { token: string } }>('POST', path, { spec }))?.status.token ?? ''
    );
  }

  /** Brings all nodes back, and waits until each can take new legs. */
  async recover(): Promise<void> {
    for (const node of this.nodes) node.proxy.intercept = undefined;
    await Promise.all(this.nodes.map((node) => node.powerOn()));
    for (const { name, port } of this.nodes) {
      await this.waitUntil(`node ${name} is ready`, async () => {
        const { status } = (await this.readNode(name)) ?? {};
        const isSick = status?.conditions.some(
          (c) => c.type === 'Reachable' && c.status !== 'True',
        );
        return (
          status?.address === `127.0.0.1:${port}` &&
          status.conditions[0]?.status === 'True' &&
          !isSick
        );
      });
    }
  }

  async stop(): Promise<void> {
    const logDir = process.env['DMIOD_TEST_LOG_DIR'];
    if (logDir !== undefined) writeFileSync(join(logDir, 'driver.log'), this.formatLogs(Infinity));
    await Promise.all([this.controller?.stop('SIGKILL'), ...this.nodes.map((node) => node.kill())]);
    for (const node of this.nodes) node.close();
    for (const { mountPoint: path } of listMounts())
      if (this.nodes.some(({ dir }) => path === `${dir}-disk`))
        await runAsync('/', 'umount', '--lazy', path);
    await this.api.stop();
  }

  /** Sends a request to the API server. Returns undefined for status 404, and throws for other errors. */
  send<T>(method: string, path: string, body?: object): Promise<T | undefined> {
    const { url, token, certFile } = this.api;
    const type = method === 'PATCH' ? 'application/merge-patch+json' : 'application/json';
    const headers = { authorization: `Bearer ${token}`, 'content-type': type };
    return new Promise((resolve, reject) => {
      const outgoing = request(url + path, { method, headers, ca: readFileSync(certFile) });
      outgoing.on('error', reject).end(JSON.stringify(body));
      outgoing.on('response', (reply) => {
        let text = '';
        reply.on('data', (data: Buffer) => (text += data.toString()));
        reply.on('end', () => {
          if (reply.statusCode === 404) resolve(undefined);
          else if ((reply.statusCode ?? 0) < 300) resolve(JSON.parse(text) as T);
          else reject(new Error(`${method} ${path}: ${text}`));
        });
      });
    });
  }

  async readVolume(name: string): Promise<Volume> {
    return volumeSchema.parse(await this.send('GET', `${CUSTOM}/dmiodvolumes/${name}`));
  }

  async readNode(name: string): Promise<DmiodNode | undefined> {
    return nodeSchema.optional().parse(await this.send('GET', `${CUSTOM}/dmiodnodes/${name}`));
  }

  /** Returns the nodes of a volume's legs in the order of the spec, followed by the other nodes. */
  async getNodesByLeg(name: string): Promise<[TestNode, TestNode, TestNode]> {
    const names = (await this.readVolume(name)).spec.legs.map(({ node }) => node);
    const rank = (node: TestNode) => [...names, node.name].indexOf(node.name);
    const nodes: [TestNode, TestNode, TestNode] = [...this.nodes];
    return nodes.sort((a, b) => rank(a) - rank(b));
  }

  call<Response = unknown>(method: string, args: object): Promise<Response> {
    return callCsi(this.socket, 'Controller', method, args);
  }

  toCreateRequest(name: string, options: VolumeOptions = {}): object {
    const { legs = 2, sizeBytes = 32 * MIB, node, snapshotId, cloneOf: volumeId } = options;
    const source = snapshotId ? { snapshot: { snapshotId } } : volumeId && { volume: { volumeId } };
    const segments = { [NODE_TOPOLOGY_KEY]: node?.name };
    return {
      name,
      capacityRange: { requiredBytes: sizeBytes },
      volumeCapabilities: [options.capability ?? BLOCK],
      parameters: { legs: String(legs), ...options.parameters },
      volumeContentSource: source,
      accessibilityRequirements: node && { preferred: [{ segments }] },
    };
  }

  async createVolume(name: string, options: VolumeOptions = {}): Promise<void> {
    await retry(() => this.call('CreateVolume', this.toCreateRequest(name, options)));
  }

  /** Returns the ID of the new snapshot. */
  async createSnapshot(sourceVolumeId: string, name: string): Promise<string> {
    type Response = { snapshot: { snapshotId: string } };
    const create = () => this.call<Response>('CreateSnapshot', { sourceVolumeId, name });
    return (await retry(create)).snapshot.snapshotId;
  }

  async expand(volumeId: string, requiredBytes: number): Promise<void> {
    const args = { volumeId, capacityRange: { requiredBytes } };
    await retry(() => this.call('ControllerExpandVolume', args));
  }

  /** Deletes volumes and their snapshots, and waits until their objects are gone. */
  async deleteVolumes(...names: readonly string[]): Promise<void> {
    for (const name of names) {
      const { spec } = await this.waitForVolume(name, ({ status }) => !status.staged);
      for (const snapshot of spec.snapshots)
        await retry(() => this.call('DeleteSnapshot', { snapshotId: `${name}@${snapshot}` }));
      await retry(() => this.call('DeleteVolume', { volumeId: name }));
    }
    for (const name of names) await this.waitUntilGone(name);
  }

  waitUntilGone(name: string): Promise<void> {
    const read = () => this.send('GET', `${CUSTOM}/dmiodvolumes/${name}`);
    return this.waitUntil(`${name} is gone`, async () => (await read()) === undefined);
  }

  async waitForVolume(name: string, check: (volume: Volume) => boolean): Promise<Volume> {
    let volume = await this.readVolume(name);
    await this.waitUntil(
      () => `${String(check)} holds for ${JSON.stringify([volume.spec, volume.status])}`,
      async () => check((volume = await this.readVolume(name))),
    );
    return volume;
  }

  /** Waits until the volume has exactly the wanted number of legs, and all are in sync. */
  waitUntilHealthy(name: string): Promise<Volume> {
    return this.waitForVolume(
      name,
      ({ spec, status }) =>
        status.summary?.state === 'Healthy' &&
        spec.legs.length === spec.legCount &&
        status.inSync.length === spec.legCount,
    );
  }

  /** Like `pollUntil`, but a timeout shows the logs. */
  waitUntil(what: string | (() => string), check: () => boolean | Promise<boolean>): Promise<void> {
    const description = () => `${typeof what === 'string' ? what : what()}\n${this.formatLogs(40)}`;
    return pollUntil(check, { description, intervalMs: 100, timeoutMs: WAIT_MS });
  }

  /** Returns the last lines of all processes, in the order of their times. */
  private formatLogs(count: number): string {
    // dmiod logs the time as a number, and the driver as text.
    const toTime = (text = '') =>
      /^\d+$/.test(text) ? new Date(Number(text)).toISOString() : text;
    const toLines = (name: string, { stderr = '' } = {}) =>
      stderr
        .split('\n')
        .map((line) => `${toTime(/"time":"?([^",]*)/.exec(line)?.[1])} ${name} ${line}`);
    const lines = this.nodes.flatMap((n) => n.processes.flatMap((child) => toLines(n.name, child)));
    const all = [...lines, ...toLines('controller', this.controller)];
    return all
      .filter((line) => /^\d/.test(line))
      .sort()
      .slice(-count)
      .join('\n');
  }
}

/** Starts a cluster before the tests of a file, and returns a function that gives access to it. */
export function useCluster({ diskMib = 0, hasRelays = false } = {}): () => TestCluster {
  let cluster: TestCluster;
  beforeAll(async () => {
    cluster = await TestCluster.create();
    if (diskMib > 0) for (const node of cluster.nodes) await node.createDisk(diskMib);
    if (hasRelays) for (const node of cluster.nodes) await node.createRelay();
    await cluster.start();
  });
  afterEach(() => cluster.recover());
  afterAll(() => cluster.stop());
  return () => cluster;
}

/** Fills a range of a block volume with a byte, and flushes it. Rejects unless that is acknowledged. */
export async function fill(device: string, byte: number, offsetMib = 0, mib = 1): Promise<void> {
  await runQemuIo(device, `write -q -P ${byte} ${offsetMib}M ${mib}M`, 'flush');
}

/** Rejects unless a range of a block volume is filled with the byte. */
export async function expectFilled(device: string, byte: number, offsetMib = 0, mib = 1) {
  await runQemuIo(device, `read -q -P ${byte} ${offsetMib}M ${mib}M`);
}

function runQemuIo(device: string, ...commands: readonly string[]): Promise<string> {
  const args = commands.flatMap((command) => ['-c', command]);
  return runOrThrow('qemu-io', ['-f', 'raw', '-t', 'none', ...args, device]);
}
