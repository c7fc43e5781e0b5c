/**
 * Checks the options for a new snapshot store. The
 * origin is the part of the mirror that clients see, and the store follows it.
 */
import { sectorsCeil } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { snapshotError } from '../../../core/control/snapshots.ts';
import {
  BLOCK_BYTES,
  BLOCK_SECTORS,
  checkStoreSize,
  chooseChunkBytes,
  roundUp,
} from '../../../core/snapshot/layout.ts';

/** The options `--snapshot-space`, `--snapshot-limit` and `--chunk-size`. */
export interface StoreRequest {
  readonly snapshotSpaceBytes?: number | undefined;
  /** Replaces `snapshotSpaceBytes` as soon as the size of the device is known. */
  readonly snapshotSpacePercent?: number | undefined;
  readonly snapshotLimitBytes?: number | undefined;
  readonly chunkSizeBytes?: number | undefined;
}

/** Refuses the options that describe a store, for a device that neither has nor gets one. */
export function checkNoStoreOptions({ chunkSizeBytes, snapshotLimitBytes }: StoreRequest): void {
  if (chunkSizeBytes === undefined && snapshotLimitBytes === undefined) return;
  const option = chunkSizeBytes === undefined ? '--snapshot-limit' : '--chunk-size';
  throw new ControlError(
    'bad-argument',
    `${option} requires --snapshot-space, because the device has no snapshot store`,
  );
}

/** Converts a limit to the form in the store's header, where 0 would select the default. */
export function toLimitSectors(limitBytes: number): number {
  return Math.max(1, sectorsCeil(limitBytes));
}

/** Returns the size of the requested store in whole 4 KiB blocks, or 0 if none is requested. */
export function getStoreSectors({ snapshotSpaceBytes = 0 }: StoreRequest): number {
  return roundUp(sectorsCeil(snapshotSpaceBytes), BLOCK_SECTORS);
}

/**
 * Returns the chunk size in bytes for a store in a mirror of `sectors`.
 * @param action completes "cannot ..."
 * @throws ControlError if the snapshot layer would refuse to format that store
 */
export function checkNewStore(
  mirror: { readonly originSectors: number; readonly sectors: number; readonly blockBytes: number },
  { chunkSizeBytes }: StoreRequest,
  action: string,
  device: string,
): number {
  const { originSectors, sectors, blockBytes } = mirror;
  const chunkBytes = chunkSizeBytes ?? chooseChunkBytes(originSectors, sectors - originSectors);
  const failure =
    blockBytes > BLOCK_BYTES
      ? ({ code: 'unsupported-block-size', maxBytes: BLOCK_BYTES } as const)
      : checkStoreSize(originSectors, sectors, chunkBytes);
  if (failure !== null) throw snapshotError(action, device, failure);
  return chunkBytes;
}
