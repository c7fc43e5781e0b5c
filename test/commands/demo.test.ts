// Tests the demo that `npm start` runs, with the standard NBD clients: nbdinfo, nbdcopy, qemu-img,
// qemu-io and fio.
//
// The demo runs a daemon that exports a 1 GiB device named "demo", and keeps its files in var/
// below the working directory.
import { existsSync, mkdirSync, readdirSync, symlinkSync, rmSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { startProgram } from '../support/process/programs.ts';
import { ROOT } from '../support/root.ts';
import { runSync } from '../support/process/run.ts';
import { DMIO } from '../support/process/test-process.ts';
import type { TestProcess } from '../support/process/test-process.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const dir = createTempDir();
const uri = `nbd+unix:///demo?socket=${dir}/var/nbd.sock`;

/** Starts the demo in the directory `cwd`, and waits until it is serving. */
async function startDemo(cwd = dir): Promise<TestProcess> {
  const demo = startProgram(cwd, join(ROOT, 'dist/bin/demo.js'));
  return demo.waitUntil(() => demo.stdout.includes('Ctrl-C to stop'));
}

/** Runs a program, checks that it succeeds with an empty stderr, and returns its stdout. */
function expectSuccess(command: string, ...args: readonly string[]): string {
  const result = runSync(dir, command, ...args);
  expect({ command, code: result.code, stderr: result.stderr }).toEqual({
    command,
    code: 0,
    stderr: '',
  });
  return result.stdout;
}

/** Runs the commands that the demo has printed in one shell, and checks what they show. */
function expectCommandsToWork(demo: TestProcess, cwd: string): void {
  const [, ...commands] = demo.stdout.match(/(?<=^ {2})[^\s#].*/gm) ?? [];
  // `set -e` would ignore a failure on the left of `&&`.
  const { code, stdout, stderr } = runSync(cwd, 'sh', '-c', commands.join(' &&\n'));
  expect({ code, stderr }).toEqual({ code: 0, stderr: '' });
  const intactLegs = ['precious data', 'precious data'];
  expect(stdout.match(/^\w+ data$|^\w+ is [A-Z]+|all repaired|12 MiB to copy/gm)).toEqual([
    'demo is HEALTHY',
    'CORRUPT_ data',
    'precious data',
    'all repaired',
    ...intactLegs,
    'tour is DEGRADED',
    '12 MiB to copy',
    ...intactLegs,
  ]);
}

it('the demo serves unmodified clients, and keeps its data across a restart', async () => {
  const first = await startDemo();
  expect(first.stdout).toContain(uri);
  expect(expectSuccess('nbdinfo', uri)).toContain('export-size: 1073741824 (1G)');
  expect(expectSuccess('nbdinfo', '--list', uri.replace('/demo', '/'))).toContain('export="demo"');
  expect(expectSuccess('qemu-img', 'info', uri)).toContain('virtual size: 1 GiB');
  expect(expectSuccess('qemu-img', 'bench', '-f', 'raw', '-c', '5000', '-d', '16', uri)).toContain(
    'Run',
  );
  const write = ['-c', 'write -P 7 1234567 99999', '-c', 'read -P 7 1234567 99999'];
  expect(expectSuccess('qemu-io', '-f', 'raw', ...write, uri)).not.toContain('failed');
  const job = ['--name=x', '--ioengine=nbd', `--uri=${uri}`, '--rw=randwrite', '--bs=4k'];
  const fourJobs = [
    '--thread',
    '--numjobs=4',
    '--size=4M',
    '--offset=16M',
    '--offset_increment=4M',
  ];
  expectSuccess('fio', ...job, ...fourJobs, '--iodepth=16', '--verify=crc32c', '--output=fio.log');
  expectSuccess('nbdcopy', uri, 'copy.img');
  expect(await first.stop('SIGINT')).toBe(0);

  const second = await startDemo();
  expect(expectSuccess('qemu-img', 'compare', '-f', 'raw', '-F', 'raw', 'copy.img', uri)).toContain(
    'Images are identical.',
  );
  expect(await second.stop()).toBe(0);

  rmSync(join(dir, 'var/state'), { recursive: true });
  const withoutState = await startDemo();
  expectSuccess('qemu-io', '-f', 'raw', '-c', 'read -P 7 1234567 99999', uri);
  expect(await withoutState.stop()).toBe(0);
}, 600_000);

it.each([
  ['special characters', "Zoë's #1; why?", true, 2],
  ['characters that QEMU cannot read from a URI', '100% & more', false, 1],
  ['more bytes than the path of a socket may have', 'a long name '.repeat(10), false, 1],
])(
  'prints commands that repair and resync a leg, and spare the demo device, in a directory whose name has %s',
  async (_, name, keepsSocketDir, runs) => {
    const cwd = join(dir, name);
    mkdirSync(cwd);
    symlinkSync(DMIO, join(cwd, 'dmio'));
    const demo = await startDemo(cwd);
    // The URI also works in another directory.
    const [printedUri = ''] = /nbd\+unix:.*/.exec(demo.stdout) ?? [];
    expectSuccess('qemu-io', '-f', 'raw', '-c', 'write -P 7 0 1M', printedUri);
    for (let i = 0; i < runs; i += 1) expectCommandsToWork(demo, cwd);
    expectSuccess('qemu-io', '-f', 'raw', '-c', 'read -P 7 0 1M', printedUri);
    expect(await demo.stop('SIGINT')).toBe(0);
    expect(readdirSync(join(cwd, 'var')).sort()).toEqual(['a.img', 'b.img', 'state']);
    const socket = decodeURIComponent(printedUri.split('socket=')[1] ?? '');
    expect(existsSync(dirname(socket))).toBe(keepsSocketDir);
  },
);
