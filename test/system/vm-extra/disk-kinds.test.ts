// The life of a mirror on every kind of disk, in one guest for each sector format.
import { describeDiskKinds, DISK_KINDS } from '../vm/support/disk-kinds.ts';

for (const [format, kinds] of Map.groupBy(DISK_KINDS, (kind) => kind.format))
  describeDiskKinds(`disk-kinds-${format}`, kinds);
