// Tests `dmio suspend` and `dmio resume`, and the resize of a linear device, which suspends it.
//
// A `TaggedWriter` is a client that keeps writing, and its `WriteOracle` knows which contents each
// block may have.
import { readFileSync, rmdirSync, truncateSync } from 'node:fs';

import { Prng } from '../support/util/prng.ts';
import { WriteOracle, TaggedWriter } from '../support/nbd/tagged-writer.ts';
import {
  MIB,
  path,
  start,
  stop,
  kill,
  ok,
  expectRefused,
  status,
  waitUntil,
  expectIo,
  blockRecordWrites,
} from '../support/daemon/in-process.ts';
import { expectError } from '../support/daemon/command-error.ts';

describe('suspend and resume', () => {
  it('block client I/O without errors, and show the state', async () => {
    await start();
    await ok('create d --mirror a b --size 8M --assume-clean');
    await expectIo('d', 'write -P 7 0 1M');
    await ok('suspend d');
    await ok('suspend d');
    expect((await status('d')).state).toBe('suspended');
    let isDone = false;
    const before = readFileSync('a');
    const client = expectIo('d', 'write -P 8 1M 1M', 'read -P 7 0 1M').then(() => (isDone = true));
    await waitUntil(async () => (await status('d')).connections === 1);
    expect(readFileSync('a').equals(before)).toBe(true);
    expect(isDone).toBe(false);
    await ok('resume d');
    await client;
    expect(readFileSync('b')[MIB]).toBe(8);
    expect((await status('d')).state).toBe('in-sync');
    await expectError({ code: 'no-device' }, 'resume nope');
  });

  it('complete waiting requests when the device is removed or the daemon stops', async () => {
    await start();
    for (const name of ['d', 'e']) {
      await ok('create', name, '--linear', name === 'd' ? 'a' : 'b', '--size', '8M');
      await ok('suspend', name, '--noflush');
    }
    const clients = [expectIo('d', 'write -P 9 0 1M'), expectIo('e', 'write -P 9 0 1M')];
    await waitUntil(
      async () => (await status('d')).connections === 1 && (await status('e')).connections === 1,
    );
    await ok('remove d --force');
    await clients[0];
    await stop();
    await clients[1];
    expect({ a: readFileSync('a')[0], b: readFileSync('b')[0] }).toEqual({ a: 9, b: 9 });
  });
});

describe('the resize of a linear device', () => {
  it('can be retried without data loss after the device record could not be written', async () => {
    await start();
    await ok('create d --linear a --size 4M');
    await expectIo('d', 'write -P 1 0 4M');
    truncateSync('a', 8 * MIB);
    // Block the write of the device record with a directory, because file permissions would not
    // stop root.
    const blockingDir = await blockRecordWrites('d');
    await expectRefused(1, 'dmio: cannot write the device record of d: EISDIR', 'resize d');
    expect(await status('d')).toMatchObject({ state: 'in-sync', sizeBytes: 4 * MIB });
    rmdirSync(blockingDir);
    await ok('resize d');
    await expectIo('d', 'write -P 2 7M 1M');
    await kill();
    await start();
    expect((await status('d')).sizeBytes).toBe(8 * MIB);
    await expectIo('d', 'read -P 1 0 4M', 'read -P 2 7M 1M');
  });

  it('never causes client errors or wrong data under traffic', async () => {
    await start();
    await ok('create d --linear a --size 8M');
    const oracle = new WriteOracle(8 * MIB);
    const client = await TaggedWriter.start(path('nbd.sock'), 'd', oracle, new Prng(1));
    for (let round = 1; round <= 12; round += 1) {
      await ok('suspend d', ...(round % 2 === 0 ? [] : ['--noflush']));
      await ok('resume d');
      truncateSync('a', (8 + round) * MIB);
      await ok('resize d');
    }
    await client.stop();
    expect(client.errors).toEqual(new Map());
    expect((await status('d')).sizeBytes).toBe(20 * MIB);
    await stop();
    expect(oracle.findViolations(readFileSync('a').subarray(0, 8 * MIB))).toEqual([]);
  });
});
