// The etcd client, `dmiod --check-config` and `dmio doctor` against a real etcd.
import { once } from 'node:events';
import { appendFileSync, chmodSync, copyFileSync, writeFileSync } from 'node:fs';
import { createServer, type RequestListener } from 'node:http';
import type { AddressInfo } from 'node:net';
import { join } from 'node:path';

import type { WitnessConfig } from '../../daemon/nbd/remote/peers.ts';
import { checkWitness } from '../../daemon/witness/check.ts';
import { Endpoint } from '../../daemon/witness/endpoint.ts';
import { connectMember, connectWitness } from '../../daemon/witness/etcd.ts';
import { createCertificate, Etcd } from '../support/process/etcd.ts';
import { HOST_OPTIONS, useMoveFixture } from '../support/process/move-fixture.ts';
import { MoveHost } from '../support/process/move-hosts.ts';
import { formatPeersSection, getPeerAddress } from '../support/process/peers.ts';
import { runAsync } from '../support/process/run.ts';
import { DMIOD } from '../support/process/test-process.ts';
import { pollUntil } from '../support/util/poll.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const fixture = useMoveFixture();
const etcd = new Etcd(createTempDir());
const [url = ''] = etcd.config.urls;
const DEAD_URL = 'https://127.0.0.1:1';
const inDir = (name: string): string => join(etcd.dir, name);

beforeAll(async () => {
  await etcd.create();
  await createCertificate(etcd.dir, 'other', getPeerAddress('d'));
  copyFileSync(inDir('hosts.key'), inDir('open.key'));
  chmodSync(inDir('open.key'), 0o644);
});
afterAll(() => etcd.kill());

function checkConfig(lines: string, ...env: string[]) {
  writeFileSync(join(fixture.dir, 'dmiod.toml'), formatPeersSection(fixture.dir) + lines);
  const args = [DMIOD, '--config', 'dmiod.toml', '--host-name', 'a', '--check-config'];
  return runAsync(fixture.dir, 'env', ...env, process.execPath, ...args);
}

async function checkServer(listener: RequestListener): ReturnType<typeof checkWitness> {
  const server = createServer(listener).listen(0, '127.0.0.1');
  await once(server, 'listening');
  const checks = await checkWitness({
    urls: [`http://localhost:${(server.address() as AddressInfo).port}`],
  });
  server.close().closeAllConnections();
  return checks;
}

describe('the etcd client', () => {
  it('swaps a value only at its current version', async () => {
    const member = await connectMember(etcd.config, url);
    expect(await member.read('k')).toMatchObject({ value: null, version: 0 });
    const version = (await member.swap('k', 0, 'ä')) ?? -1;
    expect(await member.swap('k', 0, 'late')).toBeNull();
    expect(await member.swap('k', version + 1, null)).toBeNull();
    expect(await member.read('k')).toEqual({
      value: 'ä',
      version,
      createRevision: version,
      writeCount: 1,
    });
    expect(await member.swap('k', version, null)).toBe(0);
    expect(await member.read('k')).toMatchObject({ value: null, version: 0 });
  });

  it('returns the usable members, and a problem for each other URL', async () => {
    const { members, problems } = await connectWitness({ ...etcd.config, urls: [DEAD_URL, url] });
    expect(members).toHaveLength(1);
    expect(problems).toEqual([expect.stringContaining(`${DEAD_URL}: connection refused`)]);
  });

  it('finds a member unusable that still answers reads, but has no space for a write', async () => {
    const config = { ...etcd.config };
    const setAlarm = (action: string): Promise<unknown> =>
      new Endpoint(url, config).request(
        '/v3/maintenance/alarm',
        JSON.stringify({ action, alarm: 'NOSPACE', memberID: '1' }),
      );
    await connectMember(config, url);
    await setAlarm('ACTIVATE');
    try {
      const hasNoSpace = async (): Promise<boolean> =>
        String((await connectWitness(config)).problems).includes('database space exceeded');
      await pollUntil(hasNoSpace, { intervalMs: 500 });
      expect((await connectWitness(config)).members).toEqual([]);
    } finally {
      await setAlarm('DEACTIVATE');
    }
  });

  it('notices a restart from a copy of the data directory', async () => {
    const member = await connectMember(etcd.config, url);
    await Promise.all([member.verifyRun(), member.verifyRun()]);
    await etcd.copyData()();
    await expect(member.verifyRun()).rejects.toThrow('etcd has restarted');
  });

  it('gives up on a hung etcd, also with more requests than connections', async () => {
    const member = await connectMember(etcd.config, url);
    etcd.signal('SIGSTOP');
    const reads = Array.from({ length: 40 }, () => member.read('k').catch(String));
    const errors = new Set(await Promise.all(reads));
    etcd.signal('SIGCONT');
    expect([...errors]).toEqual([expect.stringContaining(`${url}: no reply in 3 s`)]);
    await etcd.start();
  });

  it.each<[Partial<WitnessConfig>, string]>([
    [{ caFile: undefined }, 'its certificate is not trusted'],
    [{ caFile: inDir('other.crt') }, 'its certificate is not trusted'],
    [{ caFile: inDir('absent') }, 'absent: no such file'],
    [{ caFile: inDir('hosts.key') }, 'does not contain a valid certificate'],
    [{ certFile: undefined, keyFile: undefined }, "etcd rejects this host's certificate"],
    [{ certFile: inDir('other.crt'), keyFile: inDir('other.key') }, "rejects this host's"],
    [{ keyFile: inDir('other.key') }, 'is not the unencrypted private key of'],
    [{ keyFile: inDir('open.key') }, 'every user has access to this key'],
  ])('explains the wrong setting %#: %j', async (change, cause) => {
    // etcd closes the connection after its TLS alert, and the reset can overtake the alert.
    const check = async () => (await checkWitness({ ...etcd.config, ...change }))[0];
    await pollUntil(async () => {
      const { result, message } = (await check()) ?? {};
      if (result !== 'down') expect(message).toContain(cause);
      return result === 'misconfigured';
    });
  });

  const metrics = 'etcd_server_id{server_id="1"} 1\nprocess_start_time_seconds 1\n';
  it.each<[string, RequestListener]>([
    ['/metrics lacks etcd_server_id', (_, reply) => reply.end('hello')],
    ['/metrics returned HTTP 404', (_, reply) => reply.writeHead(404).end()],
    ['the reply to /v3/kv/txn is invalid', (_, reply) => reply.end(metrics)],
    [
      'redirects to https://localhost:2, and',
      (_, reply) => reply.writeHead(308, { location: 'https://u:p@localhost:2/x?y' }).end(),
    ],
    ['the reply is too large', (_, reply) => reply.end(Buffer.alloc(9 * 2 ** 20))],
  ])('rejects another server with "%s"', async (cause, listener) => {
    const checks = await checkServer(listener);
    expect(checks.map(({ message }) => message)).toEqual([expect.stringContaining(cause)]);
  });

  it.each([
    [400, { code: 9, message: 'etcdserver: rpc not supported for learner' }],
    [499, { code: 1, message: 'etcdserver: request canceled' }],
  ])('takes status %d with %j from etcd 3.6 for an outage', async (status, error) => {
    const checks = await checkServer((request, reply) => {
      if (request.url === '/metrics') reply.end(metrics);
      else reply.writeHead(status).end(JSON.stringify(error));
    });
    expect(checks).toContainEqual(expect.objectContaining({ result: 'down' }));
  });

  it("gets the member's clock with its metrics", async () => {
    const { dateMs } = await new Endpoint(url, etcd.config).request('/metrics');
    expect(Math.abs(Date.now() - dateMs)).toBeLessThan(60_000);
  });
});

describe('dmiod --check-config', () => {
  it('accepts a working witness', async () => {
    expect(await checkConfig(etcd.formatConfig())).toMatchObject({ code: 0, stderr: '' });
  });

  it.each(['NODE_EXTRA_CA_CERTS', 'SSL_CERT_FILE'])(
    'trusts %s without a CA file',
    async (variable) => {
      const lines = etcd.formatConfig({ ...etcd.config, caFile: undefined });
      expect(await checkConfig(lines)).toMatchObject({ code: 1, stdout: '' });
      const result = await checkConfig(lines, `${variable}=${inDir('witness.crt')}`);
      expect(result).toMatchObject({ code: 0, stderr: '' });
    },
  );

  it('only warns of a witness that is down, and of plain HTTP', async () => {
    const { code, stderr } = await checkConfig('witness = ["http://0.0.0.0:1"]');
    expect(stderr).toMatch(/warning: .*connection refused.*\n.*warning: .*does not use TLS/);
    expect(code).toBe(0);
  });

  it.each([
    ['witness = ["192.0.2.3:2379"]', 'key "peers.witness.0": expected a URL'],
    ['witness = ["https://user:secret@w"]', 'key "peers.witness.0": expected a URL'],
    ['witness-cert-file = "c"', 'also set witness-key-file'],
  ])('rejects %s', async (line, message) => {
    const { code, stderr } = await checkConfig(line);
    expect(stderr).toContain(message);
    expect(code).toBe(1);
  });
});

it('starts without the certificate file, which dmio doctor reports until a reload names another', async () => {
  const host = new MoveHost(join(fixture.dir, 'a'), HOST_OPTIONS);
  const file = join(host.dir, 'dmiod.toml');
  appendFileSync(file, etcd.formatConfig({ ...etcd.config, caFile: 'absent' }));
  await host.start();
  expect(await host.ok('doctor')).toMatch(/^BAD +witness .*\/a\/absent: no such file/m);
  writeFileSync(file, formatPeersSection(fixture.dir) + etcd.formatConfig());
  host.daemon?.signal('SIGHUP');
  await pollUntil(() => host.daemon?.stderr.includes('config file reloaded') === true);
  expect(await host.ok('doctor')).toMatch(/^ok +witness /m);
});

it('reports an etcd that demands a user name', async () => {
  await etcd.ctl('user', 'add', 'root:secret');
  await etcd.ctl('auth', 'enable');
  const [check] = await checkWitness(etcd.config);
  expect(check?.message).toContain('cannot log in as an etcd user');
});
