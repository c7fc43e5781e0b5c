// Three kinds of disks that differ in every property. The soak runs all kinds, in ../vm-extra.
import { describeDiskKinds } from './support/disk-kinds.ts';

const HARD_DISK = { isRotating: true, hasWriteCache: true, hasWriteSame: false };
const ARRAY = { isRotating: false, hasWriteCache: false, hasWriteSame: true };

describeDiskKinds('disk-kinds', [
  { ...HARD_DISK, format: '512e', provisioning: 'thick', engine: 'uring' },
  { ...ARRAY, format: '512n', provisioning: 'thin without LBPRZ', engine: 'uring' },
  { ...ARRAY, format: '4Kn', provisioning: 'thin with LBPRZ', engine: 'node' },
]);
