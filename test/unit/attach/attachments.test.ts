// Tests Attachments, which connects the daemon's devices to /dev/nbdN. The NBD server is real, /sys
// and /proc are fake, and netlink reconfigure requests are recorded instead of being sent to the
// kernel.
import { appendFileSync, mkdirSync, readFileSync, rmSync } from 'node:fs';
import { join } from 'node:path';

import { ERRNO } from '../../../core/base/errno.ts';
import { SILENT_LOG } from '../../../core/base/ports.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { Attachments } from '../../../daemon/nbd/attach/attachments.ts';
import { NbdSysfs, type NbdActivity } from '../../../daemon/nbd/attach/nbd-sysfs.ts';
import type { NbdReconfigure } from '../../../daemon/nbd/attach/netlink.ts';
import { readAttachState, writeAttachState } from '../../../daemon/nbd/attach/attach-state.ts';
import { NbdServer } from '../../../daemon/nbd/server/server.ts';
import { systemCalls } from '../../../daemon/host/os/syscalls.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { installSlowNbdClient } from '../../support/fakes/slow-nbd-client.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { writeFakeFile, root } from './fake-sysfs.ts';
import { NO_STORES } from '../../support/nbd/no-stores.ts';

const SIZE_BYTES = 2 ** 20;
const BOOT_ID = 'boot-1';
/** The process that connected /dev/nbd0, according to both the fake sysfs and attached.json. */
const PID = 812;

const statePath = join(root, 'attached.json');
const kernelFds: number[] = [];
const started: { attachments: Attachments; server: NbdServer }[] = [];

beforeEach(() => {
  writeFakeFile('proc/sys/kernel/random/boot_id', `${BOOT_ID}\n`);
  writeFakeFile('sys/block/nbd0/pid', `${PID}\n`);
  writeFakeFile('sys/block/nbd1/size', '0\n');
  writeFakeFile('sys/block/nbd2/size', '0\n');
});

afterEach(async () => {
  for (const { attachments, server } of started.splice(0)) {
    await attachments.stop();
    await server.close(0);
  }
  for (const fd of kernelFds.splice(0)) systemCalls().close(fd);
});

/**
 * Returns an Attachments object that serves one device, `data`, of SIZE_BYTES. Netlink requests are
 * appended to `reconfigures` and always succeed. Logged errors are appended to `errors`. The object
 * and its NBD server are stopped after the test.
 */
function createAttachments(
  reconfigures: NbdReconfigure[],
  errors: string[] = [],
  atBoot: readonly string[] = [],
  sysfs = new NbdSysfs(root),
): Attachments {
  const loop = createNodeLoop();
  const exports = new ExportTable();
  const device = new MemoryDevice({ loop, sectors: SIZE_BYTES / 512 });
  exports.add(new Export({ name: 'data', device }));
  const server = new NbdServer({ ...NO_STORES, exports, loop });
  const attachments = new Attachments({
    server,
    exports,
    sysfs,
    log: { ...SILENT_LOG, error: (_, message) => errors.push(message) },
    socketDir: root,
    onForeignDisconnect: (name, nbd) => errors.push(`${name} lost ${nbd}`),
    onFailedIo: (name, nbd) => errors.push(`${name} failed I/O on ${nbd}`),
    statePath,
    listBootAttachments: () => Promise.resolve(atBoot),
    reconfigure: (change, confirm) => {
      if (!confirm()) return Promise.resolve(ERRNO.ECANCELED);
      reconfigures.push(change);
      // Keep the connections open, as the kernel does.
      kernelFds.push(...(change.sockets ?? []).map((fd) => systemCalls().dup(fd)));
      return Promise.resolve(ERRNO.OK);
    },
  });
  started.push({ attachments, server });
  return attachments;
}

/**
 * Writes attached.json as a previous daemon would have left it, with `data` attached as /dev/nbd0
 * at a size of `sizeBytes`.
 */
function writeRecordWithSize(sizeBytes: number): void {
  const timeouts = { timeoutSeconds: 10, deadSeconds: 300 };
  writeAttachState(statePath, BOOT_ID, [
    { index: 0, name: 'data', connections: 1, ...timeouts, sizeBytes, pid: PID },
  ]);
}

/** Returns the size of the first attachment in attached.json, or undefined if there is none. */
const readRecordedSize = (): number | undefined =>
  readAttachState(statePath, BOOT_ID)[0]?.sizeBytes;

describe('after a restart', () => {
  it('reconnects a device that has grown, and then sends its new size to the kernel', async () => {
    writeRecordWithSize(SIZE_BYTES / 2);
    const reconfigures: NbdReconfigure[] = [];
    const attachments = createAttachments(reconfigures);
    attachments.loadState();
    attachments.reconnectAll();
    await pollUntil(() => readRecordedSize() === SIZE_BYTES);
    const [connected, grown] = reconfigures;
    expect(connected).toMatchObject({ index: 0, deadSeconds: 300, sockets: [expect.any(Number)] });
    expect(grown).toEqual({ index: 0, sizeBytes: SIZE_BYTES });
  });

  it('does not reconnect a device that has shrunk', async () => {
    writeRecordWithSize(2 * SIZE_BYTES);
    const reconfigures: NbdReconfigure[] = [];
    const errors: string[] = [];
    const attachments = createAttachments(reconfigures, errors);
    attachments.loadState();
    attachments.reconnectAll();
    await pollUntil(() => errors.length !== 0);
    expect(errors).toEqual(['cannot reconnect the nbd device, because the export has shrunk']);
    expect(reconfigures).toEqual([]);
    expect(await attachments.findProblem('data', 0)).toMatchObject({
      code: 'attachment-disconnected',
    });
    expect(readRecordedSize()).toBe(2 * SIZE_BYTES);
  });

  it('forgets a device that has shrunk when the kernel releases it, without a command', async () => {
    writeRecordWithSize(2 * SIZE_BYTES);
    const errors: string[] = [];
    const attachments = createAttachments([], errors);
    attachments.loadState();
    attachments.reconnectAll();
    await pollUntil(() => errors.length !== 0);
    rmSync(join(root, 'sys/block/nbd0/pid'));
    await pollUntil(() => readRecordedSize() === undefined);
    expect(errors.at(-1)).toBe('data lost /dev/nbd0');
  });
});

describe('a resize, which blocks all reconnects until the requests in flight have ended,', () => {
  /** Counts the samples of a device whose reads complete, and which has a write in flight while `isStalled`. */
  class StallingSysfs extends NbdSysfs {
    samples = 0;
    isStalled = false;
    override readActivity(): NbdActivity {
      this.samples += 1;
      const writes = { inFlight: this.isStalled ? 1 : 0, completed: 0 };
      return { reads: { inFlight: 1, completed: this.samples }, writes };
    }
  }

  /** Restores an attachment that is too small and has no connection, and starts to resize it. */
  function startResize(isStalled: boolean) {
    writeRecordWithSize(SIZE_BYTES / 2);
    const reconfigures: NbdReconfigure[] = [];
    const sysfs = Object.assign(new StallingSysfs(root), { isStalled });
    const attachments = createAttachments(reconfigures, [], [], sysfs);
    attachments.loadState();
    const waitForSamples = (): Promise<unknown> => {
      const goal = sysfs.samples + 4;
      return pollUntil(() => sysfs.samples >= goal || reconfigures.some((one) => one.sizeBytes));
    };
    const listSizes = () => reconfigures.map(({ sizeBytes }) => sizeBytes ?? 'sockets');
    const resized = attachments.propagateSize('data');
    return { attachments, sysfs, resized, waitForSamples, listSizes };
  }

  it('waits for the reconnect', async () => {
    const { attachments, resized, waitForSamples, listSizes } = startResize(false);
    await waitForSamples();
    attachments.reconnectAll();
    expect(await resized).toEqual({ attached: ['/dev/nbd0'], warnings: [] });
    expect(listSizes()).toEqual(['sockets', SIZE_BYTES]);
  });

  it('waits for stalled writes, although reads complete', async () => {
    const { attachments, sysfs, resized, waitForSamples, listSizes } = startResize(true);
    attachments.reconnectAll();
    await pollUntil(() => listSizes().length > 0);
    await waitForSamples();
    expect(listSizes()).toEqual(['sockets']);
    sysfs.isStalled = false;
    await resized;
    expect(readRecordedSize()).toBe(SIZE_BYTES);
  });

  it('is left to the next daemon at a stop', async () => {
    const { attachments, resized, listSizes } = startResize(true);
    await attachments.stop();
    expect(await resized).toMatchObject({ attached: [] });
    expect(listSizes()).toEqual([]);
  });
});

it('reports an attachment that was disconnected while no daemon was running', async () => {
  writeAttachState(statePath, BOOT_ID, [
    {
      index: 1,
      name: 'data',
      connections: 1,
      timeoutSeconds: 10,
      deadSeconds: 300,
      sizeBytes: SIZE_BYTES,
      pid: PID,
    },
  ]);
  const errors: string[] = [];
  const attachments = createAttachments([], errors);
  attachments.loadState();
  attachments.reconnectAll();
  await pollUntil(() => errors.length !== 0);
  expect(attachments.listNbdPaths('data')).toEqual([]);
  expect(errors).toEqual(['data lost /dev/nbd1']);
});

it('reports an attachment without a connection, until it has been reconnected', async () => {
  writeRecordWithSize(SIZE_BYTES);
  const attachments = createAttachments([]);
  attachments.loadState();
  expect(await attachments.findProblem('data', 0)).toMatchObject({ code: 'reconnecting' });
  attachments.reconnectAll();
  await pollUntil(async () => (await attachments.findProblem('data', 0)) === null);
});

it('reports an error reply to the kernel across restarts, until it is acknowledged', async () => {
  writeRecordWithSize(SIZE_BYTES);
  const events: string[] = [];
  const first = createAttachments([], events);
  first.loadState();
  for (const peer of ['unix', '/dev/nbd1']) first.onErrorReply(peer);
  expect(events).toEqual([]);
  for (const peer of ['/dev/nbd0', '/dev/nbd0']) first.onErrorReply(peer);
  expect(events).toEqual(['data failed I/O on /dev/nbd0']);
  const second = createAttachments([]);
  second.loadState();
  expect(await second.findProblem('data', 0)).toMatchObject({ code: 'attachment-io-errors' });
  second.forgetIoErrors('data');
  expect(await second.findProblem('data', 0)).toMatchObject({ code: 'reconnecting' });
});

it('omits an attachment that is gone from its answers, and changes nothing for a query', async () => {
  writeRecordWithSize(SIZE_BYTES);
  const events: string[] = [];
  const attachments = createAttachments([], events);
  attachments.loadState();
  rmSync(join(root, 'sys/block/nbd0/pid'));
  expect(attachments.listNbdPaths('data')).toEqual([]);
  expect(attachments.report().attached).toEqual([]);
  expect(await attachments.listExpectedDevices()).toEqual([]);
  expect({ events, recorded: readRecordedSize() }).toEqual({ events: [], recorded: SIZE_BYTES });
});

describe('a device that the host attaches at boot', () => {
  const LONG_AGO_MS = -3_600_000;
  beforeEach(() => rmSync(join(root, 'attached-io.json'), { force: true }));

  it('gets time to be attached after its start, and is then reported as missing', async () => {
    const attachments = createAttachments([], [], ['data']);
    expect(await attachments.findProblem('data', performance.now())).toEqual({ code: 'attaching' });
    expect(await attachments.findProblem('data', LONG_AGO_MS)).toEqual({
      code: 'attachment-missing',
    });
    expect(await attachments.findProblem('other', LONG_AGO_MS)).toBeNull();
  });

  it('is reported as missing as soon as an attach has failed', async () => {
    const attachments = createAttachments([], [], ['data']);
    const request = { name: 'data', connections: 1, device: '/dev/nbd0' };
    await expect(attachments.attach(request)).rejects.toThrow();
    expect(await attachments.findProblem('data', performance.now())).toEqual({
      code: 'attachment-missing',
    });
  });

  it('has no problem while it is attached', async () => {
    writeRecordWithSize(SIZE_BYTES);
    const attachments = createAttachments([], [], ['data']);
    attachments.loadState();
    attachments.reconnectAll();
    await pollUntil(
      async () => (await attachments.findProblem('data', 0))?.code !== 'reconnecting',
    );
    expect(await attachments.findProblem('data', LONG_AGO_MS)).toBeNull();
  });
});

it('keeps an attachment while sysfs cannot be read', () => {
  writeRecordWithSize(SIZE_BYTES);
  const errors: string[] = [];
  const attachments = createAttachments([], errors);
  attachments.loadState();
  expect(attachments.listNbdPaths('data')).toEqual(['/dev/nbd0']);
  const pidFile = join(root, 'sys/block/nbd0/pid');
  rmSync(pidFile);
  mkdirSync(pidFile);
  const paths = attachments.listNbdPaths('data');
  rmSync(pidFile, { recursive: true });
  writeFakeFile('sys/block/nbd0/pid', `${PID}\n`);
  expect({ paths, errors }).toEqual({ paths: ['/dev/nbd0'], errors: [] });
});

it('does not disconnect an nbd device that another program has taken during a removal', async () => {
  const common = { connections: 1, timeoutSeconds: 10, deadSeconds: 300, sizeBytes: SIZE_BYTES };
  writeFakeFile('sys/block/nbd3/pid', `${PID + 1}\n`);
  writeAttachState(statePath, BOOT_ID, [
    { ...common, index: 0, name: 'data', pid: PID },
    { ...common, index: 3, name: 'data@monday', pid: PID + 1 },
  ]);
  const client = installSlowNbdClient(root, 0, PID);
  appendFileSync(join(root, 'bin/nbd-client'), `echo "$@" >>${root}/calls\n`);
  const attachments = createAttachments([]);
  attachments.loadState();

  const removal = attachments.detachWithSnapshots('data');
  writeFakeFile('sys/block/nbd3/pid', `${PID + 2}\n`);
  client.resume();
  await removal.finally(() => client.remove());
  expect(readFileSync(join(root, 'calls'), 'utf8')).toBe('-d /dev/nbd0\n');
});

it('accepts a repeated attach, unless it asks for another nbd device or access mode', async () => {
  writeRecordWithSize(SIZE_BYTES);
  const attachments = createAttachments([]);
  attachments.loadState();
  const request = { name: 'data', connections: 1 };
  expect(await attachments.attach(request)).toMatchObject({ device: '/dev/nbd0' });
  for (const other of [{ device: '/dev/nbd1' }, { readOnly: true }]) {
    await expect(attachments.attach({ ...request, ...other })).rejects.toMatchObject({
      code: 'exists',
    });
  }
});

it('runs a concurrent second attach of a device after the first one has failed', async () => {
  const attachments = createAttachments([]);
  const request = { name: 'data', connections: 1 };
  const [first, second] = await Promise.allSettled([
    attachments.attach({ ...request, device: '/dev/nbd7' }),
    attachments.attach({ ...request, device: '/dev/nbd7' }),
  ]);
  expect(first).toMatchObject({ status: 'rejected' });
  expect(second).toEqual(first);
  await expect(attachments.attach({ ...request, device: '/dev/nbd7' })).rejects.toEqual(
    (first as PromiseRejectedResult).reason,
  );
});
