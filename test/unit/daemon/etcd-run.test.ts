// Tests how a restart of etcd is told from a step of its clock.
import { once } from 'node:events';
import { createServer } from 'node:http';
import type { AddressInfo } from 'node:net';

import { RunTracker, type RunSample } from '../../../daemon/witness/etcd-run.ts';
import { connectMember } from '../../../daemon/witness/etcd.ts';

const BOOT_SECONDS = 1_800_000_000.4;

/** Computes what etcd reports. `started` and `now` are seconds since the boot, and `step` is the clock's error. */
function sample({ started = 10.25, now = 1000, step = 0, id = 'a' }): RunSample {
  return {
    id,
    startSeconds: Math.floor(BOOT_SECONDS + step) + started,
    dateMs: 1000 * Math.floor(BOOT_SECONDS + step + now),
    receivedMs: 1000 * now + 777,
  };
}

function isSameRun(first: RunSample, ...later: readonly RunSample[]): boolean {
  const tracker = new RunTracker();
  const [name] = tracker.identify(first);
  return later.map((one) => tracker.identify(one).includes(name)).at(-1) === true;
}

it.each([0.7, -0.5, 3600.3, -1e8])('recognizes the process after a step of %d seconds', (step) => {
  expect(isSameRun(sample({}), sample({ now: 1002.9, step }), sample({ now: 1005, step }))).toBe(
    true,
  );
});

it.each<[string, RunSample, RunSample]>([
  ['a restart', sample({}), sample({ started: 1001.25, now: 2000 })],
  ['a restart with a step', sample({}), sample({ started: 1001.25, now: 2000, step: -990 })],
  ['a restart just after the start', sample({ now: 11 }), sample({ started: 12.25 })],
  ['a copy that was already running', sample({}), sample({ started: 20.25, now: 1002 })],
  ['a copy that started in the same second', sample({}), sample({ started: 10.26, now: 1002 })],
  ['another member', sample({}), sample({ id: 'b', now: 1002 })],
  ['a step without a Date header', sample({}), { ...sample({ now: 1002, step: 60 }), dateMs: NaN }],
  [
    'a revert to a snapshot of the memory',
    sample({}),
    { ...sample({ now: 500, step: 502 }), receivedMs: 1_002_777 },
  ],
])('takes %s for a new run', (_, before, after) => {
  expect(isSameRun(before, after)).toBe(false);
});

it('lets a member pass its verification after a step, but not after a restart', async () => {
  let startSeconds = Math.floor(Date.now() / 1000) - 3600.25;
  let stepSeconds = 0;
  const server = createServer((request, reply) => {
    reply.setHeader('date', new Date(Date.now() + 1000 * stepSeconds).toUTCString());
    const metrics = `etcd_server_id{server_id="a"} 1\nprocess_start_time_seconds ${startSeconds + stepSeconds}\n`;
    reply.end(request.url === '/metrics' ? metrics : '{"header":{"revision":"1"}}');
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  try {
    const member = await connectMember({ urls: [url] }, url);
    stepSeconds = 90;
    await member.verifyRun();
    expect(await connectMember({ urls: [url] }, url)).toMatchObject({ formerRuns: [member.run] });
    startSeconds += 3600;
    await expect(member.verifyRun()).rejects.toThrow('etcd has restarted');
  } finally {
    server.close().closeAllConnections();
  }
});
