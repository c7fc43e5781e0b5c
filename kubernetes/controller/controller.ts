/**
 * The controller's background work: failover, the replacement of legs, cleanup and events. Every
 * change is a compare-and-swap, so several controllers can run at once.
 */
import { isDeepStrictEqual } from 'node:util';
import type { V1PersistentVolume, V1Pod } from '@kubernetes/client-node';

import { Api, TIMEOUT } from '../api/client.ts';
import { ACCEPT_DATA_LOSS, DRIVER } from '../api/resources.ts';
import type { Leg, Nodes, Volume, VolumeSpec } from '../api/resources.ts';
import { IDENTITY, serve } from '../csi/server.ts';
import * as rules from '../rules/cluster.ts';
import * as moves from '../rules/moves.ts';
import { hasNodeLeft, isNodeLost } from '../rules/nodes.ts';
import { isOutdated } from '../rules/outdated.ts';
import { CLONE_PREFIX, isDisposable, isNew, isOnFullDisk, toExportName } from '../rules/volume.ts';
import { explainError, ifChanged, log, Scheduler } from '../runtime.ts';
import { Admission } from './admission.ts';
import { describeBinding } from './binding.ts';
import { serveMetrics } from './metrics.ts';
import { NodeMonitor } from './nodes.ts';
import { ControllerService, createLegId } from './service.ts';

/** A leg becomes overdue without a change of any object, so passes also run at this interval. */
const IDLE_MS = 5000;

export interface ControllerOptions {
  readonly endpoint: string;
  readonly metricsPort?: number;
  /** In seconds. */
  readonly replaceLegAfter: number;
  readonly storageNodeSelector: Readonly<Record<string, string>>;
}

/** The `controller` mode of dmiod-csi. */
export class Controller {
  private readonly options: ControllerOptions;
  private readonly api = new Api();
  private readonly scheduler = new Scheduler();
  private readonly admission = new Admission(this.api, this.scheduler, () => this.getCluster());
  private readonly monitor = new NodeMonitor(this.api, this.scheduler.wake);
  /** When each state of `listTimedStates` began. A restart of the controller only delays what follows. */
  private sinceMs = new Map<string, number>();
  /** The last reason for not deleting the pods of each volume, so that the event is not repeated. */
  private readonly obstacles = new Map<string, string>();

  constructor(options: ControllerOptions) {
    this.options = options;
  }

  /** Fills the caches, serves the sidecars, and runs passes until the process ends. */
  async run(): Promise<never> {
    const { api, scheduler } = this;
    await Promise.all([api.watch(scheduler.wake), api.watchPersistentVolumes(scheduler.wake)]);
    await api.watchClaims(scheduler.wake);
    const { methods } = new ControllerService(api, this.admission, () => this.getCluster());
    await serve(this.options.endpoint, {
      'csi.v1.Identity': IDENTITY,
      'csi.v1.Controller': methods,
    });
    const { metricsPort } = this.options;
    const getCurrentCluster = () => (this.monitor.isCurrent() ? this.getCluster() : undefined);
    if (metricsPort !== undefined) await serveMetrics(metricsPort, getCurrentCluster);
    log.info('ready');
    void this.monitor.run();
    return scheduler.loop(() => this.runPass(), IDLE_MS, this.options.endpoint);
  }

  private getCluster(): rules.Cluster {
    const volumes = [...this.api.volumes.values()];
    const hasLeft = (node: string) => hasNodeLeft(this.monitor.observe(node));
    const selector = this.options.storageNodeSelector;
    return { nodes: this.api.getNodes(), volumes, selector, hasLeft };
  }

  private runPass(): void {
    const cluster = this.getCluster();
    this.trackStates(cluster);
    for (const volume of cluster.volumes) {
      const { metadata, spec, status } = volume;
      const { name } = metadata;
      const start = (kind: string, task: () => Promise<unknown>) =>
        this.scheduler.start(`${name} ${kind}`, task);
      if (spec.legs.length === 0 && isDisposable(volume)) {
        start('delete', () => this.api.deleteVolume(volume));
        continue;
      }
      if (!isDeepStrictEqual(status.summary, rules.summarize(volume, cluster.nodes)))
        start('summary', () => this.updateSummary(name));
      if (isOutdated(volume)) continue;
      const change = this.planSpec(cluster, volume);
      if (change !== undefined) start('spec', () => this.updateSpec(name, addsLeg(volume, change)));
      if (rules.planStoreGrowth(cluster, volume)) start('store', () => this.growStore(name));
      const dropped = moves.listDroppedLegs(cluster, volume);
      if (dropped.length > 0) start('drop', () => this.dropLegs(volume, dropped));
      if (needsPodRestart(volume)) start('restart', () => this.restartPods(volume));
      if (this.needsFailover(volume)) start('failover', () => this.failOver(name));
      else this.obstacles.delete(name);
      if (metadata.annotations?.[ACCEPT_DATA_LOSS] !== undefined)
        start('accept', () => this.acceptDataLoss(name));
      for (const snapshot of spec.snapshots.filter((item) => item.startsWith(CLONE_PREFIX))) {
        if (isCloneDone(this.api.volumes.get(snapshot.slice(CLONE_PREFIX.length))))
          start(snapshot, () => this.removeCloneSnapshot(name, snapshot));
      }
    }
    for (const name of this.api.dmiodNodes.keys()) {
      // The Lease goes with the DmiodNode, and is needed to tell a moved disk from a copy (agent/disk.ts).
      const hasLegs = cluster.volumes.some(({ spec }) => spec.legs.some((l) => l.node === name));
      if (cluster.hasLeft(name) && !hasLegs)
        this.scheduler.start(`node ${name}`, () => this.api.deleteDmiodNode(name));
    }
  }

  private trackStates({ volumes, nodes }: rules.Cluster): void {
    const states = volumes.flatMap((volume) => listTimedStates(volume, nodes));
    const nowMs = performance.now();
    this.sinceMs = new Map(states.map((state) => [state, this.sinceMs.get(state) ?? nowMs]));
  }

  private hasLasted(state: string | undefined, seconds: number): boolean {
    return (this.sinceMs.get(state ?? '') ?? Infinity) < performance.now() - 1000 * seconds;
  }

  private planLegs(cluster: rules.Cluster, volume: Volume): Leg[] {
    const id = createLegId();
    const isOverdue = (leg: Leg): boolean =>
      this.hasLasted(leg.id, this.options.replaceLegAfter) &&
      rules.isLegDown(volume, cluster.nodes, leg);
    const legs =
      moves.planAdoption(cluster.nodes, volume) ??
      rules.planSpecLegs(cluster, volume, isOverdue, id);
    if (!isDeepStrictEqual(legs, volume.spec.legs)) return legs;
    if (this.hasLasted(toCreationState(volume), moves.CREATION_SECONDS))
      return moves.planStuckCreation(cluster, volume, id) ?? legs;
    if (this.hasLasted(toStayState(volume), moves.computeStaySeconds(volume)))
      return moves.planLocalLeg(cluster, volume, id) ?? legs;
    return legs;
  }

  /** Records the legs first, so that their files are deleted if their disk returns. */
  private async dropLegs(volume: Volume, dropped: readonly Leg[]): Promise<void> {
    await this.api.recordDroppedLegs(dropped.map((leg) => toExportName(volume, leg)));
    await this.api.updateSpec(volume.metadata.name, ({ spec }) => ({
      legs: spec.legs.filter(({ id }) => !dropped.some((leg) => leg.id === id)),
    }));
  }

  private planSpec(cluster: rules.Cluster, volume: Volume): Partial<VolumeSpec> | undefined {
    const { spec, status } = volume;
    const legs = this.planLegs(cluster, volume);
    const isCreated = isNew(volume) && status.provisioned;
    const binding = describeBinding(this.api, volume);
    return ifChanged(spec, { legs, ...binding, ...(isCreated && { createMarker: '' }) });
  }

  /** Adds a leg only under the lock for promises, so that no other change has to wait for that lock. */
  private updateSpec(name: string, mayAddLeg: boolean): Promise<Volume> {
    const update = (getCluster: () => rules.Cluster) =>
      this.api.updateSpec(name, (volume) => {
        const change = this.planSpec(getCluster(), volume);
        return mayAddLeg || !addsLeg(volume, change) ? change : undefined;
      });
    return mayAddLeg ? this.admission.run(update) : update(() => this.getCluster());
  }

  private growStore(name: string): Promise<Volume> {
    return this.admission.run((getCluster) =>
      this.api.updateStatus(name, (volume) => rules.planStoreGrowth(getCluster(), volume)),
    );
  }

  /** Reads the clone from the server first, because the cache may not have a new clone yet. */
  private async removeCloneSnapshot(name: string, snapshot: string): Promise<void> {
    if (!isCloneDone(await this.api.findVolume(snapshot.slice(CLONE_PREFIX.length)))) return;
    await this.api.updateSpec(name, ({ spec }) => ({
      snapshots: spec.snapshots.filter((other) => other !== snapshot),
    }));
  }

  private needsFailover({ status: { staged, primary } }: Volume): boolean {
    return staged && isNodeLost(this.monitor.observe(primary));
  }

  /** Returns the unfinished pods that use the volume on its primary. */
  private async listUsers({ metadata, status }: Volume): Promise<(V1Pod & rules.PodInfo)[]> {
    const pods = await this.api.listPods({ fieldSelector: `spec.nodeName=${status.primary}` });
    const pvs = [...this.api.allPersistentVolumes.values()];
    const isOurs = (pv: V1PersistentVolume) => pv.spec?.csi?.driver === DRIVER;
    const own = pvs.filter((pv) => isOurs(pv) && pv.spec?.csi?.volumeHandle === metadata.name);
    return pods
      .filter((pod) => !['Succeeded', 'Failed'].includes(pod.status?.phase ?? ''))
      .filter((pod) => findPodVolumes(pod, own).length > 0)
      .map((pod) => ({
        ...pod,
        hasController: pod.metadata?.ownerReferences?.some((o) => o.controller) === true,
        hasForeignVolume: listClaimNames(pod).some((claim) => {
          const bound = pvs.filter((pv) => isBoundTo(pv, pod, claim));
          // The cache may lag, so a claim without a known PersistentVolume could be another driver's.
          return bound.length === 0 || bound.some((pv) => !isOurs(pv) && isForOneNode(pv));
        }),
      }));
  }

  /** Deletes the pods of a failed filesystem, because a restarted container would get the same mount. */
  private async restartPods(volume: Volume): Promise<void> {
    const users = await this.listUsers(volume);
    // The agent clears the report before a new pod can run, so this order spares the new pods.
    if (!needsPodRestart(await this.api.readVolume(volume.metadata.name))) return;
    for (const pod of users.filter((user) => user.hasController && hasStarted(user))) {
      await this.api.deletePod(pod);
      await this.emit(volume, 'FilesystemFailed', `Deleted pod ${pod.metadata?.name}`);
    }
  }

  /** Deletes the volume's pods on a dead primary, and then clears `staged` (rule 6). */
  private async failOver(name: string): Promise<void> {
    const volume = await this.api.readVolume(name);
    const { primary, epoch } = volume.status;
    if (!this.needsFailover(volume)) return;
    const users = await this.listUsers(volume);
    for (const pod of users) {
      const obstacle = rules.findFailoverObstacle(volume, this.api.getNodes(), pod);
      if (obstacle === undefined) continue;
      const message =
        `Node ${primary} is not ready, but pod ${pod.metadata?.name} stays there, because ${obstacle}. ` +
        `If the node is down, run: kubectl taint node ${primary} node.kubernetes.io/out-of-service=:NoExecute`;
      if (this.obstacles.get(name) !== message) await this.emit(volume, 'FailoverWaits', message);
      this.obstacles.set(name, message);
      return;
    }
    for (const pod of users) {
      await this.api.deletePod(pod, { gracePeriodSeconds: 0 });
      const message = `Deleted pod ${pod.metadata?.name}, because ${primary} is not ready`;
      await this.emit(volume, 'Failover', message);
    }
    await this.api.updateStatus(name, ({ status }) =>
      status.epoch === epoch ? { staged: false } : undefined,
    );
  }

  /**
   * Carries out an administrator's annotation if it is valid, and removes the annotation in any
   * case.
   */
  private async acceptDataLoss(name: string): Promise<void> {
    let id: string | undefined;
    const volume = await this.api.updateStatus(name, (current) => {
      id = current.metadata.annotations?.[ACCEPT_DATA_LOSS];
      return rules.acceptDataLoss(current, this.api.getNodes(), id ?? '');
    });
    if (id === undefined) return;
    await this.api.updateSpec(name, ({ metadata }) => {
      Reflect.deleteProperty(metadata.annotations ?? {}, ACCEPT_DATA_LOSS);
      return {};
    });
    const message =
      String(volume.status.inSync) === id
        ? `The volume is going to start from leg ${id}`
        : `Ignored ${ACCEPT_DATA_LOSS}=${id}: that is no stale leg, or an up-to-date leg is available`;
    await this.emit(volume, 'AcceptDataLoss', message);
  }

  /** Only the controller whose write succeeds reports the change. */
  private async updateSummary(name: string): Promise<void> {
    let previous: string | undefined;
    const volume = await this.api.updateStatus(name, (current) => {
      previous = current.status.summary?.message;
      return ifChanged(current.status, { summary: rules.summarize(current, this.api.getNodes()) });
    });
    const { summary, error, snapshots, corruptBytes } = volume.status;
    if (summary === undefined || summary.message === previous) return;
    const isWarning =
      ['Degraded', 'Unavailable'].includes(summary.state) ||
      volume.spec.legs.some((leg) => isOnFullDisk(this.api.getNodes(), leg)) ||
      rules.describeDivergedFiles(volume, this.api.getNodes()).length > 0 ||
      error !== '' ||
      corruptBytes > 0 ||
      Object.values(snapshots).some(({ lost }) => lost);
    await this.emit(volume, summary.state, summary.message, isWarning ? 'Warning' : 'Normal');
  }

  /** Logs a message, and adds it to the events of the volume's claim. A failure is only logged. */
  private async emit(volume: Volume, reason: string, message: string, type = 'Warning') {
    log.info({ volume: volume.metadata.name, reason }, message);
    const [namespace, name] = volume.spec.claim?.split('/') ?? [];
    if (namespace === undefined || name === undefined || volume.spec.deleted) return;
    const { core } = this.api;
    try {
      // `kubectl describe` selects events by the UID.
      const claim = await core.readNamespacedPersistentVolumeClaim({ namespace, name }, TIMEOUT);
      const { uid = '' } = claim.metadata ?? {};
      const involvedObject = {
        apiVersion: 'v1',
        kind: 'PersistentVolumeClaim',
        namespace,
        name,
        uid,
      };
      const times = { firstTimestamp: new Date(), lastTimestamp: new Date(), count: 1 };
      const metadata = { generateName: `${name}-` };
      const source = { component: DRIVER };
      const body = { metadata, involvedObject, type, reason, message, source, ...times };
      await core.createNamespacedEvent({ namespace, body }, TIMEOUT);
    } catch (error) {
      log.warn(`cannot add an event to claim ${namespace}/${name}: ${explainError(error)}`);
    }
  }
}

function addsLeg({ spec }: Volume, { legs = [] }: Partial<VolumeSpec> = {}): boolean {
  return legs.some(({ id }) => spec.legs.every((leg) => leg.id !== id));
}

/** Returns a key for each state whose duration matters: a leg that is not in sync, a creation or a stay. */
function listTimedStates(volume: Volume, nodes: Nodes): string[] {
  const legs = rules.listAwaitedLegs(volume, nodes).map(({ id }) => id);
  return [...legs, toCreationState(volume), toStayState(volume)].filter((key) => key !== undefined);
}

/** The key changes with each new leg, which thus gets the full time. */
function toCreationState(volume: Volume): string | undefined {
  return moves.awaitsFirstStart(volume) ? `creation ${volume.spec.legs.at(-1)?.id}` : undefined;
}

function toStayState({ metadata, status }: Volume): string | undefined {
  return status.staged ? `stay ${metadata.name} ${status.primary}` : undefined;
}

function needsPodRestart({ spec, status }: Volume): boolean {
  return status.filesystemFailed && spec.failover === 'automatic';
}

/** Returns true if a container of the pod has had the mount, and the pod is not being deleted. */
function hasStarted({ metadata, status }: V1Pod): boolean {
  const hasInitRun = status?.initContainerStatuses?.some((c) => c.containerID) === true;
  return (status?.phase === 'Running' || hasInitRun) && metadata?.deletionTimestamp === undefined;
}

function isCloneDone(clone: Volume | undefined): boolean {
  return clone === undefined || clone.status.provisioned || clone.spec.deleted;
}

/** Returns the PersistentVolumes of a pod's claims. */
export function findPodVolumes(
  pod: V1Pod,
  pvs: readonly V1PersistentVolume[],
): V1PersistentVolume[] {
  const claims = listClaimNames(pod);
  return pvs.filter((pv) => claims.some((claim) => isBoundTo(pv, pod, claim)));
}

/** Includes the claims of generic ephemeral volumes. */
function listClaimNames({ metadata, spec }: V1Pod): string[] {
  return (spec?.volumes ?? []).flatMap(({ name, ephemeral, persistentVolumeClaim }) =>
    ephemeral ? `${metadata?.name}-${name}` : (persistentVolumeClaim?.claimName ?? []),
  );
}

function isBoundTo({ spec }: V1PersistentVolume, pod: V1Pod, claim: string): boolean {
  return spec?.claimRef?.name === claim && spec.claimRef.namespace === pod.metadata?.namespace;
}

function isForOneNode({ spec }: V1PersistentVolume): boolean {
  return spec?.accessModes?.every((mode) => mode.includes('Once')) === true;
}
