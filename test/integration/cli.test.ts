// dmiod, dmio and `dmio serve` as programs: their sockets, stdin and stdout. What commands do is test/commands'.
import { writeFileSync } from 'node:fs';

import { Place } from '../support/process/sandbox.ts';
import { dmio, start, startBehind, startDaemon, startServe } from '../support/process/programs.ts';
import { blank } from '../support/process/nbd-servers.ts';
import { run } from '../support/process/run.ts';
import { DMIO } from '../support/process/test-process.ts';

const place = new Place();
const ok = (...args: readonly string[]): string => place.ok(...args);

it('dmio speaks with its daemon, reads a table from stdin, and loses output in one line', async () => {
  const daemon = await startDaemon(place.folder);
  expect(ok('version')).toContain(`pid ${daemon.pid})\n`);
  const script = (text: string) =>
    run(place.folder, 'sh', '-c', text, process.execPath, DMIO, '--control', 'control.sock');
  expect(script('echo 0 8 zero | "$0" "$@" create t --table -')).toMatchObject({ code: 0 });
  expect(ok('table', 't')).toBe('0 8 zero\n');
  expect(script('"$0" "$@" ls >/dev/full')).toEqual({
    code: 1,
    stdout: '',
    stderr: expect.stringMatching(/^dmio: .*ENOSPC.*\n$/) as string,
  });
  // Nor does it matter that nobody hears why it fails.
  expect(script('"$0" "$@" remove nope 2>/dev/full').code).toBe(4);
  expect(await daemon.stop()).toBe(0);
});

it('a terminal has colours, unless NO_COLOR is set', async () => {
  await startDaemon(place.folder);
  ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '1M');
  const status = `${process.execPath} ${DMIO} --control control.sock status`;
  // Node.js shows no colours where CI is set, so nothing of our own environment goes in.
  const [shown, plain] = ['COLOR=1', 'NO_COLOR=1'].map(
    (setting) =>
      run(place.folder, 'env', '-i', 'TERM=xterm', setting, 'script', '-qec', status, '/dev/null')
        .stdout,
  );
  expect(shown).toContain('\u001b[3');
  expect(plain).toMatch(/^data is HEALTHY[^\u001b]*$/);
});

it('status --watch shows what happens meanwhile', async () => {
  await startDaemon(place.folder);
  ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '1M');
  const watch = start(place.folder, DMIO, '--control', 'control.sock', 'status', '--watch');
  await watch.until(() => watch.stdout.includes('[UU]'));
  ok('leg', 'fail', 'data', 'b.img');
  await watch.until(() => watch.stdout.includes('[UF]'));
  expect(watch.stdout).toMatch(
    /^data is HEALTHY: [^]*\ndata is DEGRADED: .*a\.img is the only in-sync leg\. /,
  );
});

describe('dmio serve', () => {
  it('serves one device, says where, and answers on a control socket when asked to', async () => {
    const legs = ['--mirror', 'a.img', 'b.img', '--size', '8M', '--create'];
    const where = ['--socket', 's.sock', '--name', 'disk', '--control', 'control.sock'];
    const serve = await startServe(place.folder, ...legs, ...where);
    const uri = `nbd+unix:///disk?socket=${place.folder}/s.sock`;
    expect(serve.stdout).toBe(`serving disk at ${uri}\n`);
    expect(run(place.folder, 'nbdinfo', '--size', uri).stdout).toBe('8388608\n');
    expect(place.statusOf('disk')).toMatchObject({ name: 'disk', state: 'in-sync', uri });
    expect(await serve.stop('SIGINT')).toBe(0);
    expect(serve.stderr).toBe('');
  });

  it('serves on a TCP port, read-only', async () => {
    blank(place.path('a.img'), 2 ** 20);
    const serve = await startServe(place.folder, '--linear', 'a.img', '--port', '0', '--read-only');
    const uri = /at (nbd:\S+)\n/.exec(serve.stdout)?.[1] ?? '';
    expect(uri).toMatch(/^nbd:\/\/127\.0\.0\.1:\d+\/data$/);
    expect(run(place.folder, 'nbdinfo', uri).stdout).toContain('is_read_only: true');
    expect(await serve.stop()).toBe(0);
  });

  it.each([
    ['the socket that it has opened', 'connect_systemd_socket_activation', []],
    ['stdin and stdout', 'connect_command', []],
    ['a socket and a pipe', 'connect_command', ['sh', '-c', '"$@" | cat', 'sh']],
  ])('serves one client on %s', (_, connect, before) => {
    blank(place.path('a.img'), 2 ** 20);
    const stdio = connect === 'connect_command' ? ['--stdio'] : [];
    const command = [...before, process.execPath, DMIO, 'serve', '--linear', 'a.img', ...stdio];
    const code = `h.set_export_name("data"); h.${connect}(${JSON.stringify(command)}); print(len(h.pread(h.get_size(), 0)))`;
    const ran = run(place.folder, 'nbdsh', '-c', code);
    expect([ran.stderr, ran.stdout, ran.code]).toEqual(['', '1048576\n', 0]);
  });

  it.each(['that nobody reads', 'without room'])('goes on with a stdout %s', async (how) => {
    blank(place.path('a.img'), 65536);
    const what = ['--control', 'control.sock', 'serve', '--linear', 'a.img', '--socket', 's.sock'];
    const stdout = how === 'without room' ? '/dev/full' : '>(true)';
    const before = ['bash', '-c', `exec "$@" > ${stdout}`, 'bash'];
    const serve = startBehind(before, place.folder, DMIO, ...what);
    await serve.until(() => dmio(place.folder, 'ls').code === 0);
    // It has told where it is by now.
    for (let again = 0; again < 3; again += 1) expect(dmio(place.folder, 'ls').code).toBe(0);
    expect(await serve.stop()).toBe(0);
  });

  it.each([
    ['SIGTERM', false],
    ['SIGTERM', true],
    ['the client of --stdio', true],
  ])(
    'of a mirror whose legs do not say who is in sync does, when it is ended by %s (a leg is out: %s)',
    async (end, isDegraded) => {
      for (const leg of ['a.img', 'b.img']) writeFileSync(place.path(leg), Buffer.alloc(2 ** 20));
      const isStdio = end !== 'SIGTERM';
      const where = isStdio ? ['--stdio'] : ['--socket', 'nbd.sock'];
      const command = ['--control', 'control.sock', 'serve', '--mirror', 'a.img', 'b.img'];
      // Stdin, so a client of --stdio, is gone when the file is there.
      const client = 'exec "$@" < <(until [ -e gone ]; do sleep 0.1; done)';
      const before = isStdio ? ['bash', '-c', client, 'bash'] : [];
      const serve = startBehind(before, place.folder, DMIO, ...command, ...where);
      await serve.until(() => dmio(place.folder, 'ls').code === 0);
      ok('wait', 'data', '--in-sync', '--timeout', '60');
      if (isDegraded) ok('leg', 'fail', 'data', 'a.img');
      if (isStdio) writeFileSync(place.path('gone'), '');
      expect(await (isStdio ? serve.exited : serve.stop())).toBe(0);
      const warning = `these legs are not in sync, so do not use them as the source (first) leg of a new mirror: ${place.path('a.img')} (failed)`;
      // Before it is what the log says.
      expect(serve.stderr.trimEnd().split('\n').at(-1)).toBe(isDegraded ? warning : '');
    },
  );
});
