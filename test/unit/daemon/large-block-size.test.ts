// Tests a leg whose logical block size is larger than the block size that the mirror advertises to
// clients. The leg is a loop device, so the test needs root.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { REQ_OP } from '../../../core/block/op.ts';
import { Export } from '../../../core/export/export.ts';
import { submitOneRequest } from '../../../daemon/legs/sector-io.ts';
import { needs } from '../../support/capabilities.ts';
import { TestHost } from '../../support/daemon/device-manager.ts';
import { runProgram } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

describe('a disk with 4096-byte blocks in a mirror with 512-byte blocks', () => {
  needs('loop devices');

  const host = new TestHost();
  const image = join(createTempDir(), 'image');
  const ADD_OPTIONS = { writeMostly: false, force: false, create: false };
  let disk = '';

  beforeAll(() => {
    writeFileSync(image, Buffer.alloc(2 ** 21));
    disk = runProgram('losetup', '-f', '--show', '-b', '4096', image);
  });

  afterAll(() => {
    runProgram('losetup', '-d', disk);
  });

  /**
   * Asserts that a 512-byte write to the mirror `m` succeeds, and waits until the mirror is in
   * sync. Returns the logical block size of the mirror's export, in bytes.
   */
  async function probeBlockSize(): Promise<number> {
    const { exported } = host.manager.devices.getRunning('m');
    if (!(exported instanceof Export)) throw new Error('the device runs in a worker thread');
    expect(await submitOneRequest(exported.device, REQ_OP.WRITE, 9, new Uint8Array(512))).toBe(0);
    await host.waitForSync('m');
    return exported.logicalBlockBytes;
  }

  it('can replace a leg', async () => {
    const [a, b] = [host.createZeroFile('a', 2 ** 21), host.createZeroFile('b', 2 ** 21)];
    await host.create('m', {
      mirror: [a, b],
      sizeBytes: 2 ** 20,
      assumeClean: true,
    });
    await host.manager.devices
      .getRunning('m')
      .legManager.add(disk, { ...ADD_OPTIONS, force: true, replaces: b });
    expect(await probeBlockSize()).toBe(512);
    // The block size must survive a restart, when the mirror may have no 512-byte leg left.
    await host.restart('m');
    expect(await probeBlockSize()).toBe(512);
  });
});
