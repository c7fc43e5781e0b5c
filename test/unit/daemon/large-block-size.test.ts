// A disk with longer blocks than a mirror's clients were told.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { REQ_OP } from '../../../core/block/op.ts';
import { Export } from '../../../core/export/export.ts';
import { submitAlone } from '../../../daemon/legs/sector-io.ts';
import { TestHost } from '../../support/daemon/device-manager.ts';
import { describeAsRoot, runProgram } from '../../support/process/root-only.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

describeAsRoot('a disk with blocks of 4096 in a mirror of 512', () => {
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

  /** The block that clients are told; a sector of it is written. */
  async function probeBlockSize(): Promise<number> {
    let blockBytes = 0;
    await host.manager.modify('m', async ({ exported }) => {
      if (!(exported instanceof Export)) throw new Error('it lives in another thread');
      blockBytes = exported.logicalBlockBytes;
      expect(await submitAlone(exported.device, REQ_OP.WRITE, 9, new Uint8Array(512))).toBe(0);
    });
    await host.waitForSync('m');
    return blockBytes;
  }

  it.each(['native', 'core'])('takes the place of a leg, log %s', async (log) => {
    const [a, b] = [host.createZeroFile('a', 2 ** 21), host.createZeroFile('b', 2 ** 21)];
    await host.create('m', { mirror: [a, b], size: 2 ** 20, log, 'assume-clean': true });
    await host.manager.getLegManager('m').add(disk, { ...ADD_OPTIONS, force: true, replaces: b });
    expect(await probeBlockSize()).toBe(512);
    // The mirror's last disk of 512 may be away by then.
    await host.restart('m');
    expect(await probeBlockSize()).toBe(512);
  });
});
