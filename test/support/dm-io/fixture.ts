// The fixture and data builders for the unit tests of dm-io, which splits a request for one or more
// regions (sector ranges on devices) into bios.
import type { BlockDevice } from '../../../core/block/device.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import type { PageList } from '../../../core/dm-io/memory.ts';
import type { IoRegionSpec } from '../../../core/dm-io/region.ts';
import { DmIoCall } from '../../../core/dm-io/io.ts';
import { DmIoServices } from '../../../core/dm-io/services.ts';
import { FakeDisk, DiskScheduler } from './fake-disk.ts';

export const SECTOR = 512;

/**
 * An instance of DmIoServices, the API modeled on the kernel's dm_io_sync and dm_io_async, with
 * fake disks that complete their bios in submission order. Asynchronous requests progress only when
 * the test drives `scheduler`.
 */
export class DmIoFixture {
  readonly scheduler = new DiskScheduler();
  /** The fixture's constructor gives this instance the smallest possible bio pool. */
  readonly services = new DmIoServices();

  constructor() {
    this.services.get(1, this.scheduler.loop);
  }

  /** Returns `count` new zeroed disks named disk0, disk1 and so on. */
  createDisks(count: number, sectors = 16): FakeDisk[] {
    return Array.from(
      { length: count },
      (_, i) => new FakeDisk(this.scheduler, sectors, {}, `disk${i}`),
    );
  }

  createDisk(sectors = 16): FakeDisk {
    return new FakeDisk(this.scheduler, sectors, {}, 'disk0');
  }

  /**
   * Creates a request for `dmIo`, with a new dm-io client of its own. The request is synchronous
   * unless the test assigns `owner`, the receiver of the completion callback.
   */
  createRequest(op: DmIoCall['op'], flags: number, data?: Uint8Array): DmIoCall {
    const call = new DmIoCall();
    call.op = op;
    call.flags = flags;
    call.client = new DmIoClient(this.scheduler.loop);
    if (data !== undefined) call.memory.setBytes(data, 0);
    return call;
  }

  /** Returns all bios submitted so far, each formatted as `disk op sector+sectors`. */
  submittedBios(): string[] {
    return this.scheduler.log.map(({ disk, op, sector, sectors }) => {
      return `${disk.name} ${op} ${sector}+${sectors}`;
    });
  }
}

export function wholeDeviceRegion(device: BlockDevice): IoRegionSpec {
  return { device, sector: 0, count: device.sectors };
}

/** Returns a buffer in which sector i is filled with the byte `first + i`. */
export function makePattern(sectors: number, first = 1): Uint8Array {
  const bytes = new Uint8Array(sectors * SECTOR);
  for (let i = 0; i < sectors; i += 1) bytes.fill(first + i, i * SECTOR, (i + 1) * SECTOR);
  return bytes;
}

/** Links the buffers into a page list. `list` must not be empty. */
export function makePageList(list: readonly Uint8Array[]): PageList {
  return list.reduceRight<PageList | null>((next, page) => ({ page, next }), null) as PageList;
}
