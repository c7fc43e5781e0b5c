/**
 * Copies a volume's PersistentVolume, claim and namespace into its spec, and builds those objects
 * again for the recovery. The spec reaches the disks in the labels of the legs.
 */
import type { V1ObjectMeta, V1PersistentVolumeClaim } from '@kubernetes/client-node';

import type { Api } from '../api/client.ts';
import { DRIVER, persistentVolumeSchema, SHARED_TOPOLOGY } from '../api/resources.ts';
import type { Volume, VolumeSpec } from '../api/resources.ts';

/** Kubernetes and the sidecars record their progress here, so a new object must start without these. */
const BINDING_ANNOTATION =
  /^((pv|volume)\.kubernetes\.io\/|volume\.beta\.kubernetes\.io\/storage-provisioner$)/;

type Caches = Pick<Api, 'persistentVolumes' | 'claims' | 'namespaces'>;

/** Returns the fields of the spec that hold the copies. The copy of a missing object is kept. */
export function describeBinding(caches: Caches, volume: Volume): Partial<VolumeSpec> {
  const { metadata, spec, status } = caches.persistentVolumes.get(volume.metadata.name) ?? {};
  if (spec === undefined) return {};
  const persistentVolume = persistentVolumeSchema.parse({ ...spec, ...spec.csi });
  const copies = { ...volume.spec.copies, persistentVolume: copyMetadata(metadata) };
  if (status?.phase === 'Released' && volume.spec.claim !== undefined)
    return { persistentVolume, copies, claim: undefined };
  if (status?.phase !== 'Bound') return { persistentVolume, copies };
  const { namespace: namespaceName = '', name, uid } = spec.claimRef ?? {};
  const reference = `${namespaceName}/${name}`;
  const claim = caches.claims.get(reference);
  const namespace = caches.namespaces.get(namespaceName);
  if (claim !== undefined && [undefined, claim.metadata?.uid].includes(uid))
    copies.claim = copyClaim(claim);
  if (namespace !== undefined) copies.namespace = copyMetadata(namespace.metadata);
  return { persistentVolume, copies, claim: reference };
}

function copyMetadata({ labels = {}, annotations = {} }: V1ObjectMeta = {}) {
  const kept = Object.entries(annotations).filter(([key]) => !BINDING_ANNOTATION.test(key));
  return { labels: { ...labels }, annotations: Object.fromEntries(kept) };
}

/** The application's manifest only applies if it neither lowers the request nor changes the source. */
function copyClaim({ metadata, spec }: V1PersistentVolumeClaim) {
  const source = Object.entries(spec?.dataSourceRef ?? {}).filter(
    (entry): entry is [string, string] => typeof entry[1] === 'string',
  );
  return {
    ...copyMetadata(metadata),
    storage: spec?.resources?.requests?.['storage'] ?? '',
    ...(source.length > 0 && { dataSourceRef: Object.fromEntries(source) }),
  };
}

/** Returns the PersistentVolume, or nothing if the volume never had one. */
export function buildPersistentVolume({ metadata: { name }, spec }: Volume): object[] {
  if (spec.persistentVolume === undefined) return [];
  const { fsType, ...settings } = spec.persistentVolume;
  const { labels, annotations } = spec.copies?.persistentVolume ?? {};
  const provisioner = { 'pv.kubernetes.io/provisioned-by': DRIVER };
  const metadata = { name, labels, annotations: { ...annotations, ...provisioner } };
  const capacity = { storage: String(spec.sizeBytes) };
  // Without a reference, Kubernetes would give a retained volume to any new claim.
  const claimRef = parseReference(spec.claim ?? `kube-system/${name}`);
  const matchExpressions = Object.keys(SHARED_TOPOLOGY).map((key) => ({ key, operator: 'Exists' }));
  const nodeAffinity = { required: { nodeSelectorTerms: [{ matchExpressions }] } };
  const csi = { driver: DRIVER, volumeHandle: name, fsType };
  return [
    build('PersistentVolume', metadata, { ...settings, capacity, claimRef, nodeAffinity, csi }),
  ];
}

/** Returns the claim, or nothing if the volume had none. */
export function buildClaim({ metadata: { name }, spec }: Volume): object[] {
  if (spec.persistentVolume === undefined || spec.claim === undefined) return [];
  const { accessModes, storageClassName, volumeMode } = spec.persistentVolume;
  const { labels, annotations, dataSourceRef, storage } = spec.copies?.claim ?? {};
  const metadata = { ...parseReference(spec.claim), labels, annotations };
  const resources = { requests: { storage: storage ?? String(spec.sizeBytes) } };
  const settings = { accessModes, storageClassName, volumeMode, resources, dataSourceRef };
  return [build('PersistentVolumeClaim', metadata, { ...settings, volumeName: name })];
}

/** Returns a namespace, with the metadata that the first volume with a claim there has copied. */
export function buildNamespace(name: string, volumes: readonly Volume[]): object {
  const source = volumes.find(
    ({ spec }) => spec.claim?.startsWith(`${name}/`) && spec.copies?.namespace,
  );
  return build('Namespace', { name, ...source?.spec.copies?.namespace });
}

/** Returns the VolumeSnapshot with the NAMESPACE/NAME `reference`, and its content. */
export function buildSnapshot({ metadata }: Volume, name: string, reference: string): object[] {
  const volumeSnapshotRef = parseReference(reference);
  const source = { snapshotHandle: `${metadata.name}@${name}` };
  const content = { driver: DRIVER, deletionPolicy: 'Delete', source, volumeSnapshotRef };
  return [
    build('VolumeSnapshotContent', { name }, content),
    build('VolumeSnapshot', volumeSnapshotRef, { source: { volumeSnapshotContentName: name } }),
  ];
}

function build(kind: string, metadata: object, spec?: object): object {
  const apiVersion = kind.includes('Snapshot') ? 'snapshot.storage.k8s.io/v1' : 'v1';
  return { apiVersion, kind, metadata, spec };
}

/** Splits NAMESPACE/NAME. */
export function parseReference(text: string) {
  const [namespace = '', name = ''] = text.split('/');
  return { namespace, name };
}
