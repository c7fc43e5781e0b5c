// Follows what README.md and `dmio attach` advise for a kernel without the nbd driver.
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { describeMissingDriver } from '../../daemon/nbd/attach/no-driver.ts';
import { needs } from '../support/capabilities.ts';
import { createNbdkit } from '../support/process/nbd-servers.ts';
import { startDaemon } from '../support/process/programs.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import type { TestProcess } from '../support/process/test-process.ts';
import {
  commandsToScript,
  diffOutput,
  listCodeBlocks,
  parseDocCommands,
  sectionToScript,
  splitOutputs,
} from '../support/repository/console-blocks.ts';
import { DocShell } from '../support/repository/doc-shell.ts';
import { ROOT } from '../support/root.ts';

needs('mounts', 'loop devices', 'FUSE');

const readDoc = (path: string): string => readFileSync(join(ROOT, path), 'utf8');
const README = readDoc('README.md');
const UNMOUNT = sectionToScript(
  readDoc('docs/reference/host.md'),
  'Mounting without the nbd driver',
);
const FORMAT = 'mkfs.ext4 -q /run/dmiod-data; mount -o loop /run/dmiod-data /mnt';

const sandbox = new Sandbox();
let shell: DocShell;
let daemon: TestProcess;

beforeEach(async () => {
  mkdirSync(sandbox.path('top'));
  shell = new DocShell(sandbox.dir, {
    '/mnt': sandbox.path('top'),
    '/run/dmiod-': sandbox.path('fuse-'),
  });
  daemon = await startDaemon(sandbox.dir);
});
afterEach(() => shell.run('umount --lazy /mnt /run/dmiod-data'));

function getPrintedCommand(readOnly = false): string {
  const uri = 'nbd+unix:///data?socket=/run/dmiod/nbd.sock';
  return describeMissingDriver('data', uri, readOnly).split(' run: ').at(-1) ?? '';
}

it('prints the transcripts of the walkthrough, and ends with a clean filesystem and no client', async () => {
  const text = listCodeBlocks(README).find(({ kind }) => kind === 'bash')?.text ?? '';
  expect(text).toContain('nbdfuse');
  const commands = parseDocCommands('README.md', README)
    .filter((command) => !command.text.includes('/dev/dmiod/'))
    .map((command) =>
      command.text === 'dmio attach data' ? { ...command, text, output: [] } : command,
    );
  const outputs = splitOutputs((await shell.run(commandsToScript(commands))).stdout);
  expect(commands.flatMap((command, i) => diffOutput(command, outputs[i] ?? []) ?? [])).toEqual([]);
  await shell.ok(`cmp /etc/passwd /mnt/etc/passwd\n${UNMOUNT}`);
  await daemon.waitUntil(() => sandbox.getStatus('data').connections === 0);
  await shell.ok('dmio status --check; dmio remove data');
  await shell.ok('cmp -n 256M /srv/a.img /srv/c.img; e2fsck -fn /srv/c.img');
});

it('passes fdatasync on to the legs', async () => {
  writeFileSync(sandbox.path('disk'), Buffer.alloc(40 * 2 ** 20));
  // The filter writes to the file only when it receives a flush.
  const args = ['file', sandbox.path('disk'), '--filter=cache', 'cache=writeback'];
  const server = await createNbdkit(sandbox.dir, 'leg', ...args).start();
  await shell.ok(`dmio create data --mirror 'nbd+unix:///?socket=/run/dmiod/leg.sock'
    ${getPrintedCommand()}
    ${FORMAT}
    echo 'first version' | dd of=/mnt/file conv=fsync
    echo 'later version' | dd of=/mnt/file conv=notrunc,fdatasync`);
  const hasData = readFileSync(sandbox.path('disk')).includes('later version');
  await shell.ok(`${UNMOUNT}\ndmio remove data --force`);
  await server.kill();
  expect(hasData).toBe(true);
});

it('fails I/O after a crash of the daemon, and has the synced data after a new mount', async () => {
  await shell.ok(`dmio create data --mirror /srv/a.img /srv/b.img --size 32M
    ${getPrintedCommand()}
    ${FORMAT}
    echo synced | dd of=/mnt/file conv=fsync`);
  await daemon.stop('SIGKILL');
  await startDaemon(sandbox.dir);
  expect((await shell.run('echo lost | dd of=/mnt/other conv=fsync')).code).toBe(1);
  const output = await shell.ok(`${UNMOUNT}
    ${getPrintedCommand()}
    mount -o loop /run/dmiod-data /mnt; cat /mnt/file
    ${UNMOUNT}`);
  expect(output).toBe('synced\n');
});

it('presents a read-only file for dmio attach --read-only', async () => {
  await shell.ok(`dmio create data --linear /srv/a.img --size 1M\n${getPrintedCommand(true)}`);
  expect((await shell.run('echo new | dd of=/run/dmiod-data conv=notrunc,fsync')).code).toBe(1);
  await shell.ok('cmp -n 1M /run/dmiod-data /dev/zero');
});
