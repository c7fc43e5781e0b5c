/**
 * Promise wrappers for the tasks in core/mirror that read and write mirror metadata. The "inputs"
 * of an assembly are the devices whose superblocks were read to plan it.
 *
 * The `read` functions throw a ControlError with code `unsupported` for a superblock in a newer format. Every
 * command reads the superblocks before it writes to a leg, so not even `--force` overwrites such a leg.
 */
import { assert } from '../../core/base/assert.ts';
import { errnoName } from '../../core/base/errno.ts';
import { fallBackOn } from '../../core/base/expected-errors.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { runTaskNow, type Task } from '../../core/block/task.ts';
import { ControlError, isControlError } from '../../core/control/error.ts';
import { unknownFormatError } from '../../core/control/formats.ts';
import { DmIoClient } from '../../core/dm-io/client.ts';
import type { AssemblyPlan } from '../../core/mirror/assemble/select-superblock.ts';
import type { LegInput } from '../../core/mirror/assemble/no-divergent-writes.ts';
import {
  decodeRemovedSuperblock,
  isNewerFormat,
  isSuperblockFor,
  type LegMetadata,
  type Superblock,
} from '../../core/mirror/format/superblock.ts';
import { dumpLegMetadata, type LegMetadataDump } from '../../core/mirror/format/describe.ts';
import {
  eraseSuperblocks,
  writeInitialMetadata,
  planChecksumWithdrawal,
  writeSuperblocks,
  type FormatSpec,
} from '../../core/mirror/format/write.ts';
import {
  locateAtRecordedEnd,
  locateSuperblocks,
  type MetadataLocation,
} from '../../core/mirror/format/layout.ts';
import {
  toLegMetadata,
  probeSuperblocks,
  readSuperblocks,
  type LegCandidate,
} from '../../core/mirror/format/read.ts';
import { planAssemblyWithBitmaps, loadMirrorBitmap } from '../../core/mirror/assemble/load.ts';
import type { MergedBitmap } from '../../core/mirror/format/bitmap-format.ts';
import { readRange } from './sector-io.ts';
import { getOffsetSectors, getWholeDevice } from '../../core/block/offset-device.ts';
import { readLabelSizes, writeLabel } from '../../core/mirror/format/label.ts';

type MirrorAssembly = Extract<AssemblyPlan, { kind: 'assembled' }>;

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

function toPromise<T>(task: Task<T>): Promise<T> {
  return new Promise((done) => runTaskNow(task, done));
}

/** Runs a task that accesses one device. */
export function runOnDevice<T>(
  device: BlockDevice,
  start: (client: DmIoClient, device: BlockDevice) => Task<T>,
): Promise<T> {
  return toPromise(start(createIoClient([device]), device));
}

/**
 * Returns the size in sectors that the whole device had when its superblock was placed, or the current size if
 * no superblock is found. Tries the current size, and then the smaller ones that the label and `moreSizes`
 * list. The largest match wins, because a superblock at a smaller size is part of the mirror's data.
 */
export async function findMetadataEnd(
  view: BlockDevice,
  moreSizes: readonly number[] = [],
): Promise<number> {
  const device = getWholeDevice(view);
  const current = device.sectors + getOffsetSectors(device);
  const sizes = [...new Set([...(await runOnDevice(device, readLabelSizes)), ...moreSizes])];
  const former = sizes.filter((sectors) => sectors < current).sort((a, b) => b - a);
  for (const sectors of former.length === 0 ? [] : [current, ...former]) {
    const { a, b } = locateSuperblocks(sectors - getOffsetSectors(device));
    for (const sector of b < 0 ? [] : [a, b]) {
      const block = await readRange(device, sector, sector + 1).catch(
        fallBackOn(isControlError, null),
      );
      if (block !== null && isSuperblockFor(block, sectors)) return sectors;
    }
  }
  return current;
}

/**
 * Reads the superblocks and the bitmap of a device. A device without metadata is not an error: the
 * result then has a null superblock.
 * @param deviceSectors the size of the whole device when the metadata was placed at its end
 */
export async function readLegDump(
  device: BlockDevice,
  deviceSectors: number,
): Promise<LegMetadataDump> {
  const dump = await toPromise(
    dumpLegMetadata(createIoClient([device]), locateAtRecordedEnd(device, deviceSectors)),
  );
  checkKnownFormat(device, toLegMetadata(dump.copies));
  return dump;
}

function checkKnownFormat({ name }: BlockDevice, found: LegMetadata | undefined): void {
  if (found !== undefined && isNewerFormat(found)) throw unknownFormatError(name, found.reason);
}

/** Returns the last superblock of a leg that was removed from its mirror, or otherwise null. */
export async function readRemovedSuperblock(device: BlockDevice): Promise<Superblock | null> {
  const client = createIoClient([device]);
  const leg = locateAtRecordedEnd(device, await findMetadataEnd(device));
  const found = toLegMetadata(
    await toPromise(readSuperblocks(client, leg, decodeRemovedSuperblock)),
  );
  checkKnownFormat(device, found);
  return found.kind === 'superblock' ? found.superblock : null;
}

/** Reads the superblock of each device, and returns the results in the order of `legs`. */
export async function readLegsMetadata(
  legs: readonly LegCandidate[],
): Promise<readonly LegMetadata[]> {
  if (legs.length === 0) return [];
  const client = createIoClient(legs.map(({ device }) => device));
  const found = (await toPromise(probeSuperblocks(client, legs))).map(toLegMetadata);
  for (const [i, { device }] of legs.entries()) checkKnownFormat(device, found[i]);
  return found;
}

/**
 * Selects the authoritative superblock and plans the state of each leg, or returns the reason why
 * the legs cannot be assembled. `devices` are the open devices of `inputs`, in the same order. See
 * `planAssemblyWithBitmaps`.
 */
export function assembleLegs(
  inputs: readonly LegInput[],
  devices: readonly BlockDevice[],
): Promise<AssemblyPlan> {
  return toPromise(planAssemblyWithBitmaps(createIoClient(devices), inputs, devices));
}

/** Reads and merges the bitmaps of the in-sync legs. */
export function readMirrorBitmap(
  assembly: MirrorAssembly,
  devices: readonly BlockDevice[],
): Promise<MergedBitmap> {
  return toPromise(loadMirrorBitmap(createIoClient(devices), assembly, devices));
}

/**
 * Writes the labels and the other metadata of a new mirror to its legs.
 * @throws ControlError with code `io`, in which case only some of the legs may have been formatted
 */
export async function formatLegs(spec: FormatSpec): Promise<void> {
  const client = createIoClient(spec.legs.map(({ device }) => device));
  for (const { device } of spec.legs) await writeNewLabel(device);
  checkWritten(await toPromise(writeInitialMetadata(client, spec)), spec.legs, 'written');
}

/**
 * Writes the label of a leg that has no superblock. Does nothing if `device` is a plain leg.
 * @throws ControlError with code `io`
 */
export async function writeNewLabel(device: BlockDevice): Promise<void> {
  if (getOffsetSectors(device) === 0) return;
  const task = writeLabel(createIoClient([device]), device, [getWholeDevice(device).sectors]);
  checkWritten([await toPromise(task)], [device], 'written');
}

/**
 * Makes the superblock of a returning leg stop declaring checksums (`planChecksumWithdrawal`).
 * @throws ControlError with code `io`
 */
export async function withdrawChecksums(
  device: BlockDevice,
  metadata: LegMetadata,
  nowMs: number,
): Promise<void> {
  for (const write of planChecksumWithdrawal(device, metadata, nowMs))
    checkWritten(
      await toPromise(writeSuperblocks(createIoClient([device]), [write])),
      [device],
      'written',
    );
}

/**
 * Erases the superblocks, so that the devices are no longer recognized as legs of a mirror.
 * @throws ControlError with code `io`
 */
export async function eraseLegMetadata(legs: readonly MetadataLocation[]): Promise<void> {
  if (legs.length === 0) return;
  const devices = legs.map(({ device }) => device);
  checkWritten(await toPromise(eraseSuperblocks(createIoClient(devices), legs)), devices, 'erased');
}

/** Throws an error that names the first of `legs` whose errno is not 0. */
function checkWritten(
  errnos: readonly number[],
  legs: readonly { readonly name: string }[],
  action: 'written' | 'erased',
): void {
  for (const [i, { name }] of legs.entries()) {
    const errno = errnos[i] ?? 0;
    if (errno === 0) continue;
    const message = `the metadata of leg ${name} cannot be ${action}: ${errnoName(errno)}`;
    throw new ControlError('io', message);
  }
}
