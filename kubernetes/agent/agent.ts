/**
 * The agent's main loop, its report in the DmiodNode, and its registration with the kubelet.
 *
 * Each pass compares all cached volumes with one status of dmiod, and starts a task for each
 * difference (volume.ts). Events only wake the loop, so a missed event merely delays the work.
 */
import { mkdir, readdir, stat, statfs, writeFile } from 'node:fs/promises';
import { isIPv6 } from 'node:net';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import * as z from 'zod';

import { Api } from '../api/client.ts';
import { DRIVER, nodeStatusSchema, type DmiodNode, type Volume } from '../api/resources.ts';
import { defineMethod, IDENTITY, serve } from '../csi/server.ts';
import * as rules from '../rules/volume.ts';
import { ifChanged, log, Scheduler } from '../runtime.ts';
import { Daemon, type Attacher } from './host.ts';
import { createNodeService } from './service.ts';
import { getLegDir, LocalVolume, toLaneKey } from './volume.ts';
import type { AgentContext, AgentOptions, Devices } from './volume.ts';
import { getErrorMessage } from '../../core/control/error.ts';

/** The interval at which the agent renews its Lease, and looks for changes that have no event. */
const IDLE_MS = 5000;
const EVENT_WAIT_MS = 60_000;
const MODULE_RETRY_MS = 30_000;
const DAEMON_RETRY_MS = 500;
/** The space is reported after it has changed by this fraction, because each report reaches all nodes. */
const SPACE_STEP = 0.01;
/** This fraction is never promised. By default, the kubelet evicts pods if less than 15% is free. */
const RESERVE = 0.2;
const FULL_BELOW_BYTES = 8 * rules.MIB;
const MAX_REPORTED_NAMES = 20;

/** The `agent` mode of dmiod-csi. */
export class Agent {
  private readonly context: AgentContext;
  private space = { freeBytes: -Infinity, usableBytes: 0 };
  private renewedMs = -Infinity;
  private isReady = false;
  private attachProblem = '';

  constructor(options: AgentOptions, createAttacher: (daemon: Daemon) => Attacher) {
    const daemon = new Daemon(options.control);
    const attacher = createAttacher(daemon);
    const scheduler = new Scheduler();
    this.context = { options, daemon, attacher, scheduler, api: new Api(), labels: new Map() };
  }

  /** Fills the caches, serves the kubelet, and runs passes until the process ends. */
  async run(): Promise<never> {
    const { api, scheduler, options } = this.context;
    await mkdir(getLegDir(options), { recursive: true, mode: 0o700 });
    await api.watch(scheduler.wake);
    const endpoint = join(options.kubeletDir, 'plugins', DRIVER, 'csi.sock');
    const node = createNodeService(this.context);
    await serve(endpoint, { 'csi.v1.Identity': IDENTITY, 'csi.v1.Node': node });
    await this.register(endpoint);
    log.info('ready');
    void this.followEvents();
    return scheduler.loop(() => this.runPass(), IDLE_MS, endpoint);
  }

  /** Registers once volumes can be attached. The kubelet then sets the label that the scheduler requires. */
  private async register(endpoint: string): Promise<void> {
    const { attacher, options } = this.context;
    this.attachProblem = await attacher.prepare().then(() => '', getErrorMessage);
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
      } catch {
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
    const report = (fields: Partial<DmiodNode['status']>): void => {
      const status = api.dmiodNodes.get(options.nodeName)?.status ?? nodeStatusSchema.parse({});
      if (ifChanged(status, fields) !== undefined)
        scheduler.start('node', () => api.reportNode(options.nodeName, { ...status, ...fields }));
    };
    let devices: Devices;
    try {
      devices = new Map((await daemon.call('status', {})).devices.map((d) => [d.name, d]));
    } catch (error) {
      report({ conditions: this.describeConditions(getErrorMessage(error)) });
      return;
    }
    for (const [name, volume] of volumes)
      new LocalVolume(this.context, name).schedule(volume, nodes, devices);
    for (const { name, epoch } of devices.values()) {
      if (epoch !== null && !volumes.has(name))
        scheduler.start(toLaneKey(name, 'role'), () =>
          new LocalVolume(this.context, name).removeOrphan(),
        );
    }
    report(await this.describeNode([...volumes.values()], devices));
    // Only a complete pass renews the Lease, so the Lease also expires if dmiod or the disk hangs.
    const node = api.dmiodNodes.get(options.nodeName);
    if (node !== undefined && performance.now() >= this.renewedMs + IDLE_MS)
      scheduler.start('lease', async () => {
        await api.renewLease(node);
        this.renewedMs = performance.now();
      });
    if (!this.isReady && nodes.has(options.nodeName) && !this.hasLegsToResync()) {
      await writeFile(options.readyFile, '');
      this.isReady = true;
    }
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

  private async describeNode(volumes: Volume[], devices: Devices): Promise<DmiodNode['status']> {
    const { options } = this.context;
    const { nodeName, host, port } = options;
    const files = new Set(await readdir(getLegDir(options)).catch(() => []));
    const legs = volumes.flatMap((volume) =>
      volume.spec.legs
        .filter(({ node }) => node === nodeName)
        .map((leg) => ({
          id: leg.id,
          sizeBytes: rules.computePromisedBytes(volume),
          name: rules.toExportName(volume, leg),
          isNeeded: volume.status.legs[leg.id] === 'member' && !rules.isDisposable(volume),
        })),
    );
    const known = new Set(legs.map(({ name }) => name));
    const lost = legs.filter((l) => l.isNeeded && !(files.has(l.name) && devices.has(l.name)));
    return {
      address: `${isIPv6(host) ? `[${host}]` : host}:${port}`,
      ...(await this.measureSpace(legs)),
      provisioned: rules.formatQuantity(rules.sumProvisionedBytes(volumes, nodeName)),
      legs: legs.length,
      lostLegs: lost.map(({ id }) => id).sort(),
      unknownFiles: [...files].filter((name) => !known.has(name)).slice(0, MAX_REPORTED_NAMES),
      conditions: this.describeConditions(''),
    };
  }

  /** Counts what the legs have allocated as usable, because the controller subtracts their full sizes. */
  private async measureSpace(legs: readonly { name: string; sizeBytes: number }[]) {
    const { options } = this.context;
    const { bsize, blocks, bfree, bavail } = await statfs(options.dataDir);
    // The blocks that are reserved for root do not count.
    const capacityBytes = (blocks - bfree + bavail) * bsize;
    const freeBytes = bavail * bsize;
    let usableBytes = freeBytes - RESERVE * capacityBytes;
    for (const { name, sizeBytes } of legs) {
      const file = await stat(join(getLegDir(options), name)).catch(() => undefined);
      usableBytes += Math.min(sizeBytes, (file?.blocks ?? 0) * 512);
    }
    const changes = [freeBytes - this.space.freeBytes, usableBytes - this.space.usableBytes];
    if (changes.some((bytes) => Math.abs(bytes) > SPACE_STEP * capacityBytes))
      this.space = { freeBytes, usableBytes };
    return {
      usableBytes: Math.max(0, Math.floor(this.space.usableBytes / rules.MIB) * rules.MIB),
      full: freeBytes < FULL_BELOW_BYTES,
      capacity: rules.formatQuantity(capacityBytes),
      used: rules.formatQuantity(Math.max(0, capacityBytes - this.space.freeBytes)),
    };
  }

  private describeConditions(daemonError: string): DmiodNode['status']['conditions'] {
    const { api, options } = this.context;
    const nodes = api.getNodes();
    const dependent = [...api.volumes.values()]
      .filter((volume) => rules.dependsOnNode(volume, nodes, options.nodeName))
      .map(({ metadata }) => metadata.name);
    const names = dependent.sort().slice(0, MAX_REPORTED_NAMES).join(', ');
    const problems = {
      Ready: daemonError,
      SafeToStop: names === '' ? '' : `This node has the only in-sync leg of ${names}`,
      CanAttach: this.attachProblem,
    };
    return Object.entries(problems).map(([type, message]) => {
      return { type, status: message === '' ? 'True' : 'False', message };
    });
  }
}
