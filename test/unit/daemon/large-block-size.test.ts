// A disk with longer blocks than a mirror's clients were told.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { REQ_OP } from '../../../core/block/op.ts';
import { Export } from '../../../core/export/export.ts';
import { submitAlone } from '../../../daemon/legs/sector-io.ts';
import { TestHost } from '../../support/daemon/device-manager.ts';
import { describeAsRoot, runProgram } from '../../support/process/root-only.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';

describeAsRoot('a disk with blocks of 4096 in a mirror of 512', () => {
  const host = new TestHost();
  const image = join(tempDirectory(), 'image');
  const ADD = { writeMostly: false, force: false, create: false };
  let disk = '';

  beforeAll(() => {
    writeFileSync(image, Buffer.alloc(2 ** 21));
    disk = runProgram('losetup', '-f', '--show', '-b', '4096', image);
  });

  afterAll(() => {
    runProgram('losetup', '-d', disk);
  });

  /** The block that clients are told; a sector of it is written. */
  async function blockOf(): Promise<number> {
    let told = 0;
    await host.manager.change('m', async ({ exported }) => {
      if (!(exported instanceof Export)) throw new Error('it lives in another thread');
      told = exported.logicalBlockBytes;
      expect(await submitAlone(exported.device, REQ_OP.WRITE, 9, new Uint8Array(512))).toBe(0);
    });
    await host.untilInSync('m');
    return told;
  }

  it.each(['native', 'core'])('takes the place of a leg, log %s', async (log) => {
    const [a, b] = [host.blank('a', 2 ** 21), host.blank('b', 2 ** 21)];
    await host.create('m', { mirror: [a, b], size: 2 ** 20, log, 'assume-clean': true });
    await host.manager.legsOf('m').add(disk, { ...ADD, force: true, replaces: b });
    expect(await blockOf()).toBe(512);
    // The mirror's last disk of 512 may be away by then.
    await host.restart('m');
    expect(await blockOf()).toBe(512);
  });
});
