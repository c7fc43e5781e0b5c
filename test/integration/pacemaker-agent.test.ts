// Tests the Pacemaker resource agent (systemd/pair/device) against two real daemons, with a stand-in for
// Pacemaker's fencing history. At the start of each test, host "a" serves the volume "data", and "b"
// forwards. test/system/cluster covers the agent in a real cluster.
import {
  appendFileSync,
  existsSync,
  mkdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { WriteOracle } from '../support/nbd/tagged-writer.ts';
import { waitForProgress, type MoveHost } from '../support/process/move-hosts.ts';
import { runAsync, type RunResult } from '../support/process/run.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';
import { DMIO } from '../support/process/test-process.ts';
import { ROOT } from '../support/root.ts';
import { pollUntil } from '../support/util/poll.ts';

/** The exit codes of an OCF resource agent. */
const OCF = { SUCCESS: 0, ERR_GENERIC: 1, NOT_RUNNING: 7 } as const;

const fixture = new SharedHosts();
let a: MoveHost;
let b: MoveHost;

beforeEach(async () => {
  writeProgram('dmio', `echo "$*" >>calls; exec '${process.execPath}' '${DMIO}' "$@"`);
  setHistory();
  [a, b] = await fixture.startPair('--size 16M --exclusive');
  await b.waitForStatus(({ legs }) => legs.length > 0);
});

function writeProgram(name: string, script: string): void {
  mkdirSync(join(fixture.dir, 'bin'), { recursive: true });
  writeFileSync(join(fixture.dir, 'bin', name), `#!/bin/sh\n${script}\n`, { mode: 0o755 });
}

/** Makes `stonith_admin` list these fencings. The default is a successful reboot at this moment. */
function setHistory(...events: { target: string; status?: string; atMs?: number }[]): void {
  const lines = events.map(({ target, status = 'success', atMs = Date.now() }) => {
    const completed = new Date(atMs).toISOString().replace('T', ' ');
    return `echo '<fence_event action="reboot" target="${target}" status="${status}" completed="${completed}"/>'`;
  });
  writeProgram('stonith_admin', lines.join('\n'));
}

/** Runs one action for the volume "data". A timeout of 1 ms leaves the agent no time for retries. */
function runAgent(host: MoveHost, action: string, ...variables: string[]): Promise<RunResult> {
  mkdirSync(join(host.dir, 'run'), { recursive: true });
  const environment = [
    `PATH=${join(fixture.dir, 'bin')}:/usr/sbin:/usr/bin:/sbin:/bin`,
    `HA_RSCTMP=${join(host.dir, 'run')}`,
    'OCF_ROOT=/usr/lib/ocf',
    'OCF_RESKEY_name=data',
    `OCF_RESKEY_control=${host.control}`,
    `OCF_RESKEY_CRM_meta_on_node=${host.name}`,
    'OCF_RESKEY_CRM_meta_interval=2000',
    'OCF_RESKEY_CRM_meta_timeout=1',
    ...variables,
  ];
  return runAsync(host.dir, 'env', ...environment, 'sh', join(ROOT, 'systemd/pair/device'), action);
}

async function expectCode(host: MoveHost, action: string, code: number): Promise<void> {
  expect(await runAgent(host, action)).toMatchObject({ code });
}

/** Starts the resource with retries, because a daemon may not have noticed the latest event yet. */
async function start(host: MoveHost, action = 'start'): Promise<void> {
  const result = await runAgent(host, action, 'OCF_RESKEY_CRM_meta_timeout=600000');
  expect(result).toMatchObject({ code: OCF.SUCCESS });
}

/** Monitors the stopped resource until the agent has seen the leg in sync. A busy server may answer too late. */
function monitorStandby(host: MoveHost): Promise<void> {
  return pollUntil(async () => {
    await expectCode(host, 'monitor', OCF.NOT_RUNNING);
    return existsSync(join(host.dir, 'run/dmiod-data.seen'));
  });
}

async function expectWritable(host: MoveHost): Promise<void> {
  await (await host.startWriter(new WriteOracle(2 ** 20))).stop();
}

it('moves the volume under a client that migrates, and leaves the volume running at a stop', async () => {
  await start(a);
  const writer = await a.startLightWriter();
  await expectCode(a, 'migrate_to', OCF.SUCCESS);
  await start(b, 'migrate_from');
  await expectCode(a, 'stop', OCF.SUCCESS);
  await expectCode(a, 'monitor', OCF.NOT_RUNNING);
  await expectCode(b, 'monitor', OCF.SUCCESS);
  expect((await b.status()).role).toBe('serve');
  await waitForProgress(writer);
  await writer.stop();
});

it('continues without the standby only after a new and successful fencing', async () => {
  await start(a);
  await b.kill();
  setHistory({ target: 'b', atMs: Date.now() - 3_600_000 }, { target: 'b', status: 'failed' });
  await expectCode(a, 'monitor', OCF.SUCCESS);
  expect(readFileSync(join(a.dir, 'calls'), 'utf8')).not.toContain('failover');
  setHistory({ target: 'b' });
  await expectCode(a, 'monitor', OCF.SUCCESS);
  await expectWritable(a);
});

it('fails over once for each fencing that is not older than its timestamp', async () => {
  const countFailovers = (): number =>
    readFileSync(join(a.dir, 'calls'), 'utf8').split('failover').length - 1;
  await start(a);
  await b.kill();
  // A time in the future has the same effect as one within the second of the timestamp.
  const first = { target: 'b', atMs: Date.now() + 3_600_000 };
  setHistory(first);
  await start(a);
  const count = countFailovers();
  expect(count).toBeGreaterThan(0);
  await expectCode(a, 'monitor', OCF.SUCCESS);
  expect(countFailovers()).toBe(count);
  setHistory(first, { target: 'b', atMs: first.atMs + 1000 });
  await expectCode(a, 'monitor', OCF.SUCCESS);
  expect(countFailovers()).toBe(count + 1);
});

it('takes over only its own volume from a fenced node', async () => {
  await a.createVolume('other', 16);
  await monitorStandby(b);
  await a.kill();
  await expectCode(b, 'start', OCF.ERR_GENERIC);
  setHistory({ target: 'a' });
  await start(b);
  await expectWritable(b);
  const { devices } = await call(b.control, 'status', { name: 'other' });
  expect(devices[0]?.role).toBe('forward');
  expect((await b.dmio('failover a typo')).stderr).toMatch(/has a volume typo(?!.*leg failover)/);
});

it('ends the right of a writer on the fenced node if this node serves already', async () => {
  await monitorStandby(a);
  const writer = await b.startLightWriter();
  await a.ok(`leg fail data ${b.leg}`);
  await b.kill();
  await writer.stop();
  setHistory({ target: 'b' });
  await start(a);
  await expectWritable(a);
});

it('starts on a node to which the volume has failed over, and fails on the former node', async () => {
  await start(a);
  const writer = await a.startLightWriter();
  await a.kill();
  await b.ok('failover a');
  await start(b);
  await a.start();
  await a.waitForStatus(({ state }) => state === 'failed');
  await expectCode(a, 'monitor', OCF.ERR_GENERIC);
  await writer.stop();
});

it.each(['serving', 'forwarding'])(
  'does not fail over to a %s node that boots alone',
  async (role) => {
    const [stale, survivor] = role === 'serving' ? [a, b] : [b, a];
    await stale.kill();
    await survivor.ok(`failover ${stale.name}`);
    await survivor.kill();
    await stale.start();
    await stale.waitForStatus(({ state }) => state === 'suspended');
    await expectCode(stale, 'monitor', OCF.NOT_RUNNING);
    setHistory({ target: survivor.name });
    const { code, stderr } = await runAgent(stale, 'start');
    expect(stderr).toContain('the other node may have newer data');
    expect(code).toBe(OCF.ERR_GENERIC);
    expect((await stale.status()).state).toBe('suspended');
  },
);

it('does not take over while the witness cannot tell whether the leg is current', async () => {
  appendFileSync(join(b.dir, 'dmiod.toml'), 'witness = ["https://127.0.0.1:1"]\n');
  b.daemon?.signal('SIGHUP');
  await b.waitForStatus(({ conditions }) => conditions.some(({ code }) => code === 'witness'));
  await monitorStandby(b);
  await a.kill();
  setHistory({ target: 'a' });
  expect((await runAgent(b, 'start')).stderr).toContain('the witness cannot tell');
  expect((await b.status()).role).toBe('forward');
});

it('fails to stop without a daemon, unless the resource was not started', async () => {
  await start(a);
  await a.kill();
  await expectCode(a, 'monitor', OCF.ERR_GENERIC);
  await expectCode(a, 'stop', OCF.ERR_GENERIC);
  rmSync(join(a.dir, 'run'), { recursive: true });
  await expectCode(a, 'monitor', OCF.NOT_RUNNING);
  await expectCode(a, 'stop', OCF.SUCCESS);
});
