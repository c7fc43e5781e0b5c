/**
 * The agent's main loop, its report in the DmiodNode, and its registration with the kubelet.
 *
 * Each pass compares all cached volumes with one status of dmiod, and starts a task for each
 * difference (volume.ts). Events only wake the loop, so a missed event merely delays the work.
 */
import { randomBytes } from 'node:crypto';
import { writeFile } from 'node:fs/promises';
import { isIPv6 } from 'node:net';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import * as z from 'zod';

import { Api } from '../api/client.ts';
import { DRIVER, nodeStatusSchema, type DmiodNode, type Volume } from '../api/resources.ts';
import { defineMethod, IDENTITY, serve } from '../csi/server.ts';
import * as rules from '../rules/volume.ts';
import { explainError, ifChanged, log, Scheduler } from '../runtime.ts';
import { Disk, MAX_REPORTED_NAMES, type DiskReport } from './disk.ts';
import { Daemon, type Attacher } from './host.ts';
import { Prober } from './reachability.ts';
import { createNodeService } from './service.ts';
import { sweepStrayFiles } from './stray-files.ts';
import { LocalVolume, toLaneKey } from './volume.ts';
import type { AgentContext, AgentOptions, Devices } from './volume.ts';
import { isControlError } from '../../core/control/error.ts';

/** The interval at which the agent renews its Lease, and looks for changes that have no event. */
const IDLE_MS = 5000;
const EVENT_WAIT_MS = 60_000;
const MODULE_RETRY_MS = 30_000;
const DAEMON_RETRY_MS = 500;

/** The `agent` mode of dmiod-csi. */
export class Agent {
  private readonly context: AgentContext;
  private readonly disk: Disk;
  private readonly prober = new Prober();
  private runId = createRunId();
  private renewedMs = -Infinity;
  private isReady = false;
  private attachProblem = '';

  constructor(options: AgentOptions, createAttacher: (daemon: Daemon) => Attacher) {
    const daemon = new Daemon(options.control);
    const attacher = createAttacher(daemon);
    const scheduler = new Scheduler();
    const state = { labels: new Map(), isDiskChecked: false };
    this.context = { options, daemon, attacher, scheduler, api: new Api(), ...state };
    this.disk = new Disk(this.context);
  }

  /** Fills the caches, serves the kubelet, and runs passes until the process ends. */
  async run(): Promise<never> {
    const { api, scheduler, options } = this.context;
    await api.watch(scheduler.wake);
    const endpoint = join(options.kubeletDir, 'plugins', DRIVER, 'csi.sock');
    const node = createNodeService(this.context);
    await serve(endpoint, { 'csi.v1.Identity': IDENTITY, 'csi.v1.Node': node });
    await this.register(endpoint);
    log.info('ready');
    void this.followEvents();
    void this.prober.run(api, options.nodeName, scheduler.wake);
    void sweepStrayFiles(this.context);
    return scheduler.loop(() => this.runPass(), IDLE_MS, endpoint);
  }

  /** Registers once volumes can be attached. The kubelet then sets the label that the scheduler requires. */
  private async register(endpoint: string): Promise<void> {
    const { attacher, options } = this.context;
    this.attachProblem = await attacher.prepare().then(() => '', explainError);
    if (this.attachProblem !== '') {
      log.warn(`pods on this node cannot use volumes: ${this.attachProblem}`);
      setTimeout(() => void this.register(endpoint), MODULE_RETRY_MS);
      return;
    }
    await serve(join(options.kubeletDir, 'plugins_registry', `${DRIVER}.sock`), {
      'pluginregistration.Registration': {
        GetInfo: () => ({
          type: 'CSIPlugin',
          name: DRIVER,
          endpoint,
          supportedVersions: ['1.0.0'],
        }),
        NotifyRegistrationStatus: defineMethod({ error: z.string().default('') }, ({ error }) => {
          if (error === '') return undefined;
          // The kubelet tries again when the restarted agent creates a new socket.
          log.fatal(`the kubelet has refused the driver: ${error}`);
          process.exit(1);
        }),
      },
    });
  }

  /** Starts a pass after each event of dmiod, and while dmiod is unreachable. */
  private async followEvents(): Promise<never> {
    const { daemon, scheduler } = this.context;
    let after: number | undefined;
    for (;;) {
      try {
        const args = after === undefined ? {} : { after, waitMs: EVENT_WAIT_MS };
        after = (await daemon.call('events', args)).lastSeq;
      } catch (error) {
        if (!isControlError(error)) throw error;
        after = undefined;
        await sleep(DAEMON_RETRY_MS);
      }
      scheduler.wake();
    }
  }

  private async runPass(): Promise<void> {
    const { api, daemon, scheduler, options } = this.context;
    // Copy the volumes first. A leg that is a member in the copy then had its export before the query.
    const volumes = new Map(api.volumes);
    const nodes = api.getNodes();
    let devices: Devices;
    try {
      devices = new Map((await daemon.call('status', {})).devices.map((d) => [d.name, d]));
    } catch (error) {
      this.runId = createRunId();
      this.report({ conditions: this.describeConditions(explainError(error)) });
      return;
    }
    const recorded = this.getRecordedStatus();
    const disk = this.disk.check({ volumes: [...volumes.values()], devices, recorded });
    // dmiod restarts its mirrors by itself, and none may continue before the disk has been checked.
    if (disk === undefined) return;
    this.context.isDiskChecked = true;
    for (const [name, volume] of volumes)
      new LocalVolume(this.context, name).schedule(volume, nodes, devices, disk);
    for (const { name, epoch } of devices.values()) {
      if (epoch !== null && !volumes.has(name))
        scheduler.start(toLaneKey(name, 'role'), () =>
          new LocalVolume(this.context, name).removeOrphan(),
        );
    }
    const node = api.dmiodNodes.get(options.nodeName);
    // The controller would expire a report that arrives before the first renewal.
    if (node === undefined || this.renewedMs > -Infinity)
      this.report(this.describeNode([...volumes.values()], devices, disk));
    // Only a complete pass renews the Lease, so the Lease also expires if dmiod hangs.
    if (node !== undefined && performance.now() >= this.renewedMs + IDLE_MS)
      scheduler.start('lease', async () => {
        await api.renewLease(node, this.disk.leaseAnnotations);
        this.renewedMs = performance.now();
      });
    if (!this.isReady && nodes.has(options.nodeName) && !this.hasLegsToResync()) {
      await writeFile(options.readyFile, '');
      this.isReady = true;
    }
  }

  private getRecordedStatus(): DmiodNode['status'] {
    const { api, options } = this.context;
    return api.dmiodNodes.get(options.nodeName)?.status ?? nodeStatusSchema.parse({});
  }

  private report(fields: Partial<DmiodNode['status']>): void {
    const { api, scheduler, options } = this.context;
    const status = this.getRecordedStatus();
    if (ifChanged(status, fields) !== undefined)
      scheduler.start('node', () => api.reportNode(options.nodeName, { ...status, ...fields }));
  }

  /** Keeps a rolling update from stopping the next node while a volume still depends on it alone. */
  private hasLegsToResync(): boolean {
    const { api, options } = this.context;
    const nodes = api.getNodes();
    return [...api.volumes.values()].some(
      (volume) =>
        !rules.isDisposable(volume) &&
        rules.getAvailableListedLegs(volume, nodes).length > 0 &&
        volume.spec.legs.some(
          ({ id, node, retiring }) =>
            node === options.nodeName && retiring !== true && !volume.status.inSync.includes(id),
        ),
    );
  }

  private describeNode(
    volumes: Volume[],
    devices: Devices,
    disk: DiskReport,
  ): Partial<DmiodNode['status']> {
    const { attacher, options } = this.context;
    const { nodeName, host, port } = options;
    const attached = [...devices.values()].filter((device) => attacher.find(device) !== undefined);
    return {
      address: `${isIPv6(host) ? `[${host}]` : host}:${port}`,
      runId: this.runId,
      unreachableNodes: this.prober.unreachableNodes,
      ...disk.fields,
      attachedVolumes: attached.map(({ name }) => name).sort(),
      provisioned: rules.formatQuantity(rules.sumProvisionedBytes(volumes, nodeName)),
      legs: volumes.flatMap(({ spec }) => spec.legs).filter(({ node }) => node === nodeName).length,
      conditions: this.describeConditions('', disk.problem),
    };
  }

  private describeConditions(
    daemonError: string,
    diskProblem = daemonError,
  ): DmiodNode['status']['conditions'] {
    const { api, options } = this.context;
    const nodes = api.getNodes();
    const dependent = [...api.volumes.values()]
      .filter((volume) => rules.dependsOnNode(volume, nodes, options.nodeName))
      .map(({ metadata }) => metadata.name);
    const names = dependent.sort().slice(0, MAX_REPORTED_NAMES).join(', ');
    const unreachable = `The other nodes cannot connect to port ${options.port}. Check the firewall`;
    const problems = {
      Ready: daemonError,
      SafeToStop: names === '' ? '' : `This node has the only in-sync leg of ${names}`,
      CanAttach: this.attachProblem,
      CanStore: diskProblem,
      Reachable: nodes.get(options.nodeName)?.isReachable === false ? unreachable : '',
    };
    return Object.entries(problems).map(([type, message]) => {
      return { type, status: message === '' ? 'True' : 'False', message };
    });
  }
}

function createRunId(): string {
  return randomBytes(4).toString('hex');
}
