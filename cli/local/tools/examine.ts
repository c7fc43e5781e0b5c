/**
 * Implements `dmio examine`, which shows the metadata on one leg of a mirror (one copy of its
 * data), like `mdadm --examine`. The metadata consists of two copies of the superblock, A and B,
 * and the bitmaps. The command needs no daemon, takes no lock and writes nothing.
 */
import { sectorsToBytes, formatBytes, pluralize } from '../../../core/base/units.ts';
import {
  describeLeg,
  type LegDescription,
  type LegMetadataDump,
} from '../../../core/mirror/format/describe.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { CHECKSUM_BLOCK_BYTES } from '../../../core/mirror/checksums/block-checksum.ts';
import { searchMetadataEnd } from '../../../daemon/legs/former-end.ts';
import { LegChecksums } from '../../../daemon/legs/leg-checksums.ts';
import { readLegDump } from '../../../daemon/legs/metadata-io.ts';
import { openErrorToControlError } from '../../../daemon/host/files/classify-open-error.ts';
import { openLegReadOnly } from '../../../daemon/legs/open-leg.ts';

type Rows = readonly (readonly string[])[];

/** The metadata of a leg, both as structured data (`description`) and as table rows for display. */
export interface ExamineResult {
  readonly description: LegDescription & {
    /**
     * The number of data bytes that have a valid checksum, or null if the leg stores no checksums.
     */
    readonly checksumBytes: number | null;
  };
  /** Rows of label and value that describe the leg and its mirror. */
  readonly facts: Rows;
  /** One row for each leg of the mirror, as this leg's superblock last recorded it. */
  readonly legs: Rows;
  /** The reason why the device has no valid superblock, or null if it has one. */
  readonly problem: string | null;
}

/**
 * Reads the current metadata of a leg. A running mirror may be writing to the leg at the same time.
 * A missing or damaged superblock is reported in `problem` and is not thrown.
 * @throws ControlError with code `no-leg`, `bad-leg` or `io`
 */
export async function examineLeg(path: string): Promise<ExamineResult> {
  const loop = createNodeLoop();
  const device = await openLegReadOnly(path, loop).catch((error: unknown) => {
    throw openErrorToControlError(error);
  });
  try {
    const metadata = await readLegDump(device, await searchMetadataEnd(device));
    const description = describeLeg(metadata);
    const checksumCount = await LegChecksums.open(device, metadata)?.count();
    return {
      description: {
        ...description,
        checksumBytes: checksumCount === undefined ? null : checksumCount * CHECKSUM_BLOCK_BYTES,
      },
      facts: [
        ...formatSummaryRows(path, description),
        ...formatChecksumRows(metadata, checksumCount),
      ],
      legs: formatLegRows(description),
      problem: describeMetadataError(description),
    };
  } finally {
    await device.close();
  }
}

function describeMetadataError({
  superblock,
  superblockA,
  superblockB,
}: LegDescription): string | null {
  if (superblock !== null) return null;
  const reasons = [superblockA, superblockB].flatMap(({ sector, reason }) =>
    reason === null ? [] : [`the superblock at sector ${sector}: ${reason}`],
  );
  return reasons.length === 0 ? 'no dmiod superblock found' : reasons.join('; ');
}

function formatShutdownState({ superblock, removed }: LegDescription): string {
  if (removed) return 'removed from its mirror';
  return superblock?.clean === true ? 'clean' : 'in use, or not stopped cleanly';
}

function formatSummaryRows(path: string, description: LegDescription): Rows {
  const { superblock, superblockA, superblockB, map } = description;
  if (superblock === null) return [];
  const { set, leg, generation, clearedGeneration, regionBytes, regions } = superblock;
  const rows = [
    ['Leg:', path],
    ['Mirror UUID:', set.uuid],
    ['Mirror name:', set.name],
    ['Leg UUID:', `${leg.uuid} (slot ${leg.slot})`],
    ['Generation:', `${generation} (bitmap last cleared at generation ${clearedGeneration})`],
    ['State:', formatShutdownState(description)],
    ['Written:', superblock.writtenAt],
    [
      'Data:',
      `${formatBytes(superblock.dataBytes)} (leg size ${formatBytes(superblock.deviceBytes)})`,
    ],
    [
      'Data offset:',
      superblock.dataOffsetBytes === 0
        ? '0 (no label)'
        : `${formatBytes(superblock.dataOffsetBytes)} (behind the label)`,
    ],
    ...(superblock.snapshotStoreBytes === 0
      ? []
      : [['Snapshots:', `store of ${formatBytes(superblock.snapshotStoreBytes)} after the data`]]),
    ['Regions:', `${regions} x ${formatBytes(regionBytes)}`],
    ['Superblock A:', formatSuperblockCopy(superblockA)],
    ['Superblock B:', formatSuperblockCopy(superblockB)],
  ];
  if (map === null) return rows;
  const { neverWritten, clean, dirty, badSectors } = map;
  const damage = badSectors === 0 ? '' : `, ${badSectors} invalid bitmap sectors`;
  const counts = `${pluralize(neverWritten, 'region')} never written, ${clean} clean, ${dirty} dirty`;
  return [...rows, ['Bitmap:', `${counts}${damage}`]];
}

function formatChecksumRows({ superblock }: LegMetadataDump, count: number | undefined): Rows {
  if (superblock === null) return [];
  const data = formatBytes(sectorsToBytes(superblock.dataSectors));
  const coverage =
    count === undefined
      ? 'none'
      : `${formatBytes(count * CHECKSUM_BLOCK_BYTES)} of ${data} covered`;
  return [['Checksums:', coverage]];
}

function formatLegRows({ superblock, map }: LegDescription): Rows {
  const outOfSyncBySlot = new Map(map?.lacks.map(({ slot, regions }) => [slot, regions]));
  return (superblock?.legs ?? []).map(({ slot, uuid, state, name }) => {
    const outOfSyncRegions = outOfSyncBySlot.get(slot) ?? 0;
    return [
      String(slot),
      uuid,
      state,
      outOfSyncRegions === 0 ? '' : `${pluralize(outOfSyncRegions, 'region')} out of sync`,
      name,
    ];
  });
}

function formatSuperblockCopy({
  sector,
  state,
  reason,
  sequence,
}: LegDescription['superblockA']): string {
  const at = `sector ${sector}`;
  if (state === 'valid') return `${at}, sequence ${sequence ?? 0}`;
  return `${at}, ${reason ?? 'none'}`;
}
