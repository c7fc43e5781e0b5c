/*
 * Implements DISCARD on a disk, for both engines. A disk without a zeroing command, such as a SATA SSD,
 * also zeroes in this way (zeroing.ts).
 *
 * Linux promises nothing about the content of a discarded range, whereas the legs of a mirror must stay
 * identical (invariant I17). Each bio therefore takes three steps: BLKDISCARD, a read of the whole range,
 * and a write of zeros wherever the read returned anything else. Every range is read, because a disk
 * may ignore small discards, or the unaligned ends of large ones. The read bypasses the page cache, because
 * the kernel zeroes the cached part of a partly discarded page, whatever the disk returns.
 *
 * To the mirror, the three steps are one write, so its write-intent bitmap covers a crash between them.
 *
 * Some disks never return zeros, for example an encrypted volume. Each fstrim would then overwrite all
 * free space, which is the opposite of its purpose. Such a disk loses its discards until it is reopened.
 */

import { assert, getItem } from '../../../core/base/assert.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { Pool } from '../../../core/base/pool.ts';
import { Ring } from '../../../core/base/ring.ts';
import { sectorsFloor, sectorsToBytes } from '../../../core/base/units.ts';
import { Bio, type BioOwner } from '../../../core/block/bio.ts';
import { hasData, REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { isZero } from '../../../core/mirror/background/compare-bytes.ts';
import { allocateAligned } from '../os/aligned-memory.ts';

/** The size of each read. */
const CHUNK_SECTORS = sectorsFloor(2 ** 20);
/** The unit in which zeros are written. It equals the largest logical block size of Linux. */
const PIECE_SECTORS = sectorsFloor(2 ** 16);
/** Further bios wait, so that a client's read never queues behind more than two chunks. */
const MAX_JOBS = 2;
/** Discards end once the overwritten sectors exceed those that read as zeros by this number. */
const MAX_EXCESS_SECTORS = sectorsFloor(2 ** 23);

/** What `VerifiedDiscards` needs from a device. No method may call back before it has returned. */
export interface DiscardingDisk {
  /** Issues BLKDISCARD. `done` receives 0 or an errno. */
  discard(sector: number, sectors: number, done: (errno: number) => void): void;
  /** Starts a READ or WRITE, even if the device is waiting to close. */
  submit(bio: Bio): void;
  /** Ends a bio of `VerifiedDiscards.submit`. The device still has to honor FUA. */
  onZeroed(bio: Bio, errno: number): void;
  /** Called once if discards turn out to be useless. The device must then stop offering DISCARD. */
  onDiscardsEnded(): void;
}

/** Zeroes ranges of one disk in the order of their submission. */
export class VerifiedDiscards {
  readonly disk: DiscardingDisk;
  /** False once discards have turned out to be useless. Ranges are then overwritten right away. */
  sendsDiscards = true;
  /** Counts the completed reads and writes, which show that the disk is working through the queue. */
  completedTransfers = 0;
  /** The number of bios that this object has passed to `disk.submit`, and that have not ended. */
  transfersInFlight = 0;
  private readonly jobs: Pool<ZeroingJob>;
  private readonly waiting = new Ring<Bio>(16);
  private excessSectors = 0;

  constructor(disk: DiscardingDisk) {
    this.disk = disk;
    this.jobs = new Pool(1, MAX_JOBS, () => new ZeroingJob(this));
  }

  /** Makes the range of a valid, nonempty bio read as zeros, and then calls `disk.onZeroed`. */
  submit(bio: Bio): void {
    assert(!hasData(bio.op) && bio.sectors > 0, 'a bio that must not be discarded');
    const job = this.jobs.get();
    if (job === undefined) this.waiting.push(bio);
    else job.start(bio);
  }

  /** Stops sending discards, and notifies the device. */
  endDiscards(): void {
    if (!this.sendsDiscards) return;
    this.sendsDiscards = false;
    this.disk.onDiscardsEnded();
  }

  /**
   * Decides whether discards are still useful, starts the next bio, and ends `bio`. Small ranges do not
   * count, because a disk that ignores them may still benefit from large ones.
   */
  onJobDone(job: ZeroingJob, bio: Bio, errno: number): void {
    if (errno === ERRNO.OK && bio.sectors >= CHUNK_SECTORS) {
      const zeroSectors = bio.sectors - job.writtenSectors;
      this.excessSectors = Math.max(0, this.excessSectors + job.writtenSectors - zeroSectors);
      if (this.excessSectors >= MAX_EXCESS_SECTORS) this.endDiscards();
    }
    const next = this.waiting.shift();
    if (next === undefined) this.jobs.put(job);
    else job.start(next);
    this.disk.onZeroed(bio, errno);
  }
}

/** Discards the range of one bio, and then checks it one chunk at a time. Instances are reused. */
class ZeroingJob implements BioOwner {
  /** The number of sectors of the current bio that had to be overwritten. */
  writtenSectors = 0;
  private readonly owner: VerifiedDiscards;
  private readonly transfer = new Bio();
  private readonly buffer = allocateAligned(sectorsToBytes(CHUNK_SECTORS), 'bulk');
  private readonly pieces: Uint8Array[] = [];
  private bio: Bio | null = null;
  /** False if the whole range is overwritten without being read. */
  private isDiscarded = false;
  private chunkSector = 0;
  private chunkSectors = 0;
  /** The length of the chunk's leading part that is known to read as zeros. */
  private doneSectors = 0;

  constructor(owner: VerifiedDiscards) {
    this.owner = owner;
    this.transfer.owner = this;
    for (let at = 0; at < CHUNK_SECTORS; at += PIECE_SECTORS)
      this.pieces.push(
        this.buffer.subarray(sectorsToBytes(at), sectorsToBytes(at + PIECE_SECTORS)),
      );
  }

  start(bio: Bio): void {
    assert(this.bio === null, 'started a zeroing job that is already in use');
    this.bio = bio;
    this.writtenSectors = 0;
    this.chunkSector = bio.sector;
    this.chunkSectors = 0;
    this.isDiscarded = false;
    if (this.owner.sendsDiscards)
      this.owner.disk.discard(bio.sector, bio.sectors, this.onDiscarded);
    else this.startNextChunk();
  }

  /** A failed discard does not fail the bio. If the disk is broken, the writes report that. */
  private readonly onDiscarded = (errno: number): void => {
    if (errno === ERRNO.EOPNOTSUPP) this.owner.endDiscards();
    this.isDiscarded = errno === ERRNO.OK;
    this.startNextChunk();
  };

  private startNextChunk(): void {
    const { bio } = this;
    assert(bio !== null, 'a zeroing job has no bio');
    this.chunkSector += this.chunkSectors;
    this.chunkSectors = Math.min(CHUNK_SECTORS, bio.sector + bio.sectors - this.chunkSector);
    this.doneSectors = 0;
    if (this.chunkSectors === 0) this.finish(ERRNO.OK);
    else if (this.isDiscarded) this.startTransfer(REQ_OP.READ, this.chunkSectors);
    else this.writeZeros(this.chunkSectors);
  }

  /** Continues after a read or write. An unreadable chunk is overwritten, which repairs a bad sector. */
  endIo({ op, error }: Bio): void {
    this.owner.transfersInFlight -= 1;
    this.owner.completedTransfers += 1;
    if (error === ERRNO.OK) this.zeroNextRun();
    else if (op === REQ_OP.READ) this.writeZeros(this.chunkSectors);
    else this.finish(error);
  }

  /** Overwrites the next run of pieces that contain data, or else moves on to the next chunk. */
  private zeroNextRun(): void {
    this.doneSectors = this.skipPieces(this.doneSectors, true);
    const runSectors = this.skipPieces(this.doneSectors, false) - this.doneSectors;
    if (runSectors === 0) this.startNextChunk();
    else this.writeZeros(runSectors);
  }

  /** Returns the offset in the chunk at which the run of zero or nonzero pieces from `first` ends. */
  private skipPieces(first: number, areZero: boolean): number {
    for (let at = first; at < this.chunkSectors; at += PIECE_SECTORS) {
      const lengthBytes = sectorsToBytes(Math.min(PIECE_SECTORS, this.chunkSectors - at));
      if (isZero(getItem(this.pieces, at / PIECE_SECTORS), lengthBytes) !== areZero) return at;
    }
    return this.chunkSectors;
  }

  private writeZeros(sectors: number): void {
    const { doneSectors } = this;
    this.buffer.fill(0, sectorsToBytes(doneSectors), sectorsToBytes(doneSectors + sectors));
    this.startTransfer(REQ_OP.WRITE, sectors);
    this.doneSectors += sectors;
    this.writtenSectors += sectors;
  }

  /** Transfers `sectors` of the chunk from `doneSectors` on, at the same offset in the buffer. */
  private startTransfer(op: ReqOp, sectors: number): void {
    const { transfer, doneSectors } = this;
    transfer.op = op;
    transfer.flags = op === REQ_OP.READ ? REQ_FLAG.BACKGROUND : REQ_FLAG.NONE;
    transfer.sector = this.chunkSector + doneSectors;
    transfer.sectors = sectors;
    transfer.error = ERRNO.OK;
    transfer.setBuffer(this.buffer, sectorsToBytes(doneSectors), sectorsToBytes(sectors));
    this.owner.transfersInFlight += 1;
    this.owner.disk.submit(transfer);
  }

  private finish(errno: number): void {
    const { bio } = this;
    assert(bio !== null, 'a zeroing job completed twice');
    this.bio = null;
    this.owner.onJobDone(this, bio, errno);
  }
}
