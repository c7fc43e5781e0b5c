// Tests who may act as a peer, and what a peer may name, with real daemons.
import { appendFileSync, readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import * as fc from 'fast-check';

import { formatPeerUri, parseNbdUri, type NbdUri } from '../../core/nbd/uri.ts';
import { ask, decodeAnswer, encodeMessage } from '../../daemon/devices/peers/messages.ts';
import { connectNbd } from '../../daemon/nbd/remote/connect.ts';
import { IS_LONG_RUN, SEED } from '../support/long-run.ts';
import { HOST_OPTIONS } from '../support/process/move-fixture.ts';
import { MoveHost } from '../support/process/move-hosts.ts';
import { getPeerAddress, joinPeers } from '../support/process/peers.ts';
import { runSync } from '../support/process/run.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';

const ID = '00000000000000aa';
const fixture = new SharedHosts();

/** Sends a message in the HANDOVER option, and returns the answer, or null if there is none. */
async function send(uri: string, message: object): Promise<unknown> {
  let answer: unknown = null;
  const onAnswer = (bytes: Uint8Array): boolean => {
    answer = JSON.parse(Buffer.from(bytes).toString());
    return false;
  };
  const handover = { message: encodeMessage(message), onAnswer };
  const attempt = connectNbd(parseNbdUri(uri) as NbdUri, 60_000, undefined, { handover });
  await Promise.allSettled([attempt.connected]);
  return answer;
}

it('treats only the holders of the key as peers, even if others may write', async () => {
  await fixture.discard();
  const a = new MoveHost(join(fixture.dir, 'a'), HOST_OPTIONS);
  const keys = join(fixture.dir, 'keys');
  writeFileSync(keys, `guest:${'17'.repeat(32)}\n`, { mode: 0o600 });
  appendFileSync(join(a.dir, 'dmiod.toml'), `[tls]\nmode = "selective"\npsk-file = "${keys}"\n`);
  await a.start();
  await a.ok(`create data --mirror ${a.leg}`);
  const message = { to: 'a', request: { action: 'identify' } };
  const server = `${getPeerAddress('a')}:10810`;
  for (const uri of [`nbd://${server}/data`, `nbds://guest@${server}/data?tls-psk-file=${keys}`]) {
    expect(await send(uri, message)).toBeNull();
    expect(runSync(a.dir, 'nbdinfo', '--size', uri).code).toBe(1);
  }
  expect(await send(`nbd+unix:///data?socket=${a.socket}`, message)).toBeNull();
  joinPeers(fixture.dir);
  expect(await send(a.uri, message)).toMatchObject({ result: { state: { role: 'serve' } } });
});

it('refuses a request that names an unknown host, a path or an address, or is for another host', async () => {
  const [a, b] = await fixture.startPair();
  joinPeers(fixture.dir);
  const give = { action: 'give', id: ID, host: 'b', hasWriters: false, epoch: 2 ** 50 };
  for (const message of [
    { to: 'a', request: { ...give, legs: [a.leg, b.leg], host: 'x' } },
    { to: 'a', request: { ...give, legs: ['/dev/zero'] } },
    { to: 'a', request: { ...give, legs: ['nbds://x@b/disk?tls-psk-file=/dev/zero'] } },
    { to: 'a', request: { ...give, legs: ['peer://b/disk?tls-psk-file=/dev/zero'] } },
    { to: 'c', request: { ...give, legs: [a.leg, b.leg] } },
  ])
    expect(await send(a.uri, message)).toMatchObject({ error: { code: 'bad-request' } });
  const outside = ask({ host: 'a', name: '../data' }, { action: 'identify' });
  await expect(outside).rejects.toMatchObject({ code: 'bad-request' });
  expect((await a.status()).role).toBe('serve');
});

it('answers random requests without an internal error, and keeps the volume intact', async () => {
  const [a] = await fixture.startPair();
  joinPeers(fixture.dir);
  // A valid `give` or `remove` for "data" would rightly stop the volume, so these are sent only to other names.
  const harmless = [
    'identify',
    'status',
    'idle',
    'open',
    'admit-one',
    'check',
    'take',
    'volume',
    'forward',
  ];
  const forLegs = [
    'leg-space',
    'leg-create',
    'leg-grow',
    'leg-delete',
    'standing',
    'mark',
    'stopping',
  ];
  const mostly = (...values: unknown[]) =>
    fc.oneof({ arbitrary: fc.constantFrom(...values), weight: 5 }, fc.jsonValue({ maxDepth: 2 }));
  const size = mostly(512, 2 ** 20, 2 ** 21, 2 ** 52, -512);
  const requests = fc.record({
    action: mostly(...harmless, ...forLegs, 'give', 'remove'),
    id: mostly(ID),
    host: mostly('c', 'd'),
    epoch: mostly(1, 2 ** 50),
    legs: mostly([], [a.leg], ['/etc/passwd']),
    cells: mostly(0, 4096),
    hasWriters: mostly(true, false),
    force: mostly(true, false),
    standing: mostly('awaited', 'abandoned', 'active'),
    writer: mostly({ id: ID, activation: ID, host: 'c', number: 2 ** 50 }),
    mirrorUuid: mostly('x'),
    run: mostly(ID),
    generation: mostly(0, 2 ** 40),
    sizeBytes: size,
    dataBytes: size,
  });
  const names = fc.constantFrom(
    'data',
    'disk',
    'x',
    'x.leg',
    '__proto__',
    '..',
    '../x',
    'x'.repeat(127),
  );
  const cases = await fc.sample(fc.tuple(names, requests), {
    seed: SEED,
    numRuns: IS_LONG_RUN ? 5000 : 300,
  });
  const codes = new Set<string>();
  for (const [name, request] of cases) {
    if (name === 'data' && (request.action === 'give' || request.action === 'remove')) continue;
    const answer = await send(formatPeerUri('a', name), { to: 'a', request });
    const code = (answer as { error?: { code: string } }).error?.code ?? 'done';
    expect({ name, request, answer, code }).not.toMatchObject({ code: 'internal' });
    codes.add(code);
  }
  expect([...codes]).toEqual(expect.arrayContaining(['done', 'bad-request', 'no-device']));
  expect(await a.status()).toMatchObject({ role: 'serve', state: 'in-sync' });
  expect(readdirSync(a.dir).filter((file) => file.endsWith('.img'))).toEqual(['disk.img']);
});

it('takes any answer with a missing or random field for a result or an error', async () => {
  await fixture.startPair();
  joinPeers(fixture.dir);
  const { state } = await ask({ host: 'a', name: 'data' }, { action: 'identify' });
  const changes = fc.tuple(
    fc.constantFrom(...Object.keys(state)),
    fc.option(fc.jsonValue(), { nil: undefined }),
  );
  for (const [key, value] of await fc.sample(changes, { seed: SEED, numRuns: 500 })) {
    const bytes = encodeMessage({ result: { state: { ...state, [key]: value } } });
    const answer = decodeAnswer('a', 'identify', bytes);
    const host = 'state' in answer ? answer.state.host : 'refused';
    expect(['a', 'b', 'c', 'd', 'refused']).toContain(host);
  }
});

it('follows a peer to the address in a reloaded configuration', async () => {
  const [a, b] = await fixture.startPair();
  await a.ok(`set data --leg-timeout ${b.leg}=3`);
  await b.kill();
  await a.waitForStatus(({ legs }) => legs[1]?.state !== 'in-sync');
  for (const file of [a, b].map(({ dir }) => join(dir, 'dmiod.toml')))
    writeFileSync(file, readFileSync(file, 'utf8').replace(getPeerAddress('b'), '$&:10811'));
  a.daemon?.signal('SIGHUP');
  await b.start();
  await a.waitForStatus(({ state }) => state === 'in-sync');
  expect(await b.ok('move data')).toContain('now served by b');
});
