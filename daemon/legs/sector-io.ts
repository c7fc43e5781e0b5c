/** Reads and writes on a leg for the control path, as promises. */
import { ERRNO, errnoName } from '../../core/base/errno.ts';
import { sectorsToBytes, sectorsCeil, sectorsFloor } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { REQ_OP, type ReqOp } from '../../core/block/op.ts';
import { ControlError } from '../../core/control/error.ts';
import { isZero } from '../../core/mirror/resync/compare-bytes.ts';
import { submitBlockCommand } from './proxy-device.ts';

export interface Chunk {
  readonly sector: number;
  readonly bytes: Buffer;
}

const CHUNK_SECTORS = sectorsFloor(2 ** 20);

/**
 * Reads the start and the end of the sectors `from` to `to`, in chunks of up to 1 MiB. Returns the chunks that are not
 * all zeros.
 * @throws ControlError io
 */
export async function readNonZeroChunks(
  device: BlockDevice,
  from: number,
  to: number,
  { startSectors, endSectors }: { readonly startSectors: number; readonly endSectors: number },
): Promise<readonly Chunk[]> {
  const gapFrom = Math.min(from + startSectors, to);
  const gapTo = Math.max(gapFrom, to - endSectors);
  const chunks: Chunk[] = [];
  for (const [first, end] of [
    [from, gapFrom],
    [gapTo, to],
  ] as const) {
    for (let sector = first; sector < end; sector += CHUNK_SECTORS) {
      const bytes = await readRange(device, sector, Math.min(sector + CHUNK_SECTORS, end));
      if (!isZero(bytes, bytes.length)) chunks.push({ sector, bytes });
    }
  }
  return chunks;
}

/** Any sectors, also of a device that has longer blocks. @throws ControlError io */
export async function readRange(device: BlockDevice, from: number, to: number): Promise<Buffer> {
  const block = sectorsCeil(device.limits.logicalBlockSize);
  const first = from - (from % block);
  const end = Math.ceil(to / block) * block;
  const bytes = Buffer.alloc(sectorsToBytes(end - first));
  for (let at = first; at < end; at += device.limits.maxSectors) {
    const sectors = Math.min(device.limits.maxSectors, end - at);
    bytes.set(await readSectors(device, at, sectors), sectorsToBytes(at - first));
  }
  return bytes.subarray(sectorsToBytes(from - first), sectorsToBytes(to - first));
}

/** @throws ControlError io */
export async function readSectors(
  device: BlockDevice,
  sector: number,
  sectors: number,
): Promise<Buffer> {
  const bytes = Buffer.alloc(sectorsToBytes(sectors));
  const errno = await submitAlone(device, REQ_OP.READ, sector, bytes);
  if (errno === ERRNO.OK) return bytes;
  throw new ControlError('io', `leg ${device.name} cannot be read: ${errnoName(errno)}`);
}

/** One request, of no more than the device takes at once; its errno. `bytes` null: it has none. */
export function submitAlone(
  device: BlockDevice,
  op: ReqOp,
  sector: number,
  bytes: Uint8Array | null,
): Promise<number> {
  const sectors = bytes === null ? 0 : sectorsFloor(bytes.length);
  return new Promise((ended) => {
    submitBlockCommand(device, { op, flags: 0, sector, sectors, bytes }, ({ errno }) =>
      ended(errno),
    );
  });
}
