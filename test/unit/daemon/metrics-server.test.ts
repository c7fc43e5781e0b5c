// Tests the HTTP server for the metrics page: its connection limit, and the Host header check that
// prevents DNS rebinding.
import { once } from 'node:events';
import { request } from 'node:http';
import { connect, type Socket } from 'node:net';
import { hostname } from 'node:os';

import type { LogFields } from '../../../core/base/ports.ts';
import {
  isAllowedHostHeader,
  MetricsServer,
  MAX_METRICS_CONNECTIONS,
} from '../../../daemon/devices/monitoring/metrics-server.ts';

/** The fields of the messages that the server has logged since it started listening. */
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

/**
 * Requests /metrics from 127.0.0.1 with `host` as the Host header, and returns the HTTP status
 * code.
 */
async function fetchStatus(host: string): Promise<number | undefined> {
  const httpRequest = request({
    host: '127.0.0.1',
    port,
    path: '/metrics',
    headers: { host },
  }).end();
  const [response] = (await once(httpRequest, 'response')) as [
    { statusCode?: number; resume(): void },
  ];
  response.resume();
  return response.statusCode;
}

it('evicts idle connections, so that they cannot lock out new clients', async () => {
  const idle: Socket[] = [];
  let closed = 0;
  const excess = 10;
  for (let i = 0; i < MAX_METRICS_CONNECTIONS + excess; i += 1) {
    const socket = connect(port, '127.0.0.1').on('close', () => (closed += 1));
    await once(socket, 'connect');
    idle.push(socket.resume());
  }
  expect(await fetchStatus('localhost')).toBe(200);
  while (closed <= excess) await new Promise((done) => setImmediate(done));
  expect(closed).toBe(excess + 1);
  // The log messages about evicted connections are rate-limited to five.
  expect(lines).toHaveLength(5);
  for (const socket of idle) socket.destroy();
});

it('accepts only Host headers that name this host', async () => {
  expect(await fetchStatus(`127.0.0.1:${port}`)).toBe(200);
  expect(await fetchStatus(`rebound.example:${port}`)).toBe(403);
  for (const name of ['10.0.0.1', '[::1]:9100', 'LOCALHOST:9100', 'mine.lan:1', hostname()]) {
    expect([name, isAllowedHostHeader(name, 'mine.lan')]).toEqual([name, true]);
  }
  for (const name of [
    '',
    'evil.example',
    'localhost.evil.example',
    '127.0.0.1.evil.example:9100',
  ]) {
    expect([name, isAllowedHostHeader(name, 'mine.lan')]).toEqual([name, false]);
  }
});
