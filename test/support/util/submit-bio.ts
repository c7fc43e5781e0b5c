// Helpers that submit a single bio (block I/O request) to a block device.

import { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import type { ReqOp } from '../../../core/block/op.ts';

interface BioParams {
  readonly flags?: number;
  readonly sector?: number;
  /**
   * The data buffer, whose length in whole sectors is also the bio's length. Omit it for a FLUSH.
   */
  readonly bytes?: Uint8Array;
}

/** Submits a bio and calls `onComplete` with its errno, which is 0 on success. */
export function sendBio(
  device: BlockDevice,
  op: ReqOp,
  { flags = 0, sector = 0, bytes = new Uint8Array(0) }: BioParams,
  onComplete: (errno: number) => void,
): void {
  const bio = new Bio();
  Object.assign(bio, { op, flags, sector, sectors: bytes.length / 512 });
  bio.setBuffer(bytes, 0, bytes.length);
  bio.owner = { endIo: ({ error }) => onComplete(error) };
  device.submit(bio);
}

/** Submits a bio and resolves to its errno, which is 0 on success. */
export function submitBio(
  device: BlockDevice,
  op: ReqOp,
  request: BioParams = {},
): Promise<number> {
  return new Promise((resolve) => sendBio(device, op, request, resolve));
}
