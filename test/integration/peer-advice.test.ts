// Tests that the status of a volume names the present cause, and only commands that fit it.
import { readFileSync, renameSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import type { Condition, DeviceStatus } from '../../core/control/status.ts';
import { type MoveHost, waitForServer } from '../support/process/move-hosts.ts';
import { formatPeersSection, getPeerAddress } from '../support/process/peers.ts';
import { QemuIo } from '../support/process/qemu-io.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';
import { pollUntil } from '../support/util/poll.ts';

const fixture = new SharedHosts();

async function createVolume(): Promise<[MoveHost, MoveHost]> {
  const hosts = await fixture.start();
  await hosts[0].createVolume();
  return hosts;
}

async function write(host: MoveHost, pattern: number, size = '4k'): Promise<void> {
  const client = await QemuIo.open(host.socket, 'data');
  expect(await client.run(`write -P ${pattern} 0 ${size}`)).toMatch(/^wrote/);
  await client.close();
}

/** Returns the first status that has a condition with one of these codes. */
function waitForCondition(
  host: MoveHost,
  ...codes: readonly Condition['code'][]
): Promise<DeviceStatus> {
  return host.waitForStatus(({ conditions }) =>
    conditions.some(({ code }) => codes.includes(code)),
  );
}

const listCommands = ({ conditions }: DeviceStatus): string[] =>
  conditions.flatMap(({ command }) => command ?? []);

async function reload(host: MoveHost, config: string): Promise<void> {
  const countReloads = (): number => host.daemon?.stderr.split('reloaded').length ?? 0;
  const before = countReloads();
  writeFileSync(join(host.dir, 'dmiod.toml'), config);
  host.daemon?.signal('SIGHUP');
  await pollUntil(() => countReloads() > before);
}

/** Leaves a leg in a resync that takes much longer than the test. */
async function startSlowResync(server: MoveHost, leg: number): Promise<void> {
  await server.ok(`leg fail data ${leg}`);
  await write(server, 7, '24M');
  await server.ok('set data --resync-min-rate 64K --resync-max-rate 64K');
  await server.ok(`leg re-add data ${leg}`);
}

it('names the lost host on either host, and advises only a failover', async () => {
  const [a, b] = await createVolume();
  await a.kill();
  const forwarder = await waitForCondition(b, 'no-serving-host', 'health-unknown');
  expect(forwarder.conditions).toMatchObject([
    { action: 'If host a is powered off', command: 'dmio failover a' },
  ]);
  await b.kill();
  await a.start();
  const server = await waitForCondition(a, 'awaiting-fence');
  expect(server.conditions[0]?.message).toContain('waits for host b');
  expect(listCommands(server)).toEqual(['dmio failover b']);
});

it('waits for the host with the last current leg, and advises nothing', async () => {
  const [a, b] = await createVolume();
  await startSlowResync(a, 0);
  await a.ok('set data --leg-timeout peer://b/data.leg=2');
  await b.kill();
  await a.waitForStatus(({ state }) => ['suspended', 'failed'].includes(state));
  const status = await a.status();
  expect(status.conditions[0]).toMatchObject({ code: 'awaiting-last-leg', health: 'SUSPENDED' });
  expect(status.conditions[0]?.message).toContain('waits for host b');
  expect(listCommands(status).filter((command) => !command.startsWith('dmio wait'))).toEqual([]);
});

it.each(['outdated', 'resyncing'])('advises no failover to a leg that is %s', async (state) => {
  const [a, b] = await createVolume();
  await (state === 'outdated' ? a.ok('leg fail data 1') : startSlowResync(a, 1));
  await a.kill();
  const { conditions } = await waitForCondition(b, 'no-serving-host', 'health-unknown');
  expect(conditions).toMatchObject([{ command: null }]);
  expect(conditions[0]?.message).toContain('a failover is not possible');
});

it('advises a failover to a leg that an interrupted resize has enlarged', async () => {
  const [a, b] = await createVolume();
  await b.ok('resize data.leg +4M');
  await a.kill();
  const status = await waitForCondition(b, 'no-serving-host', 'health-unknown');
  expect(listCommands(status)).toEqual(['dmio failover a']);
  await b.ok('failover a');
  await write(b, 1);
});

it('advises a replacement for a lost leg file, but not for a host that is switched off', async () => {
  const [a, b] = await createVolume();
  await b.kill('SIGTERM');
  const { conditions } = await waitForCondition(a, 'leg-down');
  expect(conditions).toMatchObject([{ command: null }]);
  expect(conditions[0]?.message).toContain('until host b returns');
  renameSync(join(b.dir, 'legs/data.img'), join(b.dir, 'lost.img'));
  await b.start();
  await a.waitForStatus((status) => listCommands(status).length > 0);
  const [condition] = (await a.status()).conditions;
  expect(condition?.message).toContain('host b answers, but cannot provide');
  await a.ok(condition?.command?.replace('dmio ', '') ?? '');
  await waitForServer([a]);
});

it('shows why a serving host that answers does not serve', async () => {
  const [a, b] = await createVolume();
  await Promise.all([a.kill(), b.kill()]);
  for (const { dir } of [a, b]) renameSync(join(dir, 'legs/data.img'), join(dir, 'lost.img'));
  await Promise.all([a.start(), b.start()]);
  const status = await waitForCondition(b, 'start-failed');
  expect(JSON.stringify(status.conditions)).not.toMatch(/failover|assemble/);
});

/** Makes each host serve the volume alone and write to it, and then lets the hosts reach each other again. */
async function splitBrain(a: MoveHost, b: MoveHost): Promise<void> {
  await b.kill();
  const config = readFileSync(join(a.dir, 'dmiod.toml'), 'utf8');
  // Each host looks for the other at an address where nothing listens.
  const withoutHost = (host: string): string =>
    config.replace(getPeerAddress(host), getPeerAddress('d').replace(/\d+$/, '9'));
  await reload(a, withoutHost('b'));
  writeFileSync(join(b.dir, 'dmiod.toml'), withoutHost('a'));
  await b.start();
  await Promise.all([
    call(a.control, 'failover', { host: 'b' }),
    call(b.control, 'failover', { host: 'a' }),
  ]);
  await Promise.all([write(a, 1), write(b, 2)]);
  await Promise.all([reload(a, config), reload(b, config)]);
}

it('keeps serving when it learns that another host uses the leg that it has given up', async () => {
  const [a, b] = await createVolume();
  // A re-add would close the old connection, whose next attempt brings that news.
  await a.kill('SIGTERM');
  writeFileSync(
    join(a.dir, 'dmiod.toml'),
    `auto-re-add = false\n${formatPeersSection(fixture.dir)}`,
  );
  await waitForServer([await a.start()]);
  await splitBrain(a, b);
  await pollUntil(() => a.daemon?.stderr.includes('host b has taken it over') === true);
  await write(a, 3);
  expect(await a.status()).toMatchObject({ role: 'serve', state: 'degraded' });
});

it.each(['a', 'b'])('headlines a split brain, which the command on host %s ends', async (name) => {
  const [a, b] = await createVolume();
  await splitBrain(a, b);
  const [loser, winner] = name === 'a' ? [a, b] : [b, a];
  await waitForCondition(winner, 'split-brain');
  const [commands = ''] = listCommands(await waitForCondition(loser, 'split-brain'));
  for (const host of [a, b]) expect(await host.ok('status data')).toMatch(/^data .* SPLIT BRAIN/);
  for (const command of commands.split(' && ')) await loser.ok(command.replace('dmio ', ''));
  expect((await waitForServer([a, b])).name).toBe(winner.name);
  expect((await loser.read('data.leg'))[0]).toBe(winner === a ? 1 : 2);
});
