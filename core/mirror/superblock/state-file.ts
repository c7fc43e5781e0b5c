/*
 * Writes the mirror state file, which stores a superblock for the mirror as a whole on a file or
 * device that is not a leg (../format.md). rollback-guard.ts uses the file to detect rolled-back legs.
 *
 * Like a leg, the file has two copies of the superblock, A and B. They are overwritten in place, so that
 * a full filesystem does not prevent an update. A power cut can tear the copy that is being written, so
 * the rule is: overwrite a copy only while the newest valid superblock is durable in the other one.
 *
 * `MirrorStateFile.run` performs one write in these steps:
 *
 * 1. Only the first time, read the file and make its newest valid copy durable. That writes the copy again with
 *    the same content, which is the one exception to the rule: a torn write of equal bytes changes nothing.
 * 2. Write the new superblock to the older copy with FUA, and report the result to the caller.
 * 3. Write the same superblock to the other copy, so that one corrupt copy loses nothing.
 */

import { assert, getItem } from '../../base/assert.ts';
import { ERRNO, errnoName } from '../../base/errno.ts';
import type { StateUnwritable } from '../../base/reasons.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { runTaskNow, type Task } from '../../block/task.ts';
import { DmIoClient } from '../../dm-io/client.ts';
import { DmIoRequest } from '../../dm-io/request.ts';
import {
  computeMinLegSectors,
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  locateSuperblocks,
} from '../format/layout.ts';
import { readSuperblocks, submitRequest, toLegMetadata } from '../format/read.ts';
import {
  encodeSuperblock,
  NO_LEG_UUID,
  type CommonSuperblock,
  type Superblock,
  otherCopy,
  type SuperblockCopy,
} from '../format/superblock.ts';
import type { MirrorBase } from '../state.ts';

interface PendingWrite {
  readonly common: CommonSuperblock;
  readonly done: (errno: number) => void;
}

/** Writes superblocks to a mirror state file, one at a time. */
export class MirrorStateFile {
  /** The error of the last write, or null if its first copy became durable. */
  stateFileError: StateUnwritable | null = null;
  private readonly device: BlockDevice;
  private readonly client: DmIoClient;
  /** The encoded superblock that `writeCopy` writes. */
  private readonly bytes = new Uint8Array(SUPERBLOCK_BYTES);
  private mirror: Pick<MirrorBase, 'name' | 'log'> | null = null;
  /** The copy that may be overwritten, or null until step 1 has succeeded. */
  private olderCopy: SuperblockCopy | null = null;
  /** The write in progress, and possibly one more that waits for it. */
  private readonly writes: PendingWrite[] = [];
  private readonly drainWaiters: (() => void)[] = [];

  constructor(device: BlockDevice) {
    this.device = device;
    this.client = new DmIoClient(device.loop);
  }

  /** Supplies the mirror's name and log, for the messages of `reportWriteResult`. */
  attach(mirror: Pick<MirrorBase, 'name' | 'log'>): void {
    this.mirror = mirror;
  }

  /**
   * Writes `common` to the file. `done` is called from the event loop, with 0 when the first copy is
   * durable, or with an errno. The caller must wait for `done` before it calls `write` again. That next
   * write may then have to wait until this one has finished step 3.
   */
  write(common: CommonSuperblock, done: (errno: number) => void): void {
    assert(this.writes.length < 2, 'a write to the mirror state file is already waiting');
    this.writes.push({ common, done });
    if (this.writes.length === 1) this.startOldestWrite();
  }

  /** Calls `done` when no write is in progress or waiting, which may be at once. */
  drain(done: () => void): void {
    if (this.writes.length > 0) this.drainWaiters.push(done);
    else done();
  }

  /** Runs the oldest of `writes`. Afterward, starts the next one or notifies the callers of `drain`. */
  private startOldestWrite(): void {
    runTaskNow(this.run(getItem(this.writes, 0)), () => {
      this.writes.shift();
      if (this.writes.length > 0) this.startOldestWrite();
      else for (const done of this.drainWaiters.splice(0)) done();
    });
  }

  private *run({ common, done }: PendingWrite): Task {
    let errno = this.olderCopy === null ? yield* this.makeNewestCopyDurable() : ERRNO.OK;

    if (errno === ERRNO.OK) {
      encodeSuperblock(toStateFileSuperblock(common), this.bytes, 0);
      errno = yield* this.overwriteOlderCopy();
    }
    this.reportWriteResult(errno);
    done(errno);

    // An error on the second copy is ignored, because the first one holds the update.
    if (errno === ERRNO.OK) yield* this.overwriteOlderCopy();
  }

  /**
   * Performs step 1: rewrites the newest valid copy in place, and sets `olderCopy` to the other one. A killed
   * daemon may have left the newest copy only in a volatile cache, so that a power cut during step 2 could
   * destroy both. Returns 0, or an errno, in which case the next `write` repeats this step.
   */
  private *makeNewestCopyDurable(): Task<number> {
    const { client, device } = this;
    const copies = yield* readSuperblocks(client, { device, deviceSectors: device.sectors });
    const newest = toLegMetadata(copies);
    if (newest.kind !== 'superblock') {
      // Neither copy is readable and valid, so the next assembly could not use the file as it is.
      this.olderCopy = 'a';
      return ERRNO.OK;
    }
    encodeSuperblock(newest.superblock, this.bytes, 0);
    const errno = yield* this.writeCopy(newest.copy);
    if (errno === ERRNO.OK) this.olderCopy = otherCopy(newest.copy);
    return errno;
  }

  /**
   * Performs step 2 or 3, and returns 0 or an errno. After a success, the other copy is the older one.
   * After an error, this copy may be torn, so it remains the one to overwrite.
   */
  private *overwriteOlderCopy(): Task<number> {
    const copy = this.olderCopy;
    assert(copy !== null, 'the mirror state file is overwritten before its newest copy is durable');
    const errno = yield* this.writeCopy(copy);
    assert(this.olderCopy === copy, 'two writes to the mirror state file have overlapped');
    if (errno === ERRNO.OK) this.olderCopy = otherCopy(copy);
    return errno;
  }

  /** Writes `bytes` to one copy with FUA, and returns 0 or an errno. */
  private *writeCopy(copy: SuperblockCopy): Task<number> {
    const { bytes, client, device } = this;
    const request = new DmIoRequest();
    request.op = REQ_OP.WRITE;
    request.flags = REQ_FLAG.FUA | REQ_FLAG.META | REQ_FLAG.CLEAR_ERROR;
    request.memory.setBytes(bytes, 0);
    request.addRegion(device, locateSuperblocks(device.sectors)[copy], SUPERBLOCK_SECTORS);
    return getItem(yield* submitRequest(client, request), 0);
  }

  /**
   * Updates `stateFileError`, and logs a message if the result differs from the previous one. rollback-guard.ts
   * also calls this, with TIMED_OUT, when a write times out, and then waits for that write before it starts another.
   */
  reportWriteResult(errno: number): void {
    const path = this.device.name;
    const name = errno === ERRNO.OK ? undefined : errnoName(errno);
    if (name === this.stateFileError?.detail) return;
    const fields = { device: this.mirror?.name ?? '', path };
    if (name === undefined) {
      this.stateFileError = null;
      this.mirror?.log.info(fields, 'the mirror state file is writable again');
      return;
    }
    this.stateFileError = { code: 'state-unwritable', path, detail: name };
    this.mirror?.log.error({ ...fields, errno: name }, 'cannot write the mirror state file');
  }
}

/**
 * Completes `common`, the superblock fields that describe the whole mirror, with placeholders for
 * the fields that describe one leg: an all-zero leg UUID, slot 0 and the smallest possible
 * plain leg.
 */
export function toStateFileSuperblock(common: CommonSuperblock): Superblock {
  const deviceSectors = computeMinLegSectors(common.dataSectors, common.regionSectors);
  const legFields = { legUuid: NO_LEG_UUID, slot: 0, oldMetadata: null, hasChecksums: false };
  return { ...common, ...legFields, deviceSectors, dataOffsetSectors: undefined };
}
