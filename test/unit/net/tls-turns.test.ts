// Counts the turns in which a TLS channel processes records that yield little or no plaintext.
import { randomBytes } from 'node:crypto';
import { once } from 'node:events';
import { connect, createServer, type Socket } from 'node:net';
import { join } from 'node:path';

import { TlsChannel } from '../../../daemon/nbd/tls/channel.ts';
import { NO_CERTIFICATES } from '../../../daemon/nbd/tls/credentials.ts';
import { TlsHandshake } from '../../../daemon/nbd/tls/handshake.ts';
import {
  CONTENT,
  FORGER_KEY,
  HELLO_REQUEST,
  repeat,
  startForging,
  TICKET,
  type RecordForger,
  type TlsVersion,
} from '../../support/nbd/record-forger.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const KEY = [FORGER_KEY.identity, FORGER_KEY.psk.toString('hex')] as const;
const SETTINGS = {
  server: { ...NO_CERTIFICATES, psk: [KEY] },
  client: { ...NO_CERTIFICATES, psk: KEY, serverName: 'forger' },
};
const sockets: Socket[] = [];
afterEach(() => sockets.splice(0).forEach((socket) => socket.destroy()));

/** Connects a channel in the given role to a forger. */
async function connectChannel(role: keyof typeof SETTINGS, version: TlsVersion) {
  const path = join(createTempDir(), 'socket');
  const listener = createServer().listen(path);
  const far = connect(path).on('error', () => undefined);
  const [near] = (await once(listener, 'connection')) as [Socket];
  listener.close();
  sockets.push(near, far);
  const turns: Buffer[] = [];
  const seen = { turns, plaintextBytes: 0 };
  const onReceived = (ciphertext: Buffer): void => {
    const plaintext = channel.decrypt(ciphertext);
    turns.push(plaintext);
    seen.plaintextBytes += plaintext.length;
    // An owner resumes the socket for reasons of its own, such as a finished request.
    near.resume();
  };
  const handshake = new TlsHandshake(SETTINGS[role], { lane: 'local', source: '' });
  const channel = new TlsChannel(near, handshake, { onSecured: () => undefined, onReceived });
  near.on('data', onReceived);
  const { forger } = await startForging(far, role === 'client', version);
  await pollUntil(() => channel.isSecured);
  turns.length = 0;
  return { near, far, forger, seen, session: channel.session };
}

const DATA = randomBytes(1000);
const sealBytes = (seal: (byte: Buffer) => Buffer[]): Buffer =>
  Buffer.concat(Array.from(DATA, (byte) => seal(Buffer.of(byte))).flat());
const followedByData = (forger: RecordForger, records: Buffer): Buffer =>
  Buffer.concat([records, forger.sealData(DATA)]);
const sealMessages = (forger: RecordForger, message: Buffer): Buffer =>
  followedByData(
    forger,
    forger.seal(
      CONTENT.HANDSHAKE,
      repeat(900, () => message),
    ),
  );
const USER_CANCELED = Buffer.of(1, 90);

type Flood = [string, keyof typeof SETTINGS, TlsVersion, number, (forger: RecordForger) => Buffer];
it.each<Flood>([
  [
    'key updates',
    'server',
    'TLSv1.3',
    300,
    (f) =>
      followedByData(
        f,
        repeat(900, () => f.updateKey()),
      ),
  ],
  [
    'key updates with replies',
    'client',
    'TLSv1.3',
    300,
    (f) =>
      followedByData(
        f,
        repeat(900, () => f.updateKey(true)),
      ),
  ],
  ['tickets in one record', 'client', 'TLSv1.3', 300, (f) => sealMessages(f, TICKET)],
  ['requests to renegotiate', 'client', 'TLSv1.2', 300, (f) => sealMessages(f, HELLO_REQUEST)],
  [
    'empty records',
    'server',
    'TLSv1.3',
    300,
    (f) => sealBytes((byte) => [f.seal(CONTENT.DATA, Buffer.alloc(0)), f.sealData(byte)]),
  ],
  [
    'warnings',
    'server',
    'TLSv1.2',
    300,
    (f) => sealBytes((byte) => [f.seal(CONTENT.ALERT, USER_CANCELED), f.sealData(byte)]),
  ],
  ['records of one byte', 'server', 'TLSv1.3', 15, (f) => f.sealData(DATA, 1)],
  [
    'padded records',
    'server',
    'TLSv1.3',
    900,
    (f) => sealBytes((byte) => [f.seal(CONTENT.DATA, byte, 2000)]),
  ],
])('spreads %s over many turns', async (_, role, version, minTurns, flood) => {
  const { far, forger, seen, session } = await connectChannel(role, version);
  far.write(flood(forger));
  await pollUntil(() => seen.plaintextBytes === DATA.length || session.failure !== null);
  expect(session.failure).toBeNull();
  expect(Buffer.concat(seen.turns)).toEqual(DATA);
  expect(seen.turns.length).toBeGreaterThanOrEqual(minTurns);
});

it('decrypts ordinary records in one turn', async () => {
  const { far, forger, seen } = await connectChannel('server', 'TLSv1.3');
  far.write(forger.sealData(randomBytes(32 * 512), 512));
  await pollUntil(() => seen.plaintextBytes === 32 * 512);
  expect(seen.turns).toHaveLength(1);
});

it('leaves a flood in the socket until its turn comes', async () => {
  const { near, far, forger, seen } = await connectChannel('server', 'TLSv1.3');
  const records = 2000;
  const flood = repeat(records, () => forger.seal(CONTENT.DATA, Buffer.of(0), 2000));
  let maxBytesAhead = 0;
  near.on('data', () => {
    const usedBytes = (seen.plaintextBytes * flood.length) / records;
    maxBytesAhead = Math.max(maxBytesAhead, near.bytesRead - usedBytes);
  });
  far.write(flood);
  await pollUntil(() => seen.plaintextBytes === records);
  expect(maxBytesAhead).toBeLessThan(256 * 1024);
});
