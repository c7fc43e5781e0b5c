import { ERRNO, errnoName } from '../../base/errno.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoClient } from '../../dm-io/client.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import {
  atEnd,
  nativeLegSectors,
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  superblockSectors,
} from '../format/layout.ts';
import { metadataOf, readSuperblocks } from '../format/read.ts';
import {
  encodeSuperblock,
  NO_LEG,
  type CommonSuperblock,
  type Superblock,
  otherCopy,
  type SuperblockCopy,
} from '../format/superblock.ts';
import type { Mirror } from '../state.ts';
import type { StateFileUnwritable } from '../../base/reasons.ts';

/** It speaks for the whole set, and is on none of its legs. */
export function superblockOfSet(common: CommonSuperblock): Superblock {
  const deviceSectors = nativeLegSectors(common.dataSectors, common.regionSectors);
  const ofLeg = { legUuid: NO_LEG, slot: 0, leftOver: null, hasSums: false };
  return { ...common, ...ofLeg, deviceSectors };
}

/**
 * The superblock of a whole set at the end of a device that is no leg: its set file. Written in place, one copy after
 * the other, so a crash leaves one whole, and a full disk stops nothing.
 *
 * `write` has ended well when the first copy is durable; the second gets the same, so that one that rots takes
 * nothing with it. What a life before has left is written once more over itself first: it may be in a cache only, and
 * the copy beside it is about to be written over.
 */
export class FileSuperblock implements DmIoOwner {
  /** Why it could not be written the last time, and what comes of that; null: it could. */
  problem: StateFileUnwritable | null = null;
  readonly device: BlockDevice;
  private readonly effect: StateFileUnwritable['effect'];
  private set: Pick<Mirror, 'name' | 'log'> | null = null;
  private client: DmIoClient | null = null;
  private readonly request = new DmIoRequest();
  private readonly bytes = new Uint8Array(SUPERBLOCK_BYTES);
  /** The copy that is not the newest; null: nobody has looked yet. */
  private older: SuperblockCopy | null = null;
  private isBusy = false;
  private ended: (errno: number) => void = () => undefined;
  private waiting: (() => void) | null = null;
  private whenSettled: (() => void) | null = null;

  /** `effect` is the consequence for the mirror while the file cannot be written. */
  constructor(device: BlockDevice, effect: StateFileUnwritable['effect']) {
    this.device = device;
    this.effect = effect;
    this.request.owner = this;
    this.request.op = REQ_OP.WRITE;
    this.request.flags = REQ_FLAG.FUA | REQ_FLAG.META | REQ_FLAG.CLEAR_ERROR;
  }

  /** For who reads the log. */
  attach(set: Pick<Mirror, 'name' | 'log'>): void {
    this.set = set;
  }

  /** One at a time. `done` is called once, never from inside. */
  write(common: CommonSuperblock, told: (errno: number) => void): void {
    const done = (errno: number): void => {
      this.noteWritten(errno);
      told(errno);
    };
    const begin = (): void => {
      this.isBusy = true;
      this.keepFound((errno) => {
        if (errno !== ERRNO.OK) {
          done(errno);
          this.rest();
          return;
        }
        this.encode(superblockOfSet(common));
        this.putFirst(done);
      });
    };
    if (this.isBusy) this.waiting = begin;
    else begin();
  }

  /** For people; also of what else is written to the file. */
  noteWritten(errno: number): void {
    const path = this.device.name;
    const name = errno === ERRNO.OK ? undefined : errnoName(errno);
    if (name === this.problem?.errno) return;
    const fields = { device: this.set?.name ?? '', path };
    if (name === undefined) {
      this.problem = null;
      this.set?.log.info(fields, 'the mirror state file is writable again');
      return;
    }
    this.problem = { code: 'state-file-unwritable', path, errno: name, effect: this.effect };
    this.set?.log.error({ ...fields, errno: name }, 'cannot write the mirror state file');
  }

  /** `done` when nothing is under way any more. */
  settle(done: () => void): void {
    if (this.isBusy) this.whenSettled = done;
    else done();
  }

  private putFirst(done: (errno: number) => void): void {
    this.put((errno) => {
      done(errno);
      if (errno === ERRNO.OK) this.put(() => this.rest());
      else this.rest();
    });
  }

  private keepFound(done: (errno: number) => void): void {
    if (this.older !== null) {
      done(ERRNO.OK);
      return;
    }
    this.client ??= new DmIoClient(this.device.loop);
    readSuperblocks(this.client, atEnd(this.device), (copies) => {
      const found = metadataOf(copies);
      this.older = found.kind === 'superblock' ? found.copy : 'a';
      if (found.kind !== 'superblock') {
        done(ERRNO.OK);
        return;
      }
      this.encode(found.superblock);
      this.put((errno) => {
        // Else it has to be tried again before anything else is written.
        if (errno !== ERRNO.OK) this.older = null;
        done(errno);
      });
    });
  }

  private encode(superblock: Superblock): void {
    encodeSuperblock(superblock, this.bytes, 0);
  }

  /** To the older copy, which is the newest then. */
  private put(ended: (errno: number) => void): void {
    const { a, b } = superblockSectors(this.device.sectors);
    this.ended = ended;
    this.request.clearRegions();
    this.request.memory.setBytes(this.bytes, 0);
    this.request.addRegion(this.device, this.older === 'a' ? a : b, SUPERBLOCK_SECTORS);
    this.client?.submit(this.request);
  }

  dmIoDone({ errorBits, regions }: DmIoRequest): void {
    const errno = errorBits.isEmpty ? ERRNO.OK : (regions[0]?.error ?? ERRNO.EIO);
    if (errno === ERRNO.OK) this.older = otherCopy(this.older ?? 'b');
    this.ended(errno);
  }

  private rest(): void {
    this.isBusy = false;
    const { waiting, whenSettled } = this;
    this.waiting = null;
    if (waiting !== null) {
      waiting();
      return;
    }
    this.whenSettled = null;
    whenSettled?.();
  }
}
