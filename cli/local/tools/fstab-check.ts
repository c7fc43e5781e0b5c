/*
 * The "fstab" check of `dmio doctor`. systemd resolves `UUID=` through udev, which hides the legs. If udev
 * has no link, however, mount(8) scans all disks itself (EVALUATE in blkid(8)). While the mirror is stopped,
 * as in emergency mode, `mount -a` would thus mount a leg.
 */
import { basename, join } from 'node:path';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { parseFstab } from '../../../daemon/host/os/fstab.ts';
import { tryReadFile, tryRealpath } from '../../../daemon/host/os/try-read.ts';
import type { HostCheck } from './host-check.ts';

/**
 * Returns a warning for each entry of /etc/fstab that finds an attached device, or one of its partitions, by a tag.
 * @param root the directory that contains `etc` and `dev`
 */
export function checkFstab(
  devices: readonly Pick<DeviceStatus, 'name' | 'attached'>[],
  root = '/',
): HostCheck[] {
  const entries = parseFstab(tryReadFile(join(root, 'etc/fstab')) ?? '');
  return entries.flatMap(({ source, mountPoint }): HostCheck[] => {
    const [, tag, value = ''] = /^(UUID|LABEL|PARTUUID|PARTLABEL)=(.+)$/.exec(source) ?? [];
    if (tag === undefined) return [];
    const node = basename(tryRealpath(join(root, `dev/disk/by-${tag.toLowerCase()}`, value)));
    const [, disk, partition] = /^(nbd\d+)(?:p(\d+))?$/.exec(node) ?? [];
    const device = devices.find(({ attached }) => attached.includes(`/dev/${disk}`));
    if (device === undefined) return [];
    const path = `/dev/dmiod/${device.name}${partition === undefined ? '' : `-part${partition}`}`;
    return [
      {
        name: 'fstab',
        verdict: 'warn',
        finding: `while ${device.name} is stopped, "mount ${mountPoint}" can mount one of its legs`,
        remedy: `in /etc/fstab, replace ${source} with ${path}`,
      },
    ];
  });
}
