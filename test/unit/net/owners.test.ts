// Tests export ownership, which fences (locks out) a mirror's previous host after another host has
// taken the mirror over. A mirror identifies itself to the server as a writer with an epoch
// (`number`), and the writer with the highest epoch owns the export. Other writers are refused, but
// clients that do not identify as writers are not. Epoch 0 only queries the owner. The server also
// refuses epochs above a limit that grows with time, so that no client can use up all epoch
// numbers.
//
// The tests connect our NBD client to our server, on a memory device that can be stalled.
import { join } from 'node:path';

import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { COMMAND, REPLY } from '../../../core/nbd/proto.ts';
import { parseNbdUri, type NbdUri } from '../../../core/nbd/uri.ts';
import {
  withHigherEpoch,
  computeWriterLimit,
  decodeWriter,
  encodeWriter,
  type Writer,
} from '../../../core/nbd/writer.ts';
import type { OwnerStore } from '../../../daemon/net/owners.ts';
import { NbdServer } from '../../../daemon/net/server.ts';
import { createNodeLoop } from '../../../daemon/os/node-loop.ts';
import { connectNbd, connectAsWriter, type NbdConnection } from '../../../daemon/remote/connect.ts';
import { OwnerFiles } from '../../../daemon/state/owner-files.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { pollUntil } from '../../support/util/poll.ts';

/** A timeout that even a busy machine does not reach. */
const NEVER_MS = 200_000;
/**
 * Returns a writer with the epoch `number`. `host` is one character, which is repeated to form the
 * ID.
 */
const makeWriter = (host: string, number: number): Writer => ({
  id: host.repeat(16),
  number,
  host,
});
const [A, B] = [makeWriter('a', 1), makeWriter('b', 2)];
const TAKEN_BY_B = { replyCode: REPLY.ERR_TAKEN_OVER, message: 'host b has taken it over' };

const servers: NbdServer[] = [];
afterEach(() => Promise.all(servers.splice(0).map((server) => server.close(0))));

/**
 * Starts a server that exports one memory device and persists its owner in `ownerStore`, if given.
 * The returned `connectWriter` connects as the given writer. Without an argument, it connects as an
 * ordinary client. The server is closed after the test.
 */
async function serve(ownerStore?: OwnerStore, readOnly = false) {
  const path = join(createTempDir(), 'nbd.sock');
  const loop = createNodeLoop();
  const disk = new MemoryDevice({ loop, sectors: 64 });
  const exports = new ExportTable();
  exports.add(new Export({ name: 'disk', device: disk, readOnly }));
  const server = new NbdServer({ exports, loop, ownerStore });
  servers.push(server);
  await server.listen({ kind: 'unix', path });
  const uri = parseNbdUri(`nbd+unix:///disk?socket=${path}&timeout=200`) as NbdUri;
  const connectWriter = (identity?: Writer): Promise<NbdConnection> =>
    connectAsWriter(uri, NEVER_MS, identity);
  return { disk, server, uri, connectWriter };
}

/** Discards incoming data, and resolves when the server closes the connection. */
function waitForHangUp({ socket }: NbdConnection): Promise<unknown> {
  return new Promise((closed) => socket.socket.on('end', closed).resume());
}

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
    const early = connectNbd(uri, NEVER_MS, newcomer).connected;
    await expect(early).rejects.toMatchObject({ replyCode: REPLY.ERR_NOT_YET });
  }
  disk.release();
  expect(await takeover).toBe(7);
});

it('remembers the owner across a restart, and refuses another writer with the same epoch', async () => {
  const dir = join(createTempDir(), 'owners');
  await (await serve(new OwnerFiles(dir))).connectWriter(B);
  const { connectWriter } = await serve(new OwnerFiles(dir));
  await expect(connectWriter(A)).rejects.toMatchObject(TAKEN_BY_B);
  await expect(connectWriter({ ...A, number: B.number })).rejects.toMatchObject(TAKEN_BY_B);
  expect((await connectWriter(B)).serverInfo.owner).toEqual({ ...B, isConnected: false });
  expect((await connectWriter(withHigherEpoch(A, [B]))).serverInfo.owner).toMatchObject({
    host: 'a',
    number: 3,
  });
});

it('refuses a new owner until it can be recorded', async () => {
  let isFull = true;
  const write = (): Promise<void> =>
    isFull ? Promise.reject(new Error('disk full')) : Promise.resolve();
  const { connectWriter } = await serve({ read: () => null, write });
  await expect(connectWriter(A)).rejects.toThrow(
    'cannot record the new owner of the export: disk full',
  );
  isFull = false;
  // Try twice, because the first attempt may still see the failure of an owner update that the
  // refused connection started.
  await connectWriter(A).catch(() => connectWriter(A));
  expect((await connectWriter({ ...B, number: 0 })).serverInfo.owner?.host).toBe('a');
});

it('keeps the owner when a client only queries, is read-only, or is not a mirror', async () => {
  const { server, connectWriter } = await serve();
  await connectWriter(A);
  expect((await connectWriter({ ...B, number: 0 })).serverInfo.owner).toEqual({
    ...A,
    isConnected: true,
  });
  expect((await connectWriter()).serverInfo.owner).toBeUndefined();
  expect(server.owners.getOwner('disk')).toEqual({ ...A, isConnected: true });
  const readOnly = await serve(undefined, true);
  expect((await readOnly.connectWriter(B)).serverInfo.owner).toBeNull();
  expect(readOnly.server.owners.getOwner('disk')).toBeNull();
});

describe('the range of writer epochs', () => {
  /** Starts a server whose export is already owned by host `c`, with the epoch `number`. */
  async function serveWithOwnerFile(number: number) {
    const files = new OwnerFiles(join(createTempDir(), 'owners'));
    await files.write('disk', makeWriter('c', number));
    return serve(files);
  }

  it.each([
    ['2^52', 2 ** 52],
    ['above the limit, because the clock was set back', computeWriterLimit(null, 2 * Date.now())],
    ['the highest that can be encoded', Number.MAX_SAFE_INTEGER],
  ])('still fences takeovers when the number in the owner file is %s', async (_, number) => {
    const { server, connectWriter } = await serveWithOwnerFile(number);
    const first = await connectWriter(withHigherEpoch(A, [server.owners.getOwner('disk')]));
    const disconnected = waitForHangUp(first);
    const second = await connectWriter(withHigherEpoch(B, [first.serverInfo.owner]));
    await disconnected;
    expect(second.serverInfo.owner?.host).toBe('b');
    await expect(connectWriter(first.serverInfo.owner ?? A)).rejects.toMatchObject(TAKEN_BY_B);
  });

  it('refuses a number above the limit, and keeps the owner connected', async () => {
    const { server, connectWriter } = await serve();
    await connectWriter(A);
    const greedy = makeWriter('c', Number.MAX_SAFE_INTEGER);
    await expect(connectWriter(greedy)).rejects.toThrow(`writer epoch ${greedy.number} exceeds`);
    expect(server.owners.getOwner('disk')).toEqual({ ...A, isConnected: true });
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
    const next = withHigherEpoch(B, [makeWriter('c', Number.MAX_SAFE_INTEGER)]);
    expect(decodeWriter(encodeWriter(next))).toEqual(next);
  });
});

it.each([
  ['no id', encodeWriter(A).subarray(0, 20)],
  ['an id that is not hexadecimal', encodeWriter(makeWriter('x', 1))],
  ['a number beyond 2^53 - 1', encodeWriter(A).fill(0xff, 0, 8)],
  ['a host name with terminal escapes', encodeWriter({ ...A, host: '\u001b[2J' })],
  ['a host name that is too long', encodeWriter({ ...A, host: 'a'.repeat(256) })],
])('rejects a writer with %s', (_, bytes) => {
  expect(decodeWriter(bytes)).toBeUndefined();
});
