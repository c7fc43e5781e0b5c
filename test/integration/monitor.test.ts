// Runs `dmio monitor` as a process, connected to the read-only status socket of a real daemon.
import { once } from 'node:events';
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import type { AddressInfo } from 'node:net';
import { join } from 'node:path';

import { readReport } from '../../cli/local/monitor/report.ts';
import { dmio, startDaemon, startProgram, startWithWrapper } from '../support/process/programs.ts';
import { DMIO } from '../support/process/test-process.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const dir = createTempDir();
const STATUS_SOCKET = ['--control', 'status.sock'];

it('delivers every alert to a working webhook while another webhook and a program fail', async () => {
  const daemon = await startDaemon(dir, '--status-socket', 'status.sock');
  for (const name of ['m', 'n'])
    expect(dmio(dir, 'create', name, '--mirror', `${name}.a`, `${name}.b`, '--size=1M').code).toBe(
      0,
    );
  expect(dmio(dir, ...STATUS_SOCKET, 'remove', 'm').stderr).toContain('status socket is read-only');

  let posted = '';
  const server = createServer((request, response) => {
    if (request.url !== '/working') return; // All other requests hang.
    request.on('data', (part: Buffer) => (posted += part.toString()));
    request.on('end', () => response.end());
  }).listen(0, '127.0.0.1');
  await once(server, 'listening');
  const origin = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  writeFileSync(join(dir, 'webhook'), `${origin}/working\n`, { mode: 0o400 });
  writeFileSync(join(dir, 'dmiod.toml'), '[alerts]\nmail = []\n');
  const monitor = startWithWrapper(
    ['env', 'RUNTIME_DIRECTORY=.'],
    dir,
    ...[DMIO, ...STATUS_SOCKET, 'monitor', '--config', 'dmiod.toml', '--state-file', 'known'],
    ...['--webhook', `${origin}/SECRET`, '--run', '/bin/false'],
  );
  try {
    await monitor.waitUntil(() => existsSync(join(dir, 'known')));
    expect(JSON.parse(readFileSync(join(dir, 'known'), 'utf8'))).toMatchObject({
      names: ['m', 'n'],
    });
    await monitor.waitUntil(() => monitor.stderr.includes('status.sock: m, n.'));
    expect(monitor.stderr).toContain(`the webhook at ${origin}, and /bin/false.`);
    expect(readFileSync(`/proc/${monitor.pid}/cmdline`, 'utf8')).not.toContain('SECRET');
    expect(readReport(dir)?.destinations).toEqual({
      mail: [],
      webhooks: [origin, origin],
      run: ['/bin/false'],
    });
    for (const name of ['m', 'n']) {
      expect(dmio(dir, 'leg', 'fail', name, '1').code).toBe(0);
      await monitor.waitUntil(() => posted.includes(`"kind":"degraded","device":"${name}"`));
    }
    await monitor.waitUntil(() => monitor.stderr.includes('to /bin/false: exit code 1'));
    // systemd restarts the monitor, which then reads the old file.
    writeFileSync(join(dir, 'monitor'), 'OPTIONS="--run /bin/true"\n');
    expect(await monitor.exited).toBe(1);
  } finally {
    await monitor.stop();
    await daemon.stop();
    server.close().closeAllConnections();
  }
});

it('keeps running with an invalid config file, and sends an alert about it', async () => {
  const broken = createTempDir();
  writeFileSync(join(broken, 'handler'), '#!/bin/sh\necho "handled $1" >&2\n', { mode: 0o755 });
  const config = 'engine = "diesel"\n[alerts]\nmail = []\nrun = "handler"\n';
  writeFileSync(join(broken, 'dmiod.toml'), config);
  const args = [...STATUS_SOCKET, 'monitor', '--config', 'dmiod.toml'];
  const monitor = startProgram(broken, DMIO, ...args);
  await monitor.waitUntil(() => monitor.stderr.includes('handled bad-config'));
  await monitor.waitUntil(() => monitor.stderr.includes('Waiting for the daemon'));
  await monitor.waitUntil(() => monitor.stdout.endsWith('\n'));
  expect(monitor.stdout).toContain('dmiod.toml:1: key "engine"');
  await monitor.stop();
});
