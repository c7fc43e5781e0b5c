import { ERRNO, errnoName } from '../../base/errno.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoClient } from '../../dm-io/client.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import {
  locateAtDeviceEnd,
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
import type { Mirror } from '../state.ts';
import type { StateFileUnwritable } from '../../base/reasons.ts';

/** It speaks for the whole set, and is on none of its legs. */
export function toStateFileSuperblock(common: CommonSuperblock): Superblock {
  const deviceSectors = computeMinLegSectors(common.dataSectors, common.regionSectors);
  const legFields = { legUuid: NO_LEG_UUID, slot: 0, oldMetadata: null, hasChecksums: false };
  return { ...common, ...legFields, deviceSectors };
}

/**
 * The superblock of a whole set at the end of a device that is no leg: its set file. Written in place, one copy after
 * the other, so a crash leaves one whole, and a full disk stops nothing.
 *
 * `write` has ended well when the first copy is durable; the second gets the same, so that one that rots takes
 * nothing with it. What a life before has left is written once more over itself first: it may be in a cache only, and
 * the copy beside it is about to be written over.
 */
export class MirrorStateFile implements DmIoOwner {
  /** Why it could not be written the last time, and what comes of that; null: it could. */
  errorMessage: StateFileUnwritable | null = null;
  readonly device: BlockDevice;
  private readonly effect: StateFileUnwritable['effect'];
  private mirror: Pick<Mirror, 'name' | 'log'> | null = null;
  private client: DmIoClient | null = null;
  private readonly request = new DmIoRequest();
  private readonly bytes = new Uint8Array(SUPERBLOCK_BYTES);
  /** The copy that is not the newest; null: nobody has looked yet. */
  private olderCopy: SuperblockCopy | null = null;
  private isBusy = false;
  private onCopyWritten: (errno: number) => void = () => undefined;
  private queuedWrite: (() => void) | null = null;
  private onDrained: (() => void) | null = null;

  /** `effect` is the consequence for the mirror while the file cannot be written. */
  constructor(device: BlockDevice, effect: StateFileUnwritable['effect']) {
    this.device = device;
    this.effect = effect;
    this.request.owner = this;
    this.request.op = REQ_OP.WRITE;
    this.request.flags = REQ_FLAG.FUA | REQ_FLAG.META | REQ_FLAG.CLEAR_ERROR;
  }

  /** For who reads the log. */
  attach(mirror: Pick<Mirror, 'name' | 'log'>): void {
    this.mirror = mirror;
  }

  /** One at a time. `done` is called once, never from inside. */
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

  /** For people; also of what else is written to the file. */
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
    this.errorMessage = { code: 'state-file-unwritable', path, errno: name, effect: this.effect };
    this.mirror?.log.error({ ...fields, errno: name }, 'cannot write the mirror state file');
  }

  /** `done` when nothing is under way any more. */
  drain(done: () => void): void {
    if (this.isBusy) this.onDrained = done;
    else done();
  }

  private writeBothCopies(done: (errno: number) => void): void {
    this.writeOlderCopy((errno) => {
      done(errno);
      if (errno === ERRNO.OK) this.writeOlderCopy(() => this.finishWrite());
      else this.finishWrite();
    });
  }

  private rewriteExistingCopy(done: (errno: number) => void): void {
    if (this.olderCopy !== null) {
      done(ERRNO.OK);
      return;
    }
    this.client ??= new DmIoClient(this.device.loop);
    readSuperblocks(this.client, locateAtDeviceEnd(this.device), (copies) => {
      const metadata = toLegMetadata(copies);
      this.olderCopy = metadata.kind === 'superblock' ? metadata.copy : 'a';
      if (metadata.kind !== 'superblock') {
        done(ERRNO.OK);
        return;
      }
      this.encode(metadata.superblock);
      this.writeOlderCopy((errno) => {
        // Else it has to be tried again before anything else is written.
        if (errno !== ERRNO.OK) this.olderCopy = null;
        done(errno);
      });
    });
  }

  private encode(superblock: Superblock): void {
    encodeSuperblock(superblock, this.bytes, 0);
  }

  /** To the older copy, which is the newest then. */
  private writeOlderCopy(onCopyWritten: (errno: number) => void): void {
    const { a, b } = locateSuperblocks(this.device.sectors);
    this.onCopyWritten = onCopyWritten;
    this.request.clearRegions();
    this.request.memory.setBytes(this.bytes, 0);
    this.request.addRegion(this.device, this.olderCopy === 'a' ? a : b, SUPERBLOCK_SECTORS);
    this.client?.submit(this.request);
  }

  dmIoDone({ errorBits, regions }: DmIoRequest): void {
    const errno = errorBits.isEmpty ? ERRNO.OK : (regions[0]?.error ?? ERRNO.EIO);
    if (errno === ERRNO.OK) this.olderCopy = otherCopy(this.olderCopy ?? 'b');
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
