// Tests the behavior of dmiod, `dmio` and `dmio serve` that needs real processes: sockets, standard
// streams, terminals and signals. test/commands covers what the individual commands do.
//
// `dmio serve` serves a single device without a separate daemon. A leg is one copy of a RAID 1
// mirror's data.
//
// The programs run as real processes. `Sandbox` gives each test a new directory, and `sandbox.ok`
// runs a `dmio` command that must succeed.
import { writeFileSync } from 'node:fs';

import { shellQuote } from '../../core/control/shell-quote.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import {
  dmio,
  startProgram,
  startWithWrapper,
  startDaemon,
  startServe,
} from '../support/process/programs.ts';
import { createSparseFile } from '../support/process/nbd-servers.ts';
import { runSync } from '../support/process/run.ts';
import { DMIO } from '../support/process/test-process.ts';

const sandbox = new Sandbox();
const ok = (...args: readonly string[]): string => sandbox.ok(...args);

it('dmio talks to the daemon, and reports a failed write to stdout', async () => {
  const daemon = await startDaemon(sandbox.dir);
  expect(ok('version')).toContain(`pid ${daemon.pid})\n`);
  const script = (text: string) =>
    runSync(sandbox.dir, 'sh', '-c', text, process.execPath, DMIO, '--control', 'control.sock');
  expect(script('"$0" "$@" ls >/dev/full')).toEqual({
    code: 1,
    stdout: '',
    stderr: expect.stringMatching(/^dmio: .*ENOSPC.*\n$/) as string,
  });
  // The exit code is still correct if the error message cannot be written.
  expect(script('"$0" "$@" remove nope 2>/dev/full').code).toBe(4);
  expect(await daemon.stop()).toBe(0);
});

it('uses colors on a terminal unless NO_COLOR is set', async () => {
  await startDaemon(sandbox.dir);
  ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '1M');
  const status = `${shellQuote(process.execPath)} ${shellQuote(DMIO)} --control control.sock status`;
  // Clear the environment, because Node.js disables colors if CI is set.
  const [colored, plain] = ['COLOR=1', 'NO_COLOR=1'].map(
    (setting) =>
      runSync(
        sandbox.dir,
        'env',
        '-i',
        'TERM=xterm',
        setting,
        'script',
        '-qec',
        status,
        '/dev/null',
      ).stdout,
  );
  expect(colored).toContain('\u001b[3');
  expect(plain).toMatch(/^data is HEALTHY[^\u001b]*$/);
});

it('status --watch shows state changes', async () => {
  await startDaemon(sandbox.dir);
  ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '1M');
  const watch = startProgram(sandbox.dir, DMIO, '--control', 'control.sock', 'status', '--watch');
  // The status shows one letter per leg: U for in sync, and F for failed.
  await watch.waitUntil(() => watch.stdout.includes('HEALTHY'));
  ok('leg', 'fail', 'data', 'b.img');
  await watch.waitUntil(() => watch.stdout.includes('DEGRADED'));
  expect(watch.stdout).toMatch(/^data is HEALTHY: [^]*\ndata is DEGRADED: 1 of 2 legs in sync\./);
});

describe('dmio serve', () => {
  it('serves one device, prints its URI, and offers a control socket on request', async () => {
    const legs = ['--mirror', 'a.img', 'b.img', '--size', '8M', '--create'];
    const listenArgs = ['--socket', 's.sock', '--name', 'disk', '--control', 'control.sock'];
    const serve = await startServe(sandbox.dir, ...legs, ...listenArgs);
    const uri = `nbd+unix:///disk?socket=${sandbox.dir}/s.sock`;
    expect(serve.stdout).toBe(`serving disk at ${uri}\n`);
    expect(runSync(sandbox.dir, 'nbdinfo', '--size', uri).stdout).toBe('8388608\n');
    expect(sandbox.getStatus('disk')).toMatchObject({ name: 'disk', state: 'in-sync', uri });
    expect(await serve.stop('SIGINT')).toBe(0);
    expect(serve.stderr).toBe('');
  });

  it('serves on a TCP port, read-only', async () => {
    createSparseFile(sandbox.path('a.img'), 2 ** 20);
    const serve = await startServe(sandbox.dir, '--linear', 'a.img', '--port', '0', '--read-only');
    const uri = /at (nbd:\S+)\n/.exec(serve.stdout)?.[1] ?? '';
    expect(uri).toMatch(/^nbd:\/\/127\.0\.0\.1:\d+\/data$/);
    expect(runSync(sandbox.dir, 'nbdinfo', uri).stdout).toContain('is_read_only: true');
    expect(await serve.stop()).toBe(0);
  });

  it.each([
    // Each row has a label, the libnbd method that starts the server, and a prefix for its command.
    ['a socket that the client passes in', 'connect_systemd_socket_activation', []],
    ['stdin and stdout', 'connect_command', []],
    ['a socket and a pipe', 'connect_command', ['sh', '-c', '"$@" | cat', 'sh']],
  ])('serves one client on %s', (_, connect, wrapper) => {
    createSparseFile(sandbox.path('a.img'), 2 ** 20);
    const stdio = connect === 'connect_command' ? ['--stdio'] : [];
    const command = [...wrapper, process.execPath, DMIO, 'serve', '--linear', 'a.img', ...stdio];
    const code = `h.set_export_name("data"); h.${connect}(${JSON.stringify(command)}); print(len(h.pread(h.get_size(), 0)))`;
    const result = runSync(sandbox.dir, 'nbdsh', '-c', code);
    expect(result).toMatchObject({ code: 0, stdout: '1048576\n', stderr: '' });
  });

  it.each(['a closed pipe', 'a full device'])('keeps running if stdout is %s', async (variant) => {
    createSparseFile(sandbox.path('a.img'), 65536);
    const args = ['--control', 'control.sock', 'serve', '--linear', 'a.img', '--socket', 's.sock'];
    const stdout = variant === 'a full device' ? '/dev/full' : '>(true)';
    const wrapper = ['bash', '-c', `exec "$@" > ${stdout}`, 'bash'];
    const serve = startWithWrapper(wrapper, sandbox.dir, DMIO, ...args);
    await serve.waitUntil(() => dmio(sandbox.dir, 'ls').code === 0);
    // The server has tried to print its URI by now, and must have survived the write error.
    for (let attempt = 0; attempt < 3; attempt += 1) expect(dmio(sandbox.dir, 'ls').code).toBe(0);
    expect(await serve.stop()).toBe(0);
  });

  it.each([
    ['SIGTERM', false],
    ['SIGTERM', true],
    ['the client of --stdio', true],
  ])(
    'warns at exit only if a leg without metadata is out of sync: ended by %s, degraded: %s',
    async (stopMethod, isDegraded) => {
      for (const leg of ['a.img', 'b.img']) writeFileSync(sandbox.path(leg), Buffer.alloc(2 ** 20));
      const isStdio = stopMethod !== 'SIGTERM';
      const listenArgs = isStdio ? ['--stdio'] : ['--socket', 'nbd.sock'];
      const command = ['--control', 'control.sock', 'serve', '--mirror', 'a.img', 'b.img'];
      // Stdin reaches end of file once the file "gone" exists, which disconnects the --stdio
      // client.
      const client = 'exec "$@" < <(until [ -e gone ]; do sleep 0.1; done)';
      const wrapper = isStdio ? ['bash', '-c', client, 'bash'] : [];
      const serve = startWithWrapper(wrapper, sandbox.dir, DMIO, ...command, ...listenArgs);
      await serve.waitUntil(() => dmio(sandbox.dir, 'ls').code === 0);
      ok('wait', 'data', '--in-sync', '--timeout', '60');
      if (isDegraded) ok('leg', 'fail', 'data', 'a.img');
      if (isStdio) writeFileSync(sandbox.path('gone'), '');
      expect(await (isStdio ? serve.exited : serve.stop())).toBe(0);
      const warning = `these legs are not in sync, so do not use them as the source (--from) of a new mirror: ${sandbox.path('a.img')} (failed)`;
      // Check only the last line of stderr, because log lines may precede the warning.
      expect(serve.stderr.trimEnd().split('\n').at(-1)).toBe(isDegraded ? warning : '');
    },
  );
});
