// What belongs to a volume is the same on its serving host and on a forwarding host.
import { appendFileSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import type { CommandArgs, CommandName } from '../../core/control/commands.ts';
import { ControlError } from '../../core/control/error.ts';
import type { Condition, DeviceStatus } from '../../core/control/status.ts';
import { HOST_OPTIONS } from '../support/process/move-fixture.ts';
import { type MoveHost, startPair, waitForProgress } from '../support/process/move-hosts.ts';
import { getPeerAddress } from '../support/process/peers.ts';
import { QemuIo } from '../support/process/qemu-io.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';
import { pollUntil } from '../support/util/poll.ts';

const fixture = new SharedHosts();
const EXCLUSIVE = '--size 64M --snapshot-space 8M --exclusive';

const listCodes = async (host: MoveHost) => (await host.status()).conditions.map((c) => c.code);
const hasCondition =
  (wanted: Condition['code']) =>
  ({ conditions }: DeviceStatus): boolean =>
    conditions.some(({ code }) => code === wanted);

const name = 'data';
const [leg, snapshot] = ['0', 'x'];
const transfer = { name, kind: 'backup', peer: '/x', outcome: { code: 'started' } } as const;
/** The outcome of each command on a forwarding host, or the test that covers it. */
const ON_FORWARDER: { [C in CommandName]: [CommandArgs<C>, string] | `see ${string}` } = {
  create: [{ name, linear: '/x' }, 'exists'],
  assemble: 'see move.test.ts',
  move: 'see move.test.ts',
  failover: 'see failover.test.ts',
  'zero-superblock': 'see volumes.test.ts',
  remove: 'see move.test.ts',
  attach: 'see test/system/vm-extra/pair.test.ts',
  'leave-peers': 'see test/system/vm-extra/pair.test.ts',
  detach: 'see test/system/vm-extra/pair.test.ts',
  acknowledge: [{ name }, 'done'],
  suspend: [{ name, flush: true }, 'done'],
  resume: [{ name }, 'done'],
  resize: [{ name }, 'done'],
  set: [{ name, options: { exclusive: true } }, 'done'],
  'snapshot-create': [{ name, snapshot }, 'done'],
  'snapshot-create-group': [{ members: [{ name }] }, 'done'],
  'snapshot-preview': [{ name, label: 'hourly', keep: 1 }, 'done'],
  'snapshot-hold': [{ name, snapshot, isHeld: false }, 'done'],
  'snapshot-ls': [{ name }, 'done'],
  'snapshot-diff': [{ name, from: snapshot }, 'done'],
  'snapshot-rollback': [{ name, snapshot }, 'done'],
  'snapshot-abandon': [{ name }, 'done'],
  'snapshot-remove': [{ name, snapshot }, 'done'],
  wait: [{ name }, 'done'],
  scrub: [{ name, action: 'start' }, 'done'],
  'zero-bad-blocks': [{ name }, 'forwarded'],
  resync: [{ name, action: 'start' }, 'done'],
  'confirm-fenced': [{ name }, 'forwarded'],
  'leg-re-add': [{ name, leg }, 'done'],
  'leg-fail': [{ name, leg }, 'done'],
  'leg-replace': [{ name, old: leg, leg: '/x' }, 'forwarded'],
  'leg-remove': [{ name, leg }, 'done'],
  'leg-add': [{ name, leg: 'peer://a/data.leg' }, 'done'],
  'snapshot-failed': [{ name, label: 'hourly', error: 'killed' }, 'done'],
  'transfer-report': [transfer, 'forwarded'],
  'incoming-open': [{ name }, 'forwarded'],
  'incoming-begin': 'see incoming-open, which must precede it',
  'incoming-grow-store': 'see incoming-open, which must precede it',
  'incoming-drop-snapshots': 'see incoming-open, which must precede it',
  'incoming-progress': 'see incoming-open, which must precede it',
  'incoming-commit': 'see incoming-open, which must precede it',
  'incoming-preview': 'see incoming-open, which must precede it',
  'incoming-close': 'see incoming-open, which must precede it',
  'clear-owner': [{ name }, 'done'],
  owner: [{}, 'done'],
  clients: [{ name, action: 'list' }, 'done'],
  attached: [{}, 'done'],
  ls: [{}, 'done'],
  status: [{}, 'done'],
  stats: [{ name }, 'done'],
  events: [{ name }, 'done'],
  overview: [{ open: [name] }, 'done'],
  version: [{}, 'done'],
  'check-witness': [{}, 'done'],
};

it('runs each command on a forwarding host, or names the serving host', async () => {
  const [, b] = await fixture.startPair();
  const [expected, outcomes]: [string[], string[]] = [[], []];
  for (const [command, row] of Object.entries(ON_FORWARDER)) {
    if (typeof row === 'string') continue;
    const outcome = await call(b.control, command as CommandName, row[0] as never).then(
      () => 'done',
      (error: unknown) => (error instanceof ControlError ? error.code : String(error)),
    );
    expected.push(`${command}: ${row[1]}`);
    outcomes.push(`${command}: ${outcome}`);
  }
  expect(outcomes).toEqual(expected);
  for (const line of ['backup data backups', 'backup data@x backups', 'snapshot mount data@x m'])
    expect((await b.dmio(line)).stderr).toContain('served by host a');
});

it('shows the health of the whole volume on a forwarding host', async () => {
  const [a, b] = await fixture.startPair();
  expect(await b.ok('status data')).toContain('data is HEALTHY');
  await a.ok('leg fail data 1');
  expect((await b.dmio('status data --check')).code).toBe(10);
  expect(await b.ok('status data')).toContain(`on host a, run:\n    dmio leg re-add data ${b.leg}`);
  await a.kill();
  expect(await listCodes(b)).toEqual([expect.stringMatching(/health-unknown|no-serving-host/)]);
});

it('knows the writers of a host that has not reconnected since a move', async () => {
  const [a, b] = await fixture.startPair(EXCLUSIVE);
  const c = await fixture.add('c');
  await c.forward();
  const guest = await QemuIo.open(c.socket, 'data');
  await expect(QemuIo.open(c.socket, 'data')).rejects.toThrow('Permission denied');
  await c.kill();
  await b.ok('move data');
  for (const { socket } of [a, b])
    await expect(QemuIo.open(socket, 'data')).rejects.toThrow('Permission denied');
  await guest.kill();
});

it('keeps the options in a failover, and revokes the writer of the former server', async () => {
  const [a, b] = await fixture.startPair(`${EXCLUSIVE} --max-read-errors 7`);
  const staleGuest = await QemuIo.open(a.socket, 'data');
  a.daemon?.signal('SIGSTOP');
  await b.ok('failover a');
  a.daemon?.signal('SIGCONT');
  expect((await b.status()).options).toMatchObject({ exclusive: true, maxReadErrors: 7 });
  await a.waitForStatus(hasCondition('writers-revoked'));
  const { role, conditions } = await a.status();
  expect(role).toBe('forward');
  expect(conditions.map(({ command }) => command)).toContain('dmio clients data');
  expect(await staleGuest.run('write -P 9 0 4k')).not.toContain('wrote');
  await staleGuest.kill();
  await a.waitForStatus((status) => !hasCondition('writers-revoked')(status));
  expect((await a.read())[0]).toBe(0);
});

it('applies the access rules of the serving host, and moves only if both hosts have them', async () => {
  const [a, b] = await fixture.startPair();
  const restrict = (host: MoveHost): void => {
    appendFileSync(join(host.dir, 'dmiod.toml'), '[device.data]\nallow = ["uid:64055"]\n');
    host.daemon?.signal('SIGHUP');
  };
  restrict(a);
  await b.waitForStatus(hasCondition('access-rules-differ'));
  await expect(QemuIo.open(b.socket, 'data')).rejects.toThrow();
  expect((await b.dmio('move data')).code).toBe(5);
  restrict(b);
  await b.waitForStatus(({ conditions }) => conditions.length === 0);
  await b.ok('move data');
});

it('keeps the jobs of a volume working after a move', async () => {
  await fixture.discard();
  const [a, b] = await startPair(fixture.dir, { ...HOST_OPTIONS, clientPort: 10809 });
  const c = await fixture.add('c');
  const backup = `backup data ${fixture.dir}/nas --if-active`;
  await a.ok(`${backup} --max-age 1s`);
  await b.ok('move data');
  await b.waitForStatus(hasCondition('job-overdue'));
  await b.ok(`${backup} --max-age 1h`);
  expect(await listCodes(a)).toEqual([]);
  for (const job of [backup, 'snapshot create data --if-active'])
    expect(await a.ok(job)).toContain('this host does not serve data');
  expect(await a.ok('scrub --due')).toBe('');
  await b.ok('snapshot create data@moved');
  await c.ok(`replicate nbd://${getPeerAddress('a')}/data copy --mirror copy.img`);
  expect(await c.ok('snapshot ls copy')).toContain('moved');
});

it('keeps a working connection to the serving host although new connections fail', async () => {
  const [a, b] = await fixture.startPair();
  const writer = await b.startLightWriter();
  // Only the forwarding host learns of the key that it presents from now on.
  const keyFile = join(fixture.dir, 'peers.key');
  writeFileSync(keyFile, `${'17'.repeat(32)}\n${readFileSync(keyFile, 'utf8')}`);
  b.daemon?.signal('SIGHUP');
  await pollUntil(() => (a.daemon?.stderr.match(/"level":40.*TLS/g) ?? []).length >= 2);
  await waitForProgress(writer);
  await writer.stop();
  expect(await listCodes(b)).toEqual(['health-unknown']);
});
