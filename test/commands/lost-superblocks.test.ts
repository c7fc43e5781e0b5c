// Tests the way back after a partitioning tool has moved the backup GPT over the superblocks of every leg.
import { execFileSync } from 'node:child_process';

import {
  createSparseFile,
  DEVICE_BYTES,
  expectEqualData,
  expectPattern,
  exportUri,
  ok,
  path,
  start,
  startMirror,
  status,
  stop,
  waitForSync,
  write,
} from '../support/daemon/in-process.ts';
import { runOrThrow } from '../support/process/run.ts';

const sfdisk = (args: readonly string[], input = ''): Buffer =>
  execFileSync('sfdisk', ['-q', '--no-reread', '--no-tell-kernel', ...args], { input });

it('prints the commands that make a new mirror with the content of one leg', async () => {
  await startMirror();
  createSparseFile('image', DEVICE_BYTES);
  sfdisk([path('image')], 'label: gpt\n2048,8192');
  await runOrThrow('nbdcopy', [path('image'), exportUri('data')]);
  await write(7, 1, 4);
  await stop();
  for (const leg of ['a.img', 'b.img']) sfdisk(['--relocate', 'gpt-bak-std', path(leg)]);
  await start();

  for (const command of (await status()).conditions[0]?.command?.split(' && ') ?? []) {
    if (command.startsWith('dmio ')) await ok(command.slice('dmio '.length));
    else await runOrThrow('sh', ['-c', command]);
  }
  await waitForSync();
  await expectPattern(7, 1, 4);
  expectEqualData('a.img', 'b.img');
});
