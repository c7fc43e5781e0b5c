/*
 * Manages the on-leg ("native") metadata of a simulated mirror: two superblock copies and the
 * bitmaps at the end of each disk.
 *
 * This module formats and assembles the legs with the real code and simulated I/O. For the
 * checkers, it also predicts the result of an assembly without any I/O, and for the scenarios it
 * corrupts metadata and rolls legs back. "Visible" content is what a read returns now, and
 * "durable" content is what has reached stable storage. A disk is "trusted" if an assembly would
 * consider it in sync.
 *
 * "Assembly" means reading the superblocks to decide which legs are in sync. Disks are passed as
 * indexes into `disks`. To "roll back" a disk is to restore it from an older image. An
 * "incarnation" is one activation of the mirror, and each superblock keeps a history of the last
 * 14. A `SectorValue` is a number that stands for the content of one sector.
 */

import { Prng } from '../../support/util/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { runTaskNow, type Task } from '../../../core/block/task.ts';
import {
  planAssembly,
  type AssemblyPlan,
} from '../../../core/mirror/assemble/select-superblock.ts';
import type { LegInput } from '../../../core/mirror/assemble/no-divergent-writes.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { UnzeroedMap } from '../../../core/mirror/bitmap/unzeroed-map.ts';
import { STATES_PER_SECTOR } from '../../../core/mirror/format/layout.ts';
import { writeInitialMetadata, planChecksumWithdrawal } from '../../../core/mirror/format/write.ts';
import {
  locateBitmap,
  computeBitmapLayout,
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  locateSuperblocks,
} from '../../../core/mirror/format/layout.ts';
import {
  chooseCopies,
  toLegMetadata,
  probeSuperblocks,
  type SuperblockCopies,
} from '../../../core/mirror/format/read.ts';
import { getPayloadOffset, MergedBitmap } from '../../../core/mirror/format/bitmap-format.ts';
import {
  planAssemblyWithBitmaps,
  buildWritableOptions,
  loadMirrorBitmap,
  type WritableMirrorOptions,
} from '../../../core/mirror/assemble/load.ts';
import {
  encodeSuperblock,
  isBeyondHistory,
  listsSelfInSync,
  type DecodedSuperblock,
} from '../../../core/mirror/format/superblock.ts';
import {
  showsNoMissedWrites,
  listNotInSyncSlots,
} from '../../../core/mirror/assemble/no-divergent-writes.ts';
import type { LegDecision } from '../../../daemon/legs/inspect/decide.ts';
import { at } from '../util/at.ts';
import { createSimLoop, type SimClock } from '../harness/clock.ts';
import { ZEROS, type SectorValue } from '../model/content.ts';
import type { SimDisk } from './disk.ts';
import { LegDecider, readOwnBitmap, type Assembled } from './leg-decision.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import { SimFailure } from '../harness/failure.ts';
import type { SimOptions } from '../harness/options.ts';

/** The options with which to start the assembled mirror, or the reason why assembly was refused. */
export type StartResult =
  | {
      readonly kind: 'assembled';
      readonly assembly: Assembled;
      readonly parts: WritableMirrorOptions;
    }
  | { readonly kind: 'refused'; readonly reason: string };

/**
 * A disk's decoded superblocks, which are valid while the medium's `metadataVersion` equals
 * `version`.
 */
interface MetadataCache {
  version: number;
  visible: LegMetadata | null;
  durable: LegMetadata | null;
}

interface DecodedBitmapSector {
  readonly index: number;
  readonly states: Uint8Array;
  readonly unzeroed: UnzeroedMap;
}

/** The metadata on all simulated disks. The constructor formats the initial legs. */
export class FormattedLegs {
  readonly decider: LegDecider;
  /** The daemon's verdicts in the last assembly, by leg name, including those on legs that were left out. */
  readonly verdicts = new Map<string, LegDecision>();
  /** The disks that the operator wants to re-add at the next start. */
  readonly reAddRequests = new Set<number>();
  readonly mirrorUuid = makeUuid(0xf00);
  private readonly options: SimOptions;
  private readonly disks: readonly SimDisk[];
  private readonly clock: SimClock;
  private readonly prng: Prng;
  private readonly images = new Map<number, Uint32Array>();
  /** The disks that have been restored from an old image at least once. */
  private readonly rolledBack = new Set<number>();
  private readonly allDisks: readonly number[];
  /** This cache and the next two fields are invalidated whenever a superblock changes. */
  private readonly metadataCaches: MetadataCache[];
  private readonly decisions = new Map<string, AssemblyPlan>();
  private trustedCache: readonly number[] | null = null;
  private decisionVersion = -1;
  /** Chooses which set bit of a bitmap sector to flip. */
  private readonly bitFlipPrng: Prng;
  /** For each disk, the decoded form of each bitmap sector content seen so far. */
  private readonly bitmapCaches: Map<SectorValue, DecodedBitmapSector>[];

  constructor(options: SimOptions, disks: readonly SimDisk[], clock: SimClock, prng: Prng) {
    this.options = options;
    this.disks = disks;
    this.clock = clock;
    this.prng = prng;
    this.decider = new LegDecider(options.hasPlainLegs === true);
    this.bitFlipPrng = new Prng(options.seed + 2 ** 52 + 2 ** 22);
    this.allDisks = disks.map((_, i) => i);
    this.metadataCaches = disks.map(() => ({ version: -1, visible: null, durable: null }));
    this.bitmapCaches = disks.map(() => new Map<SectorValue, DecodedBitmapSector>());
    for (const { medium, sectors } of disks) medium.watchFrom = locateSuperblocks(sectors).b;
    this.format();
  }

  /**
   * Writes the initial metadata to all disks except the spares, and runs the clock until that has
   * finished.
   */
  private format(): void {
    const initialDisks = this.disks.slice(0, this.options.legs);
    const loop = this.openAll(initialDisks.map((_, i) => i));
    let result = -1;
    const incarnation = this.genIncarnationId();
    runTaskNow(
      writeInitialMetadata(new DmIoClient(loop), {
        uuid: this.mirrorUuid,
        name: 'sim',
        run: incarnation,
        dataSectors: this.options.sectors,
        regionSectors: this.options.regionSectors,
        zeroed: this.options.zeroed,
        firstUnzeroedRegion: this.options.zeroesLazily === true ? 0 : undefined,
        nowMs: 0,
        legs: initialDisks.map((device, i) => ({
          name: device.name,
          uuid: makeUuid(i),
          device,
          inSync: this.options.initialInSyncLegs.includes(i),
        })),
      }),
      (errnos) => {
        result = errnos.find((errno) => errno !== 0) ?? 0;
      },
    );
    this.runUntilIdle();
    if (result !== 0) throw new SimFailure('exception', `format failed with errno ${result}`);
    this.clock.cancelAll();
  }

  /**
   * Returns what an assembly of these disks would decide, from their visible or durable content and
   * without any I/O.
   */
  planAssembly(disks: readonly number[], isDurable = false): AssemblyPlan {
    const assembly = this.planFromSuperblocks(disks, isDurable);
    // Plan the assembly again with the bitmaps only if the superblocks suggest a split brain. A
    // decision that uses the bitmaps is not cached, because nothing would invalidate it when a
    // bitmap changes.
    if (assembly.kind === 'assembled' || assembly.isSplitBrain !== true) return assembly;
    return planAssembly(
      this.buildInputs(disks, isDurable).map((input, i) => {
        return {
          ...input,
          hasNoMissedWrites: this.hasNoMissedWrites(at(disks, i), input, isDurable),
        };
      }),
    );
  }

  private buildInputs(disks: readonly number[], isDurable: boolean): readonly LegInput[] {
    return disks.map((i) => {
      const { sectors } = at(this.disks, i);
      return { name: `leg${i}`, metadata: this.readMetadata(i, isDurable), sectors };
    });
  }

  /**
   * Returns whether the disk's bitmaps prove that the legs which its superblock lists as not in
   * sync have not missed any write.
   */
  private hasNoMissedWrites(disk: number, { metadata }: LegInput, isDurable: boolean): boolean {
    if (metadata.kind !== 'superblock') return false;
    const { superblock } = metadata;
    const { medium } = at(this.disks, disk);
    const values = isDurable ? medium.durable : medium.visible;
    const slots = listNotInSyncSlots(superblock);
    const bitmap = readOwnBitmap(at(this.disks, disk), superblock, values, slots);
    return showsNoMissedWrites(superblock, bitmap);
  }

  /** Plans an assembly from the superblocks alone, and caches the result. */
  private planFromSuperblocks(disks: readonly number[], isDurable: boolean): AssemblyPlan {
    this.invalidateIfChanged();
    const key = `${disks.join()}${isDurable ? ' durable' : ''}`;
    const cached = this.decisions.get(key);
    if (cached !== undefined) return cached;
    const assembly = planAssembly(this.buildInputs(disks, isDurable));
    this.decisions.set(key, assembly);
    return assembly;
  }

  /**
   * Returns the disks that an assembly of all disks would consider in sync, from either the visible
   * or the durable content. The result is the union of the two, because a restart may or may not
   * follow a power cut.
   */
  getTrustedLegs(): readonly number[] {
    this.invalidateIfChanged();
    if (this.trustedCache !== null) return this.trustedCache;
    const { allDisks } = this;
    const visibleInSync = listInSyncDisks(this.planAssembly(allDisks), allDisks);
    const durableInSync = listInSyncDisks(this.planAssembly(allDisks, true), allDisks);
    const trusted = allDisks.filter((i) => visibleInSync.includes(i) || durableInSync.includes(i));
    const dependsOnBitmaps = [false, true].some((isDurable) => {
      const assembly = this.planFromSuperblocks(allDisks, isDurable);
      return assembly.kind === 'refused' && assembly.isSplitBrain === true;
    });
    if (!dependsOnBitmaps) this.trustedCache = trusted;
    return trusted;
  }

  /**
   * Clears the cached decisions if any superblock has changed. Each disk's `metadataVersion` only
   * increases, so comparing their sum is enough.
   */
  private invalidateIfChanged(): void {
    let changes = 0;
    for (const { medium } of this.disks) changes += medium.metadataVersion;
    if (changes === this.decisionVersion) return;
    this.decisionVersion = changes;
    this.decisions.clear();
    this.trustedCache = null;
  }

  /**
   * Decodes `content` as sector `index` of the disk's bitmap and returns the region states, or null
   * if the sector is invalid.
   */
  decodeBitmapSector(disk: number, content: SectorValue, index: number): Uint8Array | null {
    return this.decodeStateBytes(disk, content, index)?.states ?? null;
  }

  /** Returns the unzeroed space around a sector according to the disk's own bitmap, or null if that is invalid. */
  readUnzeroed(disk: number, sector: number): UnzeroedMap | null {
    const { sectors, regionSectors } = this.options;
    const index = Math.floor(sector / regionSectors / STATES_PER_SECTOR);
    const start = locateBitmap(this.getFormattedSectors(disk), Math.ceil(sectors / regionSectors));
    const content = at(at(this.disks, disk).medium.visible, start + index);
    return this.decodeStateBytes(disk, content, index)?.unzeroed ?? null;
  }

  private decodeStateBytes(
    disk: number,
    content: SectorValue,
    index: number,
  ): DecodedBitmapSector | null {
    const { sectors, regionSectors, zeroesLazily } = this.options;
    const cache = at(this.bitmapCaches, disk);
    const cached = cache.get(content);
    const regions = Math.ceil(sectors / regionSectors);
    // A sector that was decoded before the mirror grew lacks the new regions.
    if (cached?.index === index && cached.states.length === regions) return cached;
    const bitmap = new MergedBitmap(regions, this.mirrorUuid, [], zeroesLazily);
    const isValid = bitmap.mergeSector(
      at(this.disks, disk).raw.readBytes([content], 0, 1),
      0,
      index,
    );
    if (!isValid) return null;
    const unzeroed = new UnzeroedMap(sectors, regionSectors, bitmap.unzeroed);
    const decoded = { index, states: bitmap.states, unzeroed };
    cache.set(content, decoded);
    return decoded;
  }

  /** Draws the UUID for a newly added leg. */
  genUuid(): string {
    return makeUuid(this.prng.u32() + 2 ** 33);
  }

  /**
   * Returns a disk's decoded superblock without any I/O. On an enlarged disk, both the old and the
   * new end are examined.
   */
  readMetadata(disk: number, isDurable = false): LegMetadata {
    const { medium, sectors, formattedSectors } = at(this.disks, disk);
    const cache = at(this.metadataCaches, disk);
    if (cache.version !== medium.metadataVersion) {
      cache.version = medium.metadataVersion;
      cache.visible = null;
      cache.durable = null;
    }
    const cached = isDurable ? cache.durable : cache.visible;
    if (cached !== null) return cached;
    const values = isDurable ? medium.durable : medium.visible;
    const atCurrentEnd = this.readCopies(disk, values, sectors);
    const hasGrown = formattedSectors < sectors;
    const copies = hasGrown
      ? chooseCopies(atCurrentEnd, this.readCopies(disk, values, formattedSectors))
      : atCurrentEnd;
    const metadata = toLegMetadata(copies);
    if (isDurable) cache.durable = metadata;
    else cache.visible = metadata;
    return metadata;
  }

  /**
   * Returns whether a leg holds a newer superblock than the one that assembly read, which an
   * injected read fault can cause.
   */
  missedNewerSuperblock({ legs }: Assembled): boolean {
    const actuals = this.allDisks.map((disk) => this.readMetadata(disk));
    return legs.some(({ onDisk }) =>
      actuals.some(
        (actual) =>
          actual.kind === 'superblock' &&
          actual.superblock.legUuid === onDisk?.superblock.legUuid &&
          actual.superblock.sequence > onDisk.superblock.sequence,
      ),
    );
  }

  /**
   * Returns the disk's size when its current metadata was written. The superblock is preferred over
   * `SimDisk.formattedSectors`, because that field is outdated if the daemon crashed while growing
   * the mirror or later started without this leg.
   */
  getFormattedSectors(disk: number): number {
    const metadata = this.readMetadata(disk);
    return metadata.kind === 'superblock'
      ? metadata.superblock.deviceSectors
      : at(this.disks, disk).formattedSectors;
  }

  /** Decodes both superblock copies at their locations on a device of `sectors` sectors. */
  private readCopies(disk: number, values: Uint32Array, sectors: number): SuperblockCopies {
    const { a, b } = locateSuperblocks(sectors);
    const { raw } = at(this.disks, disk);
    return { a: raw.readSuperblock(values, a, sectors), b: raw.readSuperblock(values, b, sectors) };
  }

  /**
   * Opens the present disks in random order, assembles them with the real code and the daemon's rules,
   * and runs the clock until that has finished. Then discards all timers. A successful assembly also
   * applies and clears `reAddRequests`.
   */
  assemble(present: readonly number[]): StartResult {
    const order = shuffled(present, this.prng);
    let result: StartResult = { kind: 'refused', reason: 'assembly never completed' };
    const client = new DmIoClient(this.openAll(order));
    const devices = order.map((i) => at(this.disks, i));
    this.verdicts.clear();
    runTaskNow(this.probeAndAssemble(client, devices), (outcome) => {
      result = outcome;
    });
    this.runUntilIdle();
    this.clock.cancelAll();
    return result;
  }

  /** Like the daemon, plans again without the legs that a verdict leaves out. */
  private *probeAndAssemble(client: DmIoClient, devices: readonly SimDisk[]): Task<StartResult> {
    const candidates = devices.map((device) => ({ device, knownSectors: device.formattedSectors }));
    const inputs = (yield* probeSuperblocks(client, candidates)).map((copies, i) => {
      const { name, sectors } = at(devices, i);
      return { name, metadata: toLegMetadata(copies), sectors };
    });
    const planned = yield* planAssemblyWithBitmaps(client, inputs, devices);
    if (planned.kind === 'refused') return planned;
    const bitmap = yield* loadMirrorBitmap(client, planned, devices);

    const verdicts = this.decider.decideStart(planned, bitmap, devices);
    for (const [name, verdict] of verdicts) this.verdicts.set(name, verdict);
    const refusal = [...verdicts.values()].find(({ kind }) => kind === 'refuse');
    if (refusal !== undefined) return { kind: 'refused', reason: `refused by ${refusal.rule}` };
    const kept = devices.filter(({ name }) => verdicts.get(name)?.kind !== 'leave-out');
    if (kept.length < devices.length) return yield* this.probeAndAssemble(client, kept);

    const assembly = this.prepareReAdds(this.decider.approve(planned, devices, verdicts), devices);
    const parts = buildWritableOptions({
      assembly,
      bitmap,
      devices,
      names: devices.map(({ name }) => name),
      run: this.genIncarnationId(),
      wallClockMs: () => this.clock.nowMs(),
    });
    return { kind: 'assembled', assembly, parts: this.applyReAdds(parts) };
  }

  /** Makes the writes with which the daemon prepares a re-add. They take no time. */
  withdrawChecksums(index: number): void {
    const disk = at(this.disks, index);
    const { medium, raw } = disk;
    for (const { copy, superblock } of planChecksumWithdrawal(disk, this.readMetadata(index), 0)) {
      const words = new Uint32Array(SUPERBLOCK_BYTES / 4);
      encodeSuperblock(superblock, new Uint8Array(words.buffer), 0);
      const first = locateSuperblocks(superblock.deviceSectors)[copy];
      for (let offset = 0; offset < SUPERBLOCK_SECTORS; offset += medium.blockSectors) {
        const block = (first + offset) / medium.blockSectors;
        const intern = (_: unknown, i: number): SectorValue =>
          raw.intern(words, ((offset + i) * SECTOR_SIZE) / 4);
        medium.writeToCache(block, Array.from({ length: medium.blockSectors }, intern));
        medium.flushRange(block, block);
      }
    }
  }

  /** Withdraws the checksums of the stale legs in `reAddRequests`, also in the superblocks that a start rewrites. */
  private prepareReAdds(assembly: Assembled, devices: readonly SimDisk[]): Assembled {
    const legs = assembly.legs.map((leg) => {
      if (leg.state !== 'stale' || leg.input === null || leg.onDisk === null) return leg;
      const index = getDiskIndex(at(devices, leg.input).name);
      if (!this.reAddRequests.has(index)) return leg;
      this.withdrawChecksums(index);
      const superblock = { ...leg.onDisk.superblock, hasChecksums: false };
      return { ...leg, onDisk: { ...leg.onDisk, superblock } };
    });
    return { ...assembly, legs };
  }

  /** Marks the stale legs in `reAddRequests` as resyncing, and clears the requests. */
  private applyReAdds(parts: WritableMirrorOptions): WritableMirrorOptions {
    const legs = parts.legs.map((leg) => {
      const isReAdded = leg.state === 'stale' && this.reAddRequests.has(getDiskIndex(leg.name));
      return isReAdded ? { ...leg, state: 'resyncing' as const } : leg;
    });
    this.reAddRequests.clear();
    return { ...parts, legs };
  }

  /**
   * Corrupts the older superblock copy, or either one if they are equally new, so that the newest
   * state survives. The copy is zeroed, partly overwritten with noise, or has one bit flipped.
   * Returns a description for the trace, which is `nothing` if the disk was left alone because it
   * has no valid copy or the other copy is not durable yet.
   */
  corruptSuperblock(disk: number, prng: Prng): string {
    const { medium, raw } = at(this.disks, disk);
    const formattedSectors = this.getFormattedSectors(disk);
    const locations = locateSuperblocks(formattedSectors);
    const { a, b } = this.readCopies(disk, medium.visible, formattedSectors);
    const getSequence = (read: DecodedSuperblock): number =>
      read.kind === 'valid' ? read.superblock.sequence : 0;
    if (getSequence(a) === 0 && getSequence(b) === 0) return 'nothing';
    const isA =
      getSequence(a) === getSequence(b) ? prng.ratio(1, 2) : getSequence(a) < getSequence(b);
    const first = isA ? locations.a : locations.b;
    // Damage this superblock copy only if the other copy is durable. The other copy may not be
    // durable if the daemon was killed before its FUA write completed.
    if (!this.isCopyDurable(disk, isA ? locations.b : locations.a)) return 'nothing';
    const kind = prng.pick(['zeroed', 'torn', 'bit'] as const);
    for (let i = 0; i < SUPERBLOCK_SECTORS; i += 1) {
      if (kind === 'zeroed') medium.corruptSector(first + i, 0);
      if (kind === 'torn' && prng.ratio(1, 2))
        medium.corruptSector(first + i, raw.createRandom(prng));
    }
    const sector = first + prng.below(SUPERBLOCK_SECTORS);
    if (kind === 'bit')
      medium.corruptSector(sector, raw.flipRandomBit(at(medium.visible, sector), prng));
    return `${kind} superblock ${isA ? 'A' : 'B'}`;
  }

  /**
   * Returns whether the superblock copy at sector `first` would survive any power cut unchanged.
   */
  private isCopyDurable(disk: number, first: number): boolean {
    const { medium } = at(this.disks, disk);
    for (let sector = first; sector < first + SUPERBLOCK_SECTORS; sector += 1) {
      if (!medium.isCertain(sector, at(medium.visible, sector))) return false;
    }
    return true;
  }

  /**
   * Corrupts one bitmap sector and returns a description for the trace. A trusted disk is corrupted
   * only if it is the only trusted disk, or if another trusted disk has an identical sector.
   * Otherwise the description is `nothing`.
   */
  corruptBitmap(disk: number, prng: Prng): string {
    const trusted = this.getTrustedLegs();
    const regions = Math.ceil(this.options.sectors / this.options.regionSectors);
    const layout = computeBitmapLayout(regions);
    const index = prng.below(layout.stateSectors + this.disks.length * layout.outOfSyncSectors);
    const readSector = (i: number): string => {
      const { medium, raw } = at(this.disks, i);
      const sector = locateBitmap(this.getFormattedSectors(i), regions) + index;
      return raw.readBytes(medium.visible, sector, 1).join();
    };
    const others = trusted.filter((i) => i !== disk);
    const isRedundant =
      others.length === 0 || others.some((i) => readSector(i) === readSector(disk));
    if (trusted.includes(disk) && !isRedundant) return 'nothing';
    const { medium, raw } = at(this.disks, disk);
    const sector = locateBitmap(this.getFormattedSectors(disk), regions) + index;
    const old = at(medium.visible, sector);
    const kind = prng.pick(['zeroed', 'noise', 'bit'] as const);
    if (kind === 'zeroed') medium.corruptSector(sector, 0);
    else if (kind === 'noise') medium.corruptSector(sector, raw.createRandom(prng));
    else medium.corruptSector(sector, this.flipBitmapBit(disk, old, raw.flipRandomBit(old, prng)));
    return `${kind} bitmap sector ${index}`;
  }

  /**
   * Returns the bitmap sector `old` with one bit flipped. In two of three cases, clears a bit that
   * is set in the bitmap itself, which hides a dirty or out-of-sync region. Otherwise, or if no bit
   * is set, returns `randomFlip`, which the caller has made by flipping an arbitrary bit.
   */
  private flipBitmapBit(disk: number, old: SectorValue, randomFlip: SectorValue): SectorValue {
    const { raw } = at(this.disks, disk);
    if (old === ZEROS || this.bitFlipPrng.ratio(1, 3)) return randomFlip;
    const bytes = raw.readBytes([old], 0, 1);
    const setBits: number[] = [];
    for (let i = getPayloadOffset(0); i < bytes.length; i += 1) {
      for (let bit = 0; bit < 8; bit += 1)
        if (((at(bytes, i) >> bit) & 1) === 1) setBits.push(8 * i + bit);
    }
    return setBits.length === 0 ? randomFlip : raw.flipBit(old, this.bitFlipPrng.pick(setBits));
  }

  /** Saves an image of each disk with a probability of one third, as a backup would. */
  captureImages(prng: Prng): void {
    for (const [i, { medium }] of this.disks.entries()) {
      if (prng.ratio(1, 3)) this.images.set(i, medium.captureImage());
    }
  }

  /**
   * Restores the disk from its saved image, if it has one, with a probability of two thirds.
   * Returns whether the disk was restored.
   */
  rollBack(disk: number, prng: Prng): boolean {
    const image = this.images.get(disk);
    if (image === undefined || prng.ratio(1, 3)) return false;
    at(this.disks, disk).medium.restoreImage(image);
    this.rolledBack.add(disk);
    return true;
  }

  /**
   * Whether a rolled-back leg lists itself as in sync in an incarnation so old that it has dropped
   * out of the newest superblock's history. Assembly then cannot rule out that the leg was
   * activated separately, and reports a split brain.
   */
  get isRollbackBeyondHistory(): boolean {
    const superblocks = this.allDisks.flatMap((disk) => {
      const metadata = this.readMetadata(disk);
      return metadata.kind === 'superblock' ? [{ disk, superblock: metadata.superblock }] : [];
    });
    const sequences = superblocks.map(({ superblock }) => superblock.sequence);
    const newest = superblocks.find(
      ({ superblock }) => superblock.sequence === Math.max(...sequences),
    );
    return superblocks.some(
      ({ disk, superblock }) =>
        this.rolledBack.has(disk) &&
        listsSelfInSync(superblock) &&
        newest !== undefined &&
        isBeyondHistory(newest.superblock, superblock),
    );
  }

  /** Creates a completion loop, opens the given disks on it, and returns the loop. */
  private openAll(disks: readonly number[]): Loop {
    const trusted = this.getTrustedLegs();
    const loop = createSimLoop(this.clock, this.prng);
    for (const i of disks) at(this.disks, i).open(loop, trusted.includes(i));
    return loop;
  }

  private runUntilIdle(): void {
    while (this.clock.pendingEvents > 0) this.clock.step();
  }

  private genIncarnationId(): string {
    const half = (): string => this.prng.u32().toString(16).padStart(8, '0');
    return half() + half();
  }
}

/**
 * Returns the disks that `assembly` considers in sync. `disks` lists the disks that were assembled,
 * in the order in which they were passed to the assembly.
 */
export function listInSyncDisks(
  assembly: AssemblyPlan,
  disks: readonly number[],
): readonly number[] {
  if (assembly.kind === 'refused') return [];
  return assembly.legs.flatMap(({ input, state }) =>
    state === 'in-sync' && input !== null ? [at(disks, input)] : [],
  );
}

/** Returns a well-formed UUID that ends in the number `n`. */
export function makeUuid(n: number): string {
  return `00000000-0000-4000-8000-${n.toString(16).padStart(12, '0')}`;
}

function shuffled(items: readonly number[], prng: Prng): number[] {
  const remaining = [...items];
  const result: number[] = [];
  while (remaining.length > 0) result.push(...remaining.splice(prng.below(remaining.length), 1));
  return result;
}
