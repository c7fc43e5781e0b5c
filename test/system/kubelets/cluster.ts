// Controls a test cluster, which cluster.sh runs, and reads its objects.
import { existsSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { request } from 'node:http';
import { join } from 'node:path';
import { text } from 'node:stream/consumers';

import type { CoreV1Event, V1Node, V1PersistentVolumeClaim, V1Pod } from '@kubernetes/client-node';

import { type Volume, volumeSchema } from '../../../kubernetes/api/resources.ts';
import { runOrThrow } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { imageDir } from '../vm/support/image.ts';
import { TOOLS_DIR } from '../../support/kubernetes/tools.ts';
import { getImageDir, SIDECAR_DIR } from './images.ts';

const SCRIPT_DIR = join(ROOT, 'test/system/kubelets');
/** This only catches hangs, so it is generous enough for a busy machine. */
const WAIT_TIMEOUT_MS = 400_000;

export const NODES = ['n1', 'n2', 'n3'];
export const GUEST = 'n4';

export interface ClusterOptions {
  /** `guest` has the real agent, which can attach volumes only on the node that `startGuest` adds. */
  readonly image?: 'loop' | 'guest';
  /** How long a silent node remains Ready. Kubernetes' default is 50 seconds. */
  readonly nodeGraceSeconds?: number;
  readonly nodeCount?: number;
  /** False if the scenario installs the chart itself. */
  readonly hasChart?: boolean;
  /** Values of the chart, as for `helm --set`. */
  readonly settings?: readonly string[];
}

/** Three nodes and a control plane. Test objects are in the namespace `default`. */
export class Cluster {
  /** The state and logs. This is in /var/tmp, because leg files need a real filesystem. */
  readonly dir = mkdtempSync('/var/tmp/dmiod-kubernetes-');
  private readonly image: string;
  private readonly nodeGraceSeconds: number;
  private readonly options: ClusterOptions;

  constructor(options: ClusterOptions = {}) {
    const { image = 'loop', nodeGraceSeconds = 25 } = options;
    this.options = options;
    this.image = image;
    this.nodeGraceSeconds = nodeGraceSeconds;
  }

  /** Starts the nodes and installs the chart. */
  async start(): Promise<void> {
    await this.run('up', String(this.options.nodeCount ?? NODES.length), getImageDir());
    if (this.options.hasChart === false) return;
    await this.kubectl('create', 'namespace', 'dmiod');
    await this.install(...(this.options.settings ?? []));
  }

  async kill(): Promise<void> {
    if (existsSync(join(this.dir, 'pid'))) await this.run('down');
  }

  /** Kills the cluster, and removes its files unless `shouldKeep` is set. */
  async stop(shouldKeep = false): Promise<void> {
    await this.kill();
    if (shouldKeep) process.stderr.write(`The logs of the cluster are in ${this.dir}.\n`);
    else rmSync(this.dir, { recursive: true, force: true });
  }

  /** Returns the values that adapt the chart to this cluster. */
  listChartValues(): readonly string[] {
    return [
      `image.repository=localhost/dmiod,image.tag=${this.image}`,
      // The host may have no /lib/modules, which the runtime would then create.
      'modulesDir=/run/modules',
      ...(SIDECAR_DIR === undefined ? ['provisioner', 'resizer'] : []).map(
        (name) => `sidecars.${name}=localhost/dmiod:${this.image}`,
      ),
    ];
  }

  /** Installs or upgrades the chart, and waits until the driver is ready on every node. */
  async install(...settings: readonly string[]): Promise<void> {
    const values = [...this.listChartValues(), ...settings];
    const chart = join(ROOT, 'kubernetes/chart');
    await this.helm('upgrade', '--install', 'dmiod', chart, '--set', values.join(','));
    await this.waitForDriver();
  }

  /** Waits until all pods of the chart are up to date and Ready. */
  async waitForDriver(): Promise<void> {
    const timeout = `--timeout=${WAIT_TIMEOUT_MS}ms`;
    for (const name of ['daemonset/dmiod-node', 'deployment/dmiod-controller']) {
      await this.kubectl('--namespace=dmiod', 'rollout', 'status', timeout, name);
    }
  }

  /** Boots a guest with a real nbd driver as a fourth node, and waits for the driver there. */
  async startGuest(): Promise<void> {
    await this.runScript('guest.sh', [GUEST.slice(1), imageDir()]);
    await this.waitUntil('the driver is ready in the guest', async () => {
      const pod = await this.findNodePod(GUEST);
      return pod?.status?.containerStatuses?.every(({ ready }) => ready) === true;
    });
  }

  kubectl(...args: readonly string[]): Promise<string> {
    return this.run('kubectl', ...args);
  }

  helm(...args: readonly string[]): Promise<string> {
    return this.run('helm', '--namespace=dmiod', ...args);
  }

  /** Changes the power or the network link of a node. See cluster.sh. */
  async control(
    action: 'power-off' | 'power-on' | 'disconnect' | 'reconnect',
    node: string,
  ): Promise<void> {
    await this.run(action, node.slice(1));
  }

  async controlApi(action: 'pause' | 'resume'): Promise<void> {
    await this.run(`${action}-api`);
  }

  /** Runs a shell script on a node other than the guest, and returns its stdout. */
  runOnNode(node: string, script: string): Promise<string> {
    return this.run('exec', node.slice(1), 'sh', '-ec', script);
  }

  /** Runs a shell script in a container of the driver's pod on a node, and returns its stdout. */
  async runInDriver(node: string, container: 'dmiod' | 'agent', script: string): Promise<string> {
    const pod = (await this.findNodePod(node))?.metadata?.name ?? '';
    return this.kubectl(
      '--namespace=dmiod',
      'exec',
      pod,
      '-c',
      container,
      '--',
      'sh',
      '-ec',
      script,
    );
  }

  async apply(...items: readonly object[]): Promise<void> {
    const path = join(this.dir, 'objects.json');
    writeFileSync(path, JSON.stringify({ apiVersion: 'v1', kind: 'List', items }));
    await this.kubectl('apply', '--validate=false', '-f', path);
  }

  /** Lets writers start only on the given nodes. A cordon would also keep legs away from the others. */
  async scheduleOn(...nodes: readonly string[]): Promise<void> {
    await this.kubectl('label', 'nodes', '--all', '--overwrite', 'no-writers=');
    if (nodes.length > 0) await this.kubectl('label', 'nodes', ...nodes, 'no-writers-');
  }

  /** Runs kubernetes/recover.sh as the administrator. */
  recover(flags = ''): Promise<string> {
    return this.runAsAdmin(`${ROOT}/kubernetes/recover.sh ${flags}`);
  }

  /** Runs a shell script in which kubectl and helm have the administrator's rights. */
  runAsAdmin(script: string): Promise<string> {
    const settings = `HOME=${this.dir} KUBECONFIG=${this.dir}/admin.conf`;
    return this.runOnNode('n0', `export ${settings}\n${script}`);
  }

  /** Returns the objects at an API path. This is much cheaper than starting kubectl. */
  list<T>(path: string): Promise<readonly T[]> {
    return new Promise((resolve, reject) => {
      const options = { socketPath: join(this.dir, 'api.sock'), path, agent: false };
      const call = request(options, (reply) => {
        text(reply)
          .then((body) => {
            if (reply.statusCode !== 200) throw new Error(`cannot list ${path}: ${body}`);
            resolve((JSON.parse(body) as { items: T[] }).items);
          })
          .catch(reject);
      });
      call.on('error', reject).end();
    });
  }

  async listVolumes(): Promise<readonly Volume[]> {
    const objects = await this.list('/apis/dmiod.io/v1alpha1/dmiodvolumes');
    return objects.map((object) => volumeSchema.parse(object));
  }

  listClaims(): Promise<readonly V1PersistentVolumeClaim[]> {
    return this.list('/api/v1/namespaces/default/persistentvolumeclaims');
  }

  listEvents(objectName: string): Promise<readonly CoreV1Event[]> {
    const selector = `fieldSelector=involvedObject.name=${objectName}`;
    return this.list(`/api/v1/namespaces/default/events?${selector}`);
  }

  async findNodePod(node: string): Promise<V1Pod | undefined> {
    const query = `labelSelector=app.kubernetes.io/component=node&fieldSelector=spec.nodeName=${node}`;
    return (await this.list<V1Pod>(`/api/v1/namespaces/dmiod/pods?${query}`))[0];
  }

  async isNodeReady(node: string): Promise<boolean> {
    const [found] = await this.list<V1Node>(`/api/v1/nodes?fieldSelector=metadata.name=${node}`);
    return found?.status?.conditions?.find(({ type }) => type === 'Ready')?.status === 'True';
  }

  /** Waits until every volume has all its legs in sync. */
  waitUntilHealthy(): Promise<void> {
    return this.waitUntil('all volumes are healthy', async () =>
      (await this.listVolumes()).every(
        ({ spec, status }) =>
          status.summary?.state === 'Healthy' && status.inSync.length === spec.legs.length,
      ),
    );
  }

  waitUntil(description: string, condition: () => boolean | Promise<boolean>): Promise<void> {
    return pollUntil(condition, { description, intervalMs: 250, timeoutMs: WAIT_TIMEOUT_MS });
  }

  private run(...args: readonly string[]): Promise<string> {
    return this.runScript('cluster.sh', args);
  }

  private runScript(name: string, args: readonly string[]): Promise<string> {
    return runOrThrow('env', [
      `TOOLS=${TOOLS_DIR}`,
      `CLUSTER=${this.dir}`,
      `NODE_GRACE_SECONDS=${this.nodeGraceSeconds}`,
      join(SCRIPT_DIR, name),
      ...args,
    ]);
  }
}

/** Returns the nodes that store the legs of a volume. */
export function listLegNodes({ spec }: Volume): string[] {
  return spec.legs.map(({ node }) => node);
}
