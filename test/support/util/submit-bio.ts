import { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import type { ReqOp } from '../../../core/block/op.ts';

interface BioParams {
  readonly flags?: number;
  readonly sector?: number;
  /** Whole sectors; a FLUSH has none. */
  readonly bytes?: Uint8Array;
}

/** Sends one request; `ended` is told its errno. */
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

/** The same; its errno when it has ended. */
export function submitBio(
  device: BlockDevice,
  op: ReqOp,
  request: BioParams = {},
): Promise<number> {
  return new Promise((resolve) => sendBio(device, op, request, resolve));
}
