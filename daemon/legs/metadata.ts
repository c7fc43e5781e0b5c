/**
 * Promise wrappers for the callback-based functions in core/mirror that read and write mirror
 * metadata.
 *
 * The metadata consists of superblocks and bitmaps, and is stored at the end of each leg (one copy
 * of the mirror's data) or in a separate mirror state file. An "assembly" is the plan for starting
 * a mirror: the authoritative (freshest) superblock and the state of each leg. The assembly's
 * "inputs" are the devices whose superblocks were read to make that plan.
 */
import { assert } from '../../core/base/assert.ts';
import { errnoName } from '../../core/base/errno.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { ControlError } from '../../core/control/error.ts';
import { DmIoClient } from '../../core/dm-io/client.ts';
import type { NativeAssembly } from '../../core/mirror/assemble/select-superblock.ts';
import type { NativeLegInput } from '../../core/mirror/assemble/no-divergent-writes.ts';
import {
  decodeRemovedSuperblock,
  type LegMetadata,
  type Superblock,
} from '../../core/mirror/format/superblock.ts';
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
  readSuperblocks,
  type LegCandidate,
  type SuperblockCopies,
} from '../../core/mirror/format/read.ts';
import {
  planAssemblyWithBitmaps,
  loadMirrorBitmap,
  listOutOfSyncSlots,
} from '../../core/mirror/assemble/load.ts';
import type { MergedBitmap } from '../../core/mirror/format/bitmap-format.ts';

type MirrorAssembly = Extract<NativeAssembly, { kind: 'assembled' }>;

/**
 * Limits the bios in flight for one operation. With many legs, further requests wait for a free
 * bio.
 */
const BIO_POOL_SIZE = { min: 16, max: 256 } as const;

/** Creates a dm-io client. All devices must use the same event loop as the first. */
function createIoClient([first]: readonly BlockDevice[]): DmIoClient {
  assert(first !== undefined, 'cannot access metadata without any legs');
  return new DmIoClient(first.loop, BIO_POOL_SIZE.min, BIO_POOL_SIZE.max);
}

/**
 * Reads the superblocks and the bitmap of a device. A device without metadata is not an error: the
 * result then has a null superblock.
 */
export function readLegDump(device: BlockDevice): Promise<LegMetadataDump> {
  return new Promise((done) => {
    dumpLegMetadata(createIoClient([device]), device, done);
  });
}

/** Returns the last superblock of a leg that was removed from its mirror, or otherwise null. */
export function readRemovedSuperblock(device: BlockDevice): Promise<Superblock | null> {
  return new Promise((done) => {
    const onRead = (copies: SuperblockCopies): void => {
      const metadata = toLegMetadata(copies);
      done(metadata.kind === 'superblock' ? metadata.superblock : null);
    };
    const client = createIoClient([device]);
    readSuperblocks(client, locateAtDeviceEnd(device), onRead, decodeRemovedSuperblock);
  });
}

/** Reads the superblock of each device, and returns the results in the order of `legs`. */
export function readLegsMetadata(legs: readonly LegCandidate[]): Promise<readonly LegMetadata[]> {
  if (legs.length === 0) return Promise.resolve([]);
  const client = createIoClient(legs.map(({ device }) => device));
  return new Promise((done) => {
    probeSuperblocks(client, legs, (found) => done(found.map(toLegMetadata)));
  });
}

/**
 * Selects the authoritative superblock and plans the state of each leg, or returns the reason why
 * the legs cannot be assembled. `devices` are the open devices of `inputs`, in the same order. See
 * `planAssemblyWithBitmaps`.
 */
export function assembleLegs(
  inputs: readonly NativeLegInput[],
  devices: readonly BlockDevice[],
): Promise<NativeAssembly> {
  return new Promise((done) => {
    planAssemblyWithBitmaps(createIoClient(devices), inputs, devices, done);
  });
}

/**
 * Reads and merges the bitmaps of the in-sync legs. First erases any old metadata that growing the
 * mirror has left behind. A leg on which that fails can be marked for a resync, so the caller must
 * continue with the returned assembly, not with `found`.
 */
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

/** Reads the write-intent and out-of-sync bitmaps from a mirror state file that contains them. */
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

/** The metadata that was read from the legs of a mirror. */
interface LoadedMetadata {
  readonly assembly: MirrorAssembly;
  readonly bitmap: { readonly states: Uint8Array } | null;
  /** The paths of the legs, in the order of the assembly's inputs. */
  readonly paths: readonly string[];
}

/**
 * Grows a mirror that is not in use to `dataSectors`, by rewriting the metadata on its legs.
 * Returns the empty string on success, and otherwise an error message. After a failure, the mirror
 * may have the old or the new size, so the caller must read the metadata again to find out.
 * @param blocks the open devices by leg path
 * @param originSectors the start of the snapshot store, if it is to be recorded with the new size
 */
export function growLegs(
  { assembly, bitmap, paths }: LoadedMetadata,
  blocks: ReadonlyMap<string, BlockDevice>,
  dataSectors: number,
  originSectors?: number,
): Promise<string> {
  assert(bitmap !== null, 'cannot grow the metadata of legs that have none');
  const { states } = bitmap;
  const devices = paths.flatMap((path) => blocks.get(path) ?? []);
  const growth = { assembly, states, devices, dataSectors, originSectors, nowMs: Date.now() };
  return new Promise((done) => {
    growMirror(createIoClient(devices), growth, (errno, device) => {
      done(errno === 0 ? '' : `leg ${device?.name ?? ''}: ${errnoName(errno)}`);
    });
  });
}

/**
 * Writes the metadata of a new mirror to its legs.
 * @throws ControlError with code `io`, in which case only some of the legs may have been formatted
 */
export function formatLegs(spec: FormatSpec): Promise<void> {
  const names = spec.legs.map(({ name }) => name);
  const client = createIoClient(spec.legs.map(({ device }) => device));
  return new Promise((done, reject) => {
    formatNativeLegs(client, spec, createCompletion(names, 'written', done, reject));
  });
}

/**
 * Erases the superblocks, so that the devices are no longer recognized as legs of a mirror.
 * @throws ControlError with code `io`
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

/**
 * Returns a completion callback that calls `done` on success, or `reject` with an error that names
 * the failed leg. The callback receives an errno and the index of that leg in `names`.
 * @param action "written" or "erased", for the error message
 */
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
