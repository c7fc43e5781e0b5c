/** The control path's way to the metadata on legs: core's callbacks as promises. */
import { assert } from '../../core/base/assert.ts';
import { errnoName } from '../../core/base/errno.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { ControlError } from '../../core/control/error.ts';
import { DmIoClient } from '../../core/dm-io/client.ts';
import type { NativeAssembly } from '../../core/mirror/assemble/select-superblock.ts';
import type { NativeLegInput } from '../../core/mirror/assemble/no-divergent-writes.ts';
import type { LegMetadata } from '../../core/mirror/format/superblock.ts';
import { readLeg, regionsOf, type ReadLeg } from '../../core/mirror/format/describe.ts';
import { eraseNative, formatNative, type NewSet } from '../../core/mirror/format/write.ts';
import { growNative } from '../../core/mirror/format/grow.ts';
import { atEnd, type LaidLeg } from '../../core/mirror/format/layout.ts';
import { metadataOf, readLegs, readMap, type SoughtLeg } from '../../core/mirror/format/read.ts';
import { assembleByMaps, readSet, slotsToRead } from '../../core/mirror/assemble/load.ts';
import type { RegionMap } from '../../core/mirror/format/bitmap-format.ts';

type Assembled = Extract<NativeAssembly, { kind: 'assembled' }>;

/** Bios of a reader at once; many legs wait for each other, no more. */
const BIOS = { min: 16, max: 256 } as const;

/** One for devices that are all on the first one's loop. */
function clientOf([first]: readonly BlockDevice[]): DmIoClient {
  assert(first !== undefined, 'cannot access metadata without any legs');
  return new DmIoClient(first.loop, BIOS.min, BIOS.max);
}

/** The metadata of a device; it may have none. */
export function legAt(device: BlockDevice): Promise<ReadLeg> {
  return new Promise((done) => {
    readLeg(clientOf([device]), device, done);
  });
}

/** The superblocks of some devices, in their order. */
export function metadataAt(legs: readonly SoughtLeg[]): Promise<readonly LegMetadata[]> {
  if (legs.length === 0) return Promise.resolve([]);
  const client = clientOf(legs.map(({ device }) => device));
  return new Promise((done) => {
    readLegs(client, legs, (found) => done(found.map(metadataOf)));
  });
}

/** What is to become of the set: see core's `assembleByMaps`. */
export function assemblyAt(
  inputs: readonly NativeLegInput[],
  devices: readonly BlockDevice[],
): Promise<NativeAssembly> {
  return new Promise((done) => {
    assembleByMaps(clientOf(devices), inputs, devices, done);
  });
}

/** What the members' maps say together, and the assembly as it is then: see core's `readSet`. */
export function setAt(
  found: Assembled,
  devices: readonly BlockDevice[],
): Promise<{ readonly assembly: Assembled; readonly map: RegionMap }> {
  return new Promise((done) => {
    readSet(clientOf(devices), found, devices, (assembly, map) => done({ assembly, map }));
  });
}

/** What a set file says of regions that has the map, too. */
export function mapIn(file: BlockDevice, assembly: Assembled): Promise<RegionMap> {
  const { ruler } = assembly;
  const geometry = { setUuid: ruler.setUuid, regions: regionsOf(ruler) };
  return new Promise((done) => {
    readMap(clientOf([file]), [atEnd(file)], geometry, slotsToRead(assembly), done);
  });
}

/** What its legs say of a set. */
interface ReadSet {
  readonly assembly: Assembled;
  readonly map: { readonly states: Uint8Array } | null;
  /** Of the legs, in the order of the assembly's inputs. */
  readonly paths: readonly string[];
}

/** Makes a set longer that nobody uses. Empty, or in words what went wrong; its legs tell what came of it. */
export function growLegs(
  { assembly, map, paths }: ReadSet,
  blocks: ReadonlyMap<string, BlockDevice>,
  dataSectors: number,
): Promise<string> {
  assert(map !== null, 'legs without metadata must be resized by reloading the table');
  const { states } = map;
  const devices = paths.flatMap((path) => blocks.get(path) ?? []);
  const growth = { assembly, states, devices, dataSectors, nowMs: Date.now() };
  return new Promise((done) => {
    growNative(clientOf(devices), growth, (errno, device) => {
      done(errno === 0 ? '' : `leg ${device?.name ?? ''}: ${errnoName(errno)}`);
    });
  });
}

/** @throws ControlError io: some legs may have their metadata, and some not */
export function formatLegs(set: NewSet): Promise<void> {
  const names = set.legs.map(({ name }) => name);
  const client = clientOf(set.legs.map(({ device }) => device));
  return new Promise((done, failed) => {
    formatNative(client, set, endOf(names, 'written', done, failed));
  });
}

/**
 * Nothing says any more that the devices are legs of a set.
 * @throws ControlError io
 */
export function eraseLegs(legs: readonly LaidLeg[]): Promise<void> {
  if (legs.length === 0) return Promise.resolve();
  const devices = legs.map(({ device }) => device);
  const names = devices.map(({ name }) => name);
  return new Promise((done, failed) => {
    eraseNative(clientOf(devices), legs, endOf(names, 'erased', done, failed));
  });
}

function endOf(
  names: readonly string[],
  what: string,
  done: () => void,
  failed: (error: ControlError) => void,
): (errno: number, leg: number) => void {
  return (errno, leg) => {
    if (errno === 0) {
      done();
      return;
    }
    const name = names[leg] ?? names[0] ?? '';
    failed(
      new ControlError('io', `the metadata of leg ${name} cannot be ${what}: ${errnoName(errno)}`),
    );
  };
}
