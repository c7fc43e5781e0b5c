// Runs the commands shown in docs/ and compares their output with the documented output. Each page
// runs from top to bottom against a new daemon, with /srv and /run/dmiod mapped to a temporary
// directory. README.md needs the nbd kernel driver, so test/system/vm/readme.test.ts runs that file.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { readdirSync, readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import type { AddressInfo } from 'node:net';
import { join } from 'node:path';

import {
  diffOutput,
  splitOutputs,
  commandsToScript,
  parseDocCommands,
} from '../support/repository/console-blocks.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import { ROOT } from '../support/root.ts';
import { CHILD_ENV, runOrThrow } from '../support/process/run.ts';
import { DocShell } from '../support/repository/doc-shell.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const VM_PAGE = readFileSync(join(ROOT, 'docs/tasks/virtual-machines.md'), 'utf8');
/**
 * The pages in docs/ that show at least one command, each with its commands and their documented
 * output.
 */
const PAGES = readdirSync(join(ROOT, 'docs'), { recursive: true, encoding: 'utf8' })
  .filter((name) => name.endsWith('.md'))
  .map((name) => `docs/${name}`)
  .map((path) => ({
    path,
    commands: parseDocCommands(path, readFileSync(join(ROOT, path), 'utf8')),
  }))
  .filter(({ commands }) => commands.length > 0);

/**
 * The requests received by the local HTTP server, which replaces every https:// host in the
 * documented commands.
 */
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

it.each(PAGES)('the commands in $path print the documented output', async ({ commands }) => {
  const dir = createTempDir();
  const shell = new DocShell(dir);
  await startDaemon(dir);
  // The documentation assumes that the reader already has this image.
  await runOrThrow('qemu-img', ['create', '-q', '-f', 'qcow2', join(dir, 'srv/old.qcow2'), '32M']);
  const host = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const { stdout } = await shell.run(
    commandsToScript(commands).replaceAll(/https:\/\/[^/]+/g, host),
  );
  const outputs = splitOutputs(stdout);
  expect(outputs).toHaveLength(commands.length);
  expect(commands.flatMap((command, i) => diffOutput(command, outputs[i] ?? []) ?? [])).toEqual([]);
});

// This test checks the requests that the documented commands sent in the tests above.
it('the documented webhook commands post JSON that ntfy and chat services understand', () => {
  const message = { text: expect.stringMatching(/: This is a test/) as string };
  expect(posted.map(({ url }) => url)).toEqual([
    // ntfy replaces {{.text}} with the "text" field of the message.
    '/TOPIC?tpl=1&m={{.text}}',
    '/api/webhooks/ID/TOKEN',
  ]);
  for (const { text } of posted) {
    const body = JSON.parse(text) as { readonly text: string; readonly content: string };
    expect(body).toMatchObject(message);
    // Discord reads the message from "content".
    expect(body.content).toBe(body.text);
  }
});

it('the documented QEMU drive options keep I/O waiting while the daemon restarts', async () => {
  const dir = createTempDir();
  const daemon = await startDaemon(dir);
  expect(dmio(dir, 'create', 'vm1', '--linear', 'vm1.img', '--size', '1M').stderr).toBe('');
  // Take the -drive options from the page and adapt them for qemu-io, which needs neither
  // the "file." prefix nor the options for the guest device.
  const [, drive = ''] = /-drive (file\.driver=\S+),format=raw/.exec(VM_PAGE) ?? [];
  const options = drive.replaceAll('file.', '').replace('/run/dmiod', dir);
  const qemuIo = spawn('qemu-io', ['--image-opts', options], { env: CHILD_ENV });
  const output = qemuIo.stdout.setEncoding('utf8')[Symbol.asyncIterator]();
  const write = async (): Promise<void> => {
    qemuIo.stdin.write('write 0 4k\n');
    for (let received = ''; !received.includes('wrote 4096');) {
      const { value, done } = (await output.next()) as IteratorResult<string, undefined>;
      received += value ?? '';
      expect(received).not.toContain('failed');
      expect(done).toBe(false);
    }
  };
  await write();
  await daemon.stop('SIGKILL');
  const second = write();
  await startDaemon(dir);
  await second;
  qemuIo.stdin.end('quit\n');
  await once(qemuIo, 'close');
});
