/*
 * Restores a backup image into a device, in two passes.
 *
 * The first pass reads the whole image, which checks it against its checksums, and compares it with
 * the device. The second pass writes the chunks that differ. A damaged image and a store that is too
 * small are therefore found before anything is written. The comparison does not rely on changed-block
 * tracking, because a restore must also undo damage that was never tracked. It also makes a repeated
 * restore continue where an interrupted one stopped.
 *
 * If the command creates the device, the first pass is `checkImage`, which runs before the legs are
 * touched. The second pass then does the comparison.
 */

import { randomUUID } from 'node:crypto';
import { formatBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { formatRanges, RANGES_IN_ERROR, type ByteRange } from '../../../core/control/snapshots.ts';
import {
  DISCARDED_LABELS,
  INCOMPLETE_LABEL,
  type RestoreReport,
  type TransferProgressReport,
} from '../../../core/control/transfers.ts';
import type { BackupImage } from './image.ts';
import { ChunkSet, measurePreserved, toDryRun } from './overwritten.ts';
import { holdingState, UNKNOWN_STATE, type TransferTarget } from './plan.ts';
import { unite } from './ranges.ts';
import { Receiver, type Control } from './receiver.ts';
import { toUnreadable, transfer, UnreadableError } from './transfer.ts';

interface RestoreOptions {
  readonly name: string;
  /** Drops the snapshots that dmiod has taken itself if the store is too small. */
  readonly force: boolean;
  /** Skips the damaged or missing parts of the image, where the device keeps its content. */
  readonly acceptDataLoss: boolean;
  /** True if the device has just been created, after a successful `checkImage`. */
  readonly isNew: boolean;
  readonly bytesPerSecond?: number | undefined;
  runPass<T>(
    pass: 'checking' | 'restoring',
    action: (onProgress?: (progress: TransferProgressReport) => void) => Promise<T>,
  ): Promise<T>;
}

const REMEDY = 'Choose another image, or use --accept-data-loss to restore everything else';

type Report = Omit<RestoreReport, 'created' | 'durationMs'>;

/**
 * Reads the whole image without using a device, and returns the number of bytes read.
 * @throws ControlError with code `bad-image` if the image is damaged or incomplete, without
 *   `acceptDataLoss`
 */
export async function checkImage(
  image: BackupImage,
  options: Pick<RestoreOptions, 'acceptDataLoss' | 'bytesPerSecond' | 'runPass'>,
): Promise<number> {
  checkComplete(image, options.acceptDataLoss);
  const discard: TransferTarget = {
    state: UNKNOWN_STATE,
    listData: () => Promise.resolve([]),
    read: () => Promise.resolve([]),
    write: () => Promise.resolve(),
    zero: () => Promise.resolve(),
    saveState: () => Promise.resolve(),
  };
  const { bytesPerSecond, acceptDataLoss: skipsUnreadable } = options;
  const { readBytes } = await options
    .runPass('checking', (onProgress) =>
      transfer(image, discard, { skipsUnreadable, bytesPerSecond, onProgress }),
    )
    .catch((error: unknown) => {
      throw image.explainDamage(error, REMEDY);
    });
  return readBytes;
}

function checkComplete({ path, missing }: BackupImage, acceptDataLoss: boolean): void {
  if (acceptDataLoss || missing.length === 0) return;
  const ranges = formatRanges(toUnreadable(missing), RANGES_IN_ERROR);
  const reason = `the backup could not read ${ranges}`;
  throw new ControlError('bad-image', `backup image ${path} is incomplete: ${reason}. ${REMEDY}`);
}

/**
 * Replaces the content of the device with the image.
 * @throws ControlError with code `bad-image`, `no-space` or `busy` if the restore is refused, or `io`
 *   if the image fails during the second pass
 */
export function restore(
  control: Control,
  image: BackupImage,
  options: RestoreOptions,
): Promise<Report> {
  return Receiver.run(control, options.name, (receiver) =>
    receiveImage(receiver, image, options).catch((error: unknown) => {
      throw image.explainDamage(error, REMEDY);
    }),
  );
}

async function receiveImage(
  receiver: Receiver,
  image: BackupImage,
  options: RestoreOptions,
): Promise<Report> {
  const { bytesPerSecond, isNew, force, acceptDataLoss } = options;
  const reading = { bytesPerSecond, skipsUnreadable: acceptDataLoss };
  checkComplete(image, acceptDataLoss);
  receiver.checkBlockSize(image.settings);
  const resumed = receiver.savedProgress !== null;
  const isWorthless = isNew || (await receiver.isBlank());
  const source = await receiver.begin(image, isWorthless ? null : DISCARDED_LABELS.RESTORE);
  // Both passes treat the device as a copy of the image that has deviated. The saved progress must
  // not claim that, because a replication could rely on the claim.
  const state = holdingState(source.checkpoint.id, source.sizeBytes);
  const target = await receiver.openTarget(state, () => ({ ...UNKNOWN_STATE, baseId: null }));
  const differences = new ChunkSet(receiver.store.chunkBytes, source.sizeBytes);
  const dryRun = toDryRun(source, target, (range) => differences.add(range));
  const checked = isNew
    ? { readBytes: 0, unreadable: toUnreadable([]) }
    : await options.runPass('checking', (onProgress) =>
        transfer(source, dryRun, { ...reading, compare: true, onProgress }),
      );
  const warnings = await makeSpace(receiver, differences, target, force);
  const listTargetChanges = (range: ByteRange) => Promise.resolve(differences.list(range));
  const copied = await options
    .runPass('restoring', (onProgress) =>
      transfer(source, target, { ...reading, compare: isNew, listTargetChanges, onProgress }),
    )
    .catch((error: unknown) => {
      throw error instanceof UnreadableError ? interruptedCopyError(image, error) : error;
    });
  const unreadable = toUnreadable(unite(checked.unreadable.ranges, copied.unreadable.ranges));
  const isIncomplete = unreadable.totalBytes > 0;
  // A bookmark is enough to keep the next backup incremental, and does not slow down writes.
  const { id, name, timeMs } = image.checkpoint;
  const label = isIncomplete ? INCOMPLETE_LABEL : image.checkpoint.label;
  // An image must not be able to replace a snapshot by claiming its ID. An incomplete result must
  // not have that ID either, because later transfers would take the skipped ranges for correct.
  const needsNewId = receiver.find(id)?.kind === 'snapshot' || isIncomplete;
  const freeId = needsNewId ? randomUUID() : id;
  await receiver.commit({ ...image.checkpoint, id: freeId }, label, 'bookmark');
  return {
    name: receiver.name,
    image: image.path,
    snapshot: { id, name, timeMs },
    sizeBytes: source.sizeBytes,
    resumed,
    previous: receiver.pinned?.name ?? null,
    readBytes: checked.readBytes + copied.readBytes,
    writtenBytes: copied.writtenBytes,
    zeroedBytes: copied.zeroedBytes,
    unreadable,
    warnings: [...warnings, ...receiver.warnIfLarger(image)],
  };
}

/**
 * Returns the error for a range that the first pass has verified, but the second pass cannot read.
 * The code is not `bad-image`, because scripts take that code for a refusal that has written nothing.
 * The image may well be intact, so the message does not suggest `--accept-data-loss`.
 */
function interruptedCopyError(
  { path }: BackupImage,
  { unreadable }: UnreadableError,
): ControlError {
  const ranges = formatRanges(unreadable, RANGES_IN_ERROR);
  return new ControlError(
    'io',
    `cannot read backup image ${path}: ${ranges} passed the check, but were corrupt or unreadable ` +
      'during the copy. Check the disk that holds the image',
  );
}

async function makeSpace(
  receiver: Receiver,
  chunks: ChunkSet,
  target: TransferTarget,
  force: boolean,
) {
  const getFreeBytes = (): number => receiver.store.capacityBytes - receiver.store.usedBytes;
  const endBytes = receiver.pinned?.sizeBytes ?? 0;
  const neededBytes = await measurePreserved(chunks, target, endBytes, getFreeBytes());
  await receiver.growStore(neededBytes, getFreeBytes());
  if (force) await receiver.growStore(neededBytes, receiver.reclaimableBytes);
  const { name, store } = receiver;
  const freeBytes = getFreeBytes();
  if (neededBytes <= freeBytes) return [];
  if (!force) {
    const alternative =
      'With --force, dmiod drops the snapshots that it has taken itself, and the restore may not be reversible';
    throw receiver.noSpaceError(`restore ${name}`, neededBytes, freeBytes, alternative);
  }
  // The store drops older snapshots by itself, and never the pinned one.
  if (neededBytes <= receiver.reclaimableBytes)
    return [`older snapshots of ${name} may have been dropped to make space`];
  await receiver.dropSnapshots();
  const capacity = formatBytes(store.capacityBytes);
  return [
    `all snapshots of ${name} were removed, because the restore overwrote more than ${capacity}`,
  ];
}
