/*
 * Writes the mirror state file, which stores a superblock for the mirror as a whole on a file or
 * device that is not a leg (../format.md).
 *
 * The file is an extra copy that detects rolled-back legs (rollback-guard.ts). Like a leg, the file has
 * two copies of the superblock, A and B.
 */

import { assert, getItem } from '../../base/assert.ts';
import { ERRNO, errnoName } from '../../base/errno.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoClient } from '../../dm-io/client.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import {
  computeMinLegSectors,
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  locateSuperblocks,
} from '../format/layout.ts';
import { toLegMetadata, readSuperblocks } from '../format/read.ts';
import {
  encodeSuperblock,
  NO_LEG_UUID,
  type CommonSuperblock,
  type Superblock,
  otherCopy,
  type SuperblockCopy,
} from '../format/superblock.ts';
import type { MirrorBase } from '../state.ts';
import type { StateFileUnwritable } from '../../base/reasons.ts';
import { runTaskNow } from '../../block/task.ts';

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

/**
 * Writes superblocks to a mirror state file. The two copies are overwritten one after the other, so
 * that a crash leaves at least one valid. Writing in place also means that a full filesystem does
 * not prevent an update.
 *
 * A write succeeds when the first copy is durable. The second copy then gets the same contents in
 * the background, so that one corrupt copy loses nothing.
 */
export class MirrorStateFile implements DmIoOwner {
  /** The error of the last write, or null if that write succeeded. */
  errorMessage: StateFileUnwritable | null = null;
  private readonly device: BlockDevice;
  private mirror: Pick<MirrorBase, 'name' | 'log'> | null = null;
  private client: DmIoClient | null = null;
  private readonly request = new DmIoRequest();
  private readonly bytes = new Uint8Array(SUPERBLOCK_BYTES);
  /** The copy to overwrite next, or null if the file has not been read yet. */
  private olderCopy: SuperblockCopy | null = null;
  private isBusy = false;
  private onCopyWritten: (errno: number) => void = () => undefined;
  private queuedWrite: (() => void) | null = null;
  private onDrained: (() => void) | null = null;

  constructor(device: BlockDevice) {
    this.device = device;
    this.request.owner = this;
    this.request.op = REQ_OP.WRITE;
    this.request.flags = REQ_FLAG.FUA | REQ_FLAG.META | REQ_FLAG.CLEAR_ERROR;
  }

  attach(mirror: Pick<MirrorBase, 'name' | 'log'>): void {
    this.mirror = mirror;
  }

  /**
   * Writes `common` to the file. `callback` is called once, asynchronously, with 0 when the first
   * copy is durable or with an errno. The caller must wait for the callback before it calls `write`
   * again.
   */
  write(common: CommonSuperblock, callback: (errno: number) => void): void {
    const done = (errno: number): void => {
      this.reportWriteResult(errno);
      callback(errno);
    };
    const begin = (): void => {
      this.isBusy = true;
      this.rewriteExistingCopy((errno) => {
        if (errno !== ERRNO.OK) {
          done(errno);
          this.finishWrite();
          return;
        }
        this.encode(toStateFileSuperblock(common));
        this.writeBothCopies(done);
      });
    };
    if (this.isBusy) this.queuedWrite = begin;
    else begin();
  }

  /**
   * Updates `errorMessage` and logs a message if the result differs from the previous one.
   */
  reportWriteResult(errno: number): void {
    const path = this.device.name;
    const name = errno === ERRNO.OK ? undefined : errnoName(errno);
    if (name === this.errorMessage?.errno) return;
    const fields = { device: this.mirror?.name ?? '', path };
    if (name === undefined) {
      this.errorMessage = null;
      this.mirror?.log.info(fields, 'the mirror state file is writable again');
      return;
    }
    this.errorMessage = {
      code: 'state-file-unwritable',
      path,
      errno: name,
      effect: 'no-rollback-check',
    };
    this.mirror?.log.error({ ...fields, errno: name }, 'cannot write the mirror state file');
  }

  drain(done: () => void): void {
    if (this.isBusy) this.onDrained = done;
    else done();
  }

  /**
   * Writes one copy, reports the result to `done`, and after a success writes the other copy. An
   * error on that second copy is ignored.
   */
  private writeBothCopies(done: (errno: number) => void): void {
    this.writeOlderCopy((errno) => {
      done(errno);
      if (errno === ERRNO.OK) this.writeOlderCopy(() => this.finishWrite());
      else this.finishWrite();
    });
  }

  /**
   * On the first write, reads the file and rewrites the newest valid copy in place with FUA. A
   * killed daemon may have left that copy only in a volatile cache, and the other copy is about to
   * be overwritten, so a power failure could destroy both. `done` receives 0 or the errno of the
   * rewrite. If no valid copy can be read, nothing is rewritten and `done` receives 0.
   */
  private rewriteExistingCopy(done: (errno: number) => void): void {
    if (this.olderCopy !== null) {
      done(ERRNO.OK);
      return;
    }
    this.client ??= new DmIoClient(this.device.loop);
    const location = { device: this.device, deviceSectors: this.device.sectors };
    runTaskNow(readSuperblocks(this.client, location), (copies) => {
      const metadata = toLegMetadata(copies);
      this.olderCopy = metadata.kind === 'superblock' ? metadata.copy : 'a';
      if (metadata.kind !== 'superblock') {
        done(ERRNO.OK);
        return;
      }
      this.encode(metadata.superblock);
      this.writeOlderCopy((errno) => {
        // If rewriting the superblock failed, reset `olderCopy` so that the next `write` repeats
        // the rewrite, which must succeed before anything else is written.
        if (errno !== ERRNO.OK) this.olderCopy = null;
        done(errno);
      });
    });
  }

  private encode(superblock: Superblock): void {
    encodeSuperblock(superblock, this.bytes, 0);
  }

  private writeOlderCopy(onCopyWritten: (errno: number) => void): void {
    const { a, b } = locateSuperblocks(this.device.sectors);
    this.onCopyWritten = onCopyWritten;
    this.request.clearRegions();
    this.request.memory.setBytes(this.bytes, 0);
    this.request.addRegion(this.device, this.olderCopy === 'a' ? a : b, SUPERBLOCK_SECTORS);
    assert(this.client !== null, 'the mirror state file is written before it was read');
    this.client.submit(this.request);
  }

  dmIoDone({ errorBits, regions }: DmIoRequest): void {
    const errno = errorBits.isEmpty ? ERRNO.OK : getItem(regions, 0).error;
    assert(this.olderCopy !== null, 'an unknown copy of the mirror state file was written');
    if (errno === ERRNO.OK) this.olderCopy = otherCopy(this.olderCopy);
    this.onCopyWritten(errno);
  }

  private finishWrite(): void {
    this.isBusy = false;
    const { queuedWrite, onDrained } = this;
    this.queuedWrite = null;
    if (queuedWrite !== null) {
      queuedWrite();
      return;
    }
    this.onDrained = null;
    onDrained?.();
  }
}
