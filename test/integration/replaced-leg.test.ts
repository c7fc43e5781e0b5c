// With external metadata, only the device record shows that the file at a leg's path was replaced.
// This test checks that the daemon does not give up that evidence before the bitmap reflects it.
import { mkdirSync, readdirSync, renameSync, writeFileSync } from 'node:fs';

import { needs } from '../support/capabilities.ts';
import {
  DEVICE_BYTES,
  expectEqualData,
  expectRefused,
  ok,
  path,
  reAddLeg,
  restart,
  start,
  startMirror,
  stop,
  waitForSync,
  write,
} from '../support/daemon/in-process.ts';
import { runOrThrow } from '../support/process/run.ts';

describe('a replaced leg with external metadata', () => {
  needs('immutable files');

  it('gets a full resync after a restart, although its first re-add could not be stored', async () => {
    mkdirSync('meta');
    await startMirror('--metadata', 'external:meta');
    await write(1, 0, 4);
    // A clean stop clears the dirty bits, so that b.img fails with no region out of sync.
    await restart();
    await ok('leg fail data b.img');
    renameSync('b.img', 'old.img');
    writeFileSync('b.img', Buffer.alloc(DEVICE_BYTES));

    // Writes to an immutable file fail even on descriptors that are already open.
    const stateFile = path(`meta/${readdirSync('meta')[0] ?? ''}`);
    await runOrThrow('chattr', ['+i', stateFile]);
    try {
      await expectRefused(1, /cannot write the metadata/, 'leg re-add data b.img --force');
      // The stop cannot write the state file either, but it saves the device record.
      await stop();
    } finally {
      await runOrThrow('chattr', ['-i', stateFile]);
    }

    await start();
    await reAddLeg('b.img', '--force');
    await waitForSync();
    await ok('remove data');
    expectEqualData('a.img', 'b.img');
  });
});
