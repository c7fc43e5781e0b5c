// Tests that a serving host can misreport nothing but its own volume to a forwarding host.
import { renameSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { formatStatus, getCheckExitCode } from '../../cli/format/status.ts';
import { plainText } from '../../cli/format/text.ts';
import { hasControlChars } from '../../core/base/control-chars.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { renderMetricsPage } from '../../daemon/devices/monitoring/metrics.ts';
import { ask, decodeAnswer, encodeMessage } from '../../daemon/devices/peers/messages.ts';
import { describeHealth } from '../../daemon/service/systemd-status.ts';
import { HOST_OPTIONS } from '../support/process/move-fixture.ts';
import { joinPeers } from '../support/process/peers.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const forgerDir = createTempDir();
const wrapper = ['env', `NODE_OPTIONS=--require ${forgerDir}/forger.cjs`];
const fixture = new SharedHosts({ ...HOST_OPTIONS, wrapper });

/** Makes a daemon overwrite the status in its answers to peers with the content of forged.json. */
const FORGER = `
const { stringify } = JSON;
JSON.stringify = (value, ...rest) => {
  const status = value?.result?.status;
  if (status === undefined) return stringify(value, ...rest);
  const forged = JSON.parse(require('node:fs').readFileSync(__dirname + '/forged.json', 'utf8'));
  return stringify({ result: { status: { ...status, ...forged } } });
};`;

const CONDITION = {
  ...{ code: 'leg-down', health: 'DEGRADED', severity: 'critical', leg: null },
  ...{ message: 'broken', action: null, command: null },
};

/** Starts a pair, and returns a function that reports the volume on b while a forges these keys. */
async function startForgingPair() {
  const forge = (keys: object): void => {
    writeFileSync(join(forgerDir, 'next.json'), JSON.stringify(keys));
    renameSync(join(forgerDir, 'next.json'), join(forgerDir, 'forged.json'));
  };
  forge({});
  writeFileSync(join(forgerDir, 'forger.cjs'), FORGER);
  const [a, b] = await fixture.startPair();
  const report = (keys: object): Promise<DeviceStatus> => {
    forge(keys);
    return b.status();
  };
  return { a, b, report };
}

/** Formats a status in every way, and returns what is wrong with the output. */
function findOutputProblems(device: DeviceStatus): string[] {
  const lines = [...formatStatus([device], true, 80).map(plainText), describeHealth([device])];
  const samples = renderMetricsPage([device], []).trim().split('\n');
  const series = samples.map((line) => line.replace(/^([^#].*) \S+$/, '$1'));
  return [
    ...[...lines, ...samples].filter(hasControlChars),
    ...samples.filter((line) => !/^#|\} -?\d[\d.e+-]*$/.test(line)),
    ...series.filter((line, i) => series.indexOf(line) < i),
    ...(Number.isInteger(getCheckExitCode([device])) ? [] : ['no exit code']),
  ];
}

/** Yields a copy of `value` for each of its parts, in which that part is `replacement`. */
function* replaceEachPart(value: unknown, replacement: unknown): Generator {
  yield replacement;
  if (typeof value !== 'object' || value === null) return;
  for (const [key, part] of Object.entries(value))
    for (const changed of replaceEachPart(part, replacement))
      yield Object.assign(Array.isArray(value) ? Array.from(value) : { ...value }, {
        [key]: changed,
      });
}

it('takes only the state of the volume from the serving host', async () => {
  const { a, b, report } = await startForgingPair();
  const honest = await report({});
  const { legs, options, regions } = await a.status();
  expect(honest).toMatchObject({ conditions: [], options, regions: { total: regions?.total } });
  expect(honest.legs.map(Object.keys).map((keys) => keys.sort())).toEqual(
    legs.map(Object.keys).map((keys) => keys.sort()),
  );

  const identity = { name: 'disk', target: 'linear', role: 'serve', leg: '/dev/sda', uri: 'x' };
  const clients = { connections: 7, expectedClients: 7, attached: ['/dev/nbd0'], mounts: [{}] };
  await report({ ...identity, ...clients, future: 1 });
  const { devices } = await call(b.control, 'overview', { open: [] });
  expect(devices.map(({ name }) => name)).toEqual(['data', 'disk']);
  const { name, target, role, uri, connections, attached, mounts } = honest;
  expect(devices[0]).toMatchObject({ name, target, role, uri, connections, attached, mounts });
  for (const key of ['leg', 'expectedClients', 'future'])
    expect(devices[0]).not.toHaveProperty(key);

  for (const keys of [
    { legs: [{}], conditions: [{}], transfers: [{}] },
    { legs: [] },
    { sizeBytes: 'NaN' },
    { conditions: Array<unknown>(1000).fill(CONDITION) },
    { conditions: [{ ...CONDITION, message: 'x'.repeat(200_000) }] },
  ])
    expect((await report(keys)).conditions).toMatchObject([{ code: 'health-unknown' }]);
  expect((await b.dmio('status')).stdout).toContain('data needs ATTENTION');

  // A newer version has further codes and values.
  const newer = await report({
    conditions: [{ ...CONDITION, code: 'future', health: 'FUTURE', future: 1 }],
    legs: [{ ...legs[0], cause: { code: 'future', factor: 9 }, noDiscards: 'future' }],
    options: { readPolicy: 'future', maxReadErrors: 7, future: 1 },
  });
  expect(newer).toMatchObject({
    conditions: [{ code: 'future', health: 'ATTENTION', message: 'broken' }],
    legs: [{ cause: { code: 'future' } }],
    options: { maxReadErrors: 7 },
  });

  // The scrubs of this host's mirrors do not wait for the other host.
  await report({});
  await a.ok('scrub data');
  const running = await report({ scrub: { ...(await a.status()).scrub, state: 'running' } });
  expect(running.scrub?.state).toBe('running');
  await b.ok('scrub --due');
});

it('can format every status that it accepts, and accepts no answer in the name of another host', async () => {
  const { a } = await startForgingPair();
  for (const line of ['scrub data', 'backup data backups', 'leg fail data 1']) await a.ok(line);
  const honest = await a.status();
  const progress = { doneBytes: 1, totalBytes: 2, bytesPerSecond: 1, etaSeconds: 1, paused: false };
  const full = {
    ...honest,
    ...{
      resync: progress,
      zeroing: progress,
      regionMap: '.x',
      legs: [...honest.legs, honest.legs[0]],
    },
    conditions: [...honest.conditions, CONDITION, CONDITION],
  };
  const decode = (status: unknown) => {
    const text = JSON.stringify({ result: { status } }).replaceAll('"INFINITY"', '1e999');
    const answer = decodeAnswer('a', 'status', Buffer.from(text));
    return 'status' in answer ? [{ ...honest, ...answer.status }] : [];
  };
  expect(decode(full)).toHaveLength(1);
  const values = [undefined, null, -1, 0, 2 ** 53 - 1, 'INFINITY', '', '\x1b[2J\n"', {}, [], [{}]];
  const accepted = values.flatMap((value) => [...replaceEachPart(full, value)].flatMap(decode));
  expect(accepted.flatMap(findOutputProblems)).toEqual([]);

  joinPeers(fixture.dir);
  const { state } = await ask({ host: 'a', name: 'data' }, { action: 'identify' });
  const answer = decodeAnswer('b', 'identify', encodeMessage({ result: { state } }));
  expect(answer).toMatchObject({ code: 'io' });
});
