/** Whether a leg holds anything, before it is opened. */
import type { Stats } from 'node:fs';
import { open, stat } from 'node:fs/promises';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { isZero } from '../../core/mirror/resync/compare-bytes.ts';
import type { SuperblockUpdate } from '../../core/mirror/superblock/update.ts';
import { getErrorCode } from '../os/system-error.ts';

/**
 * `none`: not there, or an empty file; `hole`: nothing but zeros; `data`: whatever else;
 * `unknown`: of an export, or a device of ours, that cannot be told from here.
 */
type LegContent = 'none' | 'hole' | 'data' | 'unknown';

export async function classifyLegContent(leg: string): Promise<LegContent> {
  const stats = await statLeg(leg);
  if (isMissingOrEmpty(stats)) return 'none';
  // Whoever opened a pipe would wait for its other end. Opening the legs says what is wrong with it.
  if (!stats?.isFile() && !stats?.isBlockDevice()) return 'unknown';
  return stats.isFile() && stats.blocks === 0 ? 'hole' : sampleContent(leg, stats.size);
}

/** Null: nothing is there; undefined: nobody can tell. */
export async function statLeg(leg: string): Promise<Stats | null | undefined> {
  if (isLegUri(leg)) return undefined;
  return stat(leg).catch((error: unknown) => {
    return ['ENOENT', 'ENOTDIR'].includes(getErrorCode(error) ?? '') ? null : undefined;
  });
}

export function isMissingOrEmpty(stats: Stats | null | undefined): boolean {
  return stats === null || (stats?.isFile() === true && stats.size === 0);
}

const SAMPLE_BYTES = 2 ** 20;
/** So much of the beginning is read, and a piece at each of so many places of the rest. */
const HEAD_SCAN_BYTES = 2 ** 26;
const SAMPLE_COUNT = 64;

/** A hole is where nothing but zeros was found: a file may be written with them to have its room. */
async function sampleContent(path: string, bytes: number): Promise<LegContent> {
  const file = await open(path, 'r').catch(() => null);
  if (file === null) return 'unknown';
  const buffer = Buffer.alloc(SAMPLE_BYTES);
  const isZeroAt = async (offset: number): Promise<boolean> => {
    const { bytesRead } = await file.read(buffer, 0, SAMPLE_BYTES, offset);
    return isZero(buffer.fill(0, bytesRead), SAMPLE_BYTES);
  };
  const headOffsets = Array.from(
    { length: HEAD_SCAN_BYTES / SAMPLE_BYTES },
    (_, i) => i * SAMPLE_BYTES,
  );
  const sampleOffsets = Array.from({ length: SAMPLE_COUNT }, (_, i) =>
    Math.floor((bytes * i) / SAMPLE_COUNT),
  );
  try {
    for (const offset of [...headOffsets, ...sampleOffsets])
      if (!(await isZeroAt(offset))) return 'data';
    return 'hole';
  } catch {
    return 'data';
  } finally {
    await file.close();
  }
}

/**
 * What a log without a state directory says of its legs. One that holds nothing while others do is not the file
 * that was in sync: it lacks everything.
 * @throws ControlError no-leg: there is no other in sync
 */
export async function demoteBlankLegs(
  record: SuperblockUpdate,
  log: string,
): Promise<SuperblockUpdate> {
  const contents = await Promise.all(record.legs.map(({ path }) => classifyLegContent(path)));
  if (!contents.includes('data')) return record;
  const isBlank = contents.map((content) => content === 'none' || content === 'hole');
  const legs = record.legs.map((leg, i) =>
    isBlank[i] === true ? { ...leg, state: 'resyncing' as const } : leg,
  );
  if (legs.some(({ state }) => state === 'in-sync')) return { ...record, legs };
  const descriptions = record.legs.map(({ path, state }, i) => {
    return `${path} was ${state}${isBlank[i] === true ? ' and is now empty' : ''}`;
  });
  throw new ControlError(
    'no-leg',
    `no in-sync leg is available according to ${log}: ${descriptions.join(', ')}`,
  );
}
