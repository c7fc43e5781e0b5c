/** Whether a leg holds anything, before it is opened. */
import type { Stats } from 'node:fs';
import { open, stat } from 'node:fs/promises';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { isZero } from '../../core/mirror/resync/compare-bytes.ts';
import type { MirrorRecord } from '../../core/mirror/superblock/update.ts';
import { codeOf } from '../os/system-error.ts';

/**
 * `none`: not there, or an empty file; `hole`: nothing but zeros; `data`: whatever else;
 * `unknown`: of an export, or a device of ours, that cannot be told from here.
 */
type Holding = 'none' | 'hole' | 'data' | 'unknown';

export async function holdingOf(leg: string): Promise<Holding> {
  const stats = await statsOf(leg);
  if (isNone(stats)) return 'none';
  // Whoever opened a pipe would wait for its other end. Opening the legs says what is wrong with it.
  if (!stats?.isFile() && !stats?.isBlockDevice()) return 'unknown';
  return stats.isFile() && stats.blocks === 0 ? 'hole' : contentOf(leg, stats.size);
}

/** Null: nothing is there; undefined: nobody can tell. */
export async function statsOf(leg: string): Promise<Stats | null | undefined> {
  if (isLegUri(leg)) return undefined;
  return stat(leg).catch((error: unknown) => {
    return ['ENOENT', 'ENOTDIR'].includes(codeOf(error) ?? '') ? null : undefined;
  });
}

export function isNone(stats: Stats | null | undefined): boolean {
  return stats === null || (stats?.isFile() === true && stats.size === 0);
}

const PIECE_BYTES = 2 ** 20;
/** So much of the beginning is read, and a piece at each of so many places of the rest. */
const BEGINNING_BYTES = 2 ** 26;
const SPOTS = 64;

/** A hole is where nothing but zeros was found: a file may be written with them to have its room. */
async function contentOf(path: string, bytes: number): Promise<Holding> {
  const file = await open(path, 'r').catch(() => null);
  if (file === null) return 'unknown';
  const piece = Buffer.alloc(PIECE_BYTES);
  const isZeroAt = async (at: number): Promise<boolean> => {
    const { bytesRead } = await file.read(piece, 0, PIECE_BYTES, at);
    return isZero(piece.fill(0, bytesRead), PIECE_BYTES);
  };
  const beginning = Array.from(
    { length: BEGINNING_BYTES / PIECE_BYTES },
    (_, i) => i * PIECE_BYTES,
  );
  const spots = Array.from({ length: SPOTS }, (_, i) => Math.floor((bytes * i) / SPOTS));
  try {
    for (const at of [...beginning, ...spots]) if (!(await isZeroAt(at))) return 'data';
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
export async function withoutNew(record: MirrorRecord, log: string): Promise<MirrorRecord> {
  const holdings = await Promise.all(record.legs.map(({ path }) => holdingOf(path)));
  if (!holdings.includes('data')) return record;
  const isNew = holdings.map((holding) => holding === 'none' || holding === 'hole');
  const legs = record.legs.map((leg, i) =>
    isNew[i] === true ? { ...leg, state: 'resyncing' as const } : leg,
  );
  if (legs.some(({ state }) => state === 'in-sync')) return { ...record, legs };
  const each = record.legs.map(({ path, state }, i) => {
    return `${path} was ${state}${isNew[i] === true ? ' and is now empty' : ''}`;
  });
  throw new ControlError(
    'no-leg',
    `no in-sync leg is available according to ${log}: ${each.join(', ')}`,
  );
}
