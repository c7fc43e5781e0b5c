/** `dmio examine`: what the metadata of a leg says, daemon or not. Nothing is locked, nothing written. */
import { SILENT_LOG } from '../../core/base/ports.ts';
import { sectorsToBytes, formatBytes } from '../../core/base/units.ts';
import type { Loop } from '../../core/block/loop.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import {
  describeLeg,
  type LegDescription,
  type LegMetadataDump,
} from '../../core/mirror/format/describe.ts';
import { NODE_CLOCK } from '../os/clock.ts';
import { CHECKSUM_BLOCK_BYTES } from '../../core/mirror/checksums/block-checksum.ts';
import { LegChecksums } from '../legs/leg-checksums.ts';
import { readLegDump } from '../legs/metadata.ts';
import { openErrorToControlError } from '../legs/errors.ts';
import type { LegDevice } from '../legs/open-leg.ts';
import { openFileDevice } from '../fsio/open-file.ts';
import { createNodeLoop } from '../os/node-loop.ts';
import { openRemoteLeg } from '../remote/leg.ts';

type Rows = readonly (readonly string[])[];

export interface ExamineResult {
  readonly description: LegDescription & {
    /** Of data that has checksums; null: none are kept. */
    readonly checksumBytes: number | null;
  };
  /** For people: what it says of itself and the set, and the legs as it saw them last. */
  readonly facts: Rows;
  readonly legs: Rows;
  /** Why it is no leg of a set; null: it is. */
  readonly problem: string | null;
}

/**
 * Reads a leg as it is now; a mirror that runs may write meanwhile. `place`: where it is read, if its
 * name does not say that.
 * @throws ControlError no-leg, bad-leg
 */
export async function examineLeg(
  path: string,
  resolvedPath: string = path,
): Promise<ExamineResult> {
  const loop = createNodeLoop();
  const device = await openLegReadOnly(resolvedPath, loop).catch((error: unknown) => {
    throw openErrorToControlError(error);
  });
  try {
    const metadata = await readLegDump(device);
    const description = describeLeg(device, metadata);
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

export function openLegReadOnly(resolvedPath: string, loop: Loop): Promise<LegDevice> {
  const options = { loop, readOnly: true };
  if (!isLegUri(resolvedPath))
    return openFileDevice(resolvedPath, { ...options, exclusive: false });
  return openRemoteLeg(resolvedPath, { ...options, clock: NODE_CLOCK, log: SILENT_LOG });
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

function formatLegState({ superblock, removed }: LegDescription): string {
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
    ['State:', formatLegState(description)],
    ['Written:', superblock.writtenAt],
    ['Data:', `${formatBytes(superblock.dataBytes)} of ${formatBytes(superblock.deviceBytes)}`],
    ['Regions:', `${regions} of ${formatBytes(regionBytes)}`],
    ['Superblock A:', formatSuperblockCopy(superblockA)],
    ['Superblock B:', formatSuperblockCopy(superblockB)],
  ];
  if (map === null) return rows;
  const { neverWritten, clean, dirty, badSectors } = map;
  const damage = badSectors === 0 ? '' : `, ${badSectors} invalid bitmap sectors`;
  const counts = `${neverWritten} regions never written, ${clean} clean, ${dirty} dirty`;
  return [...rows, ['Bitmap:', `${counts}${damage}`]];
}

/** `count`: of blocks that have one; undefined: none are kept. */
function formatChecksumRows({ superblock }: LegMetadataDump, count: number | undefined): Rows {
  if (superblock === null) return [];
  const data = formatBytes(sectorsToBytes(superblock.dataSectors));
  const coverage =
    count === undefined ? 'none' : `for ${formatBytes(count * CHECKSUM_BLOCK_BYTES)} of ${data}`;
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
      outOfSyncRegions === 0 ? '' : `${outOfSyncRegions} regions out of sync`,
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
