// Tests the alerts that `dmio monitor` produces, and their delivery by mail, program and webhook.
//
// The monitor follows the daemon's events and the health of its devices. It yields alerts in
// batches, and the alerts of one batch are sent as one mail.
import { once } from 'node:events';
import { chmodSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import type { AddressInfo } from 'node:net';

import { followAlerts, type Alert } from '../../cli/monitor/alerts.ts';
import { formatMail } from '../../cli/monitor/mail.ts';
import { MonitorState } from '../../cli/monitor/state.ts';
import { call } from '../../cli/client/connection.ts';
import {
  waitForSync,
  ok,
  overwrite,
  path,
  dmio,
  expectRefused,
  stop,
  restart,
  start,
  startMirror,
  createLinear,
  MIB,
  write,
} from '../support/daemon/in-process.ts';

/**
 * Returns an endless generator of the alert batches for the test's daemon. `timeoutMs` is how long
 * the daemon may be unreachable before the generator reports that the daemon is gone.
 */
function watchAlerts(
  timeoutMs = 60_000,
  known = new MonitorState(),
): AsyncGenerator<readonly Alert[], never> {
  return followAlerts(
    { call: (command, args) => call(path('control.sock'), command, args) },
    { timeoutMs, known },
  );
}

/**
 * Reads batches until one ends with an alert of `lastKind`. Returns the messages, one per line,
 * with the test's directory removed from paths.
 */
async function readAlertsUntil(
  alerts: AsyncGenerator<readonly Alert[]>,
  lastKind: string,
): Promise<string> {
  let messages = '';
  for (let kind = ''; kind !== lastKind;) {
    const { value } = (await alerts.next()) as { readonly value: readonly Alert[] };
    kind = value.at(-1)?.kind ?? '';
    for (const { message } of value) messages += `${message.replaceAll(path('/'), '')}\n`;
  }
  return messages;
}

it('reports existing problems at startup, and reports recovery across a daemon restart', async () => {
  await startMirror();
  await ok('leg fail data b.img');
  const alerts = watchAlerts();
  expect(await readAlertsUntil(alerts, 'degraded')).toMatch(
    /^data is DEGRADED: 1 of 2 legs in sync\. Leg b\.img was failed manually\. To re-add it, /,
  );
  // The daemon restarts and the leg recovers before the monitor polls again.
  await restart();
  await ok('leg re-add data b.img');
  await waitForSync();
  const messages = await readAlertsUntil(alerts, 'safe');
  expect(messages).toMatch(/^data: leg b\.img is in sync$/m);
  expect(messages).toMatch(/^data is HEALTHY: all 2 legs are in sync\.$/m);
});

it('formats one mail for a leg failure, with the advice included once', async () => {
  await startMirror();
  const { promise: listening, resolve: onListening } = Promise.withResolvers<void>();
  const alerts = followAlerts({
    call: (command, args) => {
      // Only the monitor's long poll for new events has `waitMs`, so such a request shows that the
      // monitor has finished starting.
      if ('waitMs' in args) onListening();
      return call(path('control.sock'), command, args);
    },
  });
  const next = alerts.next();
  await listening;
  await ok('leg fail data b.img');
  const batch = (await next).value;
  expect(batch.map(({ kind }) => kind)).toEqual(['leg-failed', 'degraded']);
  const [subject = '', ...body] = formatMail(batch, 'root', 'dmiod').split('\n').slice(1);
  expect(subject).toMatch(/^Subject: DEGRADED: dmiod: data: leg .*b\.img was failed manually$/);
  expect(body).toContain(`    dmio leg re-add data ${path('b.img')}`);
  expect(body.join('\n').match(/data is DEGRADED/g)).toHaveLength(1);
});

it('puts lost sectors into the subject of the mail that also reports the end of a resync', async () => {
  await startMirror('--checksums', 'on');
  await write(7, 0, 2);
  await restart();
  await ok('leg fail data b.img');
  const alerts = watchAlerts();
  await readAlertsUntil(alerts, 'degraded');
  overwrite('a.img', MIB, 'x'.repeat(512));
  await ok('leg replace data b.img c.img --create');
  await waitForSync();
  const mail = formatMail((await alerts.next()).value, 'root', 'dmiod');
  expect(mail).toContain('c.img is in sync');
  expect(mail).toMatch(/^Subject: INCONSISTENT: dmiod: data: sectors 2048-2055 /m);
});

it('never reports a mirror as degraded while a working leg is replaced', async () => {
  await startMirror();
  const seen = new Set<string>();
  const replacing = ok('leg replace data b.img c.img --create');
  for (let isDone = false; !isDone;) {
    const [device] = (await call(path('control.sock'), 'status', {})).devices;
    seen.add(device?.health ?? '');
    isDone = device?.legs.every(({ leg }) => leg !== path('b.img')) === true;
  }
  await replacing;
  expect([...seen]).not.toContain('DEGRADED');
});

it('reports that the daemon has stopped, and that it is running again', async () => {
  const alerts = watchAlerts(0);
  expect(await readAlertsUntil(alerts, 'daemon-gone')).toMatch(/^dmiod is not running/);
  await start();
  expect(await readAlertsUntil(alerts, 'daemon-back')).toBe('dmiod is running again.\n');
});

it('runs a program and posts JSON to a webhook, and reports a failed delivery', async () => {
  writeFileSync('handler', '#!/bin/sh\necho "$@" > "$0.args"; cat > "$0.json"\n');
  chmodSync('handler', 0o755);
  let posted = '';
  let connection: string | undefined;
  const server = createServer((request, response) => {
    connection = request.headers.connection;
    request.on('data', (part: Buffer) => (posted += part.toString()));
    request.on('end', () => response.end());
  }).listen(0, '127.0.0.1');
  await once(server, 'listening');
  const { port } = server.address() as AddressInfo;
  await ok(`monitor --test --run ${path('handler')} --webhook http://127.0.0.1:${port}/`);
  expect(readFileSync('handler.args', 'utf8')).toBe('test \n');
  const message = {
    kind: 'test',
    text: expect.stringMatching(/^TEST: dmiod on .*: This is a test/) as string,
  };
  expect(JSON.parse(readFileSync('handler.json', 'utf8'))).toMatchObject(message);
  expect(JSON.parse(posted)).toMatchObject(message);
  expect(connection).toBe('close');
  server.close();
  const { code, stderr } = await dmio(`monitor --test --webhook http://127.0.0.1:${port}/`);
  expect(code).toBe(1);
  expect(stderr).toMatch(
    /ECONNREFUSED.*\ndmio: cannot send the test alert; see the errors above\n$/,
  );
});

it.each([
  [301, '/SECRET/', /status 301 redirects to another path at http:\/\/127.0.0.1:\d+, /],
  [307, 'https://SECRET:SECRET@127.0.0.1:1/SECRET?SECRET', /redirects to https:\/\/127.0.0.1:1, /],
  [302, 'mailto:SECRET', /redirects to an invalid location, /],
])('fails if a webhook answers %d with the location %s', async (status, location, reason) => {
  const server = createServer((request, response) => {
    response.writeHead(request.url === '/SECRET' ? status : 200, { location }).end();
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const { port } = server.address() as AddressInfo;
  const { code, stderr } = await dmio(`monitor --test --webhook http://127.0.0.1:${port}/SECRET`);
  server.close();
  expect(code).toBe(1);
  expect(stderr).toMatch(reason);
  expect(stderr).not.toContain('SECRET');
});

it('does not claim to have sent a test alert when no destination is given', async () => {
  writeFileSync('dmiod.toml', '[alerts]\nmail = []');
  expect(await ok('monitor --test --config dmiod.toml')).toMatch(/^No test alert was sent: /);
});

it('reports a mirror that vanishes with the state directory, and its return', async () => {
  await startMirror();
  await ok('leg fail data b.img');
  const alerts = watchAlerts();
  await readAlertsUntil(alerts, 'degraded');
  await stop();
  rmSync('state', { recursive: true });
  await start();
  // A new event ends the monitor's long poll, which would otherwise last a minute.
  await createLinear('other');
  expect(await readAlertsUntil(alerts, 'device-vanished')).toMatch(/^data has VANISHED: /m);
  await ok('assemble a.img');
  expect(await readAlertsUntil(alerts, 'degraded')).toMatch(/^data is DEGRADED/m);
});

it('reports a device that vanished while the monitor was stopped, but no removed device', async () => {
  await start();
  for (const name of ['lost', 'removed']) await createLinear(name);
  const known = new MonitorState(path('known'));
  known.update(['lost', 'removed']);
  await known.saved;
  await ok('remove removed');
  await stop();
  rmSync('state/devices/lost.json');
  await start();
  const { value } = await watchAlerts(60_000, new MonitorState(path('known'))).next();
  expect(value).toMatchObject([{ kind: 'device-vanished', device: 'lost' }]);
});

it.each([
  ['is intact', false],
  ['was lost, so that sequence numbers repeat', true],
])('reports events from before its restart only once, if the event log %s', async (_, isLost) => {
  /** Starts a monitor, and returns the kinds of the alerts from its first poll. */
  const runMonitor = async (): Promise<readonly string[]> => {
    const stopped = new Error('the first poll is complete');
    const known = new MonitorState(path('known'));
    const alerts = followAlerts(
      {
        call: (command, args) =>
          'waitMs' in args ? Promise.reject(stopped) : call(path('control.sock'), command, args),
      },
      { known },
    );
    const kinds: string[] = [];
    await expect(async () => {
      for await (const batch of alerts) kinds.push(...batch.map(({ kind }) => kind));
    }).rejects.toBe(stopped);
    await known.saved;
    return kinds;
  };
  await startMirror();
  await ok('leg fail data b.img');
  await ok('leg re-add data b.img');
  await waitForSync();
  expect(await runMonitor()).toEqual([]);
  await stop();
  if (isLost) rmSync('state/events');
  overwrite('b.img', 0, 'stray');
  await start();
  await ok('leg re-add data b.img');
  await waitForSync();
  expect(await runMonitor()).toEqual(['leg-modified', 'leg-failed', 'leg-in-sync']);
  expect(await runMonitor()).toEqual([]);
});

it('dates only the events from before its start', async () => {
  await startMirror();
  await ok('leg fail data b.img');
  await ok('leg re-add data b.img');
  await waitForSync();
  const known = new MonitorState();
  known.update(['data']);
  const alerts = watchAlerts(60_000, known);
  expect(await readAlertsUntil(alerts, 'leg-in-sync')).toMatch(
    /^On \d{4}-\d\d-\d\d \d\d:\d\d UTC, data: leg b.img was failed manually$/m,
  );
  await ok('leg fail data b.img');
  expect(await readAlertsUntil(alerts, 'degraded')).toMatch(
    /^data: leg b.img was failed manually$/m,
  );
});

it('does not let the text of an alert add a mail header', () => {
  const message = 'x\nBcc: outsider\u001b[2J';
  const alert = {
    kind: 'test',
    device: '',
    leg: null,
    health: 'TEST',
    subject: message,
    message,
  } as const;
  const text = String.raw`x\u000aBcc: outsider\u001b[2J`;
  expect(formatMail([alert], 'root', 'a')).toBe(
    `To: root\nSubject: TEST: a: ${text}\n\na:\n${text}\n`,
  );
});

it('reads webhook URLs only from a protected file, and keeps them out of errors', async () => {
  writeFileSync('urls', '# chat\nhttp://127.0.0.1:9/SECRET?SECRET\n');
  chmodSync('urls', 0o644);
  await expectRefused(2, /accessible to all users.*chmod 600 urls/, 'monitor --webhook-file urls');
  chmodSync('urls', 0o600);
  const failed = await dmio('monitor --test --webhook-file urls');
  expect(failed.stderr).toContain(
    'cannot deliver the alert to the webhook at http://127.0.0.1:9: ',
  );
  expect(failed.stderr).not.toContain('SECRET');
  for (const url of ['hooks.example/SECRET', 'https://user:SECRET@hooks.example/']) {
    const { stderr } = await dmio('monitor --test --webhook', url);
    expect(stderr).toContain('a webhook URL must start with');
    expect(stderr).not.toContain('SECRET');
  }
});
