/**
 * Identifies the existing content of a leg, before dmiod overwrites or truncates it.
 *
 * The probe first reads a "sample": the start and the end of the device, where all signatures are.
 * blkid reports a read error and an empty device in the same way, so only our own read can tell the
 * two apart. A sample of zeros needs no blkid process. Otherwise blkid examines a local leg
 * directly, and any other leg through a sparse in-memory file that has the leg's size and holds the
 * sample.
 *
 * A probe that fails throws, and conflicting signatures count as content. The device is not
 * reported as empty in either case.
 */
/* eslint-disable no-restricted-syntax -- the synchronous calls concern a memfd */
import { closeSync, ftruncateSync, writeSync } from 'node:fs';
import { errnoName } from '../../../core/base/errno.ts';
import { sectorsToBytes, sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { systemCalls } from '../../host/os/syscalls.ts';
import { runBlkid, type BlkidTags } from '../blkid.ts';
import { readNonZeroChunks, type Chunk } from '../sector-io.ts';
import { findFile } from '../timeouts.ts';
import { readExtent, type Extent } from './extent.ts';

export interface Content {
  /** For messages, with an article: "a filesystem (ext4)". */
  readonly description: string;
  /** The UUID or serial number, which all copies of the content share; undefined if the format has none. */
  readonly id: string | undefined;
  /** Where the content ends on the device, or undefined if that cannot be determined. */
  readonly extent: Extent | undefined;
}

/** The last signature that libblkid seeks from the start is the secondary LUKS2 header at 4 MiB. */
const SAMPLE_START_SECTORS = sectorsFloor(4 * 2 ** 20 + 4096);
/** The farthest signature that libblkid seeks from the end is that of Promise RAID, at about 1.5 MiB. */
const SAMPLE_END_SECTORS = sectorsFloor(2 * 2 ** 20);

interface ExtraSignature {
  readonly description: string;
  readonly offset: number;
  readonly magic: string;
  /** Start and end offsets of the UUID or serial number. */
  readonly id?: readonly [number, number];
}

/**
 * The formats that blkid misses, at least when it sees only the sample. They are checked before
 * blkid runs, for local legs too, so that local and remote copies of the same content get the same
 * description and ID.
 */
const EXTRA_SIGNATURES: readonly ExtraSignature[] = [
  // libblkid does not know qcow2, and knows bcachefs only since version 2.39.
  { description: 'a disk image (qcow2)', offset: 0, magic: 'QFI\xfb' },
  {
    description: 'a filesystem (bcachefs)',
    offset: 4120,
    magic: '\xc6\x85\x73\xf6\x66\xce\x90\xa9',
    id: [4152, 4168],
  },
  // libblkid confirms these by reading structures that can be outside the sample.
  { description: 'a filesystem (ntfs)', offset: 3, magic: 'NTFS    ', id: [72, 80] },
  { description: 'a filesystem (exfat)', offset: 3, magic: 'EXFAT   ', id: [100, 104] },
  { description: 'a filesystem (befs)', offset: 32, magic: '1SFB' },
  { description: 'a filesystem (befs)', offset: 544, magic: '1SFB' },
  { description: 'an encrypted volume (BitLocker)', offset: 3, magic: '-FVE-FS-' },
  // libblkid assumes 512-byte sectors in a file, so it misses the GPT of a disk with 4 KiB sectors.
  { description: 'a partition table (gpt)', offset: 4096, magic: 'EFI PART', id: [4152, 4168] },
];

/** The description for each value of blkid's USAGE tag. */
const KINDS = new Map([
  ['filesystem', 'a filesystem'],
  ['raid', 'a member of an array or volume group'],
  ['crypto', 'an encrypted volume'],
]);

/**
 * Returns the content of the device, or undefined if it has no known signature.
 * @throws Error if the device cannot be read or blkid fails
 */
export async function probeContent(device: BlockDevice): Promise<Content | undefined> {
  const sample = await readNonZeroChunks(device, 0, device.sectors, {
    startSectors: SAMPLE_START_SECTORS,
    endSectors: SAMPLE_END_SECTORS,
  });
  if (sample.length === 0) return undefined;
  const head = sample.find(({ sector }) => sector === 0)?.bytes ?? Buffer.alloc(0);
  const extra = findExtraSignature(head);
  if (extra !== undefined) return extra;
  const file = findFile(device);
  const found = await (file?.runCall(runBlkid) ?? runBlkidOnSample(sample, device.sectors));
  if (found === 'nothing') return undefined;
  if (found === 'ambivalent') {
    return { description: 'a mix of conflicting signatures', id: undefined, extent: undefined };
  }
  return describeTags(found, head, device.limits.logicalBlockSize);
}

/**
 * Returns the content for the first of EXTRA_SIGNATURES that matches the start of the device, or
 * undefined.
 */
function findExtraSignature(head: Buffer): Content | undefined {
  const found = EXTRA_SIGNATURES.find(
    ({ offset, magic }) => head.toString('latin1', offset, offset + magic.length) === magic,
  );
  if (found === undefined) return undefined;
  const id = found.id && head.toString('hex', ...found.id);
  return { description: found.description, id, extent: undefined };
}

/**
 * Runs blkid on a sparse in-memory file of `sectors` sectors that holds the sampled chunks at their
 * offsets.
 */
async function runBlkidOnSample(
  sample: readonly Chunk[],
  sectors: number,
): ReturnType<typeof runBlkid> {
  // Copy the data to be probed into a memfd, so that no writable directory is needed and the leg's
  // data never reaches another disk.
  const fd = systemCalls().memfdCreate('dmiod-probe');
  if (fd < 0) throw new Error(`memfd_create failed with ${errnoName(-fd)}`);
  try {
    ftruncateSync(fd, sectorsToBytes(sectors));
    for (const { sector, bytes } of sample) {
      const written = writeSync(fd, bytes, 0, bytes.length, sectorsToBytes(sector));
      if (written !== bytes.length) throw new Error('not enough memory to copy its signatures');
    }
    return await runBlkid(fd);
  } finally {
    closeSync(fd);
  }
}

/**
 * Converts blkid's tags to a `Content`, and reads the end of the content from `head`, the start of
 * the device.
 */
function describeTags(tags: BlkidTags, head: Buffer, logicalBlockBytes: number): Content {
  const type = tags.get('TYPE');
  const tableType = tags.get('PTTYPE');
  const format = type ?? tableType ?? 'unknown';
  const kind = type === undefined ? 'a partition table' : KINDS.get(tags.get('USAGE') ?? '');
  // Treat the end of the data as unknown if the leg has both a filesystem and a partition table, as
  // a hybrid ISO image does, because either one could give the end.
  const isHybrid = type !== undefined && tableType !== undefined;
  return {
    description: `${kind ?? 'a volume'} (${format})`,
    id: tags.get('UUID') ?? tags.get('PTUUID'),
    extent: isHybrid ? undefined : readExtent(format, head, logicalBlockBytes),
  };
}
