// Tests DiskWriteCounter, which reads the sysfs `stat` file of the disk under a leg. The counter
// shows that the disk is making progress during a sync that takes minutes. Fields 5, 12 and 16 of
// the file count writes, discards and flushes. An engine is an I/O backend of the daemon: Node.js
// or io_uring.
import { closeSync, existsSync, mkdirSync, openSync, statSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { formatDeviceNumber } from '../../../../core/base/device-number.ts';
import { DEFAULT_LIMITS } from '../../../../core/block/limits.ts';
import { Export } from '../../../../core/export/export.ts';
import { DiskWriteCounter } from '../../../../daemon/host/files/disk-write-counter.ts';
import { UringDevice } from '../../../../daemon/engine/uring/engine.ts';
import { needs } from '../../../support/capabilities.ts';
import { toDeviceRequest, createDeviceManager } from '../../../support/daemon/device-manager.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';
import { LOCAL_STORAGE, startPollingPlane } from '../../../support/uring/data-plane.ts';
import { createAndList } from '../../../../daemon/service/commands/create.ts';

it('sums the completed writes, discards and flushes of the disk under a file', () => {
  const dir = createTempDir();
  const fd = openSync('/dev/null', 'r');
  const sys = join(dir, formatDeviceNumber(statSync('/dev/null', { bigint: true }).dev));
  mkdirSync(sys);
  const writes = new DiskWriteCounter(fd, dir);
  writeFileSync(join(sys, 'stat'), '1 0 0 0 20 0 0 0 0 0 0 300 0 0 0 4000 0\n');
  const before = writes.count();
  writeFileSync(join(sys, 'stat'), '9 9 9 9 21 9 9 9 9 9 9 300 9 9 9 4001 9\n');
  expect(before).toBe(4320);
  expect(writes.count()).toBe(4322);
  closeSync(fd);
});

it('stays at 0 for a filesystem without disk statistics, such as NFS or tmpfs', () => {
  const fd = openSync('/dev/null', 'r');
  expect(new DiskWriteCounter(fd).count()).toBe(0);
  closeSync(fd);
});

/** Returns whether `dir` is directly on a disk. Tmpfs and overlayfs have no disk statistics. */
function hasDiskStatistics(dir: string): boolean {
  const disk = formatDeviceNumber(statSync(dir, { bigint: true }).dev);
  return existsSync(`/sys/dev/block/${disk}/stat`);
}

it('is reported as the progress of a mirror on the node engine', async () => {
  const dir = createTempDir();
  const legs = ['a', 'b'].map((name) => join(dir, name));
  for (const leg of legs) writeFileSync(leg, Buffer.alloc(2 ** 20));
  const isCounted = hasDiskStatistics(dir);

  const manager = createDeviceManager();
  const config = { mirror: legs, assumeClean: true };
  const { device: mirror } = await createAndList(manager, toDeviceRequest('m', config));
  expect(manager.progress() > 0).toBe(isCounted);
  if (!(mirror.exported instanceof Export)) throw new Error('the device runs in a worker thread');
  // A mirror that uses this device as a leg would call `progress` in the same way.
  expect((mirror.exported.device.progress?.() ?? 0) > 0).toBe(isCounted);
  await manager.stopAll(0);
});

describe('on io_uring', () => {
  needs('io_uring');

  it('is reported as the progress of a leg', async () => {
    const dir = createTempDir();
    writeFileSync(join(dir, 'a'), Buffer.alloc(2 ** 20));
    const fd = openSync(join(dir, 'a'), 'r+');
    const { plane, stop } = startPollingPlane();
    const info = { sectors: 2048, limits: DEFAULT_LIMITS, direct: false };
    const device = new UringDevice(plane.engine, {
      name: 'a',
      fd,
      storage: LOCAL_STORAGE,
      ...info,
    });
    expect(device.progress() > 0).toBe(hasDiskStatistics(dir));
    await stop();
    closeSync(fd);
  });
});
