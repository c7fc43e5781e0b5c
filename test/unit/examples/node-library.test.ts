// Tests the errors of `dmiod/node`. conformance/library-devices.test.ts checks the ordinary I/O.
import fs from 'node:fs';
import {
  dmIo,
  DmIoArgumentError,
  DmIoCall,
  DmIoClient,
  dmIoFlush,
  dmIoRead,
  dmIoWrite,
  ERRNO,
  loop,
  openDevice,
  REQ_FLAG,
  REQ_OP,
  type NodeDevice,
  type OpenDeviceOptions,
} from '../../../daemon/library/index.ts';
import { needs } from '../../support/capabilities.ts';
import { runProgram } from '../../support/process/run.ts';
import { Sandbox } from '../../support/process/sandbox.ts';

const sandbox = new Sandbox();
const opened: NodeDevice[] = [];
const { fdatasyncSync } = fs;
const DATA = Buffer.alloc(1024, 7);

function open(name: string, options?: OpenDeviceOptions): NodeDevice {
  const device = openDevice(name.startsWith('/') ? name : sandbox.path(name), options);
  opened.push(device);
  return device;
}

const toRegion = (device: NodeDevice) => ({ device, sector: 0, count: 2 });

afterEach(() => {
  for (const device of opened.splice(0)) device.close();
  fs.fdatasyncSync = fdatasyncSync;
});

it.each([
  ['a', {}, /cannot open .*\/a: it does not exist. To create a file, pass createBytes/],
  ['.', {}, /it is a directory/],
  ['a', { createBytes: -1 }, /createBytes: expected a number of bytes/],
  ['a', { createBytes: 512, readOnly: true }, /cannot be used with readOnly/],
  ['a', { createBytes: 512, readonly: true }, /readonly: unknown option/],
])('refuses to open %s with %j, and creates nothing', (name, options, message) => {
  expect(() => open(name, options)).toThrow(message);
  expect(fs.existsSync(sandbox.path('a'))).toBe(false);
});

it('gives each region of a write its own error', async () => {
  const devices = [
    open('good', { createBytes: 1024 }),
    open('small', { createBytes: 512 }),
    open('odd', { createBytes: 1000 }),
    open('/dev/full'),
    open('good', { readOnly: true }),
  ];
  const { ret, errorBits, errnos } = await dmIoWrite(devices.map(toRegion), DATA);
  expect(errnos).toEqual([0, ERRNO.EIO, ERRNO.EIO, ERRNO.ENOSPC, ERRNO.EROFS]);
  expect(errorBits.toBigInt()).toBe(0b11110n);
  expect(ret).toBe(-ERRNO.EIO);
  expect(fs.readFileSync(sandbox.path('good'))).toEqual(DATA);
  expect(fs.statSync(sandbox.path('odd')).size).toBe(1000);
});

it('fails a read from a file that has been truncated', async () => {
  const device = open('a', { createBytes: 1024 });
  fs.truncateSync(device.name, 600);
  expect((await dmIoRead(toRegion(device), Buffer.alloc(1024))).errnos).toEqual([ERRNO.EIO]);
});

it.each([
  ['in the thread pool', REQ_FLAG.NONE],
  ['on the calling thread', REQ_FLAG.SYNC],
])('does not extend a truncated file with a write %s', async (_, flags) => {
  const device = open('a', { createBytes: 1024 });
  fs.truncateSync(device.name, 0);
  expect((await dmIoWrite([toRegion(device)], DATA, flags)).errnos).toEqual([ERRNO.EIO]);
  expect(fs.statSync(device.name).size).toBe(0);
});

it('rejects a buffer that is too small', async () => {
  const region = toRegion(open('a', { createBytes: 1024 }));
  await expect(dmIoWrite([region], Buffer.alloc(512))).rejects.toThrow(DmIoArgumentError);
});

it('completes a write that is in flight when the device is closed, and fails the next', async () => {
  const device = open('a', { createBytes: 1024 });
  const inFlight = dmIoWrite([toRegion(device)], DATA, REQ_FLAG.FUA);
  device.close();
  expect((await dmIoWrite([toRegion(device)], DATA)).errnos).toEqual([ERRNO.EBADF]);
  expect((await inFlight).errnos).toEqual([0]);
  expect(fs.readFileSync(device.name)).toEqual(DATA);
});

it('keeps failing flushes after a sync has failed', async () => {
  const device = open('a', { createBytes: 1024 });
  fs.fdatasyncSync = () => {
    throw Object.assign(new Error('writeback failed'), { errno: -ERRNO.EIO });
  };
  const flush = Object.assign(new DmIoCall(), { op: REQ_OP.FLUSH, client: new DmIoClient(loop) });
  expect(dmIo(flush, [{ device, sector: 0, count: 0 }])).toBe(-ERRNO.EIO);
  expect((await dmIoFlush([device])).errnos).toEqual([ERRNO.EIO]);
});

describe('a disk', () => {
  needs('loop devices');

  it('has its own size, takes writes, and is refused while it is claimed', async () => {
    const file = open('a', { createBytes: 2 ** 20 });
    const path = runProgram('losetup', '-f', '--show', '--sector-size', '4096', file.name);
    try {
      const disk = open(path, { createBytes: 512 });
      expect(disk.sectors).toBe(2048);
      expect(() => open(path)).toThrow(/EBUSY/);
      expect((await dmIoWrite([toRegion(disk)], DATA, REQ_FLAG.FUA)).errnos).toEqual([0]);
      expect(fs.readFileSync(file.name).subarray(0, DATA.length)).toEqual(DATA);
    } finally {
      runProgram('losetup', '-d', path);
    }
  });
});
