/**
 * Searches the content of a stopped leg for evidence that another program has written to it.
 *
 * In a clean region, a block that contradicts its checksum is such evidence. In a dirty region it may
 * equally be a write that a crash interrupted. Yet the dirty regions are where a mount after a crash
 * does its harm, because they hold the journal. `findCrashEvidence` covers that case.
 */
import { sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import { HEAD_SECTORS, LegChecksums } from '../leg-checksums.ts';
import { readLegDump } from '../metadata-io.ts';
import { readRange } from '../sector-io.ts';
import { once } from './inspect.ts';
import { findMountTraces, type MountRecord } from './volumes.ts';

// These limits bound the delay of a start, to about 6 seconds and 1 second for each hard disk.
const MAX_VERIFIED_SECTORS = sectorsFloor(2 ** 30);
const MAX_COMPARED_SECTORS = sectorsFloor(128 * 2 ** 20);
const CHUNK_SECTORS = sectorsFloor(2 ** 20);

/** One leg, of which each part is read at most once. The methods throw a ControlError with code `io`. */
export class LegImage {
  readonly device: BlockDevice;
  private readonly deviceSectors: number;
  private readonly dirtyComparisons = new Map<LegImage, Promise<boolean>>();

  /** `deviceSectors` is the size that the leg had when its superblock was placed. */
  constructor(device: BlockDevice, deviceSectors: number) {
    this.device = device;
    this.deviceSectors = deviceSectors;
  }

  readonly getMetadata = once(() => readLegDump(this.device, this.deviceSectors));

  private readonly getChecksums = once(async () =>
    LegChecksums.open(this.device, await this.getMetadata()),
  );

  private readonly getTraces = once(async () =>
    findMountTraces(this.device, (await this.getMetadata()).superblock?.blockBytes),
  );

  /**
   * Compares the first 2 MiB and the ranges that a mount changes (volumes.ts) with their checksums.
   * @param fromSector skips the ranges that begin before this sector
   * @param isSkipped selects regions that are not compared
   */
  async verifyHead(
    fromSector: number,
    isSkipped?: (region: number) => boolean,
  ): Promise<'intact' | 'modified' | 'no-baseline'> {
    const checksums = await this.getChecksums();
    if (checksums === null) return 'no-baseline';
    const { ranges } = await this.getTraces();
    for (const range of [{ firstSector: 0, sectors: HEAD_SECTORS }, ...ranges]) {
      if (range.firstSector >= fromSector && (await checksums.hasMismatch(range, isSkipped)))
        return 'modified';
    }
    return 'intact';
  }

  /**
   * Returns true if the first clean regions contradict their checksums. Without checksums, they are
   * compared with the other in-sync legs, which cannot show which leg has changed.
   */
  async hasModifiedBody(inSync: readonly LegImage[]): Promise<boolean> {
    if ((await this.getChecksums()) !== null) return this.hasUnexpectedData();
    for (const other of inSync)
      if (other !== this && (await this.differsFrom(other, false))) return true;
    return false;
  }

  private readonly hasUnexpectedData = once(
    async () =>
      (await (await this.getChecksums())?.hasUnexpectedData(MAX_VERIFIED_SECTORS)) === true,
  );

  /**
   * Returns true if this in-sync leg of a crashed mirror was written afterward. Two signs can also stem
   * from the crash itself, and only start a search of the clean regions: a filesystem whose unmount no
   * checksum confirms, and dirty regions that differ. Remote legs are not compared, because a failover
   * must not wait for that.
   */
  async findCrashEvidence(inSync: readonly LegImage[], areLocal: boolean): Promise<boolean> {
    const others = inSync.filter((other) => other !== this);
    if (await this.wasMountedApartFrom(others)) return true;
    if ((await this.getChecksums()) === null) return false;
    let isSuspicious = (await this.listUnconfirmedRecords()).some(({ isUnmounted }) => isUnmounted);
    for (const other of areLocal ? others : []) {
      const comparison =
        other.dirtyComparisons.get(this) ?? this.differsFrom(other, true).catch(() => true);
      this.dirtyComparisons.set(other, comparison);
      if (await comparison) isSuspicious = true;
    }
    // A bad sector is no sign of a write, and the mirror needs both legs to repair it.
    return isSuspicious && this.hasUnexpectedData().catch(() => false);
  }

  /**
   * Returns true if a filesystem on this leg records a mount or unmount that neither the leg's checksums
   * nor one of the other legs knows of. For example, ext4 needs recovery on leg B but is clean on leg A.
   * The mirror itself causes that only if it crashes in the middle of that one write.
   * @param isOutOfSync true if the other legs have received writes that this leg has missed. Only a dirty
   *   region of this leg then counts, because a missing checksum would otherwise be enough.
   */
  async wasMountedApartFrom(others: readonly LegImage[], isOutOfSync = false): Promise<boolean> {
    for (const own of await this.listUnconfirmedRecords()) {
      if (isOutOfSync && !(await this.isDirty(own.sector))) continue;
      for (const other of others) {
        // An unreadable leg counts against itself only.
        const { records } = await other.getTraces().catch(() => ({ records: [] }));
        const theirs = records.find(({ volumeSector }) => volumeSector === own.volumeSector);
        if (theirs === undefined || theirs.bytes.equals(own.bytes)) continue;
        if (own.isUnmounted || (!theirs.isUnmounted && own.mountCount > theirs.mountCount))
          return true;
      }
    }
    return false;
  }

  /** Returns the records that match no checksum, so that the mirror may not have written them. */
  private readonly listUnconfirmedRecords = once(async (): Promise<readonly MountRecord[]> => {
    const checksums = await this.getChecksums();
    const unconfirmed = [];
    for (const record of (await this.getTraces()).records)
      if ((await checksums?.confirms(record.sector)) !== true) unconfirmed.push(record);
    return unconfirmed;
  });

  private async isDirty(sector: number): Promise<boolean> {
    const { superblock, bitmap } = await this.getMetadata();
    const region = Math.floor(sector / (superblock?.regionSectors ?? 1));
    return bitmap?.states[region] === REGION_STATE.DIRTY;
  }

  /** Returns true if the legs differ in the first of the dirty regions, or of the other regions. */
  private async differsFrom(other: LegImage, inDirtyRegions: boolean): Promise<boolean> {
    const { superblock, bitmap } = await this.getMetadata();
    if (superblock === null || bitmap === null) return false;
    const { regionSectors, dataSectors } = superblock;
    const isSelected = (sector: number): boolean =>
      (bitmap.states[Math.floor(sector / regionSectors)] === REGION_STATE.DIRTY) === inDirtyRegions;
    const step = Math.min(CHUNK_SECTORS, regionSectors);
    for (let from = 0, reads = 0; from < dataSectors;) {
      if (!isSelected(from)) {
        from += regionSectors;
        continue;
      }
      if (++reads * CHUNK_SECTORS > MAX_COMPARED_SECTORS) break;
      let to = from + step;
      while (to - from < CHUNK_SECTORS && isSelected(to)) to += step;
      const read = ({ device }: LegImage) => readRange(device, from, Math.min(to, dataSectors));
      const [own, theirs] = await Promise.all([read(this), read(other)]);
      if (!own.equals(theirs)) return true;
      from = to;
    }
    return false;
  }
}
