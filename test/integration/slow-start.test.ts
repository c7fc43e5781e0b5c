// Tests that a real daemon serves its devices although a leg hangs at startup, or an address on which
// the daemon should listen does not exist yet.
import { writeFileSync } from 'node:fs';

import { needs } from '../support/capabilities.ts';
import { createFaultyLeg } from '../support/process/faulty-leg.ts';
import {
  DAEMON_ARGS,
  isReady,
  startDaemon,
  startProgram,
  startWithWrapper,
} from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';

const sandbox = new Sandbox();

function expectServed(name: string, command: string): void {
  const args = ['-f', 'raw', '-c', command, sandbox.exportUri(name)];
  expect(runSync(sandbox.dir, 'qemu-io', ...args)).toMatchObject({ code: 0, stderr: '' });
}

describe('with a leg that hangs', () => {
  needs('FUSE');

  it.each([
    { step: 'opening', hang: 'freeze', recover: 'thaw' },
    { step: 'reading', hang: 'pauseServer', recover: 'resumeServer' },
  ] as const)('starts a mirror degraded if $step a leg hangs', async ({ hang, recover }) => {
    const leg = await createFaultyLeg(sandbox.dir, 'hung', 'pwrite', 4);
    const first = await startDaemon(sandbox.dir);
    const options = ['--size', '4M', '--assume-clean', '--leg-timeout', `${leg.path}=3`];
    sandbox.ok('create', 'data', '--mirror', leg.path, 'good.img', ...options);
    expect(await first.stop()).toBe(0);
    leg[hang]();

    const daemon = startProgram(sandbox.dir, ...DAEMON_ARGS);
    await daemon.waitUntil(() => daemon.stderr.includes('accepting commands'));
    expectServed('data', 'write -P 7 0 64k');
    const { state, legs } = sandbox.getStatus('data');
    expect([state, ...legs.map((one) => one.state)]).toEqual(['degraded', 'missing', 'in-sync']);
    expect(legs[0]?.reason).toContain('did not respond within 3 s');

    leg[recover]();
    // The leg stays locked until the abandoned call has returned.
    await daemon.waitUntil(() => runSync(sandbox.dir, 'flock', '-n', leg.path, 'true').code === 0);
    sandbox.reAddLeg('data', leg.path);
    sandbox.ok('wait', 'data', '--in-sync');
    expect(sandbox.readLegData(leg.path, 65536)).toEqual(Buffer.alloc(65536, 7));
  });
});

describe('in a network namespace', () => {
  needs('network namespaces');

  it('serves local clients at once, and listens on an address when the address appears', async () => {
    const config =
      'metrics = "192.0.2.1:10810"\nallow-remote-metrics = true\nallow-plain-tcp = true\nallow = ["anyone"]\n';
    writeFileSync(sandbox.path('dmiod.toml'), config);
    const args = [...DAEMON_ARGS, '--listen', 'tcp:192.0.2.1:10809', '--config', 'dmiod.toml'];
    // The kernel accepts any address until the namespace has at least one.
    const wrapper = ['unshare', '--net', 'sh', '-c', 'ip link set lo up && exec "$@"', 'sh'];
    const daemon = startWithWrapper(wrapper, sandbox.dir, ...args);
    await daemon.waitUntil(() => isReady(daemon));
    sandbox.ok('create', 'data', '--linear', 'data.img', '--size', '1M');
    expectServed('data', 'read -P 0 0 4k');
    expect(daemon.stderr).toMatch(/cannot listen on .*192\.0\.2\.1:10809.*trying again/);

    const inside = (script: string) =>
      runSync(sandbox.dir, 'nsenter', '--net', '--target', String(daemon.pid), 'sh', '-c', script);
    expect(inside('ip address add 192.0.2.1/32 dev lo').code).toBe(0);
    await daemon.waitUntil(() => daemon.stderr.includes('serving metrics'));
    await daemon.waitUntil(() => /192\.0\.2\.1:10809","msg":"listening/.test(daemon.stderr));
    expect(inside('nbdinfo --size nbd://192.0.2.1/data').stdout).toBe('1048576\n');
    expect(await daemon.stop()).toBe(0);
  });
});
