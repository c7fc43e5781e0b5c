/** The control path's way to the metadata on legs: core's callbacks as promises. */
import { assert } from '../../core/base/assert.ts';
import { errnoName } from '../../core/base/errno.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { ControlError } from '../../core/control/error.ts';
import { DmIoClient } from '../../core/dm-io/client.ts';
import type { NativeAssembly } from '../../core/mirror/assemble/select-superblock.ts';
import type { NativeLegInput } from '../../core/mirror/assemble/no-divergent-writes.ts';
import type { LegMetadata } from '../../core/mirror/format/superblock.ts';
import {
  dumpLegMetadata,
  countRegions,
  type LegMetadataDump,
} from '../../core/mirror/format/describe.ts';
import {
  eraseSuperblocks,
  formatNativeLegs,
  type FormatSpec,
} from '../../core/mirror/format/write.ts';
import { growMirror } from '../../core/mirror/format/grow.ts';
import { locateAtDeviceEnd, type MetadataLocation } from '../../core/mirror/format/layout.ts';
import {
  toLegMetadata,
  probeSuperblocks,
  readBitmap,
  type LegCandidate,
} from '../../core/mirror/format/read.ts';
import {
  planAssemblyWithBitmaps,
  loadMirrorBitmap,
  listOutOfSyncSlots,
} from '../../core/mirror/assemble/load.ts';
import type { MergedBitmap } from '../../core/mirror/format/bitmap-format.ts';

type MirrorAssembly = Extract<NativeAssembly, { kind: 'assembled' }>;

/** Bios of a reader at once; many legs wait for each other, no more. */
const BIO_POOL_SIZE = { min: 16, max: 256 } as const;

/** One for devices that are all on the first one's loop. */
function createIoClient([first]: readonly BlockDevice[]): DmIoClient {
  assert(first !== undefined, 'cannot access metadata without any legs');
  return new DmIoClient(first.loop, BIO_POOL_SIZE.min, BIO_POOL_SIZE.max);
}

/** The metadata of a device; it may have none. */
export function readLegDump(device: BlockDevice): Promise<LegMetadataDump> {
  return new Promise((done) => {
    dumpLegMetadata(createIoClient([device]), device, done);
  });
}

/** The superblocks of some devices, in their order. */
export function readLegsMetadata(legs: readonly LegCandidate[]): Promise<readonly LegMetadata[]> {
  if (legs.length === 0) return Promise.resolve([]);
  const client = createIoClient(legs.map(({ device }) => device));
  return new Promise((done) => {
    probeSuperblocks(client, legs, (found) => done(found.map(toLegMetadata)));
  });
}

/** What is to become of the set: see core's `planAssemblyWithBitmaps`. */
export function assembleLegs(
  inputs: readonly NativeLegInput[],
  devices: readonly BlockDevice[],
): Promise<NativeAssembly> {
  return new Promise((done) => {
    planAssemblyWithBitmaps(createIoClient(devices), inputs, devices, done);
  });
}

/** What the members' maps say together, and the assembly as it is then: see core's `readSet`. */
export function readMirrorBitmap(
  found: MirrorAssembly,
  devices: readonly BlockDevice[],
): Promise<{ readonly assembly: MirrorAssembly; readonly map: MergedBitmap }> {
  return new Promise((done) => {
    loadMirrorBitmap(createIoClient(devices), found, devices, (assembly, map) =>
      done({ assembly, map }),
    );
  });
}

/** What a set file says of regions that has the map, too. */
export function readStateFileBitmap(
  file: BlockDevice,
  assembly: MirrorAssembly,
): Promise<MergedBitmap> {
  const { authoritative } = assembly;
  const geometry = { mirrorUuid: authoritative.mirrorUuid, regions: countRegions(authoritative) };
  return new Promise((done) => {
    readBitmap(
      createIoClient([file]),
      [locateAtDeviceEnd(file)],
      geometry,
      listOutOfSyncSlots(assembly),
      done,
    );
  });
}

/** What its legs say of a set. */
interface LoadedMetadata {
  readonly assembly: MirrorAssembly;
  readonly bitmap: { readonly states: Uint8Array } | null;
  /** Of the legs, in the order of the assembly's inputs. */
  readonly paths: readonly string[];
}

/** Makes a set longer that nobody uses. Empty, or in words what went wrong; its legs tell what came of it. */
export function growLegs(
  { assembly, bitmap, paths }: LoadedMetadata,
  blocks: ReadonlyMap<string, BlockDevice>,
  dataSectors: number,
): Promise<string> {
  assert(bitmap !== null, 'legs without metadata must be resized by reloading the table');
  const { states } = bitmap;
  const devices = paths.flatMap((path) => blocks.get(path) ?? []);
  const growth = { assembly, states, devices, dataSectors, nowMs: Date.now() };
  return new Promise((done) => {
    growMirror(createIoClient(devices), growth, (errno, device) => {
      done(errno === 0 ? '' : `leg ${device?.name ?? ''}: ${errnoName(errno)}`);
    });
  });
}

/** @throws ControlError io: some legs may have their metadata, and some not */
export function formatLegs(spec: FormatSpec): Promise<void> {
  const names = spec.legs.map(({ name }) => name);
  const client = createIoClient(spec.legs.map(({ device }) => device));
  return new Promise((done, reject) => {
    formatNativeLegs(client, spec, createCompletion(names, 'written', done, reject));
  });
}

/**
 * Nothing says any more that the devices are legs of a set.
 * @throws ControlError io
 */
export function eraseLegMetadata(legs: readonly MetadataLocation[]): Promise<void> {
  if (legs.length === 0) return Promise.resolve();
  const devices = legs.map(({ device }) => device);
  const names = devices.map(({ name }) => name);
  return new Promise((done, reject) => {
    eraseSuperblocks(
      createIoClient(devices),
      legs,
      createCompletion(names, 'erased', done, reject),
    );
  });
}

function createCompletion(
  names: readonly string[],
  action: string,
  done: () => void,
  reject: (error: ControlError) => void,
): (errno: number, leg: number) => void {
  return (errno, leg) => {
    if (errno === 0) {
      done();
      return;
    }
    const name = names[leg] ?? names[0] ?? '';
    reject(
      new ControlError(
        'io',
        `the metadata of leg ${name} cannot be ${action}: ${errnoName(errno)}`,
      ),
    );
  };
}
