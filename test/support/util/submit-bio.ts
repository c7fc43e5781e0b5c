import { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import type { ReqOp } from '../../../core/block/op.ts';

interface Request {
  readonly flags?: number;
  readonly sector?: number;
  /** Whole sectors; a FLUSH has none. */
  readonly bytes?: Uint8Array;
}

/** Sends one request; `ended` is told its errno. */
export function send(
  device: BlockDevice,
  op: ReqOp,
  { flags = 0, sector = 0, bytes = new Uint8Array(0) }: Request,
  ended: (errno: number) => void,
): void {
  const bio = new Bio();
  Object.assign(bio, { op, flags, sector, sectors: bytes.length / 512 });
  bio.setBuffer(bytes, 0, bytes.length);
  bio.owner = { endIo: ({ error }) => ended(error) };
  device.submit(bio);
}

/** The same; its errno when it has ended. */
export function submit(device: BlockDevice, op: ReqOp, request: Request = {}): Promise<number> {
  return new Promise((ended) => send(device, op, request, ended));
}
