/**
 * Searches the content of a stopped leg for evidence that another program has written to it.
 *
 * In a clean region, a block that contradicts its checksum is such evidence. In a dirty region it may
 * equally be a write that a crash interrupted. Yet the dirty regions are where a mount after a crash
 * does its harm, because they hold the journal. `findCrashEvidence` covers that case.
 */
import { sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import { HEAD_SECTORS, LegChecksums, type BlockMatch } from '../leg-checksums.ts';
import { readLegDump } from '../metadata-io.ts';
import { PatchedDevice, type ReadError } from '../patched-device.ts';
import { readRange } from '../sector-io.ts';
import type { FactValue } from './facts.ts';
import { once } from './inspect.ts';
import { findMountTraces } from './volumes.ts';

// These limits bound the delay of a start, to about 6 seconds and 1 second for each hard disk.
const MAX_VERIFIED_SECTORS = sectorsFloor(2 ** 30);
const MAX_COMPARED_SECTORS = sectorsFloor(128 * 2 ** 20);
const CHUNK_SECTORS = sectorsFloor(2 ** 20);

interface Comparison {
  readonly differs: boolean;
  /** The first leg that was found to fail a checksum which the other leg matches. */
  readonly contradicted?: LegImage;
}

/** One leg, of which each part is read at most once. The methods throw a ControlError with code `io`. */
export class LegImage {
  readonly device: BlockDevice;
  private readonly deviceSectors: number;
  private readonly dirtyComparisons = new Map<LegImage, Promise<Comparison>>();

  /** `deviceSectors` is the size that the leg had when its superblock was placed. */
  constructor(device: BlockDevice, deviceSectors: number) {
    this.device = device;
    this.deviceSectors = deviceSectors;
  }

  /** The blocks that the reads so far have found unreadable (bad-sectors.ts). */
  get readErrors(): readonly ReadError[] {
    if (!(this.device instanceof PatchedDevice)) return [];
    return [...this.device.badBlocks].map(([sector, errno]) => ({ sector, errno }));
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
   * Returns true if the leg has a known filesystem, and every range that a mount changes is as the mirror left it.
   * An encrypted volume can hold filesystems anywhere, for example in logical volumes, so it rules out nothing.
   */
  async rulesOutMount(): Promise<boolean> {
    const { records, ranges } = await this.getTraces();
    const checksums = await this.getChecksums();
    if (checksums === null || records.length === 0) return false;
    if (records.some(({ isEncrypted }) => isEncrypted)) return false;
    for (const range of ranges) if (await checksums.hasMismatch(range)) return false;
    return (await this.listUnconfirmedRecords()).length === 0;
  }

  /**
   * Returns true if the first clean regions contradict their checksums. Without checksums, they are
   * compared with the other in-sync legs, which cannot show which leg has changed.
   */
  async hasModifiedBody(inSync: readonly LegImage[]): Promise<boolean> {
    if ((await this.getChecksums()) !== null) return (await this.findUnexpectedData()) === 'found';
    for (const other of inSync)
      if (other !== this && (await this.compareWith(other, false)).differs) return true;
    return false;
  }

  /** The search covers only a part of a large leg, so it begins at a filesystem that may have been mounted. */
  private readonly findUnexpectedData = once(async () => {
    const records = await this.listUnconfirmedRecords();
    const fromSector = records.find(({ match }) => match === 'overwritten')?.volumeSector ?? 0;
    return (await this.getChecksums())?.findUnexpectedData(fromSector, MAX_VERIFIED_SECTORS);
  });

  /**
   * Returns whether this in-sync leg of a crashed mirror was written afterward. Two signs can also stem
   * from the crash itself, and only start a search of the clean regions: an unmount or an encrypted
   * superblock that no checksum confirms, and dirty regions that differ. Remote legs are not compared,
   * because a failover must not wait for that.
   */
  async findCrashEvidence(
    inSync: readonly LegImage[],
    areLocal: boolean,
  ): Promise<FactValue<'crashEvidence'>> {
    const others = inSync.filter((other) => other !== this);
    if (await this.wasMountedApartFrom(others)) return 'found';
    if ((await this.getChecksums()) === null) return 'none';
    const comparisons = await this.compareDirtyRegions(areLocal ? others : []);
    const mayBeUnmounted = (await this.listUnconfirmedRecords()).some(
      ({ isUnmounted, isEncrypted, match }) =>
        isUnmounted || (isEncrypted === true && match === 'overwritten'),
    );
    if (!mayBeUnmounted && !comparisons.some(({ differs }) => differs)) return 'none';
    // A bad sector is no sign of a write, and the mirror needs both legs to repair it.
    const search = await this.findUnexpectedData().catch(() => 'unfinished');
    if (search !== 'unfinished') return search === 'found' ? 'found' : 'none';
    const isReplayed = await Promise.all(
      inSync.map((leg) => leg.mayBeReplayed().catch(() => false)),
    );
    return isReplayed.every(Boolean) ? 'ambiguous' : 'none';
  }

  /** Returns true if `findCrashEvidence` has seen this leg fail a checksum that another leg matches. */
  async wasContradicted(): Promise<boolean> {
    const comparisons = await Promise.all(this.dirtyComparisons.values());
    return comparisons.some(({ contradicted }) => contradicted === this);
  }

  private async compareDirtyRegions(others: readonly LegImage[]): Promise<Comparison[]> {
    const results = [];
    for (const other of others) {
      const comparison =
        other.dirtyComparisons.get(this) ??
        this.compareWith(other, true).catch(() => ({ differs: true }));
      this.dirtyComparisons.set(other, comparison);
      results.push(await comparison);
    }
    return results;
  }

  /** Returns true if an existing filesystem has become clean since its checksums were stored. */
  async mayBeReplayed(): Promise<boolean> {
    const records = await this.listUnconfirmedRecords();
    return records.some(({ isUnmounted, match }) => isUnmounted && match === 'overwritten');
  }

  /**
   * Returns true if a filesystem on this leg records a mount or unmount that neither the leg's checksums
   * nor one of the other legs knows of. For example, ext4 needs recovery on leg B but is clean on leg A.
   * The mirror itself causes that only if it crashes in the middle of that one write. An encrypted superblock
   * cannot be decoded, so it counts if it has been overwritten and differs from that of another leg.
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
        if (own.isEncrypted && own.match === 'overwritten') return true;
        if (own.isUnmounted || (!theirs.isUnmounted && own.mountCount > theirs.mountCount))
          return true;
      }
    }
    return false;
  }

  /** Returns the records that match no checksum, so that the mirror may not have written them. */
  private readonly listUnconfirmedRecords = once(async () => {
    const unconfirmed = [];
    for (const record of (await this.getTraces()).records) {
      const from = record.sector - (record.sector % CHECKSUM_BLOCK_SECTORS);
      const to = from + CHECKSUM_BLOCK_SECTORS;
      if (to > this.device.sectors) continue;
      const [match] = await this.matchChecksums(await readRange(this.device, from, to), from);
      if (match !== 'same') unconfirmed.push({ ...record, match });
    }
    return unconfirmed;
  });

  private async matchChecksums(data: Buffer, sector: number): Promise<readonly BlockMatch[]> {
    return (await (await this.getChecksums())?.compare(data, sector)) ?? [];
  }

  private async isDirty(sector: number): Promise<boolean> {
    const { superblock, bitmap } = await this.getMetadata();
    const region = Math.floor(sector / (superblock?.regionSectors ?? 1));
    return bitmap?.states[region] === REGION_STATE.DIRTY;
  }

  /**
   * Compares the first of the dirty regions, or of the other regions. After a difference, the comparison
   * continues for longer, until a checksum decides between the legs.
   */
  private async compareWith(other: LegImage, inDirtyRegions: boolean): Promise<Comparison> {
    const { superblock, bitmap } = await this.getMetadata();
    if (superblock === null || bitmap === null) return { differs: false };
    const { regionSectors, dataSectors } = superblock;
    const isSelected = (sector: number): boolean =>
      (bitmap.states[Math.floor(sector / regionSectors)] === REGION_STATE.DIRTY) === inDirtyRegions;
    const step = Math.min(CHUNK_SECTORS, regionSectors);
    let differs = false;
    for (let from = 0, reads = 0; from < dataSectors;) {
      if (!isSelected(from)) {
        from += regionSectors;
        continue;
      }
      if (++reads * CHUNK_SECTORS > (differs ? MAX_VERIFIED_SECTORS : MAX_COMPARED_SECTORS)) break;
      let to = from + step;
      while (to - from < CHUNK_SECTORS && isSelected(to)) to += step;
      const read = ({ device }: LegImage) => readRange(device, from, Math.min(to, dataSectors));
      const [own, theirs] = await Promise.all([read(this), read(other)]);
      if (!own.equals(theirs)) {
        differs = true;
        // Both legs are checked against one set of checksums, because a crash can leave the sets different.
        const ownMatches = await this.matchChecksums(own, from);
        const theirMatches = await this.matchChecksums(theirs, from);
        const block = ownMatches.findIndex((match, i) => match !== theirMatches[i]);
        if (block >= 0)
          return { differs, contradicted: ownMatches[block] === 'same' ? other : this };
        if (ownMatches.length === 0) break;
      }
      from = to;
    }
    return { differs };
  }
}
