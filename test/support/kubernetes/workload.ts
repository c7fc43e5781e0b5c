// The objects of an application, for a cluster without a kubelet.
import { DRIVER } from '../../../kubernetes/api/resources.ts';

export const PODS = '/api/v1/namespaces/default/pods';

/**
 * Returns a PersistentVolume, its claim, and a pod on `nodeName` that has a controlling owner.
 * @param foreign the names of further PersistentVolumes of the pod, which belong to another driver
 */
export function describeWorkload(
  name: string,
  nodeName: string,
  ...foreign: readonly string[]
): object[] {
  const accessModes = ['ReadWriteOnce'];
  const size = { storage: '32Mi' };
  const owner = { apiVersion: 'apps/v1', kind: 'StatefulSet', name, uid: '1', controller: true };
  const specs = {
    PersistentVolume: {
      accessModes,
      capacity: size,
      claimRef: { namespace: 'default', name },
      csi: { driver: DRIVER, volumeHandle: name },
    },
    PersistentVolumeClaim: { accessModes, resources: { requests: size } },
    Pod: {
      nodeName,
      containers: [{ name, image: 'none' }],
      volumes: [name, ...foreign].map((claimName) => ({
        name: claimName,
        persistentVolumeClaim: { claimName },
      })),
    },
  };
  const metadata = { name, ownerReferences: [owner] };
  const others = foreign.map((other) => ({
    kind: 'PersistentVolume',
    metadata: { name: other },
    spec: {
      ...specs.PersistentVolume,
      claimRef: { namespace: 'default', name: other },
      csi: { driver: 'other.example.com', volumeHandle: name },
    },
  }));
  const own = Object.entries(specs).map(([kind, spec]) => ({ kind, metadata, spec }));
  return [...others, ...own].map((object) => ({ apiVersion: 'v1', ...object }));
}
