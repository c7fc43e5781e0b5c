// What is attached, with planted /sys and a kernel that only listens.
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { Attachments } from '../../../daemon/attach/attachments.ts';
import { NbdBlocks } from '../../../daemon/attach/nbd-sysfs.ts';
import type { Reconfigure } from '../../../daemon/attach/netlink.ts';
import { readRecord, writeRecord } from '../../../daemon/attach/attach-state.ts';
import { NbdServer } from '../../../daemon/net/server.ts';
import { createNodeLoop } from '../../../daemon/os/node-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { plant, root } from './fake-sysfs.ts';

const SIZE_BYTES = 2 ** 20;
const BOOT = 'boot-1';
const PID = 812;

const recordPath = join(root, 'attached.json');
const started: { attachments: Attachments; server: NbdServer }[] = [];

beforeAll(() => {
  plant('proc/sys/kernel/random/boot_id', `${BOOT}\n`);
  plant('sys/block/nbd0/pid', `${PID}\n`);
  plant('sys/block/nbd1/size', '0\n');
  plant('sys/block/nbd2/size', '0\n');
});

afterEach(async () => {
  for (const { attachments, server } of started.splice(0)) {
    attachments.stop();
    await server.close(0);
  }
});

/** A daemon's, with a device `data` of SIZE_BYTES; what the kernel hears goes to `heard`. */
function attachmentsOf(heard: Reconfigure[], errors: string[] = []): Attachments {
  const loop = createNodeLoop();
  const exports = new ExportTable();
  const device = new MemoryDevice({ loop, sectors: SIZE_BYTES / 512 });
  exports.add(new Export({ name: 'data', device }));
  const server = new NbdServer({ exports, loop });
  const attachments = new Attachments({
    server,
    exports,
    blocks: new NbdBlocks(root),
    log: { ...SILENT_LOG, error: (_, message) => errors.push(message) },
    socketFolder: root,
    recordPath,
    reconfigure: (change) => {
      heard.push(change);
      return 0;
    },
  });
  started.push({ attachments, server });
  return attachments;
}

/** As a daemon before has left it: `data` is /dev/nbd0. */
function recordSize(sizeBytes: number): void {
  const times = { timeoutSeconds: 10, deadSeconds: 300 };
  writeRecord(recordPath, BOOT, [
    { index: 0, name: 'data', connections: 1, ...times, sizeBytes, pid: PID },
  ]);
}

const recordedSize = (): number | undefined => readRecord(recordPath, BOOT)[0]?.sizeBytes;

describe('after a restart', () => {
  it('a device that has grown is connected, and then the kernel hears its size', async () => {
    recordSize(SIZE_BYTES / 2);
    const heard: Reconfigure[] = [];
    const attachments = attachmentsOf(heard);
    attachments.recall();
    attachments.restore();
    while (recordedSize() !== SIZE_BYTES) await delay(5);
    const [connected, grown] = heard;
    expect(connected).toMatchObject({ index: 0, deadSeconds: 300, sockets: [expect.any(Number)] });
    expect(grown).toEqual({ index: 0, sizeBytes: SIZE_BYTES });
  });

  it('a device that is smaller is not connected', async () => {
    recordSize(2 * SIZE_BYTES);
    const heard: Reconfigure[] = [];
    const errors: string[] = [];
    const attachments = attachmentsOf(heard, errors);
    attachments.recall();
    attachments.restore();
    while (errors.length === 0) await delay(5);
    expect(errors).toEqual(['cannot reconnect the nbd device, because the export has shrunk']);
    expect(heard).toEqual([]);
    expect(recordedSize()).toBe(2 * SIZE_BYTES);
  });
});

it('of two attaches of a device at once the second is refused, whatever becomes of the first', async () => {
  const attachments = attachmentsOf([]);
  const request = { name: 'data', connections: 1 };
  const [first, second] = await Promise.allSettled([
    attachments.attach({ ...request, device: '/dev/nbd7' }),
    attachments.attach(request),
  ]);
  expect(first).toMatchObject({ status: 'rejected' });
  expect(second).toMatchObject({
    reason: { code: 'busy', message: 'device data is already being attached' },
  });
  await expect(attachments.attach({ ...request, device: '/dev/nbd7' })).rejects.toEqual(
    (first as PromiseRejectedResult).reason,
  );
});
