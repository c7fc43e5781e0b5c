// Tests the initialization of a dm-mirror `disk` log, which is a separate device with a header and
// one bit per region of the mirror. A dirty region is one that needs a resync. The log is on an
// in-memory device. A failed write stands in for a crash, because nothing is written after the
// failure.
import { assert } from '../../../core/base/assert.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { decodeDiskLog } from '../../../core/mirror/bitmap/dm-log-format.ts';
import type { LegDevice } from '../../../daemon/legs/open-leg.ts';
import { OpenLegs } from '../../../daemon/legs/open-legs.ts';
import { createNodeLoop } from '../../../daemon/os/node-loop.ts';
import { initializeDiskLog, parseDiskLogMirror } from '../../../daemon/runtime/dm-log.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';

it('keeps all regions dirty if a crash interrupts the rewrite of a log without a header', async () => {
  const mirror = parseDiskLogMirror('0 8192 mirror disk 2 /log 1024 2 /a 0 /b 0');
  assert(mirror !== undefined, 'the table has no disk log');
  const loop = createNodeLoop();
  const device = new MemoryDevice({ loop, sectors: 64 });
  // The header is zeroed, but the old bits remain. A set bit means that the region is clean.
  device.bytes.fill(0xff, 1024, 1025);
  const legs = OpenLegs.empty(loop);
  legs.devices.set('/log', device as unknown as LegDevice);
  const found = { bytes: new Uint8Array(device.bytes.length), record: null };
  let writes = 0;
  device.fault = ({ op }) => (op === REQ_OP.WRITE && ++writes === 2 ? ERRNO.EIO : ERRNO.OK);

  await expect(initializeDiskLog(mirror, legs, found)).rejects.toThrow('cannot be written');

  const log = decodeDiskLog(device.bytes, mirror.regions, undefined);
  assert(log.kind === 'read', 'the log cannot be decoded');
  const regions = Array.from({ length: mirror.regions }, (_, region) => region);
  expect(regions.filter((region) => !log.dirty.test(region))).toEqual([]);
});
