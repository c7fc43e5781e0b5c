/** Promise-based sector I/O on a leg, for management commands. */
import { ERRNO, errnoName } from '../../core/base/errno.ts';
import { sectorsToBytes, sectorsCeil, sectorsFloor } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { REQ_OP, type ReqOp } from '../../core/block/op.ts';
import { ControlError } from '../../core/control/error.ts';
import { isZero } from '../../core/mirror/background/compare-bytes.ts';
import { submitBlockCommand } from './proxy-device.ts';

export interface Chunk {
  readonly sector: number;
  readonly bytes: Buffer;
}

const CHUNK_SECTORS = sectorsFloor(2 ** 20);

/**
 * Reads the first `startSectors` and the last `endSectors` of the sector range [from, to), in
 * chunks of up to 1 MiB. Returns the chunks that are not all zeros.
 * @throws ControlError with code `io`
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

/**
 * Reads the sector range [from, to), which can have any length and need not be aligned to logical
 * blocks.
 * @throws ControlError with code `io`
 */
export async function readRange(device: BlockDevice, from: number, to: number): Promise<Buffer> {
  const block = sectorsCeil(device.limits.logicalBlockSize);
  const first = from - (from % block);
  const end = Math.ceil(to / block) * block;
  const bytes = Buffer.alloc(sectorsToBytes(end - first));
  for (let at = first; at < end; at += device.limits.maxSectors) {
    const offset = sectorsToBytes(at - first);
    const piece = bytes.subarray(offset, offset + sectorsToBytes(device.limits.maxSectors));
    const errno = await submitOneRequest(device, REQ_OP.READ, at, piece);
    if (errno !== ERRNO.OK)
      throw new ControlError('io', `leg ${device.name} cannot be read: ${errnoName(errno)}`);
  }
  return bytes.subarray(sectorsToBytes(from - first), sectorsToBytes(to - first));
}

/**
 * Submits one request and returns its errno, or 0 on success. The request must satisfy the queue
 * limits of the device.
 * @param bytes the data buffer, or null for an operation without data such as FLUSH
 */
export function submitOneRequest(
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
