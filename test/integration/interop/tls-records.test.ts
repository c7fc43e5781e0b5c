// Tests TLS after the handshake, where each engine moves the records in its own way.
import { randomBytes } from 'node:crypto';
import { readFileSync, writeFileSync } from 'node:fs';
import { connect, createServer, type Socket } from 'node:net';

import { call } from '../../../cli/client/connection.ts';
import { COMMAND, COMMAND_FLAG } from '../../../core/nbd/proto.ts';
import { needs } from '../../support/capabilities.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import { startDaemon } from '../../support/process/programs.ts';
import { Sandbox } from '../../support/process/sandbox.ts';

needs('io_uring');

const SIZE = 8 * 2 ** 20;
const sandbox = new Sandbox();
const cleanups: (() => unknown)[] = [];
afterEach(() => cleanups.splice(0).forEach((cleanup) => cleanup()));

/** Starts a daemon whose device `near` reaches its device `far` over TLS, through an attacker's proxy. */
async function startPath(engine: string) {
  writeFileSync(sandbox.path('far.img'), Buffer.alloc(SIZE));
  writeFileSync(sandbox.path('psk'), `carol:${'a5'.repeat(16)}\n`, { mode: 0o600 });
  writeFileSync(sandbox.path('dmiod.toml'), '[tls]\nmode = "selective"\npsk-file = "psk"\n');
  const daemon = await startDaemon(sandbox.dir, '--config', 'dmiod.toml', '--engine', engine);
  const wire = { seen: [] as Buffer[], corrupts: '' };
  const relay = (from: Socket, to: Socket, kind: string): void => {
    from.on('error', () => to.destroy());
    from.on('data', (chunk: Buffer) => {
      wire.seen.push(chunk);
      if (wire.corrupts !== kind || chunk.length < 4096) return;
      chunk.writeInt8(~chunk.readInt8(2000), 2000);
      wire.corrupts = '';
    });
    from.pipe(to);
  };
  const proxy = createServer((near) => {
    const far = connect(sandbox.path('nbd.sock'));
    relay(near, far, 'request');
    relay(far, near, 'reply');
  }).listen(sandbox.path('proxy.sock'));
  cleanups.push(() => proxy.close());
  const uri = `nbds+unix://carol@/far?socket=${sandbox.path('proxy.sock')}&tls-psk-file=${sandbox.path('psk')}`;
  await call(sandbox.path('control.sock'), 'create', {
    name: 'far',
    linear: sandbox.path('far.img'),
  });
  await call(sandbox.path('control.sock'), 'create', { name: 'near', linear: uri });
  const client = await RawClient.open({ kind: 'unix', path: sandbox.path('nbd.sock') }, 'near');
  cleanups.push(() => client.socket.destroy());
  const expectRoundTrip = async (data: Buffer): Promise<void> => {
    const { length } = data;
    client.send(encodeRequest({ type: COMMAND.WRITE, flags: COMMAND_FLAG.FUA, length }, data));
    expect((await client.readReply()).error).toBe(0);
    client.send(encodeRequest({ type: COMMAND.READ, length }));
    expect((await client.readReply()).error).toBe(0);
    expect((await client.read(length)).equals(data)).toBe(true);
  };
  return { daemon, wire, expectRoundTrip };
}

it.each(['uring', 'node'])(
  'keeps data secret and intact in both directions with the %s engine',
  async (engine) => {
    const { daemon, wire, expectRoundTrip } = await startPath(engine);
    const secret = randomBytes(SIZE);
    for (const length of [512, 4096, 4096, 16384, 16896, 2 ** 18, SIZE])
      await expectRoundTrip(secret.subarray(0, length));
    expect(Buffer.concat(wire.seen).includes(secret.subarray(0, 16))).toBe(false);

    // A corrupt record ends its connection, and the request is repeated on a new one.
    for (const kind of ['request', 'reply']) {
      wire.corrupts = kind;
      await expectRoundTrip(randomBytes(8192));
      expect(wire.corrupts).toBe('');
    }
    expect(daemon.stderr).toContain('bad record mac');
  },
);

it('encrypts in the I/O threads, without relaying requests through another thread', async () => {
  const { daemon, expectRoundTrip } = await startPath('uring');
  // A relay on Node's event loop would call write(2), whereas the I/O threads use the ring.
  const countWrites = (): number =>
    Number(/syscw: (\d+)/.exec(readFileSync(`/proc/${daemon.pid}/io`, 'utf8'))?.[1]);
  // A garbage collection in any other thread causes a burst of writes too, so the best batch counts.
  const counts = [];
  for (let batch = 0; batch < 5; batch += 1) {
    const before = countWrites();
    for (let i = 0; i < 40; i += 1) await expectRoundTrip(randomBytes(4096));
    counts.push(countWrites() - before);
  }
  expect(Math.min(...counts)).toBeLessThan(40);
});
