// A client that was hung up on takes no descriptors of ours, whatever he does with his end.
import { once } from 'node:events';
import { readdirSync, writeFileSync } from 'node:fs';
import type { Socket } from 'node:net';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { connect as connectTls, type TLSSocket } from 'node:tls';

import { loadCredentials } from '../../../daemon/tls/credentials.ts';
import { TlsTerminator, type TlsAttempt } from '../../../daemon/tls/terminator.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';
import { openTlsDoor } from '../../support/nbd/tls-listener.ts';

const KEY = '00112233445566778899aabbccddeeff';
const pskFile = join(tempDirectory(), 'psk');
writeFileSync(pskFile, `carol:${KEY}\n`);
const terminator = new TlsTerminator(
  loadCredentials({ certificates: undefined, pskFile, verifyClients: false }),
);
const clients: TLSSocket[] = [];
afterAll(() => {
  for (const client of clients) client.destroy();
});
const enter = openTlsDoor([terminator]);

interface Secured {
  readonly plain: Socket;
  readonly client: TLSSocket;
  readonly attempt: TlsAttempt;
}

/**
 * The client keeps his socket open whatever is done to him. `patienceMs`: for the handshake, and again for who does
 * not read what is left for him.
 */
async function secure(patienceMs: number): Promise<Secured> {
  const { socket, attempt } = await enter(terminator, patienceMs);
  const client = connectTls({
    socket,
    ciphers: 'TLS_AES_128_GCM_SHA256',
    pskCallback: () => ({ identity: 'carol', psk: Buffer.from(KEY, 'hex') }),
    checkServerIdentity: () => undefined,
  }).on('error', () => undefined);
  client.allowHalfOpen = true;
  clients.push(client);
  try {
    return { plain: (await attempt.done).plain, client, attempt };
  } catch (error) {
    if (!String(error).includes('in time')) throw error;
    // The machine stood still.
    client.destroy();
    return secure(patienceMs);
  }
}

function descriptors(): number {
  return readdirSync('/proc/self/fd').length;
}

/** The least number seen until it is `wanted`, or for a minute. */
async function descriptorsLeft(wanted: number): Promise<number> {
  const endMs = performance.now() + 60_000;
  while (descriptors() > wanted && performance.now() < endMs) await delay(20);
  return descriptors();
}

it('lets go of a client that does not close, when what was said to him is with him', async () => {
  const { client, plain } = await secure(200_000);
  const before = descriptors();
  const heard = once(client, 'data');
  plain.end('farewell', () => plain.destroy());
  // Ours: the plain end, its other end, and the client's socket.
  expect(await descriptorsLeft(before - 3)).toBe(before - 3);
  expect(String(await heard)).toBe('farewell');
  expect(client.destroyed).toBe(false);
});

it('lets go of a client that does not read', async () => {
  const { plain, attempt } = await secure(500);
  const before = descriptors();
  plain.on('error', () => undefined);
  // As much as the kernel and the thread take.
  while (plain.writableLength === 0) {
    plain.write(Buffer.alloc(65536));
    await delay(1);
  }
  plain.destroy();
  attempt.abandon();
  expect(await descriptorsLeft(before - 3)).toBe(before - 3);
});
