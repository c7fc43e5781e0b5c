// The part of a device that follows a fixed offset. A mirror sees a disk with a label through this view.

import { assert } from '../base/assert.ts';
import { Bio } from './bio.ts';
import type { BlockDevice, RemoteControl } from './device.ts';
import { ZeroQuery, type Extent } from './extent.ts';
import type { QueueLimits } from './limits.ts';
import type { Loop } from './loop.ts';
import { REQ_OP } from './op.ts';

/** Returns the view of the whole device behind `device` that starts at `offsetSectors`, which may be 0. */
export function viewFrom(device: BlockDevice, offsetSectors = 0): BlockDevice {
  if (getOffsetSectors(device) === offsetSectors) return device;
  const whole = getWholeDevice(device);
  assert(getOffsetSectors(whole) === 0, 'the start of the device is out of reach');
  // eslint-disable-next-line no-restricted-syntax -- runs when a leg is opened
  return offsetSectors === 0 ? whole : new OffsetDevice(whole, offsetSectors);
}

export function getWholeDevice(device: BlockDevice): BlockDevice {
  return device instanceof OffsetDevice ? device.whole : device;
}

export function getOffsetSectors({ offsetSectors = 0 }: BlockDevice): number {
  return offsetSectors;
}

class OffsetDevice implements BlockDevice {
  readonly name: string;
  readonly loop: Loop;
  readonly whole: BlockDevice;
  readonly offsetSectors: number;
  readonly remote: RemoteControl | undefined;
  /** Like `queryZeroes`, present only if the whole device has it, because callers test for that. */
  readonly getAllocation?: (sector: number, sectors: number, extent: Extent) => void;
  readonly queryZeroes?: (query: ZeroQuery) => void;
  private readonly idleBios: ShiftedBio[] = [];
  private readonly idleQueries: ShiftedQuery[] = [];

  /* eslint-disable no-restricted-syntax -- creates the methods once, and each request object once */
  constructor(whole: BlockDevice, offsetSectors: number) {
    this.name = whole.name;
    this.loop = whole.loop;
    this.whole = whole;
    this.offsetSectors = offsetSectors;
    this.remote = whole.remote;
    if (whole.getAllocation !== undefined)
      this.getAllocation = (sector, sectors, extent) =>
        whole.getAllocation?.(sector + offsetSectors, sectors, extent);
    if (whole.queryZeroes !== undefined)
      this.queryZeroes = (query) =>
        (this.idleQueries.pop() ?? new ShiftedQuery(this, this.idleQueries)).start(query);
  }

  submit(bio: Bio): void {
    (this.idleBios.pop() ?? new ShiftedBio(this, this.idleBios)).start(bio);
  }
  /* eslint-enable no-restricted-syntax -- end of the allocations */

  get sectors(): number {
    return Math.max(0, this.whole.sectors - this.offsetSectors);
  }

  get limits(): QueueLimits {
    return this.whole.limits;
  }

  progress(): number {
    return this.whole.progress?.() ?? 0;
  }
}

/** Carries one bio to the whole device. The original stays unchanged, because its owner may inspect it. */
class ShiftedBio extends Bio {
  private readonly view: OffsetDevice;
  private readonly idle: ShiftedBio[];
  private original: Bio | null = null;

  constructor(view: OffsetDevice, idle: ShiftedBio[]) {
    super();
    this.view = view;
    this.idle = idle;
  }

  start(original: Bio): void {
    this.original = original;
    this.op = original.op;
    this.flags = original.flags;
    this.sector = original.op === REQ_OP.FLUSH ? 0 : original.sector + this.view.offsetSectors;
    this.sectors = original.sectors;
    // If dm-io abandons the original, its owner reuses the vector array while this bio is in flight.
    this.copyVecs(original.vecs, original.vecCount);
    this.bufferRef = original.bufferRef;
    this.error = 0;
    this.view.whole.submit(this);
  }

  override complete(): void {
    const { original } = this;
    assert(original !== null, 'a bio completed twice');
    this.releaseCounter();
    original.error = this.error;
    this.original = null;
    this.bufferRef = null;
    this.idle.push(this);
    original.complete();
  }
}

/** Carries one query to the whole device, and shifts the answer back. */
class ShiftedQuery {
  private readonly view: OffsetDevice;
  private readonly idle: ShiftedQuery[];
  private readonly query: ZeroQuery = new ZeroQuery(this);
  private original: ZeroQuery | null = null;

  constructor(view: OffsetDevice, idle: ShiftedQuery[]) {
    this.view = view;
    this.idle = idle;
  }

  start(original: ZeroQuery): void {
    this.original = original;
    this.query.sector = original.sector + this.view.offsetSectors;
    this.query.sectors = original.sectors;
    this.view.whole.queryZeroes?.(this.query);
  }

  onZeroQueryDone({ count, starts, ends, examinedSectors }: ZeroQuery): void {
    const { original } = this;
    assert(original !== null, 'a query completed twice');
    const { offsetSectors } = this.view;
    original.count = 0;
    original.examinedSectors = examinedSectors;
    for (let i = 0; i < count; i += 1)
      original.add(starts[i]! - offsetSectors, ends[i]! - offsetSectors);
    this.original = null;
    this.idle.push(this);
    original.complete();
  }
}
