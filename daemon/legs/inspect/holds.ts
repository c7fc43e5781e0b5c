/**
 * Finds the held snapshots in the store on a leg, so that a hold also stops the commands that name a leg
 * instead of its mirror.
 */
import { fallBackOn } from '../../../core/base/expected-errors.ts';
import type { Checkpoint } from '../../../core/base/snapshots.ts';
import { sectorsCeil } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { viewFrom } from '../../../core/block/offset-device.ts';
import { isControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { heldError } from '../../../core/control/snapshots.ts';
import { listsSelfInSync, type Superblock } from '../../../core/mirror/format/superblock.ts';
import { decodeHeader, getHeaderLength, type Header } from '../../../core/snapshot/header.ts';
import { BLOCK_SECTORS, getHeaderSector } from '../../../core/snapshot/layout.ts';
import { formatAssembly } from './current-leg.ts';
import { readOneLegMetadata } from './superblocks.ts';
import { readRange } from '../sector-io.ts';

/** A device that runs without the leg in question, with its snapshots and bookmarks. */
export interface RunningStore {
  readonly name: string;
  readonly checkpoints: readonly Pick<Checkpoint, 'id'>[];
}

/**
 * Checks that the device `path` is not a leg with held snapshots. A snapshot that the leg's running mirror
 * knows does not count, because the mirror either has that snapshot or has removed it after a release.
 * @param action completes "cannot ..."
 * @param known the leg's superblock, if the caller has read it
 * @throws ControlError with code `would-lose-data`
 */
export async function checkLegHasNoHolds(
  action: string,
  path: string,
  device: BlockDevice,
  known?: Superblock,
  running: readonly RunningStore[] = [],
): Promise<void> {
  const superblock = known ?? (await readSuperblock(device));
  if (superblock === undefined) return;
  const { mirrorName } = superblock;
  const mirror = running.find(({ name }) => name === mirrorName);
  const held = (await listHeldSnapshots(device, superblock))
    .filter(({ id }) => mirror?.checkpoints.some((other) => other.id === id) !== true)
    .map(({ name }) => name);
  if (held.length === 0) return;
  const stop = mirror === undefined ? [] : [`dmio remove ${shellQuote(mirrorName)}`];
  throw heldError(action, mirrorName, held, [...stop, formatAssembly([{ path, superblock }])]);
}

/** Returns the held snapshots on a leg. A leg that is not in sync has no usable snapshots. */
export async function listHeldSnapshots(
  device: BlockDevice,
  known?: Superblock,
): Promise<Checkpoint[]> {
  const superblock = known ?? (await readSuperblock(device));
  if (superblock === undefined || superblock.originSectors === 0 || !listsSelfInSync(superblock))
    return [];
  const data = viewFrom(device, superblock.dataOffsetSectors);
  const copies = await Promise.all(
    [0, 1].map((copy) =>
      readHeader(data, superblock, copy).catch(fallBackOn(isControlError, null)),
    ),
  );
  const [newest] = copies.filter((one) => one !== null).sort((a, b) => b.sequence - a.sequence);
  return newest?.checkpoints.filter(({ isHeld }) => isHeld) ?? [];
}

async function readHeader(
  data: BlockDevice,
  { originSectors, dataSectors }: Superblock,
  copy: number,
): Promise<Header | null> {
  const sector = getHeaderSector(originSectors, copy);
  const lengthBytes = getHeaderLength(await readRange(data, sector, sector + BLOCK_SECTORS));
  if (lengthBytes === 0) return null;
  const bytes = await readRange(data, sector, sector + sectorsCeil(lengthBytes));
  const place = { originSectors, lowerSectors: dataSectors, logicalBlockSectors: 1 };
  const header = decodeHeader(bytes, place);
  return typeof header === 'number' ? null : header;
}

async function readSuperblock(device: BlockDevice): Promise<Superblock | undefined> {
  const metadata = await readOneLegMetadata(device).catch(fallBackOn(isControlError, null));
  return metadata?.kind === 'superblock' ? metadata.superblock : undefined;
}
