/**
 * Finds the logical volumes in LVM's text metadata. LVM keeps that text at the start of each physical volume,
 * and by default also in /etc/lvm/backup (lvm.conf(5), section `backup`).
 *
 * Offsets are in sectors from the start of the physical volume. The segments on the other physical volumes of
 * a group are not filtered out, because a wrong offset is harmless (volumes.ts).
 */
import { readdir, readFile } from 'node:fs/promises';
import { join } from 'node:path';
import { UNMAPPED, type VolumeMap } from './volume-map.ts';

/** Bounds the cost of a lookup for crafted metadata. */
const MAX_SEGMENTS = 256;

/** A contiguous piece of a logical volume. */
interface Segment {
  /** The first sector within the logical volume. */
  readonly start: number;
  readonly offset: number;
}

/** Returns the offset at which each segment of a logical volume begins. */
export function listSegmentOffsets(text: string): number[] {
  const { firstExtent, extentSectors } = parseGeometry(text);
  return [...text.matchAll(/"pv\d{1,4}", (\d{1,12})/g)].map(
    ([, extent]) => firstExtent + Number(extent) * extentSectors,
  );
}

/**
 * Returns the segment offsets of this host's volume groups that may lie inside a LUKS container, where the
 * metadata on the leg is encrypted. Those are the groups on a device-mapper device. A file that cannot be
 * read is skipped, as on a host that has never seen the group.
 */
export async function listEncryptedSegmentOffsets(): Promise<number[]> {
  const directory = join(process.env['LVM_SYSTEM_DIR'] ?? '/etc/lvm', 'backup');
  const offsets = [];
  for (const name of await readdir(directory).catch(() => [])) {
    const text = await readFile(join(directory, name), 'latin1').catch(() => '');
    if (/device = "\/dev\/(mapper\/|dm-)/.test(text)) offsets.push(...listSegmentOffsets(text));
  }
  return offsets;
}

/** Returns the logical volumes in a metadata area, by name. Where the area holds several versions, the newest wins. */
export function parseLogicalVolumes(area: string): Map<string, VolumeMap> {
  const { firstExtent, extentSectors } = parseGeometry(area);
  const [, ...versions] = area.split(/seqno = (?=\d)/);
  versions.sort((a, b) => parseInt(a, 10) - parseInt(b, 10));
  const volumes = new Map<string, Segment[]>();
  for (const version of versions) {
    // Each logical volume begins with its name and ID.
    const parts = version.split(/^\s{0,8}([\w+.-]{1,127}) \{\s{1,8}id = /m);
    for (let i = 1; i < parts.length; i += 2) {
      const segments = [...(parts[i + 1] ?? '').matchAll(SEGMENT)].map(([, start, at]) => ({
        start: Number(start) * extentSectors,
        offset: firstExtent + Number(at) * extentSectors,
      }));
      if (segments.length > 0) volumes.set(parts[i] ?? '', segments.slice(0, MAX_SEGMENTS));
    }
  }
  return new Map([...volumes].map(([name, segments]) => [name, createSegmentMap(segments)]));
}

/** The last segment has no end, in case it really lies on another physical volume, and hides a larger one. */
function createSegmentMap(segments: readonly Segment[]): VolumeMap {
  return (sector) => {
    const index = segments.findLastIndex(({ start }) => start <= sector);
    const segment = segments[index];
    if (segment === undefined) return Promise.resolve(UNMAPPED);
    const end = segments[index + 1]?.start ?? Infinity;
    const firstSector = segment.offset + sector - segment.start;
    return Promise.resolve({ firstSector, sectors: end - sector });
  };
}

const SEGMENT = /start_extent = (\d{1,12})\s[^}]{1,240}?"pv\d{1,4}", (\d{1,12})/g;

function parseGeometry(text: string): { firstExtent: number; extentSectors: number } {
  return {
    firstExtent: Number(/pe_start = (\d{1,12})/.exec(text)?.[1] ?? 0),
    extentSectors: Number(/extent_size = (\d{1,12})/.exec(text)?.[1] ?? 0),
  };
}
