import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { MAX_REGIONS } from '../../base/error-bits.ts';
import { bytesOfSectors, SECTOR_SIZE } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoClient } from '../../dm-io/client.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { Leg } from '../legs/leg.ts';
import {
  atEnd,
  lackSectorOf,
  LACKS_PER_SECTOR,
  mapSectorOf,
  mapShape,
  MAX_LOGICAL_BLOCK,
  STATES_PER_SECTOR,
  SUPERBLOCK_SECTORS,
  UNIT_SECTORS,
  type MapShape,
} from '../format/layout.ts';
import { RegionBits } from './bitset.ts';
import type { DirtyMap, RegionStates } from './store.ts';
import type { FileSuperblock } from '../superblock/state-file.ts';
import { notTaken } from '../superblock/write-failed.ts';
import { payloadAt, sealMapSector, setTagOf } from '../format/bitmap-format.ts';
import type { Mirror } from '../state.ts';

const UNIT_BYTES = bytesOfSectors(UNIT_SECTORS);
const STATES_PER_UNIT = UNIT_SECTORS * STATES_PER_SECTOR;

/** Where a map is kept: on the legs, unless `file` is given. */
interface MapPlace {
  readonly file?: FileSuperblock;
  /** Asked before each write: an errno, and there is none. `goOn` may be called from inside with 0 only. */
  readonly lookFirst?: (goOn: (errno: number) => void) => void;
}

/** The map of format.md, written in units of 4 KiB: on the legs themselves, or in the set file. */
export class AreaMap implements DirtyMap, DmIoOwner {
  readonly keepsLacks = true;
  readonly isOnLegs: boolean;
  readonly blocks: number;
  private readonly file: FileSuperblock | null;
  private readonly lookFirst: Required<MapPlace>['lookFirst'];
  private client: DmIoClient | null = null;
  private readonly shape: MapShape;
  private readonly tag: number;
  private readonly request = new DmIoRequest();
  /** Lack bits as they were sent last, by slot; none: nobody knows what is on disk. */
  private readonly sent = new Map<number, RegionBits>();
  /** Lack bits that some leg's map may have, by slot: more than was sent last, where a write has failed. */
  private readonly perhaps = new Map<number, RegionBits>();
  /** Lack bits that are gone are being cleared here. */
  private clearing: { readonly slot: number; readonly first: number; readonly last: number }[] = [];
  private set: Mirror | null = null;
  private bytes = new Uint8Array(0);
  /** Legs of the write under way, and how many runs of blocks each gets. */
  private targets: Leg[] = [];
  private runs = 0;
  private left: readonly number[] = [];
  private log: RegionStates | null = null;
  private mayClear = false;
  private sequence = 0;
  private done: (errno: number) => void = () => undefined;

  constructor(regions: number, setUuid: string, { file, lookFirst }: MapPlace) {
    this.file = file ?? null;
    this.lookFirst = lookFirst ?? ((goOn) => goOn(ERRNO.OK));
    this.isOnLegs = file === undefined;
    this.shape = mapShape(regions);
    this.blocks = this.shape.mapSectors / UNIT_SECTORS;
    this.tag = setTagOf(setUuid);
    this.request.owner = this;
    this.request.op = REQ_OP.WRITE;
    this.request.flags = REQ_FLAG.FUA | REQ_FLAG.META | REQ_FLAG.CLEAR_ERROR;
  }

  attach(set: Mirror): void {
    this.set = set;
    // An error of the file is never one of a leg.
    this.client = this.file === null ? set.client : new DmIoClient(this.file.device.loop);
  }

  legProblem(device: Pick<BlockDevice, 'sectors' | 'limits'>, dataSectors: number): string | null {
    if (!this.isOnLegs) return null;
    const { sectors, limits } = device;
    const { regions } = this.shape;
    if (mapSectorOf(sectors, regions) < dataSectors) {
      const wanted = dataSectors + this.shape.mapSectors + 2 * SUPERBLOCK_SECTORS + UNIT_SECTORS;
      return (
        `it is too small: it has ${bytesOfSectors(sectors)} bytes, but the data ` +
        `and the metadata need ${bytesOfSectors(wanted)}`
      );
    }
    if (limits.logicalBlockSize <= MAX_LOGICAL_BLOCK) return null;
    return (
      `its logical block size is ${limits.logicalBlockSize} bytes, but the ` +
      `metadata supports at most ${MAX_LOGICAL_BLOCK}`
    );
  }

  blockOf(region: number): number {
    return Math.floor(region / STATES_PER_UNIT);
  }

  regionsOf(block: number): { readonly first: number; readonly last: number } | null {
    const first = block * STATES_PER_UNIT;
    if (first >= this.shape.regions) return null;
    return { first, last: Math.min(this.shape.regions, first + STATES_PER_UNIT) - 1 };
  }

  usedBlocks(used: RegionBits): void {
    used.setRange(0, Math.ceil(this.shape.stateSectors / UNIT_SECTORS) - 1);
    for (const { slot } of this.legsOnRecord()) this.lackBlocksOf(slot, used);
  }

  lackBlocksDue(due: RegionBits): void {
    for (const leg of this.legsOnRecord()) {
      const sent = this.sent.get(leg.slot);
      if (sent === undefined) {
        this.lackBlocksOf(leg.slot, due);
        continue;
      }
      const wanted = this.lacksOf(leg);
      for (let i = 0; i < this.shape.lackSectors; i += 1) {
        const first = i * LACKS_PER_SECTOR;
        const last = Math.min(this.shape.regions, first + LACKS_PER_SECTOR) - 1;
        if (!wanted.differsIn(sent, first, last)) continue;
        const block = Math.floor((lackSectorOf(this.shape, leg.slot) + i) / UNIT_SECTORS);
        due.setRange(block, block);
      }
    }
  }

  lackBlocksOf(slot: number, due: RegionBits): void {
    const first = lackSectorOf(this.shape, slot);
    const last = first + this.shape.lackSectors - 1;
    due.setRange(Math.floor(first / UNIT_SECTORS), Math.floor(last / UNIT_SECTORS));
  }

  write(
    blocks: readonly number[],
    log: RegionStates,
    mayClear: boolean,
    done: (errno: number) => void,
  ): void {
    this.log = log;
    this.mayClear = mayClear;
    this.done = done;
    this.sequence += 1;
    this.left = blocks;
    this.lookFirst((errno) => (errno === ERRNO.OK ? this.send() : done(errno)));
  }

  /** As many runs of neighbours as one request may have regions; the rest goes in the next. */
  private send(): void {
    const { request, file } = this;
    const isTarget = (leg: Leg): boolean => leg.isActive && leg.device !== null;
    this.targets = file === null ? this.owner.legs.filter(isTarget) : [];
    const places = file === null ? this.targets : [atEnd(file.device)];
    const most = Math.max(1, Math.floor(MAX_REGIONS / Math.max(1, places.length)));
    const runs = takeRuns(this.left, most);
    const taken = runs.reduce((sum, run) => sum + run.count, 0);
    const blocks = this.left.slice(0, taken);
    this.left = this.left.slice(taken);
    this.runs = runs.length;
    this.encode(blocks);
    request.clearRegions();
    request.memory.setBytes(this.bytes, 0);
    for (const leg of this.targets) leg.enter();
    for (const { device, deviceSectors } of places) {
      if (device === null) continue;
      const start = mapSectorOf(deviceSectors, this.shape.regions);
      let memory = 0;
      for (const { first, count } of runs) {
        const sectors = count * UNIT_SECTORS;
        request.addRegion(device, start + first * UNIT_SECTORS, sectors, memory);
        memory += sectors;
      }
    }
    this.client?.submit(request);
  }

  dmIoDone(request: DmIoRequest): void {
    for (const leg of this.targets) leg.leave();
    const errno = this.settleErrors(request);
    if (errno !== 0) {
      // What is on disk is not known any more.
      this.sent.clear();
      this.clearing = [];
      this.done(errno);
      return;
    }
    this.cleared();
    if (this.left.length > 0) {
      this.send();
    } else {
      this.done(ERRNO.OK);
    }
  }

  /** All legs have what was sent, and no more. */
  private cleared(): void {
    for (const { slot, first, last } of this.clearing) {
      const perhaps = bitsOf(this.perhaps, slot, this.shape.regions);
      perhaps.clearRange(first, last);
      perhaps.addIn(bitsOf(this.sent, slot, this.shape.regions), first, last);
    }
    this.clearing = [];
  }

  /** A leg that did not take it is out, if a member did; else it is nobody's fault, and an errno. */
  private settleErrors(request: DmIoRequest): number {
    if (this.file !== null) {
      const errno = this.errnoOf(request, 0);
      this.file.noteWritten(errno);
      return errno;
    }
    const errnos = this.targets.map((_, i) => this.errnoOf(request, i));
    const memberTook = this.targets.some((leg, i) => leg.state === 'in-sync' && errnos[i] === 0);
    if (!memberTook) {
      this.owner.noteBroken();
      return notTaken(this.owner, this.targets, errnos);
    }
    for (const [i, leg] of this.targets.entries()) {
      const errno = errnos[i] ?? 0;
      if (errno !== 0 && leg.isActive) this.owner.legErrors.failLeg(leg, 'write', errno);
    }
    return ERRNO.OK;
  }

  /** Of a leg's runs; lack of room hides no other error. */
  private errnoOf(request: DmIoRequest, target: number): number {
    let found = 0;
    for (let run = 0; run < this.runs; run += 1) {
      const index = target * this.runs + run;
      if (!request.errorBits.test(index)) continue;
      found = request.regions[index]?.error ?? ERRNO.EIO;
      if (found !== ERRNO.ENOSPC) return found;
    }
    return found;
  }

  private encode(blocks: readonly number[]): void {
    const length = blocks.length * UNIT_BYTES;
    if (this.bytes.length < length || this.request.isLate) this.bytes = new Uint8Array(length);
    this.request.isLate = false;
    this.bytes.fill(0, 0, length);
    const lacks = new Map<number, RegionBits>();
    for (const [i, block] of blocks.entries()) {
      for (let k = 0; k < UNIT_SECTORS; k += 1) {
        const at = i * UNIT_BYTES + k * SECTOR_SIZE;
        const index = block * UNIT_SECTORS + k;
        if (index < this.shape.stateSectors) this.putStates(at, index);
        else this.putLacks(at, index, lacks);
        sealMapSector(this.bytes, at, index, this.tag, this.sequence);
      }
    }
  }

  private putStates(at: number, index: number): void {
    const first = index * STATES_PER_SECTOR;
    const end = Math.min(this.shape.regions, first + STATES_PER_SECTOR);
    const payload = payloadAt(at);
    for (let region = first; region < end; region += 1) {
      this.bytes[payload + region - first] = this.log?.stateOf(region) ?? 0;
    }
  }

  private putLacks(at: number, index: number, lacks: Map<number, RegionBits>): void {
    const inSections = index - this.shape.stateSectors;
    const slot = Math.floor(inSections / this.shape.lackSectors);
    const leg = this.legsOnRecord().find((each) => each.slot === slot);
    if (leg === undefined) return;
    const first = (inSections % this.shape.lackSectors) * LACKS_PER_SECTOR;
    const last = Math.min(this.shape.regions, first + LACKS_PER_SECTOR) - 1;
    let wanted = lacks.get(slot);
    if (wanted === undefined) {
      wanted = this.lacksOf(leg);
      lacks.set(slot, wanted);
    }
    const sent = bitsOf(this.sent, slot, this.shape.regions);
    const perhaps = bitsOf(this.perhaps, slot, this.shape.regions);
    sent.clearRange(first, last);
    sent.addIn(wanted, first, last);
    if (this.mayClear) this.clearing.push({ slot, first, last });
    else sent.addIn(perhaps, first, last);
    perhaps.addIn(sent, first, last);
    const payload = payloadAt(at);
    for (
      let region = sent.next(first);
      region >= 0 && region <= last;
      region = sent.next(region + 1)
    ) {
      const bit = region - first;
      this.bytes[payload + (bit >> 3)] = (this.bytes[payload + (bit >> 3)] ?? 0) | (1 << (bit & 7));
    }
  }

  /** Until its removal is durable a leg may be found again, and must not have lost its bits. */
  private legsOnRecord(): readonly Leg[] {
    return [...this.owner.legs, ...this.owner.leaving];
  }

  /**
   * What is to be said of a leg: of a member nothing. A leg that is being filled may lose what has
   * not been flushed since it was copied.
   */
  private lacksOf(leg: Leg): RegionBits {
    const bits = new RegionBits(this.shape.regions);
    if (leg.state === 'in-sync') return bits;
    bits.addAll(leg.outOfSync);
    if (!leg.isActive) return bits;
    bits.addAll(this.owner.unflushed);
    bits.addAll(this.owner.covered);
    return bits;
  }

  private get owner(): Mirror {
    assert(this.set !== null, 'the bitmap store is not attached to a mirror');
    return this.set;
  }
}

function bitsOf(map: Map<number, RegionBits>, slot: number, regions: number): RegionBits {
  let bits = map.get(slot);
  if (bits === undefined) {
    bits = new RegionBits(regions);
    map.set(slot, bits);
  }
  return bits;
}

/** Neighbours among sorted blocks, the first `most` runs of them. */
function takeRuns(
  blocks: readonly number[],
  most: number,
): { readonly first: number; count: number }[] {
  const runs: { readonly first: number; count: number }[] = [];
  for (const block of blocks) {
    const run = runs.at(-1);
    if (run !== undefined && run.first + run.count === block) run.count += 1;
    else if (runs.length < most) runs.push({ first: block, count: 1 });
    else break;
  }
  return runs;
}
