// Tests commands that stop a running mirror and start it again inside the daemon: `dmio set`
// and `resize`. That restart must preserve what the operator has set on the device: a
// suspend, a paused resync and the resync rates.
//
// The engine is the I/O backend: "node" uses the I/O
// functions of Node.js, and "auto" selects io_uring where available.
//
// The fixture (test/support/daemon/in-process.ts) runs the daemon and the `dmio` CLI inside the
// test process, in a new directory for each test. `create` makes "data", a 16 MiB RAID 1 mirror
// whose legs (copies) are a.img and b.img. `write` and `expectPattern` take a fill byte, an offset
// and a length, both in MiB. The first argument of `expectRefused` is the expected exit code: 5
// (busy or data would be lost).
import { truncateSync } from 'node:fs';

import type { ResyncReport } from '../../core/control/status.ts';
import {
  MIB,
  create,
  expectEqualData,
  expectRefused,
  ok,
  start,
  status,
  waitForSync,
  write,
} from '../support/daemon/in-process.ts';

/** Enlarges both leg files to 32 MiB, and grows the mirror to fill them. */
async function growLegsAndResize(): Promise<void> {
  for (const leg of ['a.img', 'b.img']) truncateSync(leg, 32 * MIB);
  await ok('resize data');
}

describe.each(['node', 'auto'])('on the engine %s', (engine) => {
  beforeEach(() => start(`engine = "${engine}"\n`));

  it.each(['set data --checksums off', 'set data --checksums on', 'resize data'])(
    '%s is refused on a suspended device, which stays suspended',
    async (command) => {
      await create();
      await ok('suspend data');
      await expectRefused(5, /it is suspended\. .*dmio resume data/, command);
      expect((await status()).state).toBe('suspended');
    },
  );

  it.each([
    // Each row has the command's name, the metadata placement, and a function that runs the command.
    ['checksums', 'internal', () => ok('set data --checksums off')],
    ['resize', 'internal', growLegsAndResize],
    ['resize', 'external:.', growLegsAndResize],
  ])(
    '%s keeps the resync rates and the pause with %s metadata',
    async (_, metadata, restartMirror) => {
      await create('--metadata', metadata);
      await write(7, 0, 1);
      await ok('resync data --pause --min-rate 8MiB --max-rate 64MiB');
      await restartMirror();
      await ok('leg add data c.img --create');
      expect((await status()).resync).toMatchObject({ paused: true, doneBytes: 0 });
      const report = JSON.parse(await ok('--json resync data')) as ResyncReport;
      expect(report).toMatchObject({ minBytesPerSecond: 8 * MIB, maxBytesPerSecond: 64 * MIB });
      await waitForSync();
      expectEqualData('a.img', 'c.img');
    },
  );

  it('disabling checksums does not continue a paused resync', async () => {
    await create();
    await write(7, 0, 1);
    await ok('resync data --pause');
    await ok('leg add data c.img --create');
    await ok('set data --checksums off');
    expect((await status()).resync).toMatchObject({ paused: true, doneBytes: 0 });
    await ok('resync data');
    await waitForSync();
    expectEqualData('a.img', 'c.img');
  });
});
