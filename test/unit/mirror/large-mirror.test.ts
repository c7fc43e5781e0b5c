// Checks that assembling a 16 TiB mirror reads only a little metadata from the end of each leg, in
// a few large requests. This is what keeps the assembly time under a second.
//
// The metadata consists of two superblocks and the bitmaps, which have one entry for each of the
// mirror's 2^20 regions.
import type { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { MemoryDevice } from '../../../core/block/memory-device.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { runTaskNow } from '../../../core/block/task.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { planAssembly } from '../../../core/mirror/assemble/select-superblock.ts';
import { countRegions } from '../../../core/mirror/format/describe.ts';
import { writeInitialMetadata } from '../../../core/mirror/format/write.ts';
import {
  locateAtDeviceEnd,
  chooseRegionSectors,
  computeMinLegSectors,
} from '../../../core/mirror/format/layout.ts';
import { toLegMetadata, probeSuperblocks } from '../../../core/mirror/format/read.ts';
import { loadMirrorBitmap } from '../../../core/mirror/assemble/load.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { makeIncarnationId, makeUuid } from './superblock-builders.ts';

const MIB = 2 ** 20;
/** 16 TiB. */
const DATA_SECTORS = 2 ** 35;
const REGION_SECTORS = chooseRegionSectors(DATA_SECTORS);
const loop = createManualLoop();
const client = new DmIoClient(loop);

/**
 * A leg that stores only the metadata after the data area, counts its reads, and throws on any
 * access to the data.
 */
class MetadataOnlyLeg implements BlockDevice {
  readonly name = 'leg';
  readonly sectors = computeMinLegSectors(DATA_SECTORS, REGION_SECTORS);
  readonly limits = DEFAULT_LIMITS;
  readonly loop = loop;
  bytesRead = 0;
  reads = 0;
  private readonly metadataArea = new MemoryDevice(loop, this.sectors - DATA_SECTORS);

  submit(bio: Bio): void {
    if (bio.op !== REQ_OP.FLUSH && bio.sector < DATA_SECTORS)
      throw new Error('unexpected I/O to the data area');
    if (bio.op === REQ_OP.READ) {
      this.bytesRead += bio.sectors * 512;
      this.reads += 1;
    }
    if (bio.op !== REQ_OP.FLUSH) bio.sector -= DATA_SECTORS;
    this.metadataArea.submit(bio);
  }
}

it.each([
  ['that is in sync', true],
  ['with a resyncing leg', false],
])(
  'assembles a 16 TiB mirror %s with fewer than 20 reads and under 1.5 MiB per leg',
  (_, inSync) => {
    const legs = [new MetadataOnlyLeg(), new MetadataOnlyLeg()];
    const identity = {
      uuid: makeUuid(9),
      name: 'big',
      run: makeIncarnationId(1),
      dataSectors: DATA_SECTORS,
    };
    const legSpecs = legs.map((device, i) => {
      return { name: `leg${i}`, uuid: makeUuid(i), device, inSync: inSync || i === 0 };
    });
    const specFields = { regionSectors: REGION_SECTORS, zeroed: true, nowMs: 0, legs: legSpecs };
    runTaskNow(writeInitialMetadata(client, { ...identity, ...specFields }), (errnos) =>
      expect(errnos).toEqual(legs.map(() => 0)),
    );
    runUntilIdle(loop);
    for (const leg of legs) [leg.bytesRead, leg.reads] = [0, 0];

    let inputs: Parameters<typeof planAssembly>[0] = [];
    runTaskNow(probeSuperblocks(client, legs.map(locateAtDeviceEnd)), (copies) => {
      inputs = copies.map((legCopies, i) => ({
        name: `leg${i}`,
        metadata: toLegMetadata(legCopies),
      }));
    });
    runUntilIdle(loop);
    const assembly = planAssembly(inputs);
    if (assembly.kind === 'refused') throw new Error(assembly.reason);
    const regions = countRegions(assembly.authoritative);
    expect(regions).toBe(2 ** 20);
    expect(assembly.legs.filter(({ state }) => state === 'in-sync')).toHaveLength(inSync ? 2 : 1);
    let outOfSyncCount = -1;
    runTaskNow(loadMirrorBitmap(client, assembly, legs), (bitmap) => {
      outOfSyncCount = inSync ? 0 : bitmap.getOutOfSync(1).count;
    });
    runUntilIdle(loop);
    expect(outOfSyncCount).toBe(inSync ? 0 : regions);
    for (const leg of legs) {
      expect(leg.bytesRead).toBeGreaterThan(0);
      expect(leg.bytesRead).toBeLessThan(1.5 * MIB);
      expect(leg.reads).toBeLessThan(20);
    }
  },
);
