/*
 * The promise form of dm-io. These calls need no `dmIoGet`, and resolve with the same result as the
 * synchronous calls. An I/O error sets the error bit of its region and does not reject the promise,
 * because the other regions may have succeeded. An invalid argument rejects the promise with
 * `DmIoArgumentError` before any I/O. The devices must use the `loop` of `dmiod/node`.
 */
import type { BlockDevice } from '../../core/block/device.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../core/block/op.ts';
import { DmIoClient } from '../../core/dm-io/client.ts';
import { dmIo, DmIoCall, EIO } from '../../core/dm-io/io.ts';
import type { IoRegionSpec } from '../../core/dm-io/region.ts';
import { checkBytes } from '../../core/dm-io/validate.ts';
import type { DmIoSyncResult } from '../../core/dm-io/wait.ts';
import { loop } from './node-device.ts';

const client = new DmIoClient(loop);

/** Reads one region into `data`. A part that cannot be read is filled with zeros and sets bit 0. */
export function dmIoRead(region: IoRegionSpec, data: Uint8Array): Promise<DmIoSyncResult> {
  return submit(REQ_OP.READ, REQ_FLAG.NONE, [region], data);
}

/**
 * Writes `data` to each of up to 64 regions. `data` must not change until the promise resolves. The
 * write is durable after a later `dmIoFlush`, or at once if `flags` has `REQ_FLAG.FUA`.
 */
export function dmIoWrite(
  regions: readonly IoRegionSpec[],
  data: Uint8Array,
  flags: number = REQ_FLAG.NONE,
): Promise<DmIoSyncResult> {
  return submit(REQ_OP.WRITE, flags, regions, data);
}

/** Makes the completed writes to up to 64 devices durable. Error bit i refers to `devices[i]`. */
export function dmIoFlush(devices: readonly BlockDevice[]): Promise<DmIoSyncResult> {
  const regions = devices.map((device) => ({ device, sector: 0, count: 0 }));
  return submit(REQ_OP.FLUSH, REQ_FLAG.NONE, regions, new Uint8Array(0));
}

async function submit(
  op: ReqOp,
  flags: number,
  regions: readonly IoRegionSpec[],
  data: Uint8Array,
): Promise<DmIoSyncResult> {
  checkBytes(data, 0);
  const request = Object.assign(new DmIoCall(), { op, flags, client });
  request.memory.setBytes(data, 0);
  await new Promise((dmIoDone) => {
    request.owner = { dmIoDone };
    dmIo(request, regions);
  });
  const { errorBits, regionCount } = request;
  const errnos = request.regions.slice(0, regionCount).map(({ error }) => error);
  return { ret: errorBits.isEmpty ? 0 : EIO, errorBits, errnos };
}
