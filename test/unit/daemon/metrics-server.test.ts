// The metrics page on a socket: what strangers may hold of the daemon, and who is answered.
import { once } from 'node:events';
import { request } from 'node:http';
import { connect, type Socket } from 'node:net';
import { hostname } from 'node:os';

import type { LogFields } from '../../../core/base/ports.ts';
import {
  isOurName,
  MetricsServer,
  MOST_CONNECTIONS,
} from '../../../daemon/monitoring/metrics-server.ts';

const lines: LogFields[] = [];
const write = (fields: LogFields): void => void lines.push(fields);
let server: MetricsServer;
let port = 0;

beforeAll(async () => {
  const log = { info: write, warn: write, error: write };
  server = await MetricsServer.listen({ host: '127.0.0.1', port: 0 }, async () => 'page', log);
  port = Number(/:(\d+)\//.exec(String(lines.splice(0)[0]?.['metrics']))?.[1]);
});
afterAll(() => server.close());

async function statusFor(host: string): Promise<number | undefined> {
  const asked = request({ host: '127.0.0.1', port, path: '/metrics', headers: { host } }).end();
  const [response] = (await once(asked, 'response')) as [{ statusCode?: number; resume(): void }];
  response.resume();
  return response.statusCode;
}

it('idle connections keep nobody out, and no more than a few are held', async () => {
  const idle: Socket[] = [];
  let closed = 0;
  const more = 10;
  for (let i = 0; i < MOST_CONNECTIONS + more; i += 1) {
    const socket = connect(port, '127.0.0.1').on('close', () => (closed += 1));
    await once(socket, 'connect');
    idle.push(socket.resume());
  }
  expect(await statusFor('localhost')).toBe(200);
  while (closed <= more) await new Promise((done) => setImmediate(done));
  expect(closed).toBe(more + 1);
  // Of all these refusals a few lines.
  expect(lines).toHaveLength(5);
  for (const socket of idle) socket.destroy();
});

it('is read by its own names only', async () => {
  expect(await statusFor(`127.0.0.1:${port}`)).toBe(200);
  expect(await statusFor(`rebound.example:${port}`)).toBe(403);
  for (const name of ['10.0.0.1', '[::1]:9100', 'LOCALHOST:9100', 'mine.lan:1', hostname()]) {
    expect([name, isOurName(name, 'mine.lan')]).toEqual([name, true]);
  }
  for (const name of [
    '',
    'evil.example',
    'localhost.evil.example',
    '127.0.0.1.evil.example:9100',
  ]) {
    expect([name, isOurName(name, 'mine.lan')]).toEqual([name, false]);
  }
});
