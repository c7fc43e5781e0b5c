// The file of a linear device disappears, while an idle mirror uses that device as a leg.
import { rmSync, truncateSync, writeFileSync } from 'node:fs';

import { startDaemon } from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { pollUntil } from '../support/util/poll.ts';

const sandbox = new Sandbox();

it.each([
  ['deleted', (file: string) => rmSync(file)],
  ['truncated', (file: string) => truncateSync(file, 1 << 20)],
])('fails a linear device whose file was %s, and degrades the mirror', async (loss, lose) => {
  await startDaemon(sandbox.dir);
  writeFileSync(sandbox.path('disk.img'), Buffer.alloc(16 << 20));
  sandbox.ok('create', 'disk', '--linear', 'disk.img');
  sandbox.ok('create', 'data', '--mirror', sandbox.exportUri('disk'), 'b.img', '--size=8M');
  sandbox.ok('wait', 'data', '--in-sync');
  const runIo = (command: string) =>
    runSync(sandbox.dir, 'qemu-io', '-f', 'raw', '-c', command, sandbox.exportUri('data')).code;
  expect(runIo('write -P 7 0 4M')).toBe(0);

  lose(sandbox.path('disk.img'));
  await pollUntil(() => sandbox.getStatus('data').state === 'degraded');
  expect(sandbox.getStatus('disk')).toMatchObject({ state: 'failed', cause: { loss } });
  expect(runIo('read -P 7 0 4M')).toBe(0);
});
