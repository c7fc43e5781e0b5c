// Every command that docs/ shows, run as a reader would: from the top of the page to its end, against a new daemon.
// What it prints is what the page says. README.md, which wants a kernel with nbd, is run in test/vm/readme.test.ts.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { chmodSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import type { AddressInfo } from 'node:net';
import { join } from 'node:path';

import {
  difference,
  outputsOf,
  scriptOf,
  shownCommands,
} from '../support/repository/console-blocks.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import { ROOT } from '../support/root.ts';
import { ENVIRONMENT, runBeside, runWell } from '../support/process/run.ts';
import { DMIO, DMIOD } from '../support/process/test-process.ts';
import { tempDirectory } from '../support/util/temp-dir.ts';

const RECIPES = readFileSync(join(ROOT, 'docs/recipes.md'), 'utf8');
const PAGES = readdirSync(join(ROOT, 'docs'))
  .map((name) => `docs/${name}`)
  .map((path) => ({ path, commands: shownCommands(path, readFileSync(join(ROOT, path), 'utf8')) }))
  .filter(({ commands }) => commands.length > 0);

/** Where messages to https://... come in. */
const posted: { readonly url: string; readonly text: string }[] = [];
const server = createServer((request, response) => {
  let text = '';
  request.on('data', (part: Buffer) => (text += part.toString()));
  request.on('end', () => {
    posted.push({ url: request.url ?? '', text });
    response.end();
  });
});
beforeAll(() => once(server.listen(0, '127.0.0.1'), 'listening'));
afterAll(() => server.close());

it.each(PAGES)('$path', async ({ commands }) => {
  const folder = tempDirectory();
  mkdirSync(join(folder, 'srv'));
  mkdirSync(join(folder, 'bin'));
  for (const [name, program] of [
    ['dmio', DMIO],
    ['dmiod', DMIOD],
  ] as const) {
    const start = `#!/bin/sh\nexec ${process.execPath} ${program} "$@"\n`;
    writeFileSync(join(folder, 'bin', name), start);
    chmodSync(join(folder, 'bin', name), 0o755);
  }
  await startDaemon(folder);
  // What a reader has already.
  await runWell('qemu-img', ['create', '-q', '-f', 'qcow2', join(folder, 'srv/old.qcow2'), '32M']);
  const script = scriptOf(commands)
    .replaceAll(/https:\/\/[^/]+/g, `http://127.0.0.1:${(server.address() as AddressInfo).port}`)
    .replaceAll('/srv/', `${folder}/srv/`)
    .replaceAll('/run/dmiod/', `${folder}/`);
  const before = `exec 2>&1\nexport PATH=${folder}/bin:$PATH DMIO_CONTROL=${folder}/control.sock\n`;
  const { stdout } = await runBeside(folder, 'bash', '-c', `${before}${script}`);
  const printed = outputsOf(
    stdout.replaceAll(`${folder}/srv/`, '/srv/').replaceAll(`${folder}/`, '/run/dmiod/'),
  );
  expect(printed).toHaveLength(commands.length);
  expect(commands.flatMap((command, i) => difference(command, printed[i] ?? []) ?? [])).toEqual([]);
});

it('ntfy and chats get JSON that they understand', () => {
  const message = { text: expect.stringMatching(/: This is a test/) as string };
  expect(posted.map(({ url }) => url)).toEqual([
    // ntfy puts the text of the message in the place of {{.text}}.
    '/TOPIC?tpl=1&m={{.text}}',
    '/api/webhooks/ID/TOKEN',
  ]);
  for (const { text } of posted) {
    const body = JSON.parse(text) as { readonly text: string; readonly content: string };
    expect(body).toMatchObject(message);
    // Discord's word for it.
    expect(body.content).toBe(body.text);
  }
});

it('the disk of a virtual machine waits while the daemon restarts', async () => {
  const folder = tempDirectory();
  const daemon = await startDaemon(folder);
  expect(dmio(folder, 'create', 'data', '--table', '0 2048 zero').stderr).toBe('');
  // qemu-io takes what stands behind -drive, but for the part of the machine.
  const [, drive = ''] = /-drive (file\.driver=\S+),format=raw/.exec(RECIPES) ?? [];
  const options = drive.replaceAll('file.', '').replace('/run/dmiod', folder);
  const machine = spawn('qemu-io', ['--image-opts', options], { env: ENVIRONMENT });
  const output = machine.stdout.setEncoding('utf8')[Symbol.asyncIterator]();
  const write = async (): Promise<void> => {
    machine.stdin.write('write 0 4k\n');
    for (let said = ''; !said.includes('wrote 4096');) {
      const { value, done } = (await output.next()) as IteratorResult<string, undefined>;
      said += value ?? '';
      expect([said, done]).toEqual([expect.not.stringContaining('failed'), false]);
    }
  };
  await write();
  await daemon.stop('SIGKILL');
  const second = write();
  await startDaemon(folder);
  await second;
  machine.stdin.end('quit\n');
  await once(machine, 'close');
});
