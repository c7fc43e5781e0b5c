// A native set on memory devices that note every bio, for the tests of its parts.
import { SILENT_LOG } from '../../../core/base/ports.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { Bio, BioVec } from '../../../core/block/bio.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { MemoryDevice } from '../../../core/block/memory-device.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import type { NativeAssembly } from '../../../core/mirror/assemble/select-superblock.ts';
import { formatNativeLegs } from '../../../core/mirror/format/write.ts';
import {
  locateAtDeviceEnd,
  locateBitmap,
  computeMinLegSectors,
  locateSuperblocks,
} from '../../../core/mirror/format/layout.ts';
import { toLegMetadata, probeSuperblocks } from '../../../core/mirror/format/read.ts';
import type { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import {
  planAssemblyWithBitmaps,
  buildNativeOptions,
  loadMirrorBitmap,
} from '../../../core/mirror/assemble/load.ts';
import type { MirrorOptions } from '../../../core/mirror/options.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { makeIncarnationId, makeUuid } from './superblock-builders.ts';

type Assembled = Extract<NativeAssembly, { kind: 'assembled' }>;

export const REGION_SECTORS = 8;
const BLOCK_SECTORS = 8;

/** What a bio is about. */
type DiskArea = 'data' | 'sums' | 'map' | 'superblock';

interface SubmittedBio {
  readonly leg: number;
  readonly op: ReqOp;
  readonly area: DiskArea;
  readonly sector: number;
  readonly sectors: number;
}

export class NativeLeg extends MemoryDevice {
  /** Bios of this kind fail; null: none. */
  failureRule: {
    readonly op: ReqOp;
    readonly area: DiskArea | 'anywhere';
  } | null = null;
  /** Writes there are not carried out before `release`. */
  heldArea: DiskArea | null = null;
  readonly held: Bio[] = [];
  private readonly leg: number;
  private readonly fixture: NativeFixture;

  constructor(fixture: NativeFixture, leg: number) {
    super(
      fixture.loop,
      computeMinLegSectors(fixture.dataSectors, REGION_SECTORS),
      DEFAULT_LIMITS,
      `leg${leg}`,
    );
    this.fixture = fixture;
    this.leg = leg;
  }

  override submit(bio: Bio): void {
    const area = this.classifyArea(bio);
    const { op, sector, sectors } = bio;
    this.fixture.submitted.push({ leg: this.leg, op, area, sector, sectors });
    if (this.heldArea === area && op === REQ_OP.WRITE) {
      this.held.push(bio);
      return;
    }
    const { failureRule } = this;
    if (failureRule?.op !== op || (failureRule.area !== area && failureRule.area !== 'anywhere')) {
      super.submit(bio);
      return;
    }
    bio.error = ERRNO.EIO;
    this.loop.defer(bio);
  }

  private classifyArea({ op, sector }: Bio): DiskArea {
    if (op === REQ_OP.FLUSH || sector < this.fixture.dataSectors) return 'data';
    const { b } = locateSuperblocks(this.sectors);
    if (sector < locateBitmap(this.sectors, this.fixture.regions)) return 'sums';
    return sector >= b ? 'superblock' : 'map';
  }

  /** Whoever has it now writes all of it, past all faults. */
  overwrite(bytes: Uint8Array): void {
    this.overwriteAt(0, bytes);
  }

  overwriteAt(sector: number, bytes: Uint8Array): void {
    const sectors = bytes.length / 512;
    const bio = createWriteBio(sector, sectors, 0);
    bio.vecs = [new BioVec(bytes, 0, bytes.length)];
    bio.owner = { endIo: () => undefined };
    super.submit(bio);
  }
}

/** Legs with the metadata of one set, and a set on them that may be stopped, killed and started. */
export class NativeFixture {
  readonly loop = createManualLoop();
  readonly clock = new ManualClock();
  readonly regions: number;
  readonly dataSectors: number;
  readonly legs: readonly NativeLeg[];
  submitted: SubmittedBio[] = [];
  mirror: MirrorDevice;
  /** Of the set. */
  store: LegSuperblockStore | null = null;
  /** An operator adds each leg again that a start finds to be out. */
  reAddsStaleLegs = false;
  /** The next life keeps checksums. */
  keepsChecksums: boolean;
  /** Of the next life. */
  mirrorOptions: Partial<MirrorOptions> = {};
  /** The errnos of all reads and writes that have ended. */
  readonly completedErrnos: number[] = [];
  private incarnationCount = 1;

  constructor(regions: number, { legs = 2, zeroed = false, sums = false } = {}) {
    this.keepsChecksums = sums;
    this.regions = regions;
    this.dataSectors = regions * REGION_SECTORS;
    this.legs = Array.from({ length: legs }, (_, i) => new NativeLeg(this, i));
    const errnos: number[] = [];
    const spec = {
      uuid: makeUuid(0xabc),
      name: 'data',
      run: makeIncarnationId(1),
      dataSectors: this.dataSectors,
      regionSectors: REGION_SECTORS,
      zeroed,
      nowMs: 0,
      legs: this.legs.map((device, i) => ({
        name: device.name,
        uuid: makeUuid(i),
        device,
        inSync: true,
      })),
    };
    formatNativeLegs(new DmIoClient(this.loop), spec, (errno) => errnos.push(errno));
    runUntilIdle(this.loop);
    expect(errnos).toEqual([0]);
    this.mirror = this.start();
  }

  /** Another life, on these legs. */
  start(present: readonly number[] = this.legs.map((_, i) => i)): MirrorDevice {
    const client = new DmIoClient(this.loop);
    const devices = this.legs.filter((_, i) => present.includes(i));
    const created: MirrorDevice[] = [];
    probeSuperblocks(client, devices.map(locateAtDeviceEnd), (probed) => {
      const inputs = probed.map((copies, i) => ({
        name: devices[i]?.name ?? '',
        metadata: toLegMetadata(copies),
      }));
      planAssemblyWithBitmaps(client, inputs, devices, (assembly) => {
        if (assembly.kind === 'refused') throw new Error(assembly.reason);
        this.loadMirror(client, assembly, devices, created);
      });
    });
    runUntilIdle(this.loop);
    const [mirror] = created;
    if (mirror === undefined) throw new Error('no set was made');
    this.mirror = mirror;
    mirror.start();
    this.drain();
    return mirror;
  }

  private loadMirror(
    client: DmIoClient,
    assembly: Assembled,
    devices: readonly NativeLeg[],
    created: MirrorDevice[],
  ): void {
    loadMirrorBitmap(client, assembly, devices, (loadedAssembly, bitmap) => {
      this.incarnationCount += 1;
      const parts = buildNativeOptions({
        assembly: loadedAssembly,
        bitmap,
        devices,
        names: devices.map(({ name }) => name),
        run: makeIncarnationId(this.incarnationCount),
        wallClockMs: () => 0,
      });
      this.store = parts.superblockStore;
      const legs = parts.legs.map((leg) => {
        const isReAdded = this.reAddsStaleLegs && leg.state === 'stale';
        return isReAdded ? { ...leg, state: 'resyncing' as const } : leg;
      });
      created.push(
        new MirrorDevice({
          name: 'data',
          loop: this.loop,
          clock: this.clock,
          log: SILENT_LOG,
          readPolicy: { kind: 'round-robin' },
          keepsChecksums: this.keepsChecksums,
          ...this.mirrorOptions,
          ...parts,
          legs,
        }),
      );
    });
  }

  drain(): void {
    runUntilIdle(this.loop);
  }

  /** As `kill -9`: what is on the legs stays, nobody goes on with the set. */
  stop(): number {
    const errnos: number[] = [];
    this.mirror.lifecycle.stop((errno) => errnos.push(errno));
    this.drain();
    return errnos[0] ?? -1;
  }

  /** A write of one block; its errno when all has come to rest. -1: it has not ended. */
  write(region: number, fill = 1): number {
    return this.submitAndDrain(createWriteBio(region * REGION_SECTORS, BLOCK_SECTORS, fill));
  }

  /** A read of one block; its errno. */
  read(region: number): number {
    const bio = createWriteBio(region * REGION_SECTORS, BLOCK_SECTORS, 0);
    bio.op = REQ_OP.READ;
    return this.submitAndDrain(bio);
  }

  private submitAndDrain(bio: Bio): number {
    let errno = -1;
    bio.owner = {
      endIo: ({ error }) => {
        errno = error;
        this.completedErrnos.push(error);
      },
    };
    this.mirror.map(bio);
    this.drain();
    return errno;
  }

  /** Time passes, and what it brings comes to rest. */
  advanceTime(ms: number, stepMs = 500): void {
    for (let elapsedMs = 0; elapsedMs < ms; elapsedMs += stepMs) {
      this.clock.advance(stepMs);
      this.drain();
    }
  }

  states(): string {
    return this.mirror.legs.map(({ state }) => state).join(' ');
  }

  /** Everything a leg holds, or its data only. */
  readImage(leg: NativeLeg, sectors = leg.sectors): Uint8Array {
    const bytes = new Uint8Array(sectors * 512);
    leg.peek(bytes, 0);
    return bytes;
  }

  /** The leg is put back to an earlier day. */
  restoreImage(leg: NativeLeg, image: Uint8Array): void {
    leg.overwrite(image);
    this.drain();
    this.submitted = [];
  }

  /** Sectors of data that went to a leg, or were read from it, since `sent` was emptied. */
  countDataSectors(leg: number, op: ReqOp): number {
    const bios = this.submitted.filter((bio) => bio.leg === leg && bio.op === op);
    return bios.reduce((sum, { area, sectors }) => sum + (area === 'data' ? sectors : 0), 0);
  }
}

function createWriteBio(sector: number, sectors: number, fill: number): Bio {
  const bio = new Bio();
  bio.op = REQ_OP.WRITE;
  bio.sector = sector;
  bio.sectors = sectors;
  bio.vecs = [new BioVec(new Uint8Array(sectors * 512).fill(fill), 0, sectors * 512)];
  bio.vecCount = 1;
  return bio;
}
