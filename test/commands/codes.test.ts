// Tests the typed codes in the output of `dmio --json`, which let scripts distinguish errors and
// states without parsing messages. The codes are defined in core/control/refusal.ts and
// core/base/reasons.ts.
//
// In a split brain, two legs have run separately, so each may have writes that the other lacks. A
// rollback means that a leg was replaced with an older image of itself.
import { copyFileSync, renameSync } from 'node:fs';

import type { EventStatus } from '../../core/control/status.ts';
import {
  dmio,
  waitForSync,
  expectIo,
  ok,
  path,
  start,
  startMirror,
  status,
  stop,
} from '../support/daemon/in-process.ts';

/**
 * Runs the `dmio` command `line` with --json, and returns the error object that it prints to
 * stderr. Checks that stdout is empty, and that the object has a message and the command's exit
 * code.
 */
async function expectJsonError(line: string): Promise<unknown> {
  const { code, stdout, stderr } = await dmio(`--json ${line}`);
  const { error } = JSON.parse(stderr) as { error: unknown };
  expect(stdout).toBe('');
  expect(error).toMatchObject({ exit: code, message: expect.any(String) as string });
  return error;
}

it('prints the code of an error', async () => {
  expect(await expectJsonError('status')).toMatchObject({ code: 'unreachable', exit: 3 });
  await start();
  expect(await expectJsonError('status data')).toMatchObject({ code: 'no-device', exit: 4 });
  expect(await expectJsonError('status --no-such-option')).toMatchObject({
    code: 'bad-argument',
    exit: 2,
  });
});

it('prints the code of an error that arises in the I/O thread of a device', async () => {
  await start();
  await ok('create data --mirror a.img b.img --size 1M');
  expect(await expectJsonError('leg fail data c.img')).toMatchObject({
    code: 'no-leg',
    refusal: { code: 'unknown-leg', leg: path('c.img') },
  });
});

it('distinguishes stale legs from a split brain', async () => {
  await startMirror();
  await ok('leg fail data b.img');
  await ok('remove data');
  expect(await expectJsonError('assemble b.img')).toMatchObject({
    code: 'would-lose-data',
    refusal: { code: 'only-stale-legs', legs: [path('b.img')] },
  });
  await ok('create apart --mirror c.img d.img --size 1M');
  await waitForSync('apart');
  for (const leg of ['c.img', 'd.img']) {
    await ok('remove apart');
    await ok('assemble --degraded', leg);
    await expectIo('apart', 'write -P 1 0 4k', 'flush');
  }
  await ok('remove apart');
  expect(await expectJsonError('assemble c.img d.img')).toMatchObject({
    code: 'would-lose-data',
    refusal: { code: 'split-brain', legs: [path('c.img'), path('d.img')] },
  });
});

it('reports a rollback as the cause of a failed device', async () => {
  await startMirror();
  await stop();
  copyFileSync('b.img', 'b.old');
  await start();
  await waitForSync();
  await ok('leg fail data b.img');
  await stop();
  renameSync('b.old', 'b.img');
  renameSync('a.img', 'a.away');
  await start();
  const refusal = { code: 'rollback', leg: path('b.img'), inSyncLegs: [path('a.img')] };
  const error = { code: 'would-lose-data', refusal };
  expect((await status()).cause).toMatchObject({ code: 'start-failed', error });
  expect(await expectJsonError('resume data')).toMatchObject(error);
});

it('gives a failed leg the same cause in its status and in its event', async () => {
  await startMirror();
  await ok('leg fail data b.img');
  const cause = { code: 'failed-manually' };
  expect((await status()).legs[1]).toMatchObject({ cause, recovery: { code: 'needs-re-add' } });
  const lines = (await ok('--json events')).trim().split('\n');
  const event = JSON.parse(lines.at(-1) ?? '') as EventStatus;
  expect(event).toMatchObject({ kind: 'leg-failed', leg: path('b.img'), details: { cause } });
});
