/**
 * Gives the control thread access to a device or leg whose I/O runs in another thread.
 *
 * Each bio becomes one call to that thread and carries a copy of its data. This is slow and is
 * meant for metadata. Client I/O always stays within one thread.
 */
import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import { isOperationalError } from '../../core/base/expected-errors.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import { Bio } from '../../core/block/bio.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';
import { hasData, REQ_OP, type ReqOp } from '../../core/block/op.ts';

/** A bio as plain data that can be sent to another thread. */
export interface BlockCommand {
  readonly op: ReqOp;
  readonly flags: number;
  readonly sector: number;
  readonly sectors: number;
  /** The data of a WRITE, or the buffer for a READ. If null, a READ allocates its own buffer. */
  readonly bytes: Uint8Array | null;
}

export const FLUSH_COMMAND: BlockCommand = {
  op: REQ_OP.FLUSH,
  flags: 0,
  sector: 0,
  sectors: 0,
  bytes: null,
};

export interface BlockResult {
  readonly errno: number;
  /** The data of a READ, or null for other operations. */
  readonly bytes: Uint8Array | null;
}

/**
 * Submits `command` as a bio and calls `done` on completion. Must run in the thread that owns
 * `device`.
 */
export function submitBlockCommand(
  device: BlockDevice,
  { op, flags, sector, sectors, bytes }: BlockCommand,
  done: (result: BlockResult) => void,
): void {
  const bio = new Bio();
  bio.op = op;
  bio.flags = flags;
  bio.sector = sector;
  bio.sectors = sectors;
  const isRead = op === REQ_OP.READ;
  const buffer = isRead ? (bytes ?? new Uint8Array(sectorsToBytes(sectors))) : bytes;
  if (buffer !== null) bio.setBuffer(buffer, 0, buffer.length);
  bio.owner = {
    endIo: () => {
      done({ errno: bio.error, bytes: isRead ? buffer : null });
    },
  };
  device.submit(bio);
}

/** A block device that forwards each bio through `send` to the thread that owns the real device. */
export class ProxyBlockDevice implements BlockDevice {
  readonly name: string;
  readonly sectors: number;
  readonly offsetSectors: number | undefined;
  readonly limits: QueueLimits;
  readonly loop: Loop;
  private readonly send: (command: BlockCommand) => Promise<BlockResult>;

  constructor(
    name: string,
    {
      sectors,
      offsetSectors,
      limits,
      loop,
    }: Pick<BlockDevice, 'sectors' | 'offsetSectors' | 'limits' | 'loop'>,
    send: (command: BlockCommand) => Promise<BlockResult>,
  ) {
    this.name = name;
    this.sectors = sectors;
    this.offsetSectors = offsetSectors;
    this.limits = limits;
    this.loop = loop;
    this.send = send;
  }

  submit(bio: Bio): void {
    void this.forward(bio).then((errno) => {
      bio.error = errno;
      this.loop.defer(bio);
    });
  }

  private async forward(bio: Bio): Promise<number> {
    const { op, flags, sector, sectors } = bio;
    const bytes = op === REQ_OP.WRITE ? gather(bio) : null;
    try {
      const result = await this.send({ op, flags, sector, sectors, bytes });
      if (result.errno === 0 && result.bytes !== null) scatter(result.bytes, bio);
      return result.errno;
    } catch (error) {
      if (!isOperationalError(error)) throw error;
      // The request could not be carried out, for example because the leg has timed out or is closed.
      return ERRNO.SECTORS_MISSING;
    }
  }
}

function gather(bio: Bio): Uint8Array {
  const bytes = new Uint8Array(sectorsToBytes(bio.sectors));
  forEachSegment(bio, (page, offset, length, position) => {
    bytes.set(page.subarray(offset, offset + length), position);
  });
  return bytes;
}

function scatter(bytes: Uint8Array, bio: Bio): void {
  forEachSegment(bio, (page, offset, length, position) => {
    page.set(bytes.subarray(position, position + length), offset);
  });
}

/**
 * Calls `visit` for each data segment of a bio. Segments are clipped to the size of the bio,
 * because the vectors may describe more memory than the bio transfers.
 */
function forEachSegment(
  bio: Bio,
  visit: (page: Uint8Array, offset: number, length: number, position: number) => void,
): void {
  assert(hasData(bio.op), 'cannot split the vectors of a bio without data');
  const totalBytes = sectorsToBytes(bio.sectors);
  let position = 0;
  for (const { page, offset, length } of bio.vecs.slice(0, bio.vecCount)) {
    const segmentBytes = Math.min(length, totalBytes - position);
    if (segmentBytes > 0) visit(page, offset, segmentBytes, position);
    position += segmentBytes;
  }
}
