/**
 * The CSI Controller service. Each method changes the spec of a DmiodVolume and waits for the
 * primary's report. A sidecar repeats a call while the first is still running, so all are idempotent.
 */
import { randomBytes } from 'node:crypto';
import * as z from 'zod';

import type { Api } from '../api/client.ts';
import { toTopologyValue } from '../api/names.ts';
import { NODE_TOPOLOGY_KEY, SHARED_TOPOLOGY } from '../api/resources.ts';
import type { Leg, Volume, VolumeSpec } from '../api/resources.ts';
import { capability, capacityRange, defineMethod, objectName, required } from '../csi/server.ts';
import { toObjectName, type Service } from '../csi/server.ts';
import { chooseNode, findObstacle, getUnprovisionedBytes, mayDelete } from '../rules/cluster.ts';
import { findShortage, replaceVolume } from '../rules/cluster.ts';
import type { Cluster } from '../rules/cluster.ts';
import { DriverError } from '../rules/error.ts';
import { CLONE_PREFIX, formatQuantity, isDisposable, isNew, MIB } from '../rules/volume.ts';
import { computeStoreBytes, usesStore } from '../rules/volume.ts';
import { waitFor } from '../runtime.ts';
import type { Admission } from './admission.ts';

/** The size of a volume whose request names none. */
const DEFAULT_BYTES = 2 ** 30;
const MIN_BYTES = 16 * MIB;
/** mkfs.xfs refuses a smaller device. */
const MIN_XFS_BYTES = 300 * MIB;
/** dmiod's limit for a store with chunks of 64 KiB. */
const MAX_BYTES = 4 * 2 ** 40;
const MAX_SNAPSHOTS = 250;
const MAX_LISTED_OBSTACLES = 10;
const SIDECAR_PREFIX = 'csi.storage.k8s.io/';
const CAPABILITIES = [
  'CREATE_DELETE_VOLUME',
  'GET_CAPACITY',
  'CREATE_DELETE_SNAPSHOT',
  'LIST_SNAPSHOTS',
  'CLONE_VOLUME',
  'EXPAND_VOLUME',
  'SINGLE_NODE_MULTI_WRITER',
];

/** Returns the schema of a class's parameters. Only the sidecars may add other keys. */
function defineParameters<Shape extends z.ZodRawShape>(shape: Shape) {
  const known = Object.keys(shape);
  const schema = z.looseObject(shape).superRefine((parameters, context) => {
    for (const key of Object.keys(parameters)) {
      if (known.includes(key) || key.startsWith(SIDECAR_PREFIX)) continue;
      context.addIssue(`unknown parameter "${key}" (known: ${known.join(', ') || 'none'})`);
    }
  });
  return z.preprocess((value) => value ?? {}, schema);
}

const CREATE_VOLUME = {
  name: objectName,
  capacityRange: capacityRange.prefault({}),
  volumeCapabilities: z.array(capability).min(1),
  parameters: defineParameters({
    legs: z.enum(['1', '2', '3']).default('2'),
    failover: z.enum(['automatic', 'manual']).default('automatic'),
    verifyReads: z.enum(['true', 'false']).default('true'),
  }),
  volumeContentSource: z
    .object({
      snapshot: z.object({ snapshotId: required }).optional(),
      volume: z.object({ volumeId: required }).optional(),
    })
    .optional(),
  accessibilityRequirements: z
    .object({ preferred: z.array(z.object({ segments: z.record(z.string(), z.string()) })) })
    .partial()
    .optional(),
};
type CreateRequest = z.output<z.ZodObject<typeof CREATE_VOLUME>>;
type Range = z.output<typeof capacityRange>;
type Source = NonNullable<VolumeSpec['source']>;

const LIST_SNAPSHOTS = {
  maxEntries: z.number().nonnegative().default(0),
  startingToken: z.string().default(''),
  sourceVolumeId: z.string().default(''),
  snapshotId: z.string().default(''),
};

/** Returns a random ID of eight hexadecimal digits, as `parseLegId` expects. */
export function createLegId(): string {
  return randomBytes(4).toString('hex');
}

/** Answers the calls of the provisioner, the resizer and the snapshotter. */
export class ControllerService {
  private readonly api: Api;
  private readonly admission: Admission;
  private readonly getCluster: () => Cluster;

  constructor(api: Api, admission: Admission, getCluster: () => Cluster) {
    this.api = api;
    this.admission = admission;
    this.getCluster = getCluster;
  }

  readonly methods: Service = {
    ControllerGetCapabilities: () => ({
      capabilities: CAPABILITIES.map((type) => ({ rpc: { type } })),
    }),
    CreateVolume: defineMethod(CREATE_VOLUME, (request) => this.createVolume(request)),
    DeleteVolume: defineMethod({ volumeId: objectName }, ({ volumeId }) =>
      this.updateIfPresent(volumeId, (volume) => {
        if (mayDelete(volume, this.getCluster().nodes)) return { deleted: true };
        const problem = `volume ${volumeId} is in use on node ${volume.status.primary}`;
        throw new DriverError('FAILED_PRECONDITION', `${problem}. Stop the pods that use it there`);
      }),
    ),
    ValidateVolumeCapabilities: defineMethod(
      { volumeId: objectName, volumeCapabilities: z.array(z.unknown()).min(1) },
      async ({ volumeId, volumeCapabilities }) => {
        checkNotDeleted(await this.api.readVolume(volumeId));
        const { error } = z.array(capability).safeParse(volumeCapabilities);
        return error
          ? { message: error.issues[0]?.message }
          : { confirmed: { volumeCapabilities } };
      },
    ),
    GetCapacity: defineMethod({ parameters: CREATE_VOLUME.parameters }, ({ parameters }) =>
      measureCapacity(this.getCluster(), Number(parameters.legs)),
    ),
    ControllerExpandVolume: defineMethod({ volumeId: objectName, capacityRange }, (request) =>
      this.expandVolume(request.volumeId, request.capacityRange),
    ),
    CreateSnapshot: defineMethod(
      { sourceVolumeId: objectName, name: objectName, parameters: defineParameters({}) },
      ({ sourceVolumeId, name, parameters }) =>
        this.createSnapshot(sourceVolumeId, name, findReference(parameters, 'volumesnapshot')),
    ),
    DeleteSnapshot: defineMethod({ snapshotId: required }, ({ snapshotId }) =>
      this.deleteSnapshot(parseSnapshotId(snapshotId)),
    ),
    ListSnapshots: defineMethod(LIST_SNAPSHOTS, (request) => this.listSnapshots(request)),
  };

  private async createVolume(request: CreateRequest): Promise<object> {
    const { name, capacityRange: range, volumeContentSource: contentSource } = request;
    const source = toSource(request);
    // DeleteVolume returns before the agents have deleted the legs.
    const earlier = await this.api.findVolume(name);
    if (earlier !== undefined && isDisposable(earlier))
      await waitFor(
        () => this.api.volumes.get(name)?.metadata.uid !== earlier.metadata.uid || undefined,
        () => `an earlier ${name} is still being deleted`,
      );
    const volume = await this.place(request, source);
    const { spec } = volume;
    if (spec.deleted) throw new DriverError('ABORTED', `an earlier ${name} is still being deleted`);
    if (spec.createMarker !== '' && !isNew(volume)) {
      const reason = 'was restored from a backup of its unfinished creation';
      throw new DriverError('ALREADY_EXISTS', `volume ${name} ${reason}. Create another claim`);
    }
    const isSame =
      spec.sizeBytes >= range.requiredBytes &&
      spec.sizeBytes <= (range.limitBytes || Infinity) &&
      spec.legCount === Number(request.parameters.legs) &&
      spec.source?.volume === source?.volume &&
      spec.source?.snapshot === source?.snapshot;
    if (!isSame) throw new DriverError('ALREADY_EXISTS', `volume ${name} has other settings`);
    if (source !== undefined) await this.prepareSource(name, source);
    // While the marker exists, the primary may create the mirror again and so erase the volume.
    await this.waitForVolume(name, (current) => current.status.provisioned && !isNew(current));
    const accessibleTopology = [{ segments: SHARED_TOPOLOGY }];
    const capacityBytes = spec.sizeBytes;
    return { volume: { volumeId: name, capacityBytes, contentSource, accessibleTopology } };
  }

  /**
   * Returns the volume, after creating it if necessary. That takes two writes, because the marker needs
   * the object's UID. The second write also adds the legs, so a marker never covers an existing leg.
   */
  private async place(request: CreateRequest, source?: Source): Promise<Volume> {
    const { name } = request;
    const isPlaced = ({ spec }: Volume) => spec.legs.length > 0 || spec.deleted;
    const existing = await this.api.findVolume(name);
    if (existing !== undefined && isPlaced(existing)) return existing;
    const sourceBytes = source === undefined ? 0 : await this.measureSource(source);
    await this.admission.run(async (getCluster) => {
      if (getCluster().volumes.some((v) => v.metadata.name === name && isPlaced(v))) return;
      const build = () => buildSpec(getCluster(), request, sourceBytes);
      await this.api.createVolume(name, {
        ...build(),
        legs: [],
        source: undefined,
        claim: undefined,
      });
      await this.api.updateSpec(name, (volume) =>
        isPlaced(volume) ? undefined : { ...build(), createMarker: volume.metadata.uid ?? '' },
      );
    });
    return this.waitForVolume(name, isPlaced);
  }

  /** Returns the size of a source. Throws NOT_FOUND if the source cannot be copied. */
  private async measureSource({ volume: name, snapshot }: Source): Promise<number> {
    const volume = await this.api.readVolume(name);
    const reported = volume.status.snapshots[snapshot];
    if (reported === undefined && snapshot.startsWith(CLONE_PREFIX)) {
      if (!volume.spec.snapshots.includes(snapshot)) checkNotDeleted(volume);
      return volume.spec.sizeBytes;
    }
    if (reported === undefined || !volume.spec.snapshots.includes(snapshot))
      throw new DriverError('NOT_FOUND', `snapshot ${name}@${snapshot} does not exist`);
    if (!reported.lost) return reported.sizeBytes;
    throw new DriverError(
      'NOT_FOUND',
      `snapshot ${name}@${snapshot} is lost, because its store was damaged. Use another snapshot`,
    );
  }

  /** Takes the snapshot for a clone, and gives up a volume whose source has disappeared. */
  private async prepareSource(name: string, source: Source): Promise<void> {
    if ((await this.api.readVolume(name)).status.provisioned) return;
    try {
      if (source.snapshot.startsWith(CLONE_PREFIX))
        await this.addSnapshot(source.volume, source.snapshot);
      await this.measureSource(source);
    } catch (error) {
      // The provisioner does not call DeleteVolume after a final error.
      if (error instanceof DriverError && error.code !== 'ABORTED')
        await this.updateIfPresent(name, ({ status }) => ({ deleted: !status.provisioned }));
      throw error;
    }
  }

  private async expandVolume(name: string, range: Range): Promise<object> {
    const sizeBytes = chooseSize({ ...range, requiredBytes: range.requiredBytes || 1 }, MIN_BYTES);
    await this.promiseSpace(name, (cluster, volume) => {
      checkNotDeleted(volume);
      if (sizeBytes <= volume.spec.sizeBytes) return undefined;
      const shortage = findShortage(cluster, { ...volume, spec: { ...volume.spec, sizeBytes } });
      if (shortage === undefined) return { sizeBytes };
      const remedy = "Enlarge that node's data directory, or delete volumes or snapshots there";
      throw new DriverError('OUT_OF_RANGE', `cannot expand volume ${name}: ${shortage}. ${remedy}`);
    });
    const { status } = await this.waitForVolume(name, (v) => v.status.sizeBytes >= sizeBytes);
    return { capacityBytes: status.sizeBytes, nodeExpansionRequired: true };
  }

  private async createSnapshot(volume: string, name: string, reference?: string): Promise<object> {
    for (const [other, { spec }] of this.api.volumes) {
      if (other !== volume && spec.snapshots.includes(name))
        throw new DriverError('ALREADY_EXISTS', `snapshot ${name} belongs to volume ${other}`);
    }
    await this.addSnapshot(volume, name, reference);
    const find = (reported: Volume) => describeSnapshots(reported).find((s) => s.name === name);
    return { snapshot: find(await this.waitForVolume(volume, (v) => find(v) !== undefined)) };
  }

  private async addSnapshot(name: string, snapshot: string, reference?: string): Promise<void> {
    await this.promiseSpace(name, (cluster, volume) => {
      const { snapshots } = volume.spec;
      if (snapshots.includes(snapshot)) return undefined;
      checkNotDeleted(volume);
      if (Object.hasOwn(volume.status.snapshots, snapshot))
        throw new DriverError('ABORTED', `an earlier snapshot ${snapshot} is still being deleted`);
      const volumeSnapshots = { ...volume.spec.volumeSnapshots };
      if (reference !== undefined) volumeSnapshots[snapshot] = reference;
      if (snapshots.length < MAX_SNAPSHOTS)
        return { ...admitSnapshot(cluster, volume, snapshot).spec, volumeSnapshots };
      const message = `volume ${name} already has ${MAX_SNAPSHOTS} snapshots. Delete some first`;
      throw new DriverError('RESOURCE_EXHAUSTED', message);
    });
  }

  private async deleteSnapshot({ volume, snapshot }: Source): Promise<void> {
    for (const [name, { spec, status }] of this.api.volumes) {
      const isReader = spec.source?.volume === volume && spec.source.snapshot === snapshot;
      if (isReader && !status.provisioned && !spec.deleted)
        throw new DriverError('FAILED_PRECONDITION', `${snapshot} is being restored to ${name}`);
    }
    await this.updateIfPresent(volume, ({ spec }) => {
      const { [snapshot]: _, ...volumeSnapshots } = spec.volumeSnapshots ?? {};
      return { snapshots: spec.snapshots.filter((name) => name !== snapshot), volumeSnapshots };
    });
    // ListSnapshots answers from the cache.
    await waitFor(
      () => (this.api.volumes.get(volume)?.spec.snapshots.includes(snapshot) ? undefined : true),
      () => `snapshot ${snapshot} is still being deleted`,
    );
  }

  private listSnapshots(request: z.output<z.ZodObject<typeof LIST_SNAPSHOTS>>): object {
    const all = [...this.api.volumes.values()]
      .flatMap(describeSnapshots)
      .filter(({ sourceVolumeId }) => ['', sourceVolumeId].includes(request.sourceVolumeId))
      .filter(({ snapshotId }) => ['', snapshotId].includes(request.snapshotId))
      .sort((a, b) => (a.snapshotId < b.snapshotId ? -1 : 1));
    const start = Number(request.startingToken);
    if (!/^\d*$/.test(request.startingToken) || start > all.length)
      throw new DriverError('ABORTED', `invalid starting token ${request.startingToken}`);
    const end = start + (request.maxEntries || all.length);
    const entries = all.slice(start, end).map((snapshot) => ({ snapshot }));
    return { entries, nextToken: end < all.length ? String(end) : '' };
  }

  /** Changes the spec under the lock for promises. A repeated call that changes nothing needs no lock. */
  private async promiseSpace(
    name: string,
    change: (cluster: Cluster, volume: Volume) => Partial<VolumeSpec> | undefined,
  ): Promise<void> {
    // Without nodes, `change` finds no shortage, for which the cache may be too old.
    const unlimited = { ...this.getCluster(), nodes: new Map() };
    if (change(unlimited, await this.api.readVolume(name)) === undefined) return;
    await this.admission.run((getCluster) =>
      this.api.updateSpec(name, (volume) => change(getCluster(), volume)),
    );
  }

  private async updateIfPresent(name: string, change: (volume: Volume) => Partial<VolumeSpec>) {
    await this.api.updateSpec(name, change).catch((error: unknown) => {
      if (!(error instanceof DriverError && error.code === 'NOT_FOUND')) throw error;
    });
  }

  private waitForVolume(name: string, isDone: (volume: Volume) => boolean): Promise<Volume> {
    const get = () => this.api.volumes.get(name);
    return waitFor(
      () => [get()].find((volume) => volume !== undefined && isDone(volume)),
      () => `still waiting for volume ${name}. ${get()?.status.summary?.message ?? ''}`,
    );
  }
}

/** Returns NAMESPACE/NAME of the object for which a sidecar makes a call. */
function findReference(parameters: Record<string, unknown>, kind: string): string | undefined {
  const parts = ['namespace', 'name'].map((key) => parameters[`${SIDECAR_PREFIX}${kind}/${key}`]);
  return parts.includes(undefined) ? undefined : parts.join('/');
}

function checkNotDeleted({ metadata, spec }: Volume): void {
  if (spec.deleted) throw new DriverError('NOT_FOUND', `volume ${metadata.name} has been deleted`);
}

function parseSnapshotId(id: string): Source {
  const [volume = '', snapshot = ''] = id.split('@');
  return { volume: toObjectName(volume), snapshot: toObjectName(snapshot) };
}

function toSource({ name, volumeContentSource: content }: CreateRequest): Source | undefined {
  if (content?.snapshot !== undefined) return parseSnapshotId(content.snapshot.snapshotId);
  if (content?.volume === undefined) return undefined;
  return { volume: toObjectName(content.volume.volumeId), snapshot: CLONE_PREFIX + name };
}

function buildSpec(cluster: Cluster, request: CreateRequest, sourceBytes: number): VolumeSpec {
  const { parameters, capacityRange: range, volumeCapabilities } = request;
  const source = toSource(request);
  const isXfs = volumeCapabilities.some(({ mount }) => mount?.fsType === 'xfs');
  const sizeBytes = chooseSize(
    { ...range, requiredBytes: range.requiredBytes || sourceBytes },
    Math.max(sourceBytes, isXfs ? MIN_XFS_BYTES : MIN_BYTES),
  );
  const value = request.accessibilityRequirements?.preferred?.[0]?.segments[NODE_TOPOLOGY_KEY];
  const selected = [...cluster.nodes.keys()].find((node) => toTopologyValue(node) === value);
  const legCount = Number(parameters.legs);
  return {
    sizeBytes,
    legCount,
    legs: placeLegs(includeCloneSnapshot(cluster, source), legCount, sizeBytes, selected),
    failover: parameters.failover,
    verifyReads: parameters.verifyReads === 'true',
    claim: findReference(parameters, 'pvc'),
    source,
    createMarker: '',
    snapshots: [],
    deleted: false,
  };
}

/** Counts the snapshot that a clone is going to need, so that the clone's legs do not take its space. */
function includeCloneSnapshot(cluster: Cluster, source?: Source): Cluster {
  const volume = cluster.volumes.find(({ metadata }) => metadata.name === source?.volume);
  if (volume === undefined || source?.snapshot.startsWith(CLONE_PREFIX) !== true) return cluster;
  return replaceVolume(cluster, admitSnapshot(cluster, volume, source.snapshot));
}

/**
 * Returns the volume with another snapshot.
 * @throws DriverError with code RESOURCE_EXHAUSTED if the store of a first snapshot does not fit
 */
function admitSnapshot(cluster: Cluster, volume: Volume, snapshot: string): Volume {
  const { metadata, spec } = volume;
  const wanted = { ...volume, spec: { ...spec, snapshots: [...spec.snapshots, snapshot] } };
  const shortage = usesStore(volume) ? undefined : findShortage(cluster, wanted);
  if (shortage === undefined) return wanted;
  throw new DriverError(
    'RESOURCE_EXHAUSTED',
    `a snapshot or clone of volume ${metadata.name} needs ${formatQuantity(computeStoreBytes(volume))} ` +
      `beside each leg, but ${shortage}. Enlarge that node's data directory, or delete volumes or ` +
      'snapshots there. To see the promised space, run: kubectl get dmiodnodes',
  );
}

/** Returns the smallest possible size within the range, in whole MiB. */
function chooseSize({ requiredBytes, limitBytes }: Range, minBytes: number): number {
  const maxBytes = Math.min(limitBytes || Infinity, MAX_BYTES);
  const wanted = requiredBytes || Math.min(DEFAULT_BYTES, Math.floor(maxBytes / MIB) * MIB);
  const sizeBytes = Math.ceil(Math.max(wanted, minBytes) / MIB) * MIB;
  if (sizeBytes <= maxBytes) return sizeBytes;
  const message = `the volume needs ${formatQuantity(sizeBytes)}, but the limit is ${formatQuantity(maxBytes)}`;
  throw new DriverError('OUT_OF_RANGE', message);
}

/**
 * Chooses a node for each leg, starting with the scheduler's `selected` node if it is suitable.
 * @throws DriverError with code RESOURCE_EXHAUSTED, and the obstacle of each remaining node
 */
function placeLegs(cluster: Cluster, count: number, sizeBytes: number, selected?: string): Leg[] {
  const taken: string[] = [];
  while (taken.length < count) {
    const node = chooseNode(cluster, sizeBytes, taken, (name) => Number(name === selected));
    if (node === undefined) {
      const reasons = [...cluster.nodes.values()]
        .filter(({ name }) => !taken.includes(name))
        .map((info) => `; ${info.name} ${findObstacle(cluster, info, sizeBytes)}`);
      throw new DriverError(
        'RESOURCE_EXHAUSTED',
        `only ${taken.length} of the ${count} required nodes can store a leg of ${formatQuantity(sizeBytes)}` +
          `${reasons.slice(0, MAX_LISTED_OBSTACLES).join('')}. Add nodes or space, or use a class with fewer legs`,
      );
    }
    taken.push(node);
  }
  return taken.map((node) => ({ id: createLegId(), node }));
}

/** Returns the space for volumes with this many legs. It is the same for pods on any node. */
function measureCapacity(cluster: Cluster, legs: number): object {
  const free = [...cluster.nodes.values()]
    .filter((node) => findObstacle(cluster, node, MIN_BYTES) === undefined)
    .map((node) => getUnprovisionedBytes(cluster, node))
    .sort((a, b) => b - a);
  // The n largest nodes hold at most n legs of each volume, so the other nodes must hold the rest.
  const getLimit = (n: number) => free.slice(n).reduce((sum, bytes) => sum + bytes, 0) / (legs - n);
  const totalBytes = Math.min(...Array.from({ length: legs }, (_, n) => getLimit(n)));
  const value = Math.min(free[legs - 1] ?? 0, MAX_BYTES);
  return { availableCapacity: Math.floor(totalBytes), maximumVolumeSize: { value } };
}

/** Returns a volume's snapshots as CSI messages, without the temporary snapshots of clones. */
function describeSnapshots({ metadata, spec, status }: Volume) {
  return Object.entries(status.snapshots)
    .filter(([name]) => spec.snapshots.includes(name) && !name.startsWith(CLONE_PREFIX))
    .map(([name, { id, sizeBytes, timeMs, lost }]) => ({
      name,
      snapshotId: `${metadata.name}@${name}`,
      sourceVolumeId: metadata.name,
      sizeBytes,
      creationTime: { seconds: Math.floor(timeMs / 1000), nanos: (timeMs % 1000) * 1e6 },
      readyToUse: !lost && id !== '',
    }));
}
