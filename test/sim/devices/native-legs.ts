import { Prng } from '../../../core/base/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import type { Loop } from '../../../core/block/loop.ts';
import {
  assembleNative,
  type NativeAssembly,
} from '../../../core/mirror/assemble/select-superblock.ts';
import type { NativeLegInput } from '../../../core/mirror/assemble/no-divergent-writes.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { formatNative } from '../../../core/mirror/format/write.ts';
import {
  mapSectorOf,
  mapShape,
  SUPERBLOCK_SECTORS,
  superblockSectors,
} from '../../../core/mirror/format/layout.ts';
import {
  laterOf,
  metadataOf,
  readLegs,
  type SuperblockCopies,
} from '../../../core/mirror/format/read.ts';
import { payloadAt, RegionMap } from '../../../core/mirror/format/bitmap-format.ts';
import {
  assembleByMaps,
  nativeParts,
  readSet,
  type NativeParts,
} from '../../../core/mirror/assemble/load.ts';
import {
  hasForgotten,
  isMemberBySelf,
  type SuperblockRead,
} from '../../../core/mirror/format/superblock.ts';
import { EVIDENCE, slotsOut } from '../../../core/mirror/assemble/no-divergent-writes.ts';
import { at } from '../util/at.ts';
import { simLoop, type SimClock } from '../harness/clock.ts';
import { ZEROS, type Value } from '../model/content.ts';
import type { SimDisk } from './disk.ts';
import { diskOf } from '../util/disk-index.ts';
import { SimFailure } from '../harness/failure.ts';
import type { SimOptions } from '../harness/options.ts';

type Assembled = Extract<NativeAssembly, { kind: 'assembled' }>;

/** What a start found: the set's parts, or why there is none. */
export type NativeBegin =
  | { readonly kind: 'begun'; readonly assembly: Assembled; readonly parts: NativeParts }
  | { readonly kind: 'refused'; readonly reason: string };

/** A disk's superblocks as they were made out when its medium had changed so often. */
interface Known {
  changes: number;
  shown: LegMetadata | null;
  durable: LegMetadata | null;
}

interface MapStates {
  readonly index: number;
  readonly states: Uint8Array;
}

/** The metadata on the simulated legs: made, looked at from outside, and read by the core's reader. */
export class NativeLegs {
  /** Legs that the operator wants back at the next start. */
  readonly readded = new Set<number>();
  readonly setUuid = uuidOf(0xf00);
  private readonly options: SimOptions;
  private readonly disks: readonly SimDisk[];
  private readonly clock: SimClock;
  private readonly prng: Prng;
  private readonly images = new Map<number, Uint32Array>();
  /** Disks that were put back to an earlier day, once or more. */
  private readonly putBack = new Set<number>();
  private readonly all: readonly number[];
  /** What was made of the superblocks as they are: forgotten when one has changed. */
  private readonly known: Known[];
  private readonly decisions = new Map<string, NativeAssembly>();
  private members: readonly number[] | null = null;
  private decidedAt = -1;
  /** Where a flipped bit changes what a map says. */
  private readonly aim: Prng;
  /** By disk and content: what a whole sector of the map says. */
  private readonly states: Map<Value, MapStates>[];

  constructor(options: SimOptions, disks: readonly SimDisk[], clock: SimClock, prng: Prng) {
    this.options = options;
    this.disks = disks;
    this.clock = clock;
    this.prng = prng;
    this.aim = new Prng(options.seed + 2 ** 52 + 2 ** 22);
    this.all = disks.map((_, i) => i);
    this.known = disks.map(() => ({ changes: -1, shown: null, durable: null }));
    this.states = disks.map(() => new Map<Value, MapStates>());
    for (const { medium, sectors } of disks) medium.watchFrom = superblockSectors(sectors).b;
    this.format();
  }

  private format(): void {
    const first = this.disks.slice(0, this.options.legs);
    const loop = this.openAll(first.map((_, i) => i));
    let result = -1;
    const run = this.drawRun();
    formatNative(
      new DmIoClient(loop),
      {
        uuid: this.setUuid,
        name: 'sim',
        run,
        dataSectors: this.options.sectors,
        regionSectors: this.options.regionSectors,
        zeroed: this.options.zeroed,
        nowMs: 0,
        legs: first.map((device, i) => ({
          name: device.name,
          uuid: uuidOf(i),
          device,
          inSync: this.options.membersAtFirst.includes(i),
        })),
      },
      (errno) => {
        result = errno;
      },
    );
    this.run();
    if (result !== 0) throw new SimFailure('exception', `format gave errno ${result}`);
    this.clock.endLife();
  }

  /** What a start on these disks would decide, told from outside without any I/O. */
  decide(disks: readonly number[], isDurable = false): NativeAssembly {
    const found = this.decideAtFirst(disks, isDurable);
    // Nobody counts the changes of maps: what they are asked for is not remembered.
    if (found.kind === 'assembled' || found.isApart !== true) return found;
    return assembleNative(
      this.inputsOf(disks, isDurable).map((input, i) => {
        return { ...input, isUnwritten: this.isUnwritten(at(disks, i), input, isDurable) };
      }),
    );
  }

  private inputsOf(disks: readonly number[], isDurable: boolean): readonly NativeLegInput[] {
    return disks.map((i) => {
      const { sectors } = at(this.disks, i);
      return { name: `leg${i}`, metadata: this.metadata(i, isDurable), sectors };
    });
  }

  private isUnwritten(disk: number, { metadata }: NativeLegInput, isDurable: boolean): boolean {
    if (metadata.kind !== 'superblock') return false;
    const { superblock } = metadata;
    const { medium, raw } = at(this.disks, disk);
    const regions = Math.ceil(superblock.dataSectors / superblock.regionSectors);
    const map = new RegionMap(regions, this.setUuid, slotsOut(superblock));
    const values = isDurable ? medium.durable : medium.visible;
    const first = mapSectorOf(superblock.deviceSectors, regions);
    const bytes = raw.bytesOf(values, first, map.sectorsWanted);
    for (let i = 0; i < map.sectorsWanted; i += 1) map.add(bytes, i * SECTOR_SIZE, i);
    map.finish();
    return EVIDENCE.isUnwritten(superblock, map);
  }

  /** Without the maps. */
  private decideAtFirst(disks: readonly number[], isDurable: boolean): NativeAssembly {
    this.forgetOld();
    const key = `${disks.join()}${isDurable ? ' durable' : ''}`;
    const decided = this.decisions.get(key);
    if (decided !== undefined) return decided;
    const assembly = assembleNative(this.inputsOf(disks, isDurable));
    this.decisions.set(key, assembly);
    return assembly;
  }

  /** Disks that a start on all of them would take for members. */
  believed(): readonly number[] {
    this.forgetOld();
    if (this.members !== null) return this.members;
    const { all } = this;
    const now = membersOf(this.decide(all), all);
    const later = membersOf(this.decide(all, true), all);
    const members = all.filter((i) => now.includes(i) || later.includes(i));
    const isByMaps = [false, true].some((isDurable) => {
      const found = this.decideAtFirst(all, isDurable);
      return found.kind === 'refused' && found.isApart === true;
    });
    if (!isByMaps) this.members = members;
    return members;
  }

  /** Each count only grows: an equal sum is that of the same superblocks. */
  private forgetOld(): void {
    let changes = 0;
    for (const { medium } of this.disks) changes += medium.changes;
    if (changes === this.decidedAt) return;
    this.decidedAt = changes;
    this.decisions.clear();
    this.members = null;
  }

  /** What a content says as sector `index` of the disk's map; null: it is no such sector. */
  mapStates(disk: number, content: Value, index: number): Uint8Array | null {
    const known = at(this.states, disk);
    const found = known.get(content);
    if (found?.index === index) return found.states;
    const regions = Math.ceil(this.options.sectors / this.options.regionSectors);
    const map = new RegionMap(regions, this.setUuid, []);
    const isWhole = map.add(at(this.disks, disk).raw.bytesOf([content], 0, 1), 0, index);
    if (!isWhole) return null;
    known.set(content, { index, states: map.states });
    return map.states;
  }

  /** The uuid of a leg that is added now: drawn by who adds it. */
  drawUuid(): string {
    return uuidOf(this.prng.u32() + 2 ** 33);
  }

  metadata(disk: number, isDurable = false): LegMetadata {
    const { medium, sectors, laidSectors } = at(this.disks, disk);
    const known = at(this.known, disk);
    if (known.changes !== medium.changes) {
      known.changes = medium.changes;
      known.shown = null;
      known.durable = null;
    }
    const told = isDurable ? known.durable : known.shown;
    if (told !== null) return told;
    const values = isDurable ? medium.durable : medium.visible;
    const here = this.copiesAt(disk, values, sectors);
    const hasGrown = laidSectors < sectors;
    const copies = hasGrown ? laterOf(here, this.copiesAt(disk, values, laidSectors)) : here;
    const metadata = metadataOf(copies);
    if (isDurable) known.durable = metadata;
    else known.shown = metadata;
    return metadata;
  }

  /** A leg has a newer superblock than the one that was found: that could not be read, as by a fault. */
  hasOverlooked({ legs }: Assembled): boolean {
    const truths = this.all.map((disk) => this.metadata(disk));
    return legs.some(({ own }) =>
      truths.some(
        (truth) =>
          truth.kind === 'superblock' &&
          truth.superblock.legUuid === own?.superblock.legUuid &&
          truth.superblock.sequence > own.superblock.sequence,
      ),
    );
  }

  /**
   * How long the leg was when what counts of its metadata was laid, by its own word: a daemon that ended while
   * the set grew has put that on no record, nor does one that starts without the leg.
   */
  laidSectors(disk: number): number {
    const found = this.metadata(disk);
    return found.kind === 'superblock'
      ? found.superblock.deviceSectors
      : at(this.disks, disk).laidSectors;
  }

  /** The superblocks of a leg that was so long when they were written. */
  private copiesAt(disk: number, values: Uint32Array, sectors: number): SuperblockCopies {
    const { a, b } = superblockSectors(sectors);
    const { raw } = at(this.disks, disk);
    return { a: raw.superblock(values, a, sectors), b: raw.superblock(values, b, sectors) };
  }

  /** Starts on the disks that are present, in any order, through the core's own reader. */
  begin(present: readonly number[]): NativeBegin {
    const order = shuffled(present, this.prng);
    let begun: NativeBegin = { kind: 'refused', reason: 'the reader never answered' };
    this.read(this.openAll(order), order, (found) => {
      begun = found;
    });
    this.run();
    this.clock.endLife();
    return begun;
  }

  /** As `begin`, on disks that a daemon has open: its set is frozen, and another is to take its place. */
  beginAgain(loop: Loop, present: readonly number[], done: (begun: NativeBegin) => void): void {
    this.read(loop, shuffled(present, this.prng), done);
  }

  private read(loop: Loop, order: readonly number[], done: (begun: NativeBegin) => void): void {
    const client = new DmIoClient(loop);
    const devices = order.map((i) => at(this.disks, i));
    const sought = devices.map((device) => ({ device, knownSectors: device.laidSectors }));
    readLegs(client, sought, (legs) => {
      const inputs = legs.map((copies, i) => {
        const { name, sectors } = at(devices, i);
        return { name, metadata: metadataOf(copies), sectors };
      });
      assembleByMaps(client, inputs, devices, (found) => {
        if (found.kind === 'refused') done(found);
        else this.readSet(client, found, devices, done);
      });
    });
  }

  private readSet(
    client: DmIoClient,
    found: Assembled,
    devices: readonly SimDisk[],
    done: (begun: NativeBegin) => void,
  ): void {
    readSet(client, found, devices, (assembly, map) => {
      const parts = nativeParts({
        assembly,
        map,
        devices,
        names: devices.map(({ name }) => name),
        run: this.drawRun(),
        wallClockMs: () => this.clock.nowMs(),
      });
      done({ kind: 'begun', assembly, parts: this.withReadded(parts) });
    });
  }

  /** The operator's re-add: a delta where the metadata allows it, else everything. */
  private withReadded(parts: NativeParts): NativeParts {
    const legs = parts.legs.map((leg) => {
      const isBack = leg.state === 'stale' && this.readded.has(diskOf(leg.name));
      return isBack ? { ...leg, state: 'resyncing' as const } : leg;
    });
    this.readded.clear();
    return { ...parts, legs };
  }

  /** One copy of a leg's superblock is damaged; never the only one that says the newest. */
  rotSuperblock(disk: number, prng: Prng): string {
    const { medium, raw } = at(this.disks, disk);
    const laidSectors = this.laidSectors(disk);
    const places = superblockSectors(laidSectors);
    const { a, b } = this.copiesAt(disk, medium.visible, laidSectors);
    const newest = (read: SuperblockRead): number =>
      read.kind === 'valid' ? read.superblock.sequence : 0;
    if (newest(a) === 0 && newest(b) === 0) return 'nothing';
    const isA = newest(a) === newest(b) ? prng.ratio(1, 2) : newest(a) < newest(b);
    const first = isA ? places.a : places.b;
    // A power cut might take the other one: a kill came before its FUA had ended.
    if (!this.isOnPlatter(disk, isA ? places.b : places.a)) return 'nothing';
    const kind = prng.pick(['zeroed', 'torn', 'bit'] as const);
    for (let i = 0; i < SUPERBLOCK_SECTORS; i += 1) {
      if (kind === 'zeroed') medium.damage(first + i, 0);
      if (kind === 'torn' && prng.ratio(1, 2)) medium.damage(first + i, raw.noise(prng));
    }
    const where = first + prng.below(SUPERBLOCK_SECTORS);
    if (kind === 'bit') medium.damage(where, raw.flipped(at(medium.visible, where), prng));
    return `${kind} superblock ${isA ? 'A' : 'B'}`;
  }

  /** What a copy of the superblock shows is what it will show whatever happens. */
  private isOnPlatter(disk: number, first: number): boolean {
    const { medium } = at(this.disks, disk);
    for (let sector = first; sector < first + SUPERBLOCK_SECTORS; sector += 1) {
      if (!medium.isCertain(sector, at(medium.visible, sector))) return false;
    }
    return true;
  }

  /** A sector of a leg's map is damaged: of the only member, or where another member says the same. */
  rotMap(disk: number, prng: Prng): string {
    const members = this.believed();
    const regions = Math.ceil(this.options.sectors / this.options.regionSectors);
    const shape = mapShape(regions);
    const index = prng.below(shape.stateSectors + this.disks.length * shape.lackSectors);
    const bytes = (i: number): string => {
      const { medium, raw } = at(this.disks, i);
      const sector = mapSectorOf(this.laidSectors(i), regions) + index;
      return raw.bytesOf(medium.visible, sector, 1).join();
    };
    const others = members.filter((i) => i !== disk);
    const isTold = others.length === 0 || others.some((i) => bytes(i) === bytes(disk));
    if (members.includes(disk) && !isTold) return 'nothing';
    const { medium, raw } = at(this.disks, disk);
    const sector = mapSectorOf(this.laidSectors(disk), regions) + index;
    const old = at(medium.visible, sector);
    const kind = prng.pick(['zeroed', 'noise', 'bit'] as const);
    if (kind === 'zeroed') medium.damage(sector, 0);
    else if (kind === 'noise') medium.damage(sector, raw.noise(prng));
    else medium.damage(sector, this.flipOne(disk, old, raw.flipped(old, prng)));
    return `${kind} map sector ${index}`;
  }

  /** Any bit of a map's sector, or one that says dirty, or that a leg lacks a region. */
  private flipOne(disk: number, old: Value, anywhere: Value): Value {
    const { raw } = at(this.disks, disk);
    if (old === ZEROS || this.aim.ratio(1, 3)) return anywhere;
    const bytes = raw.bytesOf([old], 0, 1);
    const places: number[] = [];
    for (let i = payloadAt(0); i < bytes.length; i += 1) {
      for (let bit = 0; bit < 8; bit += 1)
        if (((at(bytes, i) >> bit) & 1) === 1) places.push(8 * i + bit);
    }
    return places.length === 0 ? anywhere : raw.withFlipped(old, this.aim.pick(places));
  }

  /** Now and then the image of a leg is kept, as by somebody who makes backups of it. */
  keepImages(prng: Prng): void {
    for (const [i, { medium }] of this.disks.entries()) {
      if (prng.ratio(1, 3)) this.images.set(i, medium.snapshot());
    }
  }

  rollBack(disk: number, prng: Prng): boolean {
    const image = this.images.get(disk);
    if (image === undefined || prng.ratio(1, 3)) return false;
    at(this.disks, disk).medium.putBack(image);
    this.putBack.add(disk);
    return true;
  }

  /**
   * A leg that was put back calls itself a member in a run of which the newest superblock knows nothing any more:
   * whether it was started alone since nobody can tell.
   */
  get isPastForgotten(): boolean {
    const found = this.all.flatMap((disk) => {
      const metadata = this.metadata(disk);
      return metadata.kind === 'superblock' ? [{ disk, superblock: metadata.superblock }] : [];
    });
    const sequences = found.map(({ superblock }) => superblock.sequence);
    const newest = found.find(({ superblock }) => superblock.sequence === Math.max(...sequences));
    return found.some(
      ({ disk, superblock }) =>
        this.putBack.has(disk) &&
        isMemberBySelf(superblock) &&
        newest !== undefined &&
        hasForgotten(newest.superblock, superblock),
    );
  }

  private openAll(disks: readonly number[]): Loop {
    const believed = this.believed();
    const loop = simLoop(this.clock, this.prng);
    for (const i of disks) at(this.disks, i).open(loop, believed.includes(i));
    return loop;
  }

  private run(): void {
    while (this.clock.busy > 0) this.clock.step();
  }

  private drawRun(): string {
    const half = (): string => this.prng.u32().toString(16).padStart(8, '0');
    return half() + half();
  }
}

export function membersOf(assembly: NativeAssembly, disks: readonly number[]): readonly number[] {
  if (assembly.kind === 'refused') return [];
  return assembly.legs.flatMap(({ input, state }) =>
    state === 'in-sync' && input !== null ? [at(disks, input)] : [],
  );
}

export function uuidOf(n: number): string {
  return `00000000-0000-4000-8000-${n.toString(16).padStart(12, '0')}`;
}

function shuffled(items: readonly number[], prng: Prng): number[] {
  const left = [...items];
  const out: number[] = [];
  while (left.length > 0) out.push(...left.splice(prng.below(left.length), 1));
  return out;
}
