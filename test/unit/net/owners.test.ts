// Tests export ownership, which fences (locks out) a mirror's previous host after another host has
// taken the mirror over. A mirror identifies itself to the server as a writer with an epoch
// (`number`), and the writer with the highest epoch owns the export. Other writers are refused, and
// ordinary clients can only read. Epoch 0 only queries the owner. The server also
// refuses epochs above a limit that grows with time, so that no client can use up all epoch
// numbers.
//
// The tests connect our NBD client to our server, on a memory device that can be stalled.
import { join } from 'node:path';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { COMMAND, NBD_ERROR, REPLY, TRANSMISSION_FLAG } from '../../../core/nbd/proto.ts';
import { DEFAULT_NEGOTIATED } from '../../../core/nbd/negotiated.ts';
import { parseNbdUri, type NbdUri } from '../../../core/nbd/uri.ts';
import {
  withHigherEpoch,
  type Writer,
  computeWriterLimit,
  decodeWriter,
  encodeWriter,
  type WriterRequest,
} from '../../../core/nbd/writer.ts';
import { OpenLegs } from '../../../daemon/legs/open-legs.ts';
import { INTERNAL_CLIENT } from '../../../daemon/nbd/server/client.ts';
import { ExportOwners, type OwnerStore } from '../../../daemon/nbd/server/owners.ts';
import { NbdServer } from '../../../daemon/nbd/server/server.ts';
import { createNodeLoop, NODE_CLOCK } from '../../../daemon/host/os/timing.ts';
import {
  connectNbd,
  connectAsWriter,
  type NbdConnection,
} from '../../../daemon/nbd/remote/connect.ts';
import { confirmFence } from '../../../daemon/nbd/remote/fence.ts';
import { OwnerFiles } from '../../../daemon/state/owner-files.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { NO_STORES } from '../../support/nbd/no-stores.ts';

/** A timeout that even a busy machine does not reach. */
const NEVER_MS = 200_000;
/**
 * Returns a writer with the epoch `number`. `host` is one character, which is repeated to form the
 * ID.
 */
const makeWriter = (host: string, number: number): Writer => ({
  id: host.repeat(16),
  activation: host.repeat(16),
  number,
  host,
});
const [A, B] = [makeWriter('a', 1), makeWriter('b', 2)];
/** The writer A after a restart, or on a clone of its host. */
const A2 = { ...A, activation: '2'.repeat(16) };
const TAKEN_OVER = { replyCode: REPLY.ERR_TAKEN_OVER };
const TAKEN_BY_B = {
  ...TAKEN_OVER,
  message: expect.stringContaining('host b has taken it') as string,
};
const claim = (writer: Writer): WriterRequest => ({ ...writer, intent: 'claim' });

const servers: NbdServer[] = [];
afterEach(() => Promise.all(servers.splice(0).map((server) => server.close(0))));

/**
 * Starts a server that exports one memory device and persists its owner in `ownerStore`, if given.
 * The returned `connectWriter` connects as the given writer. Without an argument, it connects as an
 * ordinary client. The server is closed after the test.
 */
async function serve(
  ownerStore: OwnerStore = NO_STORES.ownerStore,
  readOnly = false,
  attachedAs?: string,
) {
  const path = join(createTempDir(), 'nbd.sock');
  const loop = createNodeLoop();
  const disk = new MemoryDevice({ loop, sectors: 64 });
  const exports = new ExportTable();
  exports.add(new Export({ name: 'disk', device: disk, readOnly }));
  const server = new NbdServer({
    ...NO_STORES,
    exports,
    loop,
    ownerStore,
    getAttachedPath: () => attachedAs,
  });
  servers.push(server);
  await server.listen({ kind: 'unix', path });
  const uri = parseNbdUri(`nbd+unix:///disk?socket=${path}&timeout=200`) as NbdUri;
  const connectWriter = (identity?: Writer, intent: WriterRequest['intent'] = 'claim') =>
    connectAsWriter(uri, NEVER_MS, identity && { ...identity, intent });
  /** Closes the connection, and waits until the server has noticed that the owner is gone. */
  const disconnect = async ({ socket }: NbdConnection): Promise<void> => {
    socket.destroy();
    await pollUntil(() => server.owners.getOwner('disk')?.isConnected === false);
  };
  return { disk, server, uri, path, connectWriter, disconnect };
}

/** Fills the first sector with `value`, and returns the error number of the reply. */
async function write({ socket }: NbdConnection, value: number): Promise<number> {
  const reply = await new Promise<Buffer>((resolve, reject) => {
    socket.setListener({
      onData: (bytes, count) => resolve(Buffer.from(bytes.subarray(0, count))),
      onEnd: () => reject(new Error('the server closed the connection')),
    });
    socket.socket
      .resume()
      .write(encodeRequest({ type: COMMAND.WRITE, length: 512 }, Buffer.alloc(512, value)));
  });
  const isSimple = reply.readUInt32BE(0) === 0x67446698;
  if (isSimple) return reply.readUInt32BE(4);
  return reply.length > 20 ? reply.readUInt32BE(20) : 0;
}

/** Discards incoming data, and resolves when the server closes the connection. */
function waitForHangUp({ socket }: NbdConnection): Promise<unknown> {
  return new Promise((closed) => socket.socket.on('end', closed).resume());
}

it('reports a takeover that happens before the device has started', async () => {
  const { path, connectWriter } = await serve();
  const leg = `nbd+unix:///disk?socket=${path}`;
  const legs = await OpenLegs.open([leg], {
    purpose: { kind: 'restart', inactiveLegs: [], survivesTakeover: false },
    device: 'data',
    loop: createNodeLoop(),
    clock: NODE_CLOCK,
    log: SILENT_LOG,
    readOnly: false,
    cache: [],
    writer: A,
  });
  await connectWriter(B);
  await pollUntil(() => legs.getBlockDevice(leg)?.remote?.isFailed === true);
  const reported: string[] = [];
  legs.watchTakeovers((name) => reported.push(name));
  await legs.close();
  expect(reported).toEqual([leg]);
});

it('hangs up on the older writer, and admits the new one after the last old write has completed', async () => {
  const { disk, uri, connectWriter } = await serve();
  const old = await connectWriter(A);
  disk.stall();
  old.socket.socket.write(
    encodeRequest({ type: COMMAND.WRITE, length: 512 }, Buffer.alloc(512, 7)),
  );
  await pollUntil(() => disk.stalledCount > 0);
  const takeover = connectWriter(B).then(() => disk.bytes[0]);
  await waitForHangUp(old);
  await expect(connectWriter(A)).rejects.toMatchObject(TAKEN_BY_B);
  for (const newcomer of [B, makeWriter('c', 0)]) {
    const early = connectNbd(uri, NEVER_MS, claim(newcomer)).connected;
    await expect(early).rejects.toMatchObject({ replyCode: REPLY.ERR_NOT_YET });
  }
  disk.release();
  expect(await takeover).toBe(7);
});

it('locks out a host from its last write until the work has failed, and then readmits it as the owner', async () => {
  const { disk, server, uri, connectWriter } = await serve();
  const old = await connectWriter(A);
  disk.stall();
  old.socket.socket.write(
    encodeRequest({ type: COMMAND.WRITE, length: 512 }, Buffer.alloc(512, 7)),
  );
  await pollUntil(() => disk.stalledCount > 0);
  const expectRefusal = (): Promise<void> =>
    expect(connectWriter(A, 'reconnect')).rejects.toThrow('the server is taking over the mirror');
  const lockout = server.owners.withHostLockedOut(['disk'], 'a', async () => {
    await waitForHangUp(old);
    await expectRefusal();
    const early = connectNbd(uri, NEVER_MS, { ...B, intent: 'inspect' }).connected;
    await expect(early).rejects.toMatchObject({ replyCode: REPLY.ERR_NOT_YET });
    disk.release();
    await connectWriter(B, 'inspect');
    expect(disk.bytes[0]).toBe(7);
    await expectRefusal();
    throw new Error('the leg is stale');
  });
  await expect(lockout).rejects.toThrow('the leg is stale');
  expect(await write(await connectWriter(A, 'reconnect'), 8)).toBe(0);
});

it('takes no refusal for the confirmation of a fence, because a write may still be running', async () => {
  const { disk, server, uri, connectWriter } = await serve();
  const { socket, serverInfo } = await connectWriter(A);
  const session = {
    keys: [],
    writer: A,
    sessionId: serverInfo.sessionId ?? '',
    serverId: undefined,
  };
  disk.stall();
  socket.socket.write(encodeRequest({ type: COMMAND.WRITE, length: 512 }, Buffer.alloc(512, 7)));
  await pollUntil(() => disk.stalledCount === 1);
  const attempt = server.owners.withHostLockedOut(['disk'], A.host, () =>
    confirmFence(uri, session),
  );
  await expect(attempt.finally(() => disk.release())).rejects.toThrow('taking over');
  await confirmFence(uri, session, NEVER_MS);
  expect(disk.bytes[0]).toBe(7);
});

it('does not disturb an owner on another host than the one that is locked out', async () => {
  const { server, connectWriter } = await serve();
  const owner = await connectWriter(B);
  expect(await server.owners.withHostLockedOut(['disk'], 'a', () => write(owner, 8))).toBe(0);
});

it('remembers the owner across a restart, and refuses another writer with the same epoch', async () => {
  const dir = join(createTempDir(), 'owners');
  await (await serve(new OwnerFiles(dir))).connectWriter(B);
  const { connectWriter } = await serve(new OwnerFiles(dir));
  await expect(connectWriter(A)).rejects.toMatchObject(TAKEN_BY_B);
  await expect(connectWriter({ ...A, number: B.number })).rejects.toMatchObject(TAKEN_BY_B);
  expect((await connectWriter(B)).serverInfo.owner).toEqual({
    ...B,
    isConnected: false,
    isReleased: false,
  });
  expect((await connectWriter(withHigherEpoch(A, [B]))).serverInfo.owner).toMatchObject({
    host: 'a',
    number: 3,
  });
});

it('keeps the results of two checks whose senders ask in turn', async () => {
  const { owners } = (await serve()).server;
  await owners.request('disk', claim(A));
  const checks = [B, makeWriter('c', 2)].map((writer) => ({ ...writer, intent: 'check' as const }));
  const ask = (check: WriterRequest) =>
    owners.admitWriter('disk', check, true, INTERNAL_CLIENT).kind;
  for (const check of checks) {
    expect(ask(check)).toBe('not-yet');
    // Without a store, a check completes before the next turn of the event loop.
    await new Promise(setImmediate);
  }
  expect(checks.map(ask)).toEqual(['admitted', 'admitted']);
});

it.each(['claim', 'check'] as const)(
  'leaves the owner connected if a %s cannot be recorded',
  async (intent) => {
    let isFull = false;
    const store = () => (isFull ? Promise.reject(new Error('disk full')) : Promise.resolve());
    const { connectWriter } = await serve({ read: () => null, write: store, remove: store });
    const old = await connectWriter(A);
    isFull = true;
    await expect(connectWriter(B, intent)).rejects.toThrow(
      'cannot record the new owner of the export: disk full',
    );
    expect(await write(old, 1)).toBe(0);
    isFull = false;
    const { owner } = (await connectWriter(B, intent)).serverInfo;
    expect(owner?.host).toBe(intent === 'claim' ? 'b' : 'a');
  },
);

it('keeps no backlog of claims that arrive during a takeover', async () => {
  const stored: number[] = [];
  const { server, connectWriter } = await serve({
    read: () => null,
    write: (_, { number }) => Promise.resolve(void stored.push(number)),
    remove: () => Promise.resolve(),
  });
  for (let number = 1; number <= 1000; number += 1) {
    const id = number.toString(16).padStart(16, '0');
    const flooder = claim({ id, activation: id, number, host: 'c' });
    server.owners.admitWriter('disk', flooder, true, INTERNAL_CLIENT);
  }
  await connectWriter(makeWriter('b', 2000));
  expect(stored).toEqual([1, 2000]);
});

describe('clients other than the owner', () => {
  it('can only read, also while the owner is away, until the owner releases the export', async () => {
    const { disk, connectWriter, disconnect } = await serve();
    await disconnect(await connectWriter(A));
    const plain = await connectWriter();
    expect(plain.serverInfo.transmissionFlags & TRANSMISSION_FLAG.READ_ONLY).not.toBe(0);
    expect(await write(plain, 1)).toBe(NBD_ERROR.EPERM);
    await connectWriter(B, 'release');
    expect(await write(await connectWriter(), 2)).toBe(NBD_ERROR.EPERM);
    expect(disk.bytes[0]).toBe(0);
    await connectWriter(A2, 'release');
    expect(await write(await connectWriter(), 3)).toBe(0);
    expect(disk.bytes[0]).toBe(3);
  });

  it('are disconnected by a claim, which waits for their last write', async () => {
    const { disk, connectWriter } = await serve();
    const plain = await connectWriter();
    disk.stall();
    plain.socket.socket.write(
      encodeRequest({ type: COMMAND.WRITE, length: 512 }, Buffer.alloc(512, 7)),
    );
    await pollUntil(() => disk.stalledCount > 0);
    const takeover = connectWriter(A).then(() => disk.bytes[0]);
    await waitForHangUp(plain);
    disk.release();
    expect(await takeover).toBe(7);
  });

  it('can write on an inspecting connection only after they have claimed the export', async () => {
    const { connectWriter } = await serve();
    await connectWriter(A);
    const inspector = await connectWriter(B, 'inspect');
    expect(await write(inspector, 1)).toBe(NBD_ERROR.EPERM);
    await connectWriter(B);
    expect(await write(inspector, 1)).toBe(0);
  });

  it('prevent a claim if they are a writable /dev/nbdN', async () => {
    const { server, connectWriter } = await serve(undefined, false, '/dev/nbd3');
    await expect(connectWriter(A)).rejects.toThrow('attached for writing as /dev/nbd3');
    expect(server.owners.getOwner('disk')).toBeNull();
  });

  it('stay fenced after a release if their epoch is lower', async () => {
    const { connectWriter, disconnect } = await serve();
    await disconnect(await connectWriter(B));
    await connectWriter(B, 'release');
    await expect(connectWriter(A)).rejects.toMatchObject(TAKEN_OVER);
    expect((await connectWriter(makeWriter('c', B.number))).serverInfo.owner?.host).toBe('c');
  });
});

describe('another activation of the owner', () => {
  it('is refused while the owner is connected, and cannot release the export', async () => {
    const { server, uri, connectWriter } = await serve();
    const original = await connectWriter(A);
    await expect(connectNbd(uri, NEVER_MS, claim(A2)).connected).rejects.toMatchObject({
      replyCode: REPLY.ERR_DUPLICATE_WRITER,
    });
    await connectWriter(A2, 'release');
    expect(server.owners.getOwner('disk')).toMatchObject({ ...A, isReleased: false });
    expect(await write(original, 1)).toBe(0);
  });

  it('permanently replaces an owner that is not connected', async () => {
    const dir = join(createTempDir(), 'owners');
    const first = await serve(new OwnerFiles(dir));
    await first.disconnect(await first.connectWriter(A));
    await first.connectWriter(A2);
    const restarted = await serve(new OwnerFiles(dir));
    await expect(restarted.connectWriter(A, 'reconnect')).rejects.toMatchObject(TAKEN_OVER);
    expect(await write(await restarted.connectWriter(A2, 'reconnect'), 1)).toBe(0);
  });

  it.each([
    ['192.0.2.1', '192.0.2.1', 'not-yet'],
    ['192.0.2.1', '192.0.2.2', 'duplicate'],
    ['127.0.0.1', '127.0.0.1', 'duplicate'],
  ])('with an open connection from %s and a claim from %s gets %s', (from, to, kind) => {
    const target = new Export({
      name: 'disk',
      device: new MemoryDevice({ loop: createNodeLoop(), sectors: 8 }),
    });
    const client = (address: string) => ({ ...INTERNAL_CLIENT, kind: 'tcp' as const, address });
    const negotiated = { ...DEFAULT_NEGOTIATED, activation: A.activation };
    const state = { identity: client(from), hasClientHungUp: false, abort: () => undefined };
    const owners = new ExportOwners({
      exports: new ExportTable(),
      connections: [{ target, negotiated, ...state }],
      log: SILENT_LOG,
      store: {
        read: () => ({ ...A, isReleased: false }),
        write: () => Promise.resolve(),
        remove: () => Promise.resolve(),
      },
      getAttachedPath: () => undefined,
      findExclusiveWriter: () => undefined,
    });
    expect(owners.admitWriter('disk', claim(A2), true, client(to)).kind).toBe(kind);
  });
});

it('clears a connected owner only by force, and then refuses that owner', async () => {
  const { server, connectWriter } = await serve();
  const closed = waitForHangUp(await connectWriter(B));
  const options = { force: false, resetEpoch: false };
  await expect(server.owners.clear('disk', options)).rejects.toMatchObject({ code: 'busy' });
  await server.owners.clear('disk', { ...options, force: true });
  await closed;
  await expect(connectWriter(B, 'reconnect')).rejects.toMatchObject(TAKEN_OVER);
  await expect(connectWriter(B)).rejects.toMatchObject(TAKEN_OVER);
  expect(await write(await connectWriter(), 1)).toBe(0);
  await server.owners.clear('disk', { ...options, resetEpoch: true });
  expect((await connectWriter(A)).serverInfo.owner).toMatchObject(A);
});

it('keeps the owner when a client only queries, is read-only, or is not a mirror', async () => {
  const { server, connectWriter } = await serve();
  await connectWriter(A);
  expect((await connectWriter({ ...B, number: 0 })).serverInfo.owner).toEqual({
    ...A,
    isConnected: true,
    isReleased: false,
  });
  expect((await connectWriter()).serverInfo.owner).toBeUndefined();
  expect(server.owners.getOwner('disk')).toEqual({ ...A, isConnected: true, isReleased: false });
  const readOnly = await serve(undefined, true);
  expect((await readOnly.connectWriter(B)).serverInfo.owner).toBeNull();
  expect(readOnly.server.owners.getOwner('disk')).toBeNull();
});

describe('the range of writer epochs', () => {
  /** Starts a server whose export is already owned by host `c`, with the epoch `number`. */
  async function serveWithOwnerFile(number: number) {
    const files = new OwnerFiles(join(createTempDir(), 'owners'));
    await files.write('disk', { ...makeWriter('c', number), isReleased: false });
    return serve(files);
  }

  it.each([
    ['2^52', 2 ** 52],
    ['above the limit, because the clock was set back', computeWriterLimit(null, 2 * Date.now())],
  ])('still fences takeovers when the number in the owner file is %s', async (_, number) => {
    const { server, connectWriter } = await serveWithOwnerFile(number);
    const first = await connectWriter(withHigherEpoch(A, [server.owners.getOwner('disk')]));
    const disconnected = waitForHangUp(first);
    const second = await connectWriter(withHigherEpoch(B, [first.serverInfo.owner]));
    await disconnected;
    expect(second.serverInfo.owner?.host).toBe('b');
    await expect(connectWriter(first.serverInfo.owner ?? A)).rejects.toMatchObject(TAKEN_BY_B);
  });

  it('treats an owner file with an unreachable number as damaged, and keeps the export reserved', async () => {
    const { server } = await serveWithOwnerFile(Number.MAX_SAFE_INTEGER);
    expect(() => server.owners.getOwner('disk')).toThrow(/cannot read owner file .*disk\.json/);
    expect(server.owners.isReserved('disk')).toBe(true);
  });

  it('refuses a number above the limit, and keeps the owner connected', async () => {
    const { server, connectWriter } = await serve();
    await connectWriter(A);
    const greedy = makeWriter('c', Number.MAX_SAFE_INTEGER);
    await expect(connectWriter(greedy)).rejects.toThrow(`writer epoch ${greedy.number} exceeds`);
    expect(server.owners.getOwner('disk')).toEqual({ ...A, isConnected: true, isReleased: false });
  });

  it('lets a mirror take over all legs after a client has used the limit on one', async () => {
    const [first, second] = [await serve(), await serve()];
    const greedy = makeWriter('c', computeWriterLimit(null, Date.now() - 1));
    await first.connectWriter(greedy);
    const next = withHigherEpoch(B, [greedy]);
    for (const { connectWriter } of [first, second])
      expect((await connectWriter(next)).serverInfo.owner).toMatchObject(next);
  });

  it('stays encodable whatever owner a server reports', () => {
    const next = claim(withHigherEpoch(B, [makeWriter('c', Number.MAX_SAFE_INTEGER)]));
    expect(decodeWriter(encodeWriter(next))).toEqual(next);
  });
});

it.each([
  ['no id', encodeWriter(claim(A)).subarray(0, 20)],
  ['an id that is not hexadecimal', encodeWriter(claim(makeWriter('x', 1)))],
  ['nothing after the host name', encodeWriter(claim(A)).subarray(0, 25)],
  ['a truncated activation', encodeWriter(claim(A)).subarray(0, 40)],
  ['an unknown intent', encodeWriter(claim(A)).fill(9, 26, 27)],
  ['a number beyond 2^53 - 1', encodeWriter(claim(A)).fill(0xff, 0, 8)],
  ['a host name with terminal escapes', encodeWriter(claim({ ...A, host: '\u001b[2J' }))],
  ['a host name that is too long', encodeWriter(claim({ ...A, host: 'a'.repeat(256) }))],
])('rejects a writer with %s', (_, bytes) => {
  expect(decodeWriter(bytes)).toBeUndefined();
});
