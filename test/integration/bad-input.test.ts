// Tests that the dmiod daemon reports a startup error in one line, with exit code 2 for a usage
// error and 1 otherwise. These tests check the wording of the messages.
//
// The control socket is the Unix socket through which the `dmio` CLI sends commands. The state
// directory is where the daemon stores the list of devices to start.
import { writeFileSync } from 'node:fs';

import { dmio, dmiod, startDaemon } from '../support/process/programs.ts';
import type { RunResult } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';

const sandbox = new Sandbox();

beforeEach(() => {
  writeFileSync(sandbox.path('a.img'), Buffer.alloc(4096));
});

/**
 * Checks the exit code, and that the only output is `message` on stderr. `F/` in the message stands
 * for the test's directory.
 */
function expectErrorLine(result: RunResult, code: number, message: string): void {
  const stderr = `dmiod: ${message.replaceAll('F/', `${sandbox.dir}/`)}\n`;
  expect(result).toEqual({ code, stdout: '', stderr });
}

it('refuses the control socket and the state directory of a running daemon', async () => {
  await startDaemon(sandbox.dir);
  const second = ['--listen', 'unix:n2.sock'];
  expectErrorLine(
    dmiod(sandbox.dir, ...second, '--control', 'control.sock', '--state-dir', 's2'),
    1,
    'control socket F/control.sock: another process is already listening on it',
  );
  expectErrorLine(
    dmiod(sandbox.dir, ...second, '--control', 'c2.sock', '--state-dir', 'state'),
    1,
    'state directory F/state is in use by another daemon',
  );
  expectErrorLine(
    dmiod(sandbox.dir, '--control', 'a.img', '--state-dir', 's2', '--listen', 'unix:n2.sock'),
    1,
    'control socket F/a.img: the path exists and is not a socket',
  );
  expect(dmio(sandbox.dir, 'ls').code).toBe(0);
});

it('refuses socket and directory paths that cannot be created', () => {
  for (const [args, message] of [
    [['--listen', 'unix:/proc/x/n.sock'], 'NBD socket /proc/x/n.sock: no such file or directory'],
    [['--state-dir', '/proc/x/y'], 'state directory /proc/x/y: no such file or directory'],
    [['--control', 'a.img/c.sock'], 'control socket F/a.img/c.sock: not a directory'],
    [
      ['--control', `/tmp/${'x'.repeat(103)}`],
      `control socket /tmp/${'x'.repeat(103)}: the ` +
        'socket path is too long: 108 bytes (maximum 107)',
    ],
  ] as const) {
    const pathArgs = ['--control', 'c.sock', '--state-dir', 'state', '--log-level', 'silent'];
    expectErrorLine(dmiod(sandbox.dir, ...pathArgs, ...args), 1, message);
  }
});

it('reports an unknown config key with the file, the line and the allowed keys', () => {
  writeFileSync(
    sandbox.path('bad.toml'),
    'engine = "auto"\n\nlisten = ["unix:x"]\ncolour = "red"\n',
  );
  for (const extraArgs of [[], ['--check-config']]) {
    expectErrorLine(
      dmiod(sandbox.dir, '--config', 'bad.toml', ...extraArgs),
      1,
      'bad.toml:4: key "colour": unknown key (allowed: control, state-dir, listen, socket-mode, metrics, allow-remote-metrics, engine, log-level, auto-re-add, re-add-delay, allow-plain-tcp, allow, allow-read, allow-snapshots, [tls], [limits], [peers], [alerts], [device.NAME])',
    );
  }
  writeFileSync(sandbox.path('good.toml'), 'engine = "auto"\n');
  const good = dmiod(sandbox.dir, '--config', 'good.toml', '--check-config');
  expect(good).toEqual({ code: 0, stdout: 'OK\n', stderr: '' });
  writeFileSync(sandbox.path('idle.toml'), 'state-dir = "none"\n[device.dta]\nallow = []\n');
  expect(dmiod(sandbox.dir, '--config', 'idle.toml', '--check-config')).toMatchObject({
    code: 0,
    stderr: expect.stringContaining('warning: [device.dta] has no effect') as string,
  });
});

it.each([
  [['--bogus'], "unknown option '--bogus'"],
  [['extra'], 'too many arguments. Expected 0 arguments but got 1: extra.'],
  [
    ['--listen', 'x'],
    "option '--listen <ADDRESS>' argument 'x' is invalid. Expected unix:PATH or tcp:HOST:PORT.",
  ],
  [
    ['--listen', 'tcp:0.0.0.0:0'],
    '0.0.0.0 is reachable from other hosts, but TLS is not required. Require TLS, or allow unencrypted ' +
      'connections with allow-plain-tcp = true in the config file, or with dmiod --allow-plain-tcp',
  ],
  [
    // The control path is deliberately invalid. If the daemon wrongly accepted the metrics address,
    // it would still exit, and the test would fail instead of hanging.
    ['--metrics', '0.0.0.0:0', '--control', 'a.img/c.sock'],
    '--metrics: 0.0.0.0 is reachable from other hosts, and the metrics page has no authentication. To ' +
      'allow this, use --allow-remote-metrics (in the config file: allow-remote-metrics = true)',
  ],
  [
    ['--engine', 'warp'],
    "option '--engine <ENGINE>' argument 'warp' is invalid. Expected one of auto, uring, node.",
  ],
])('reports a usage error for %j', (args, message) => {
  expectErrorLine(dmiod(sandbox.dir, ...args), 2, message);
});
