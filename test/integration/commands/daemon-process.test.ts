// Tests the behavior of dmiod, `dmio` and `dmio serve` that needs real processes: sockets, standard
// streams, terminals and signals. test/commands covers what the individual commands do.
//
// `dmio serve` serves a single device without a separate daemon.
import { writeFileSync } from 'node:fs';

import { shellQuote } from '../../../core/control/shell-quote.ts';
import { needs, OTHER_UID } from '../../support/capabilities.ts';
import { Sandbox } from '../../support/process/sandbox.ts';
import {
  dmio,
  startProgram,
  startWithWrapper,
  startDaemon,
  startServe,
} from '../../support/process/programs.ts';
import { createSparseFile } from '../../support/process/nbd-servers.ts';
import { runSync } from '../../support/process/run.ts';
import { DMIO } from '../../support/process/test-process.ts';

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

  it('warns of rules for a device that it does not serve', async () => {
    createSparseFile(sandbox.path('a.img'), 2 ** 20);
    writeFileSync(sandbox.path('rules.toml'), '[device.dta]\nallow = []\n');
    const args = ['--linear', 'a.img', '--port', '0', '--config', 'rules.toml'];
    const serve = startProgram(sandbox.dir, DMIO, 'serve', ...args);
    await serve.waitUntil(() => serve.stdout.includes('serving'));
    await serve.waitUntil(() => serve.stderr.includes('[device.dta] has no effect'));
    expect(await serve.stop()).toBe(0);
  });

  describe('with several users', () => {
    needs('setuid');

    it('refuses another user on its TCP port', async () => {
      createSparseFile(sandbox.path('a.img'), 2 ** 20);
      const serve = await startServe(sandbox.dir, '--linear', 'a.img', '--port', '0');
      const uri = /at (nbd:\S+)\n/.exec(serve.stdout)?.[1] ?? '';
      const { stderr } = runSync('/', 'setpriv', `--reuid=${OTHER_UID}`, 'nbdinfo', '--size', uri);
      expect(stderr).toMatch(/policy/);
      expect(await serve.stop()).toBe(0);
    });
  });

  it('serves a socket that the client passes in', () => {
    createSparseFile(sandbox.path('a.img'), 2 ** 20);
    const command = [process.execPath, DMIO, 'serve', '--linear', 'a.img'];
    const code = `h.set_export_name("data"); h.connect_systemd_socket_activation(${JSON.stringify(command)}); print(len(h.pread(h.get_size(), 0)))`;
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
});
