import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../../core/base/prng.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import {
  assembleFiled,
  filedParts,
  slotsToRead,
  type SetParts,
} from '../../../core/mirror/assemble/load.ts';
import { filedSuperblock } from '../../../core/mirror/superblock/file-store.ts';
import { superblockOfSet } from '../../../core/mirror/superblock/state-file.ts';
import type { MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import type { MirrorRecorder } from '../../../core/mirror/superblock/store.ts';
import type { NativeAssembly } from '../../../core/mirror/assemble/select-superblock.ts';
import {
  mapShape,
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
} from '../../../core/mirror/format/layout.ts';
import { RegionMap } from '../../../core/mirror/format/bitmap-format.ts';
import {
  encodeSuperblock,
  newerCopy,
  type Superblock,
  type SuperblockRead,
} from '../../../core/mirror/format/superblock.ts';
import { at } from '../util/at.ts';
import type { SimClock } from '../harness/clock.ts';
import { wordsOf } from '../model/content.ts';
import { diskOf } from '../util/disk-index.ts';
import { SimDisk } from './disk.ts';
import { SimFailure } from '../harness/failure.ts';
import { uuidOf } from './native-legs.ts';
import type { SimOptions } from '../harness/options.ts';

/**
 * The daemon's state directory, where it alone says who is in sync: a set file on a disk with a cache, slow, and with
 * faults. Another table gets another file, and which one counts is one rename.
 */
export class SimSetFile {
  /** Legs that the operator wants back at the next start. */
  readonly readded = new Set<number>();
  /** What is being written: a restart may find it. */
  attempt: MirrorRecord | null = null;
  /** Failures so far. */
  failures = 0;
  /** One attempt in so many fails; 0: none. */
  failureRate = 0;
  private readonly options: SimOptions;
  /** With `external:DIR` the map is before the superblocks; else there is none. */
  private readonly mapSectors: number;
  private readonly sectors: number;
  private readonly clock: SimClock;
  private readonly prng: Prng;
  private disk: SimDisk;
  /** That of the set that runs. */
  private live: SimDisk;
  /** Faults of the file that have struck and were not counted yet. */
  private strikes = 0;
  private runs = 0;
  /** Renames so far. */
  private renames = 0;
  private known: { readonly disk: SimDisk; readonly changes: number; readonly word: Superblock };

  constructor(options: SimOptions, clock: SimClock) {
    this.options = options;
    this.mapSectors = options.log === 'folder' ? mapShape(this.regions).mapSectors : 0;
    this.sectors = this.mapSectors + 2 * SUPERBLOCK_SECTORS;
    this.clock = clock;
    this.prng = new Prng(options.seed + 2 ** 53 - 2 ** 47);
    const legs = Array.from({ length: options.legs }, (_, slot) => {
      const hasVote = options.membersAtFirst.includes(slot);
      const flags = { writeMostly: false, failedByHand: false, hasVote, replaces: null };
      const state = hasVote ? ('in-sync' as const) : ('resyncing' as const);
      const errors = { read: 0, write: 0, flush: 0, resync: 0 };
      const place = { uuid: uuidOf(slot), path: `leg${slot}`, startSector: options.origin };
      return { ...place, slot, state, ...flags, reason: null, errors };
    });
    this.disk = this.make({ generation: 0, clean: true, lost: false, legs });
    this.live = this.disk;
    this.known = { disk: this.disk, changes: -1, word: this.read() };
  }

  private get regions(): number {
    return Math.ceil(this.options.sectors / this.options.regionSectors);
  }

  /** Grows with every change of what a restart would find, or may. */
  get touched(): number {
    return this.disk.touched + this.renames;
  }

  /** A write of the map that failed is a failure, too. */
  countStruck(): void {
    if (this.mapSectors > 0) this.failures += this.strikes;
    this.strikes = 0;
  }

  /** What a restart would find. */
  get word(): Superblock {
    const { disk, known } = this;
    const { touched: changes } = disk.medium;
    if (known.disk !== disk || known.changes !== changes) {
      this.known = { disk, changes, word: this.read() };
    }
    return this.known.word;
  }

  /** The parts of the next life's set, on these disks; null: no leg in sync is there. */
  begin(disks: readonly SimDisk[], present: readonly boolean[]): SetParts | null {
    const { word } = this;
    const there = word.legs.filter(({ name }) => present[diskOf(name)] === true);
    const assembly = assembleFiled(word, there);
    if (assembly.kind === 'refused') return null;
    const names = there.map(({ name }) => name);
    const devices = names.map((name) => at(disks, diskOf(name)));
    this.runs += 1;
    this.live = this.disk;
    const wallClockMs = (): number => this.clock.nowMs();
    const options = { assembly, devices, names, run: runOf(this.runs), wallClockMs };
    const map = this.mapSectors === 0 ? null : this.mapOf(assembly);
    const parts = filedParts(options, this.disk, map);
    const legs = parts.legs.map((leg) => {
      const isBack = leg.state === 'stale' && this.readded.has(diskOf(leg.name));
      const state = isBack ? ('resyncing' as const) : leg.state;
      return { ...leg, state, startSector: this.options.origin };
    });
    this.readded.clear();
    this.watch(parts.recorder);
    return { ...parts, legs };
  }

  /** Of a leg that is added now. */
  drawUuid(): string {
    return uuidOf(this.prng.u32() + 2 ** 33);
  }

  open(loop: Loop): void {
    this.disk.open(loop, false);
  }

  /** Another table has these legs: its file is made, and named. 0, or an errno: then it may be named all the same. */
  replace(record: MirrorRecord, done: (errno: number) => void): void {
    this.name(this.make(record), () => this.prng.ratio(1, 2), done);
  }

  /** The live table has its file again. 0, or an errno. */
  keep(done: (errno: number) => void): void {
    this.name(this.live, () => false, done);
  }

  daemonDied(power: boolean): void {
    if (power) this.disk.powerCut();
    else this.disk.daemonDied();
    this.attempt = null;
  }

  /** `isDone`: though it gave an errno. */
  private name(disk: SimDisk, isDone: () => boolean, done: (errno: number) => void): void {
    this.clock.in(1 + this.prng.below(this.options.recorderLatencyUs), () => {
      const fails = this.failureRate > 0 && this.prng.ratio(1, this.failureRate);
      if (fails) this.failures += 1;
      if (!fails || isDone()) {
        this.disk = disk;
        this.renames += 1;
      }
      done(fails ? ERRNO.EIO : ERRNO.OK);
    });
  }

  private watch(recorder: MirrorRecorder): void {
    const record = recorder.record.bind(recorder);
    const { disk } = this;
    recorder.record = (state, done) => {
      this.attempt = state;
      if (this.failureRate > 0 && this.prng.ratio(1, this.failureRate)) {
        disk.faults.add({
          kind: 'write',
          first: 0,
          last: this.sectors - 1,
          errno: ERRNO.EIO,
          left: 1,
        });
      }
      record(state, (errno) => {
        this.attempt = null;
        if (errno !== ERRNO.OK) this.failures += 1;
        done(errno);
      });
    };
  }

  private make(record: MirrorRecord): SimDisk {
    const { options, clock } = this;
    const latencyUs = options.recorderLatencyUs;
    const shape = { sectors: this.sectors, limits: DEFAULT_LIMITS, origin: 0, fill: 0, rawFrom: 0 };
    const prng = new Prng(options.seed + 2 ** 53 - 2 ** 48 + this.renames);
    const disk = new SimDisk({ name: 'set file', ...shape, latencyUs }, clock, prng);
    disk.step = () => (this.strikes += 1);
    const identity = {
      setUuid: uuidOf(0xf00 + this.renames),
      setName: 'sim',
      zeroed: false,
      run: runOf(0),
      history: [],
      generation: record.generation,
      sequence: 1,
      wallClockMs: () => 0,
    };
    const bytes = new Uint8Array(this.sectors * 512);
    const word = superblockOfSet(filedSuperblock(identity, options, record, 2));
    for (const copy of [0, 1]) {
      encodeSuperblock(word, bytes, this.mapSectors * 512 + copy * SUPERBLOCK_BYTES);
    }
    const words = wordsOf(bytes);
    disk.medium.putBack(
      Uint32Array.from({ length: this.sectors }, (_, i) => disk.raw.number(words, i * 128)),
    );
    return disk;
  }

  private mapOf(assembly: Extract<NativeAssembly, { kind: 'assembled' }>): RegionMap {
    const { raw, medium } = this.disk;
    const bytes = raw.bytesOf(medium.visible, 0, this.mapSectors);
    const map = new RegionMap(this.regions, assembly.ruler.setUuid, slotsToRead(assembly));
    for (let i = 0; i < this.mapSectors; i += 1) map.add(bytes, i * 512, i);
    map.finish();
    return map;
  }

  private read(): Superblock {
    const { raw, medium } = this.disk;
    const copyAt = (sector: number): SuperblockRead =>
      raw.superblock(medium.visible, this.mapSectors + sector, 2 * SUPERBLOCK_SECTORS);
    const found = newerCopy(copyAt(SUPERBLOCK_SECTORS), copyAt(0));
    if (found.kind !== 'valid') throw new SimFailure('I16', 'no copy of the set file is whole');
    return found.superblock;
  }
}

function runOf(n: number): string {
  return n.toString(16).padStart(16, '0');
}
