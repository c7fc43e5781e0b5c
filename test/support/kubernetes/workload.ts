// The objects of an application, for a cluster without a kubelet.
import { DRIVER } from '../../../kubernetes/api/resources.ts';

export const PODS = '/api/v1/namespaces/default/pods';

/** Returns a PersistentVolume, its claim, and a pod on `nodeName` that has a controlling owner. */
export function describeWorkload(name: string, nodeName: string): object[] {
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
      volumes: [{ name, persistentVolumeClaim: { claimName: name } }],
    },
  };
  const metadata = { name, ownerReferences: [owner] };
  return Object.entries(specs).map(([kind, spec]) => ({ apiVersion: 'v1', kind, metadata, spec }));
}
