/**
 * Declares the driver's two custom resources. crds.ts generates their definitions from these
 * schemas, and `kubectl explain` shows the descriptions.
 */
import * as z from 'zod';

/** Every PersistentVolume stores this domain, so it cannot change after a release. */
export const GROUP = 'dmiod.io';
export const API_VERSION = 'v1alpha1';
export const DRIVER = `csi.${GROUP}`;
/** Tells CreateVolume which node the scheduler has chosen. */
export const NODE_TOPOLOGY_KEY = `${DRIVER}/node`;
/** The topology of every node and volume, so that no volume is pinned to the nodes of its legs. */
export const SHARED_TOPOLOGY = { [`${DRIVER}/enabled`]: 'true' };
export const ACCEPT_DATA_LOSS = `${GROUP}/accept-data-loss`;

const count = z.int().nonnegative();
const names = z.array(z.string()).default([]);
const marker = z.string().default('');

const legSchema = z.object({
  id: z.string().describe('Random, and never reused.'),
  node: z.string(),
  retiring: z.boolean().optional().describe('The leg is being replaced.'),
});

export const persistentVolumeSchema = z.object({
  accessModes: names,
  mountOptions: names,
  persistentVolumeReclaimPolicy: z.string(),
  storageClassName: z.string().default(''),
  volumeMode: z.string(),
  fsType: z.string().default(''),
});

const metadataCopySchema = z.object({
  labels: z.record(z.string(), z.string()),
  annotations: z.record(z.string(), z.string()),
});

const claimCopySchema = metadataCopySchema.extend({
  storage: z.string().describe('The request, as the claim spells it.'),
  dataSourceRef: z.record(z.string(), z.string()).optional(),
});

export const volumeSpecSchema = z.object({
  sizeBytes: count,
  legCount: z.int().min(1).max(3).describe('Change this to add or remove legs.'),
  legs: z.array(legSchema),
  failover: z.enum(['automatic', 'manual']),
  verifyReads: z.boolean(),
  claim: z.string().optional().describe('NAMESPACE/NAME of the claim that receives the events.'),
  persistentVolume: persistentVolumeSchema.optional().describe('A copy for the recovery.'),
  copies: z
    .object({
      persistentVolume: metadataCopySchema,
      claim: claimCopySchema,
      namespace: metadataCopySchema,
    })
    .partial()
    .optional()
    .describe('What else the recovery restores of these objects.'),
  volumeSnapshots: z
    .record(z.string(), z.string())
    .optional()
    .describe("NAMESPACE/NAME of each snapshot's VolumeSnapshot."),
  source: z
    .object({ volume: z.string(), snapshot: z.string() })
    .optional()
    .describe('The snapshot from which the volume gets its first content.'),
  createMarker: marker.describe('Permits creating the mirror, while it equals `metadata.uid`.'),
  snapshots: names,
  deleted: z.boolean().default(false).describe('The legs go with the last snapshot.'),
});

/** The file that describes a leg on its node. `epoch` and `generation` tell which label is newer. */
export const legLabelSchema = z.object({
  volume: z.string(),
  /** The UID of the DmiodVolume, because `generation` starts again in a recovered object. */
  uid: z.string().optional(),
  id: z.string(),
  epoch: count,
  generation: count,
  inSync: names,
  spec: volumeSpecSchema,
});

const snapshotSchema = z.object({
  id: z.string(),
  sizeBytes: count,
  timeMs: count,
  formatted: z.boolean(),
  lost: z.boolean().describe('dmiod had to drop the snapshot.'),
});

export const volumeStatusSchema = z.object({
  epoch: count.default(0).describe('The writer epoch of the primary.'),
  primary: z.string().default('').describe('The node that runs the mirror.'),
  staged: z.boolean().default(false).describe('The primary has attached the mirror for a pod.'),
  inSync: names.describe('The legs from which a new primary may continue.'),
  revision: count.default(0).describe('Makes every write a change with a new resourceVersion.'),
  legs: z
    .record(z.string(), z.enum(['member', 'retired', 'removed', 'deleted']))
    .default({})
    .describe(
      'A leg without an entry has never been in sync. A retired leg is never listed again, ' +
        'a removed leg has left the mirror, and a deleted leg has no file.',
    ),
  diverged: names.describe('The legs with writes that the volume lacks. Their files are kept.'),
  lossAccepted: z
    .boolean()
    .default(false)
    .describe('An administrator has listed an outdated leg, and no mirror has started since.'),
  newerNode: z
    .string()
    .default('')
    .describe(
      'A node that knows a later state than this object, which therefore needs recover.sh.',
    ),
  resyncing: names.describe('The legs that are being resynced, repaired or reconnected.'),
  resync: z.string().default('').describe('The progress of the resync.'),
  provisioned: z.boolean().default(false).describe('The mirror has its first content.'),
  formatMarker: marker.describe('Permits running mkfs, while it equals `metadata.uid`.'),
  sizeBytes: count.default(0),
  storeBytes: count.default(0).describe('The size that the snapshot store should have at least.'),
  wantedStoreBytes: count.default(0).describe('The size that a nearly full store asks for.'),
  snapshots: z.record(z.string(), snapshotSchema).default({}),
  hasOtherSnapshots: z.boolean().optional().describe('Snapshots have been taken with dmio.'),
  hasHolds: z.boolean().optional().describe('A snapshot is held, so the volume is not deleted.'),
  scrubTimeMs: count.default(0).describe('When the last scrub began, or the volume was created.'),
  corruptBytes: count.default(0).describe('The corruption that the last scrub could not repair.'),
  failure: z.string().default('').describe('Why the mirror serves no I/O.'),
  filesystemFailed: z.boolean().default(false).describe('The filesystem needs a new mount.'),
  error: z.string().default('').describe("Why the primary's last operation has failed."),
  summary: z
    .object({
      state: z.enum(['Creating', 'Healthy', 'Resyncing', 'Degraded', 'Unavailable', 'Deleting']),
      message: z.string(),
      size: z.string(),
      inSync: z.string(),
    })
    .optional()
    .describe('What the controller derives from the other fields, for people to read.'),
});

export const nodeSpecSchema = z.object({
  evacuate: z.boolean().default(false).describe('Moves all legs to other nodes.'),
});

export const nodeStatusSchema = z.object({
  address: z.string().default('').describe('HOST:PORT of the NBD server.'),
  usableBytes: count
    .default(0)
    .describe('The free space and the data of the legs, less a reserve.'),
  full: z.boolean().default(false).describe('The data directory has no free space.'),
  capacity: z.string().default(''),
  provisioned: z.string().default('').describe('The space promised to legs and their snapshots.'),
  used: z.string().default(''),
  legs: count.default(0),
  lostLegs: names.describe('The IDs of the legs whose file or export has disappeared.'),
  legFiles: names.describe('The legs that dmiod exports here, as VOLUME.LEG_ID.'),
  unknownFiles: names.describe('The leg files that no volume expects here.'),
  attachedVolumes: names.describe('The volumes that are attached here for a pod.'),
  diskId: z.string().default('').describe('Identifies the disk on which this node stores legs.'),
  filesystemId: z.string().default('').describe('Recognizes that disk if it has been emptied.'),
  runId: z.string().default('').describe('Changes when dmiod or the agent restarts.'),
  unreachableNodes: z
    .record(z.string(), z.string())
    .default({})
    .describe('The nodes to which this node cannot connect, each with its runId.'),
  conditions: z
    .array(
      z.object({
        type: z.string(),
        status: z.enum(['True', 'False', 'Unknown']),
        message: z.string(),
      }),
    )
    .default([]),
});

/** Keeps unknown keys, because an update replaces the whole object. */
const metadataSchema = z.looseObject({
  name: z.string(),
  uid: z.string().optional(),
  resourceVersion: z.string().optional(),
  generation: count.optional(),
  finalizers: z.array(z.string()).optional(),
  annotations: z.record(z.string(), z.string()).optional(),
});

/** During a rolling upgrade, an older pod must write back the fields that a newer pod has added. */
function keepUnknownKeys<T extends z.ZodObject>(schema: T): T {
  return schema.loose() as T;
}

export const volumeSchema = z.looseObject({
  metadata: metadataSchema,
  spec: keepUnknownKeys(volumeSpecSchema),
  status: keepUnknownKeys(volumeStatusSchema).prefault({}),
});
export const nodeSchema = z.looseObject({
  metadata: metadataSchema,
  spec: nodeSpecSchema.prefault({}),
  status: keepUnknownKeys(nodeStatusSchema).prefault({}),
});

export type Leg = z.infer<typeof legSchema>;
export type LegLabel = z.infer<typeof legLabelSchema>;
export type Volume = z.infer<typeof volumeSchema>;
export type VolumeSpec = Volume['spec'];
export type VolumeStatus = Volume['status'];
export type DmiodNode = z.infer<typeof nodeSchema>;

/** The status of a Node's Ready condition, or `Absent` if there is no such Node. */
export type KubeletState = 'True' | 'False' | 'Unknown' | 'Absent';

/** What the rules know about a node that has a DmiodNode. */
export interface NodeInfo {
  readonly name: string;
  readonly kubelet: KubeletState;
  /** True if the DmiodNode is Ready. The driver keeps working while the kubelet is down. */
  readonly isReady: boolean;
  /** False if the other nodes cannot connect to dmiod. */
  readonly isReachable: boolean;
  /** True if the Node is unschedulable or being deleted. */
  readonly isCordoned: boolean;
  /** The keys of the taints that keep pods away. */
  readonly taints: readonly string[];
  readonly labels: Readonly<Record<string, string>>;
  readonly evacuate: boolean;
  readonly status: DmiodNode['status'];
}
export type Nodes = ReadonlyMap<string, NodeInfo>;
