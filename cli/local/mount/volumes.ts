// Finds the filesystems in an overlay: on the whole disk, in partitions, and in logical volumes.

import { ControlError } from '../../../core/control/error.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Overlay } from './overlay.ts';
import { run, tryRun } from './programs.ts';

/** What blkid says about some content, such as the type `ext4` with the usage `filesystem`. */
interface Content {
  readonly type: string;
  readonly usage: string;
}

export interface Volume extends Content {
  /** `whole`, `partN`, or `GROUP-VOLUME` for a logical volume. It contains no slash. */
  readonly name: string;
  readonly device: string;
}

interface Range {
  readonly name: string;
  readonly offsetBytes: number;
  /** 0 extends to the end of the disk. */
  readonly lengthBytes: number;
}

/** The host's filters hide the overlay from LVM, and a temporary volume group needs no backup. */
const LVM_CONFIG =
  'devices { filter = [ "a|.*|" ] global_filter = [ "a|.*|" ] } backup { backup = 0 archive = 0 } ' +
  'activation { monitoring = 0 volume_list = [ "@dmiod_mount" ] }';

/**
 * Returns a block device for each volume with recognizable content. Physical volumes are replaced by
 * their logical volumes.
 * @param warn receives the reason why a part of the disk is left out
 */
export function openVolumes(overlay: Overlay, warn: (message: string) => void): Volume[] {
  const volumes = findRanges(overlay.disk).map(({ offsetBytes, lengthBytes, ...volume }) => ({
    ...volume,
    device: overlay.addLoopDevice(offsetBytes, lengthBytes),
  }));
  const physical = volumes.filter(({ type }) => type === 'LVM2_member');
  const others = volumes.filter((volume) => !physical.includes(volume));
  if (physical.length === 0) return others;
  return [
    ...others,
    ...openLogicalVolumes(
      overlay,
      physical.map(({ device }) => device),
      warn,
    ),
  ];
}

/**
 * Returns the partitions with recognizable content, or else the whole disk. A partition table does not
 * record the sector size in which it counts, so the size that leads to some content is taken.
 */
function findRanges(disk: string): (Range & Content)[] {
  const layouts = [
    () => listPartitions(disk, 512),
    () => listPartitions(disk, 4096),
    () => [{ name: 'the whole device', offsetBytes: 0, lengthBytes: 0 }],
  ];
  for (const listRanges of layouts) {
    const found = listRanges().flatMap((range) => {
      const size = range.lengthBytes === 0 ? [] : [`--size=${range.lengthBytes}`];
      const content = probe(disk, `--offset=${range.offsetBytes}`, ...size);
      return content === null ? [] : [{ ...range, ...content }];
    });
    if (found.length > 0) return found;
  }
  return [];
}

function listPartitions(disk: string, sectorBytes: number): Range[] {
  const options = [
    '--raw',
    '--noheadings',
    '--output=NR,START,SECTORS',
    `--sector-size=${sectorBytes}`,
  ];
  return (tryRun('partx', ...options, '-', disk) ?? []).map((line) => {
    // partx prints units of 512 bytes, whatever the sector size is.
    const [number, start = 0, sectors = 0] = line.split(' ').map(Number);
    return {
      name: `part${number}`,
      offsetBytes: start * SECTOR_SIZE,
      lengthBytes: sectors * SECTOR_SIZE,
    };
  });
}

function probe(path: string, ...range: readonly string[]): Content | null {
  const lines = tryRun('blkid', '--probe', '--output=export', ...range, path) ?? [];
  const [type, usage = ''] = ['TYPE=', 'USAGE='].map((key) =>
    lines.find((line) => line.startsWith(key))?.slice(key.length),
  );
  return type === undefined ? null : { type, usage };
}

/**
 * Activates the volume groups on the given physical volumes. Each first gets a new name and new UUIDs
 * in the overlay, because the original may be active on this host. LVM sees no other device.
 */
function openLogicalVolumes(
  overlay: Overlay,
  devices: readonly string[],
  warn: (message: string) => void,
): Volume[] {
  const lvm = (command: string, ...args: readonly string[]): string[] =>
    run('lvm', command, `--devices=${devices.join()}`, `--config=${LVM_CONFIG}`, ...args);
  const list = (command: string, columns: string, ...args: readonly string[]): string[][] =>
    lvm(command, '--noheadings', '--separator=/', `--options=${columns}`, ...args).map((line) =>
      line.split('/'),
    );
  const attempt = <T>(what: string, action: () => T[]): T[] => {
    try {
      return action();
    } catch (error) {
      if (!(error instanceof ControlError)) throw error;
      warn(`skipped ${what}, because ${error.message}`);
      return [];
    }
  };
  const groups = attempt('LVM', () => list('vgs', 'vg_name,vg_uuid'));
  return groups.flatMap(([group = '', uuid = ''], index) =>
    attempt(`the volume group ${group}`, () => {
      const clone = `${overlay.name}_${index}`;
      const members = lvm('pvs', '--noheadings', '--options=pv_name', `--select=vg_uuid=${uuid}`);
      lvm('vgimportclone', `--basevgname=${clone}`, ...members);
      lvm('vgchange', '--addtag=dmiod_mount', '--setautoactivation=n', clone);
      lvm('vgchange', '--activate=y', '--poll=n', clone);
      const active = list(
        'lvs',
        'lv_name,lv_kernel_major,lv_kernel_minor',
        '--select=lv_active=active',
        clone,
      );
      return active.flatMap(([volume, major, minor]) => {
        const device = `/dev/block/${major}:${minor}`;
        const content = probe(device);
        return content === null ? [] : [{ name: `${group}-${volume}`, device, ...content }];
      });
    }),
  );
}
