// Tests the initialization of a dm-mirror `disk` log, which is a separate device with a header and
// one bit per region of the mirror. A dirty region is one that needs a resync. The log is on an
// in-memory device. A failed write stands in for a crash, because nothing is written after the
// failure.
import { assert } from '../../../core/base/assert.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { decodeDiskLog } from '../../../core/mirror/bitmap/dm-log-format.ts';
import { OpenLegs } from '../../../daemon/legs/open-legs.ts';
import { createNodeLoop } from '../../../daemon/os/node-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { initializeDiskLog } from '../../../daemon/devices/metadata/dm-log.ts';
import { NODE_CLOCK } from '../../../daemon/os/clock.ts';
import { SILENT_LOG } from '../../../core/base/ports.ts';
import { countSpecRegions } from '../../../daemon/table/geometry.ts';
import { parseDeviceSpec } from '../../../daemon/table/parse.ts';

it('keeps all regions dirty if a crash interrupts the rewrite of a log without a header', async () => {
  const spec = parseDeviceSpec('0 8192 mirror disk 2 /log 1024 2 /a 0 /b 0');
  assert(spec.kind === 'mirror', 'the table has no mirror');
  const mirror = { ...spec, path: '/log' };
  const loop = createNodeLoop();
  const device = new MemoryDevice({ loop, sectors: 64 });
  // The header is zeroed, but the old bits remain. A set bit means that the region is clean.
  device.bytes.fill(0xff, 1024, 1025);
  const legs = await OpenLegs.open([], {
    purpose: { kind: 'require-all' },
    upper: 'd',
    stack: null,
    loop,
    clock: NODE_CLOCK,
    log: SILENT_LOG,
    readOnly: false,
    cache: [],
  });
  legs.getDeviceOrAbsent = () => device;
  const found = { bytes: new Uint8Array(device.bytes.length), record: null };
  let writes = 0;
  device.fault = ({ op }) => (op === REQ_OP.WRITE && ++writes === 2 ? ERRNO.EIO : ERRNO.OK);

  await expect(initializeDiskLog(mirror, legs, found)).rejects.toThrow('cannot be written');

  const log = decodeDiskLog(device.bytes, countSpecRegions(spec), undefined);
  assert(log.kind === 'read', 'the log cannot be decoded');
  const regions = Array.from({ length: countSpecRegions(spec) }, (_, region) => region);
  expect(regions.filter((region) => !log.dirty.test(region))).toEqual([]);
});
