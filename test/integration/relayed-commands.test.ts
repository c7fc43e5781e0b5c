// Tests that a forwarding host gives the answers of the serving host, and that neither trusts the other.
import { call } from '../../cli/client/connection.ts';
import { ask } from '../../daemon/devices/peers/messages.ts';
import { parseRelayedResult } from '../../daemon/devices/peers/results.ts';
import { joinPeers } from '../support/process/peers.ts';
import { QemuIo } from '../support/process/qemu-io.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';

const fixture = new SharedHosts();
const name = 'data';

it('lists the snapshots and clients of the serving host, and says when it cannot', async () => {
  const [a, b] = await fixture.startPair();
  expect(await b.ok('snapshot create data@x')).toBe('created snapshot data@x\n');
  for (const line of ['snapshot ls', 'snapshot ls data'])
    expect(await b.ok(line)).toContain('data@x');
  const guest = await QemuIo.open(a.socket, name);
  expect(await b.ok('clients data')).toContain('on host a: qemu-io');
  await guest.close();
  expect((await b.dmio('snapshot remove data@y')).code).toBe(4);
  await a.kill();
  expect(await b.dmio('snapshot ls')).toMatchObject({
    stdout: expect.not.stringContaining('no snapshots') as unknown,
    stderr: expect.stringContaining('served by host a') as unknown,
  });
  expect((await b.dmio('snapshot ls data')).code).toBe(1);
  expect(await b.ok('clients data')).toContain('The clients on host a are unknown');
});

it('shows a warning of the serving host once, and only until it is acknowledged', async () => {
  const [a, b] = await fixture.startPair();
  await call(a.control, 'snapshot-failed', { name, label: 'auto', error: 'no space' });
  // A new client makes the forwarder fetch its copy of the incidents.
  await b.read();
  expect((await b.status()).conditions).toMatchObject([{ code: 'job-failed' }]);
  await b.ok('acknowledge data');
  expect((await b.status()).conditions).toEqual([]);
});

it('has the new size when a resize returns, and waits for the legs of the serving host', async () => {
  const [, b] = await fixture.startPair('--size 32M');
  const guest = await QemuIo.open(b.socket, name);
  const report = await call(b.control, 'resize', { name, sizeBytes: 48 << 20, reconnect: true });
  expect(report.warnings).toEqual([]);
  expect((await b.status()).connections).toBe(0);
  await guest.kill();
  await b.ok('leg fail data 0');
  await expect(call(b.control, 'wait', { name, timeoutMs: 0 })).rejects.toThrow('is degraded');
  const waiting = call(b.control, 'wait', { name });
  await b.ok('leg re-add data 0');
  expect(await waiting).toMatchObject({ state: 'in-sync' });
});

it('declines paths, other devices and commands that are not relayed', async () => {
  const [a, b] = await fixture.startPair();
  await a.ok('create local --mirror 0.img 1.img --size 8M');
  joinPeers(fixture.dir);
  const accepted = { action: 'command', command: 'resume', args: { name } } as const;
  expect(await ask({ host: 'a', name }, accepted)).toMatchObject({ value: { state: 'ACTIVE' } });
  const requests = [
    [name, 'leg-add', { name, leg: `${a.dir}/x.img`, create: true }],
    [name, 'leg-re-add', { name, leg: 'nbd://192.0.2.1/x' }],
    [name, 'remove', { name }],
    [name, 'suspend', { name: 'local' }],
    [name, 'snapshot-create-group', { members: [{ name }, { name: 'local' }] }],
    [name, 'snapshot-ls', {}],
    [name, 'suspend', { name, laterOption: true }],
    ['local', 'leg-fail', { name: 'local', leg: '0' }],
  ] as const;
  for (const [device, command, args] of requests) {
    const answer = ask({ host: 'a', name: device }, { action: 'command', command, args });
    await expect(answer).rejects.toMatchObject({ code: 'unsupported' });
  }
  await b.ok('create local --forward a');
  expect((await b.dmio('suspend local')).stderr).toContain('it is served by host a. Run the');
});

it('accepts no result about another device, and no unknown key', () => {
  const parse = (result: object) => parseRelayedResult('suspend', [name], result);
  expect(parse({ name: 'other', state: 'ACTIVE' })).toBeUndefined();
  expect(parse({ name, state: 'ACTIVE', uri: 'x' })).toEqual({ name, state: 'ACTIVE' });
});
