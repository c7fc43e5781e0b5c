// A stand-in for the official provisioner and resizer, which no package registry provides. The
// chart runs this program with the sidecars' flags and permissions, and a flag selects the role.
// There is no leader election, so the two replicas repeat each other's calls concurrently. Calls are
// also abandoned early, as the official sidecars do after their timeout.
import { setTimeout as sleep } from 'node:timers/promises';

import { CoreV1Api, KubeConfig, StorageV1Api } from '@kubernetes/client-node';
import type { V1PersistentVolume, V1PersistentVolumeClaim } from '@kubernetes/client-node';
import type { V1StorageClass } from '@kubernetes/client-node';

import { DRIVER, NODE_TOPOLOGY_KEY, SHARED_TOPOLOGY } from '../../../kubernetes/api/resources.ts';
import { callCsi } from '../../support/kubernetes/csi-client.ts';

const CALL_TIMEOUT_MS = 3000;
const FS_TYPE_PARAMETER = 'csi.storage.k8s.io/fstype';

const config = new KubeConfig();
config.loadFromCluster();
const core = config.makeApiClient(CoreV1Api);
const storage = config.makeApiClient(StorageV1Api);

const call = (method: string, request: object): Promise<unknown> =>
  callCsi('/csi/csi.sock', 'Controller', method, request, CALL_TIMEOUT_MS);

/** Converts a quantity in Mi or Gi, which are the only units that the tests use, to bytes. */
function parseBytes(quantity = ''): number {
  return Number.parseInt(quantity) * (quantity.endsWith('Gi') ? 2 ** 30 : 2 ** 20);
}

/** Creates the volume and the PersistentVolume of a claim whose first pod has been scheduled. */
async function provision({ metadata = {}, spec = {} }: V1PersistentVolumeClaim): Promise<void> {
  const { annotations = {}, uid = '', name = '', namespace = '' } = metadata;
  const { accessModes = [], storageClassName = '', volumeMode = 'Filesystem' } = spec;
  const node = annotations['volume.kubernetes.io/selected-node'];
  if (spec.volumeName !== undefined || node === undefined) return;
  const storageClass = await storage.readStorageClass({ name: storageClassName });
  const { [FS_TYPE_PARAMETER]: fsType = 'ext4', ...parameters } = storageClass.parameters ?? {};
  const size = spec.resources?.requests?.['storage'] ?? '';
  const topology = [{ segments: { [NODE_TOPOLOGY_KEY]: node, ...SHARED_TOPOLOGY } }];
  const accessType = volumeMode === 'Block' ? { block: {} } : { mount: { fsType } };
  const source =
    spec.dataSource &&
    (await core.readNamespacedPersistentVolumeClaim({ namespace, name: spec.dataSource.name }));
  const { volume } = (await call('CreateVolume', {
    name: `pvc-${uid}`,
    parameters: {
      ...parameters,
      'csi.storage.k8s.io/pv/name': `pvc-${uid}`,
      'csi.storage.k8s.io/pvc/name': name,
      'csi.storage.k8s.io/pvc/namespace': namespace,
    },
    capacityRange: { requiredBytes: parseBytes(size) },
    volumeCapabilities: [{ ...accessType, accessMode: { mode: 'SINGLE_NODE_MULTI_WRITER' } }],
    volumeContentSource: source && { volume: { volumeId: source.spec?.volumeName } },
    accessibilityRequirements: { requisite: topology, preferred: topology },
  })) as { volume: { volumeId: string } };
  await core.createPersistentVolume({
    body: {
      metadata: { name: `pvc-${uid}`, annotations: { 'pv.kubernetes.io/provisioned-by': DRIVER } },
      spec: {
        ...{ capacity: { storage: size }, accessModes, storageClassName, volumeMode },
        persistentVolumeReclaimPolicy: 'Delete',
        claimRef: { uid, name, namespace },
        csi: {
          driver: DRIVER,
          volumeHandle: volume.volumeId,
          ...(volumeMode === 'Block' ? {} : { fsType }),
        },
      },
    },
  });
}

/** Deletes a volume and its PersistentVolume once the claim is gone. */
async function reclaim({ metadata, spec, status }: V1PersistentVolume): Promise<void> {
  if (status?.phase !== 'Released') return;
  await call('DeleteVolume', { volumeId: spec?.csi?.volumeHandle });
  await core.deletePersistentVolume({ name: metadata?.name ?? '' });
}

/** Expands the volume of a claim that requests more than it has, and leaves the rest to the kubelet. */
async function expand({ metadata, spec, status }: V1PersistentVolumeClaim): Promise<void> {
  const size = spec?.resources?.requests?.['storage'];
  if (spec?.volumeName === undefined || status?.capacity === undefined) return;
  if (size === (status.allocatedResources ?? status.capacity)['storage']) return;
  const volume = await core.readPersistentVolume({ name: spec.volumeName });
  await call('ControllerExpandVolume', {
    volumeId: volume.spec?.csi?.volumeHandle,
    capacityRange: { requiredBytes: parseBytes(size) },
  });
  await core.patchPersistentVolume({
    name: spec.volumeName,
    body: [{ op: 'add', path: '/spec/capacity/storage', value: size }],
  });
  const pending = { storage: 'NodeResizePending' };
  await core.patchNamespacedPersistentVolumeClaimStatus({
    name: metadata?.name ?? '',
    namespace: metadata?.namespace ?? '',
    body: [
      { op: 'test', path: '/metadata/resourceVersion', value: metadata?.resourceVersion },
      { op: 'add', path: '/status/allocatedResources', value: { storage: size } },
      { op: 'add', path: '/status/allocatedResourceStatuses', value: pending },
    ],
  });
}

/** Publishes the capacity of a class, without which the scheduler places no pod with a new claim. */
async function publishCapacity({ metadata, parameters }: V1StorageClass): Promise<void> {
  const { availableCapacity, maximumVolumeSize } = (await call('GetCapacity', { parameters })) as {
    availableCapacity: number;
    maximumVolumeSize: { value: number };
  };
  const sizes = {
    capacity: String(availableCapacity),
    maximumVolumeSize: String(maximumVolumeSize.value),
  };
  const [name, namespace] = [metadata?.name ?? '', process.env['NAMESPACE'] ?? ''];
  const patch = Object.entries(sizes).map(([key, value]) => ({
    op: 'add',
    path: `/${key}`,
    value,
  }));
  const nodeTopology = { matchLabels: SHARED_TOPOLOGY };
  const body = { metadata: { name }, storageClassName: name, nodeTopology, ...sizes };
  await storage
    .patchNamespacedCSIStorageCapacity({ name, namespace, body: patch })
    .catch(() => storage.createNamespacedCSIStorageCapacity({ namespace, body }));
}

/** Starts the next step for every object that needs one. */
async function startSteps(): Promise<Promise<void>[]> {
  const claims = (await core.listPersistentVolumeClaimForAllNamespaces()).items;
  if (!process.argv.includes('--extra-create-metadata')) return claims.map(expand);
  const volumes = (await core.listPersistentVolume()).items;
  const classes = (await storage.listStorageClass()).items.filter((c) => c.provisioner === DRIVER);
  return [...claims.map(provision), ...volumes.map(reclaim), ...classes.map(publishCapacity)];
}

function logError(error: unknown): never[] {
  console.error(String(error));
  return [];
}

process.on('SIGTERM', () => process.exit(0));
for (;;) {
  const steps = await startSteps().catch(logError);
  await Promise.all(steps.map((step) => step.catch(logError)));
  await sleep(1000);
}
