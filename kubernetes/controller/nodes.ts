/**
 * Expires the reports of silent nodes, and decides when a drain may finish (../README.md).
 *
 * Time is counted in successful polls of the Leases, so neither a wrong clock nor an outage of the
 * API server makes a Lease expire.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import type { V1Lease, V1Pod } from '@kubernetes/client-node';

import { TIMEOUT, type Api } from '../api/client.ts';
import { toGuardName, toLeaseName } from '../api/names.ts';
import type { NodeInfo } from '../api/resources.ts';
import type { Observation } from '../rules/nodes.ts';
import { dependsOnNode, isDriverReady, LEASE_SECONDS } from '../rules/volume.ts';
import { explainError, log } from '../runtime.ts';

const POLL_SECONDS = 3;
/** The name of the chart's PodTemplate. */
const GUARD = 'dmiod-guard';
const GUARD_SELECTOR = 'app.kubernetes.io/name=dmiod,app.kubernetes.io/component=guard';

/** Polls the Leases of the nodes, and manages their guard pods. */
export class NodeMonitor {
  private readonly api: Api;
  private readonly onPoll: () => void;
  private poll = 0;
  private polledMs = -Infinity;
  /** The last renewal of each node's Lease, and the poll that first saw it. */
  private readonly renewals = new Map<string, { version: string; seconds: number; poll: number }>();
  /** The poll that first saw each Node in a state other than Ready. */
  private readonly notReadySince = new Map<string, number>();
  /** The poll since which no volume has depended on each cordoned node. */
  private readonly safeSince = new Map<string, number>();

  constructor(api: Api, onPoll: () => void) {
    this.api = api;
    this.onPoll = onPoll;
  }

  async run(): Promise<never> {
    for (;;) {
      try {
        await this.expireReports();
        await this.updateGuards();
      } catch (error) {
        this.safeSince.clear();
        log.warn(`cannot check the nodes: ${explainError(error)}`);
      }
      await sleep(1000 * POLL_SECONDS);
    }
  }

  /** Returns true if the API server has answered within the duration of a Lease. */
  isCurrent(): boolean {
    return performance.now() < this.polledMs + 1000 * LEASE_SECONDS;
  }

  /** Returns what the polls have shown of a node, which need not have any object. */
  observe(name: string): Observation {
    const { poll = this.poll, seconds = LEASE_SECONDS } = this.renewals.get(name) ?? {};
    const kubelet = this.api.getKubeletState(name);
    const since = kubelet === 'True' ? undefined : this.notReadySince.get(name);
    return {
      kubelet,
      notReadySeconds: (this.poll - (since ?? this.poll)) * POLL_SECONDS,
      silentLeases: ((this.poll - poll) * POLL_SECONDS) / seconds,
    };
  }

  private recordPoll(leases: readonly V1Lease[]): void {
    const { dmiodNodes, volumes } = this.api;
    const used = [...volumes.values()].flatMap(({ spec, status }) => [
      status.primary,
      ...spec.legs.map(({ node }) => node),
    ]);
    const names = new Set([...dmiodNodes.keys(), ...used]);
    this.poll += 1;
    for (const name of names) {
      const leaseName = toLeaseName(name);
      const lease = leases.find(({ metadata }) => metadata?.name === leaseName);
      const last = this.renewals.get(name);
      // The deletion of a Lease is not a renewal.
      const version = lease?.metadata?.resourceVersion ?? last?.version ?? '';
      const seconds = lease?.spec?.leaseDurationSeconds ?? LEASE_SECONDS;
      if (last?.version !== version) this.renewals.set(name, { version, seconds, poll: this.poll });
      if (this.api.getKubeletState(name) === 'True') this.notReadySince.delete(name);
      else if (!this.notReadySince.has(name)) this.notReadySince.set(name, this.poll);
    }
    for (const map of [this.renewals, this.notReadySince])
      for (const name of map.keys()) if (!names.has(name)) map.delete(name);
  }

  private async expireReports(): Promise<void> {
    const leases = await this.api.listLeases();
    this.polledMs = performance.now();
    this.recordPoll(leases);
    this.onPoll();
    for (const [name, { status }] of this.api.dmiodNodes) {
      if (this.observe(name).silentLeases < 1 || !isDriverReady(status)) continue;
      const unknown = { status: 'Unknown', message: "The driver's pod is not reporting" } as const;
      const conditions = status.conditions.map(({ type }) => ({ type, ...unknown }));
      await this.api.reportNode(name, { ...status, conditions });
    }
  }

  /** Keeps a guard pod on each node with legs, until the node is cordoned and safe to stop. */
  private async updateGuards(): Promise<void> {
    const { core, namespace } = this.api;
    const [{ template, metadata: owner }, pods] = await Promise.all([
      core.readNamespacedPodTemplate({ namespace, name: GUARD }, TIMEOUT),
      this.api.listPods({ namespace, labelSelector: GUARD_SELECTOR }),
    ]);
    const guards = new Map(pods.map((pod) => [pod.spec?.nodeName, pod]));
    // Without a controlling owner, `kubectl drain` would demand --force.
    const reference = { apiVersion: 'v1', kind: 'PodTemplate', name: GUARD, controller: true };
    const ownerReferences = [{ ...reference, uid: owner?.uid ?? '' }];
    for (const node of this.api.getNodes().values()) {
      if (node.kubelet === 'Absent') continue;
      const name = toGuardName(node.name);
      const spec = { containers: [], ...template?.spec, nodeName: node.name };
      const guard = guards.get(node.name);
      const isWanted = this.needsGuard(node, guards);
      const isStarting =
        guard?.status?.phase === 'Pending' &&
        guard.metadata?.annotations?.['template'] === owner?.resourceVersion;
      if (guard === undefined && isWanted) {
        const annotations = { template: owner?.resourceVersion ?? '' };
        const metadata = { ...template?.metadata, name, annotations, ownerReferences };
        await core.createNamespacedPod({ namespace, body: { metadata, spec } }, TIMEOUT);
      } else if (guard !== undefined && !(isWanted && (isRunning(guard) || isStarting))) {
        await this.api.deletePod(guard, { gracePeriodSeconds: 0 });
      }
    }
  }

  private needsGuard(node: NodeInfo, guards: ReadonlyMap<unknown, V1Pod>): boolean {
    const volumes = [...this.api.volumes.values()];
    const nodes = [...this.api.getNodes()];
    // The budget protects only running pods, so any other node could be drained at the same time.
    const guarded = new Map(nodes.filter(([name]) => isRunning(guards.get(name))));
    if (!node.isCordoned || volumes.some((volume) => dependsOnNode(volume, guarded, node.name))) {
      this.safeSince.delete(node.name);
      return volumes.some(({ spec }) => spec.legs.some((leg) => leg.node === node.name));
    }
    const since = this.safeSince.get(node.name) ?? this.poll;
    this.safeSince.set(node.name, since);
    // A node that has just died still looks ready, so wait until each Lease is renewed or expires.
    const isFresh = (name: string) => (this.renewals.get(name)?.poll ?? 0) > since + 1;
    return guards.has(node.name) && nodes.some(([name, { isReady }]) => isReady && !isFresh(name));
  }
}

/** Returns true if the pod has started, and is not being deleted. */
function isRunning(pod: V1Pod | undefined): boolean {
  return pod?.status?.phase === 'Running' && pod.metadata?.deletionTimestamp === undefined;
}
