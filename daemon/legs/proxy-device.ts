/**
 * A device of another thread, or a leg that is in use there, as the control thread reads and writes it:
 * a bio is a call there and back, with a copy of its bytes. For metadata, where nothing is fast; data
 * goes inside one thread.
 */
import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import { Bio } from '../../core/block/bio.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';
import { hasData, REQ_OP, type ReqOp } from '../../core/block/op.ts';

/** A bio as it crosses threads. */
export interface BlockCommand {
  readonly op: ReqOp;
  readonly flags: number;
  readonly sector: number;
  readonly sectors: number;
  /** Of a WRITE; of a READ the memory to fill, null: it gets its own. */
  readonly bytes: Uint8Array | null;
}

export const FLUSH_COMMAND: BlockCommand = {
  op: REQ_OP.FLUSH,
  flags: 0,
  sector: 0,
  sectors: 0,
  bytes: null,
};

/** How it ended. */
export interface BlockResult {
  readonly errno: number;
  /** Of a READ. */
  readonly bytes: Uint8Array | null;
}

/** Does it where the device lives. */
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

export class ProxyBlockDevice implements BlockDevice {
  readonly name: string;
  readonly sectors: number;
  readonly limits: QueueLimits;
  readonly loop: Loop;
  private readonly send: (command: BlockCommand) => Promise<BlockResult>;

  /** `name`: as a leg, `dm:NAME`. */
  constructor(
    name: string,
    { sectors, limits, loop }: Pick<BlockDevice, 'sectors' | 'limits' | 'loop'>,
    send: (command: BlockCommand) => Promise<BlockResult>,
  ) {
    this.name = name;
    this.sectors = sectors;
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
    } catch {
      // Its thread has ended.
      return ERRNO.ENXIO;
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

/** The table of pieces may hold more than the bio moves. */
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
