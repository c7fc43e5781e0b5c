/*
 * Tests legs that are block devices. The tests use a loop device with 4096-byte blocks, and run the
 * generic block device suite on it.
 */

import fs from 'node:fs';
import { join } from 'node:path';
import { formatDeviceNumber } from '../../../../core/base/device-number.ts';
import { checkDistinctFiles, openFileDevice } from '../../../../daemon/host/files/open-file.ts';
import { createNodeLoop } from '../../../../daemon/host/os/timing.ts';
import { suite } from '../../conformance/block-device.ts';
import { needs } from '../../../support/capabilities.ts';
import { runProgram } from '../../../support/process/run.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';

describe('formatDeviceNumber', () => {
  it.each([
    [0x0810n, '8:16'],
    [0xfe00n, '254:0'],
    [0x10300n, '259:0'],
    [0x100800n, '8:256'],
    [0x12300000n | 0x0801n, '8:74497'],
  ])('splits %i as %s', (rdev, name) => {
    expect(formatDeviceNumber(rdev)).toBe(name);
  });
});

describe('a loop device', () => {
  needs('loop devices');

  const directory = createTempDir();
  const image = join(directory, 'image');
  const loop = createNodeLoop();
  const options = { loop, readOnly: false, exclusive: true };
  let path = '';

  beforeAll(() => {
    fs.writeFileSync(image, '');
    fs.truncateSync(image, 1048576);
    path = runProgram('losetup', '-f', '--show', '-b', '4096', image);
  });

  afterAll(() => {
    runProgram('losetup', '-d', path);
  });

  suite(
    'a loop device with 4096-byte blocks',
    async ({ readOnly }) => {
      const device = await openFileDevice(path, { ...options, readOnly });
      return { device, close: () => device.close() };
    },
    { startsZeroed: true, readOnly: true, sync: false },
  );

  suite(
    'a loop device with 4096-byte blocks that emulates 512-byte blocks',
    async ({ readOnly }) => {
      const device = await openFileDevice(path, { ...options, readOnly, maxBlockBytes: 512 });
      expect(device.limits.logicalBlockSize).toBe(512);
      return { device, close: () => device.close() };
    },
    { startsZeroed: false, readOnly: true, sync: false },
  );

  describe('with a second device node', () => {
    needs('device nodes');

    it('is recognized as the same device through a second device node', async () => {
      const { rdev } = fs.statSync(path);
      const node = join(directory, 'node');
      runProgram('mknod', node, 'b', String(rdev >> 8), String(rdev & 0xff));
      await expect(checkDistinctFiles([path, node])).rejects.toMatchObject({ code: 'same-file' });
      const device = await openFileDevice(path, options);
      const message = `${node} is already in use by this daemon as ${path}`;
      await expect(openFileDevice(node, options)).rejects.toMatchObject({ code: 'busy', message });
      await device.close();
    });
  });

  describe('with a filesystem', () => {
    needs('mounts');

    it('is refused while it is mounted', async () => {
      runProgram('mke2fs', '-q', '-F', path);
      const mount = join(directory, 'mounted');
      fs.mkdirSync(mount);
      runProgram('mount', path, mount);
      try {
        const message = `${path} is in use (mounted on ${mount})`;
        const expectedError = { code: 'held', message };
        await expect(openFileDevice(path, options)).rejects.toMatchObject(expectedError);
      } finally {
        runProgram('umount', mount);
      }
    });
  });

  it('is claimed without flock, which would stall udev', async () => {
    const device = await openFileDevice(path, { ...options, readOnly: true });
    expect(runProgram('flock', '--nonblock', path, 'echo', 'free')).toBe('free');
    expect(() => fs.openSync(path, fs.constants.O_EXCL)).toThrow('EBUSY');
    await device.close();
  });

  it('is refused for writing when it is read-only', async () => {
    runProgram('blockdev', '--setro', path);
    try {
      const expectedError = { code: 'read-only', message: `${path} is a read-only device` };
      await expect(openFileDevice(path, options)).rejects.toMatchObject(expectedError);
      const device = await openFileDevice(path, { ...options, readOnly: true });
      await device.close();
    } finally {
      runProgram('blockdev', '--setrw', path);
    }
  });
});
