/**
 * The driver's access to the Kubernetes API: cached lists, fresh reads and compare-and-swap updates.
 *
 * An update of a volume never starts from the cache. It reads the object from the server and writes
 * it back with that `resourceVersion`, so the server refuses the write if another came in between.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import * as k8s from '@kubernetes/client-node';
import { ZodError } from 'zod';

import { DriverError } from '../rules/error.ts';
import { checkNotOutdated } from '../rules/outdated.ts';
import type { StatusChange } from '../rules/protocol.ts';
import { findUnreachableNodes } from '../rules/nodes.ts';
import { fillMissingStatus, isDriverReady, LEASE_SECONDS } from '../rules/volume.ts';
import { explainError, log } from '../runtime.ts';
import { ClusterConfig } from './cluster-config.ts';
import { toLeaseName } from './names.ts';
import { listAll, type ListPage } from './pages.ts';
import { API_VERSION, DRIVER, GROUP, nodeSchema, volumeSchema } from './resources.ts';
import type { DmiodNode, KubeletState, NodeInfo, Nodes, Volume, VolumeSpec } from './resources.ts';

const REQUEST_TIMEOUT_MS = 10_000;
const MIN_LIST_INTERVAL_MS = 1000;
const MAX_CONFLICTS = 20;
const HTTP_NOT_FOUND = 404;
/** The object already exists, or has changed since it was read. */
const HTTP_CONFLICT = 409;
/** Keeps a DmiodVolume for as long as its legs exist. */
const FINALIZER = `${GROUP}/legs`;
const VOLUMES = { group: GROUP, version: API_VERSION, plural: 'dmiodvolumes' };
const NODES = { ...VOLUMES, plural: 'dmiodnodes' };
/** The name of the chart's ConfigMap, and the number of entries that fit well within its limit of 1 MiB. */
const DROPPED_LEGS = 'dmiod-dropped-legs';
const MAX_DROPPED_LEGS = 5000;
const ABSENT_NODE: ReturnType<typeof parseNode> = {
  kubelet: 'Absent',
  isCordoned: false,
  taints: [],
  labels: {},
};

/** The options of every request. The client has no timeout of its own. */
export const TIMEOUT: k8s.ConfigurationOptions = {
  middlewareMergeStrategy: 'append',
  middleware: [
    {
      pre(request) {
        request.setSignal(AbortSignal.timeout(REQUEST_TIMEOUT_MS));
        return new k8s.Observable(Promise.resolve(request));
      },
      post: (response) => new k8s.Observable(Promise.resolve(response)),
    },
  ],
};

function ignoreStatus<T>(status: number, request: Promise<T>): Promise<T | undefined> {
  return request.catch((error: unknown) => {
    if (error instanceof k8s.ApiException && error.code === status) return undefined;
    throw error;
  });
}

/** Returns an object's key and value in a cache. */
type ToEntry<T> = (object: k8s.V1Node) => readonly [key: string, value: T];

/** A connection to the API server, with caches that may lag behind it by any amount. */
export class Api {
  readonly core: k8s.CoreV1Api;
  readonly namespace: string;
  readonly volumes = new Map<string, Volume>();
  readonly dmiodNodes = new Map<string, DmiodNode>();
  /** The PersistentVolumes of this driver, by the name of their DmiodVolume. */
  readonly persistentVolumes = new Map<string, k8s.V1PersistentVolume>();
  /** Those of all drivers, by their own name. Another driver's have only `claimRef` and `accessModes`. */
  readonly allPersistentVolumes = new Map<string, k8s.V1PersistentVolume>();
  /** The key is NAMESPACE/NAME. */
  readonly claims = new Map<string, k8s.V1PersistentVolumeClaim>();
  readonly namespaces = new Map<string, k8s.V1Namespace>();
  private readonly kubeNodes = new Map<string, ReturnType<typeof parseNode>>();
  private readonly config = new ClusterConfig();
  private readonly leases: k8s.CoordinationV1Api;
  private readonly custom: k8s.CustomObjectsApi;

  constructor() {
    this.config.loadFromDefault();
    this.core = this.config.makeApiClient(k8s.CoreV1Api);
    this.leases = this.config.makeApiClient(k8s.CoordinationV1Api);
    this.namespace =
      this.config.getContextObject(this.config.currentContext)?.namespace ?? 'default';
    this.custom = this.config.makeApiClient(k8s.CustomObjectsApi);
  }

  /** Fills the caches, however long that takes, and calls `onChange` after each change of them. */
  async watch(onChange: () => void): Promise<void> {
    const follow = <T>(
      path: string,
      list: ListPage<object>,
      cache: Map<string, T>,
      parse: (object: k8s.V1Node) => T,
    ) => this.follow(path, list, cache, (o) => [o.metadata?.name ?? '', parse(o)], onChange);
    const base = `/apis/${GROUP}/${API_VERSION}`;
    const listNodes: ListPage<object> = (page) => this.core.listNode(page, TIMEOUT);
    await Promise.all([
      follow(`${base}/dmiodvolumes`, this.listCustom(VOLUMES), this.volumes, parseVolume),
      follow(`${base}/dmiodnodes`, this.listCustom(NODES), this.dmiodNodes, (o) =>
        nodeSchema.parse(o),
      ),
      follow('/api/v1/nodes', listNodes, this.kubeNodes, parseNode),
    ]);
  }

  /** Like `watch`, for the PersistentVolumes, which only the controller may read. */
  watchPersistentVolumes(onChange: () => void): Promise<void> {
    const list: ListPage<object> = (page) => this.core.listPersistentVolume(page, TIMEOUT);
    const toEntry: ToEntry<k8s.V1PersistentVolume> = (object) => {
      const pv = object as k8s.V1PersistentVolume;
      const { csi, claimRef = {}, accessModes = [] } = pv.spec ?? {};
      return [
        pv.metadata?.name ?? '',
        csi?.driver === DRIVER ? pv : { spec: { claimRef, accessModes } },
      ];
    };
    return this.follow(
      '/api/v1/persistentvolumes',
      list,
      this.allPersistentVolumes,
      toEntry,
      () => {
        this.persistentVolumes.clear();
        for (const pv of this.allPersistentVolumes.values())
          if (pv.spec?.csi !== undefined) this.persistentVolumes.set(pv.spec.csi.volumeHandle, pv);
        onChange();
      },
    );
  }

  /** Like `watch`, for `claims` and `namespaces`, which only the controller may read. */
  async watchClaims(onChange: () => void): Promise<void> {
    const toEntry: ToEntry<object> = ({ metadata, spec }) => [
      [metadata?.namespace, metadata?.name].filter(Boolean).join('/'),
      { metadata: { ...metadata, managedFields: [] }, spec },
    ];
    const follow = (plural: string, list: ListPage<object>, cache: Map<string, object>) =>
      this.follow(`/api/v1/${plural}`, list, cache, toEntry, onChange);
    const listClaims: ListPage<object> = (page) =>
      this.core.listPersistentVolumeClaimForAllNamespaces(page, TIMEOUT);
    await Promise.all([
      follow('persistentvolumeclaims', listClaims, this.claims),
      follow('namespaces', (page) => this.core.listNamespace(page, TIMEOUT), this.namespaces),
    ]);
  }

  async hasVolumeSnapshot(id: { namespace: string; name: string }): Promise<boolean> {
    const type = { group: 'snapshot.storage.k8s.io', version: 'v1', plural: 'volumesnapshots' };
    const request = this.custom.getNamespacedCustomObject({ ...type, ...id }, TIMEOUT);
    return (await ignoreStatus(HTTP_NOT_FOUND, request)) !== undefined;
  }

  /** Returns the cached nodes that have a DmiodNode. */
  getNodes(): Nodes {
    const nodes = new Map<string, NodeInfo>();
    const unreachable = findUnreachableNodes(this.getNodeStatuses());
    for (const [name, { spec, status }] of this.dmiodNodes) {
      const node = this.kubeNodes.get(name) ?? ABSENT_NODE;
      const health = { isReady: isDriverReady(status), isReachable: !unreachable.has(name) };
      nodes.set(name, { name, ...node, ...spec, status, ...health });
    }
    return nodes;
  }

  getNodeStatuses(): Map<string, DmiodNode['status']> {
    return new Map([...this.dmiodNodes].map(([name, { status }]) => [name, status]));
  }

  getKubeletState(name: string): KubeletState {
    return (this.kubeNodes.get(name) ?? ABSENT_NODE).kubelet;
  }

  /** Returns the files of the legs that were replaced or deleted after their node had left the cluster. */
  async readDroppedLegs(): Promise<string[]> {
    const id = { name: DROPPED_LEGS, namespace: this.namespace };
    const { data = {} } = await this.core.readNamespacedConfigMap(id, TIMEOUT);
    return Object.keys(data);
  }

  /** Adds to the list of `readDroppedLegs`, which forgets its oldest entries. Rejects after a conflict. */
  async recordDroppedLegs(files: readonly string[]): Promise<void> {
    const id = { name: DROPPED_LEGS, namespace: this.namespace };
    const old = await this.core.readNamespacedConfigMap(id, TIMEOUT);
    const added = files.map((file) => [file, new Date().toISOString()] as const);
    const entries = Object.entries(old.data ?? {}).sort((a, b) => a[1].localeCompare(b[1]));
    const data = Object.fromEntries([...entries, ...added].slice(-MAX_DROPPED_LEGS));
    await this.core.replaceNamespacedConfigMap({ ...id, body: { ...old, data } }, TIMEOUT);
  }

  /** Reads a volume from the server, and never from the cache. */
  async findVolume(name: string): Promise<Volume | undefined> {
    const request = this.custom.getClusterCustomObject({ ...VOLUMES, name }, TIMEOUT);
    const object: unknown = await ignoreStatus(HTTP_NOT_FOUND, request);
    return object === undefined ? undefined : parseVolume(object);
  }

  /**
   * Like `findVolume`.
   * @throws DriverError with code NOT_FOUND if the volume does not exist
   */
  async readVolume(name: string): Promise<Volume> {
    const volume = await this.findVolume(name);
    if (volume === undefined) throw new DriverError('NOT_FOUND', `volume ${name} does not exist`);
    return volume;
  }

  /** Reads all volumes from the server, and never from the cache. */
  async listVolumes(): Promise<Volume[]> {
    return (await listAll(this.listCustom(VOLUMES))).items.map(parseVolume);
  }

  /** Reads the matching pods from the server, in all namespaces unless the filter names one. */
  async listPods(filter: {
    namespace?: string;
    fieldSelector?: string;
    labelSelector?: string;
  }): Promise<k8s.V1Pod[]> {
    const { namespace } = filter;
    const { items } = await listAll((page) =>
      namespace === undefined
        ? this.core.listPodForAllNamespaces({ ...filter, ...page }, TIMEOUT)
        : this.core.listNamespacedPod({ ...filter, ...page, namespace }, TIMEOUT),
    );
    return items;
  }

  /** Reads the Leases of the driver's namespace from the server. */
  async listLeases(): Promise<k8s.V1Lease[]> {
    const { leases, namespace } = this;
    return (await listAll((page) => leases.listNamespacedLease({ namespace, ...page }, TIMEOUT)))
      .items;
  }

  /** Creates a volume, unless one with this name exists. */
  async createVolume(name: string, spec: VolumeSpec, annotations = {}): Promise<void> {
    await this.create(VOLUMES, 'DmiodVolume', { name, annotations, finalizers: [FINALIZER] }, spec);
  }

  /** Removes the finalizer and deletes the object, unless it has changed since it was read. */
  async deleteVolume(volume: Volume): Promise<void> {
    const { name, uid = '' } = volume.metadata;
    const finalizers = volume.metadata.finalizers?.filter((item) => item !== FINALIZER);
    const body = { ...volume, metadata: { ...volume.metadata, finalizers } };
    await this.custom.replaceClusterCustomObject({ ...VOLUMES, name, body }, TIMEOUT);
    const request = { ...VOLUMES, name, body: { preconditions: { uid } } };
    await ignoreStatus(HTTP_NOT_FOUND, this.custom.deleteClusterCustomObject(request, TIMEOUT));
  }

  /**
   * Changes the status by compare-and-swap. After a conflict, `change` is called again.
   * @throws DriverError with code FAILED_PRECONDITION if the object is outdated, except for its summary
   */
  updateStatus(name: string, change: StatusChange): Promise<Volume> {
    return this.compareAndSwap(name, (volume) => {
      const fields = change(volume);
      if (fields === undefined) return undefined;
      if (fields.summary === undefined) checkNotOutdated(volume);
      const status = { ...volume.status, ...fields, revision: volume.status.revision + 1 };
      const request = { ...VOLUMES, name, body: { ...volume, status } };
      return this.custom.replaceClusterCustomObjectStatus(request, TIMEOUT);
    });
  }

  /** Like `updateStatus`, for the spec. `change` may also edit the annotations in place. */
  updateSpec(
    name: string,
    change: (volume: Volume) => Partial<VolumeSpec> | undefined,
  ): Promise<Volume> {
    return this.compareAndSwap(name, (volume) => {
      const fields = change(volume);
      if (fields === undefined) return undefined;
      checkNotOutdated(volume);
      const body = { ...volume, spec: { ...volume.spec, ...fields } };
      return this.custom.replaceClusterCustomObject({ ...VOLUMES, name, body }, TIMEOUT);
    });
  }

  /** Sets the status of a DmiodNode, which is created if necessary. */
  async reportNode(name: string, status: DmiodNode['status']): Promise<void> {
    if (!this.dmiodNodes.has(name)) await this.create(NODES, 'DmiodNode', { name }, {});
    const node: unknown = await this.custom.getClusterCustomObject({ ...NODES, name }, TIMEOUT);
    const body = { ...nodeSchema.parse(node), status };
    await this.custom.replaceClusterCustomObjectStatus({ ...NODES, name, body }, TIMEOUT);
  }

  /** Returns the annotations of a node's Lease, which are empty if there is no Lease. */
  async readLeaseAnnotations(node: string): Promise<Record<string, string>> {
    const id = { name: toLeaseName(node), namespace: this.namespace };
    const lease = await ignoreStatus(HTTP_NOT_FOUND, this.leases.readNamespacedLease(id, TIMEOUT));
    return lease?.metadata?.annotations ?? {};
  }

  /**
   * Renews or creates the Lease of a DmiodNode, with which Kubernetes also deletes the Lease.
   * @param added annotations that are merged into the existing ones
   */
  async renewLease(
    { metadata: { name: node, uid = '' } }: DmiodNode,
    added: object,
  ): Promise<void> {
    const id = { name: toLeaseName(node), namespace: this.namespace };
    const old = await ignoreStatus(HTTP_NOT_FOUND, this.leases.readNamespacedLease(id, TIMEOUT));
    const owner = { apiVersion: `${GROUP}/${API_VERSION}`, kind: 'DmiodNode', name: node, uid };
    const annotations = { ...old?.metadata?.annotations, ...added };
    const metadata = { ...old?.metadata, ...id, annotations, ownerReferences: [owner] };
    const renewTime = new k8s.V1MicroTime();
    const spec = { holderIdentity: node, leaseDurationSeconds: LEASE_SECONDS, renewTime };
    await this.leases.replaceNamespacedLease({ ...id, body: { metadata, spec } }, TIMEOUT);
  }

  /** Creates a Lease unless it exists, and describes the Lease. `uid` is empty if it has just been deleted. */
  async createLease(name: string, holderIdentity: string) {
    const { leases, namespace } = this;
    const request = { namespace, body: { metadata: { name }, spec: { holderIdentity } } };
    const read = () => leases.readNamespacedLease({ namespace, name }, TIMEOUT);
    const own = await ignoreStatus(HTTP_CONFLICT, leases.createNamespacedLease(request, TIMEOUT));
    const { metadata, spec } = own ?? (await ignoreStatus(HTTP_NOT_FOUND, read())) ?? {};
    return { isCreated: own !== undefined, uid: metadata?.uid ?? '', holder: spec?.holderIdentity };
  }

  /** Deletes this Lease, and never a later one with the same name. */
  async deleteLease(name: string, uid: string): Promise<void> {
    const request = { name, namespace: this.namespace, body: { preconditions: { uid } } };
    const deletion = this.leases.deleteNamespacedLease(request, TIMEOUT);
    await ignoreStatus(HTTP_CONFLICT, ignoreStatus(HTTP_NOT_FOUND, deletion));
  }

  /** Deletes this pod, and never a later one with the same name. */
  async deletePod({ metadata }: k8s.V1Pod, options: k8s.V1DeleteOptions = {}): Promise<void> {
    const { name = '', namespace = '', uid = '' } = metadata ?? {};
    const request = { name, namespace, body: { ...options, preconditions: { uid } } };
    await ignoreStatus(HTTP_NOT_FOUND, this.core.deleteNamespacedPod(request, TIMEOUT));
  }

  async deleteDmiodNode(name: string): Promise<void> {
    await ignoreStatus(
      HTTP_NOT_FOUND,
      this.custom.deleteClusterCustomObject({ ...NODES, name }, TIMEOUT),
    );
  }

  private listCustom(type: typeof NODES): ListPage<object> {
    return (page) => this.custom.listClusterCustomObject({ ...type, ...page }, TIMEOUT);
  }

  private async create(type: typeof NODES, kind: string, metadata: object, spec: object) {
    const body = { apiVersion: `${GROUP}/${API_VERSION}`, kind, metadata, spec };
    await ignoreStatus(
      HTTP_CONFLICT,
      this.custom.createClusterCustomObject({ ...type, body }, TIMEOUT),
    );
  }

  private async compareAndSwap(
    name: string,
    write: (volume: Volume) => Promise<unknown> | undefined,
  ): Promise<Volume> {
    for (let attempt = 0; attempt < MAX_CONFLICTS; attempt++) {
      const volume = await this.readVolume(name);
      const request = write(volume);
      if (request === undefined) return volume;
      const result = await ignoreStatus(HTTP_CONFLICT, request);
      if (result !== undefined) return parseVolume(result);
    }
    throw new DriverError('ABORTED', `volume ${name} is being changed by others`);
  }

  /**
   * Keeps a cache up to date until the process ends, and resolves after the first list.
   *
   * A watch is never resumed. After a restore of etcd, the last `resourceVersion` lies in the future, and
   * the server would accept it and send nothing. For that reason, a new list replaces the cache whenever a
   * watch ends, which the client library also causes after 30 seconds of silence.
   */
  private follow<T>(
    path: string,
    list: ListPage<object>,
    cache: Map<string, T>,
    toEntry: ToEntry<T>,
    onChange: () => void,
  ): Promise<void> {
    const listed = Promise.withResolvers<undefined>();
    const apply = (object: k8s.V1Node, isDeleted: boolean): void => {
      try {
        const entry = toEntry(object);
        if (isDeleted) cache.delete(entry[0]);
        else cache.set(...entry);
      } catch (error) {
        if (!(error instanceof ZodError)) throw error;
        log.warn(`cannot parse ${path}/${object.metadata?.name}: ${error.message}`);
      }
    };
    const listAndWatch = async (): Promise<void> => {
      const { items, metadata } = await listAll(list);
      cache.clear();
      for (const object of items) apply(object, false);
      onChange();
      listed.resolve(undefined);
      await this.watchOnce(path, metadata?.resourceVersion, (object, isDeleted) => {
        apply(object, isDeleted);
        onChange();
      });
    };
    const warn = (error: unknown) => log.warn(`cannot watch ${path}: ${explainError(error)}`);
    const run = async (): Promise<never> => {
      for (;;) await Promise.all([listAndWatch().catch(warn), sleep(MIN_LIST_INTERVAL_MS)]);
    };
    void run();
    return listed.promise;
  }

  /** Reports the changes after `resourceVersion`, until the watch ends, falls silent or fails. */
  private async watchOnce(
    path: string,
    resourceVersion: string | undefined,
    onObject: (object: k8s.V1Node, isDeleted: boolean) => void,
  ): Promise<void> {
    const ended = Promise.withResolvers<Error | null>();
    const onEvent = (type: string, object: k8s.V1Node & { message?: string }): void => {
      if (type === 'ERROR') ended.resolve(new Error(object.message));
      else onObject(object, type === 'DELETED');
    };
    const watch = new k8s.Watch(this.config);
    const request = await watch.watch(path, { resourceVersion }, onEvent, ended.resolve);
    const error = await ended.promise;
    request.abort();
    if (error !== null && error.name !== 'TimeoutError') throw error;
  }
}

function parseVolume(object: unknown): Volume {
  return fillMissingStatus(volumeSchema.parse(object));
}

function parseNode({ metadata, spec, status }: k8s.V1Node) {
  const taints = spec?.taints?.filter(({ effect }) => effect !== 'PreferNoSchedule') ?? [];
  // A new Node has no condition until its kubelet reports, which is no sign of a long silence.
  const ready = status?.conditions?.find(({ type }) => type === 'Ready')?.status ?? 'False';
  return {
    kubelet: ready as KubeletState,
    isCordoned: spec?.unschedulable === true || metadata?.deletionTimestamp !== undefined,
    // These two taints only follow the Ready condition, with a delay.
    taints: taints.map(({ key }) => key).filter((key) => !/\/(not-ready|unreachable)$/.test(key)),
    labels: metadata?.labels ?? {},
  };
}
