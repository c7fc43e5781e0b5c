// An export belongs to one mirror at a time: our client against our server, on a disk that the test can stop.
import { join } from 'node:path';
import { setTimeout as turn } from 'node:timers/promises';

import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { COMMAND, REPLY } from '../../../core/nbd/proto.ts';
import { parseNbdUri, type NbdUri } from '../../../core/nbd/uri.ts';
import {
  above,
  computeWriterLimit,
  decodeWriter,
  encodeWriter,
  type Writer,
} from '../../../core/nbd/writer.ts';
import type { OwnerStore } from '../../../daemon/net/owners.ts';
import { NbdServer } from '../../../daemon/net/server.ts';
import { createNodeLoop } from '../../../daemon/os/node-loop.ts';
import { connect, connectAs, type Connected } from '../../../daemon/remote/connect.ts';
import { OwnerFiles } from '../../../daemon/state/owner-files.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { request } from '../../support/nbd/messages.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';

const NEVER_MS = 200_000;
const writer = (host: string, number: number): Writer => ({ id: host.repeat(16), number, host });
const [A, B] = [writer('a', 1), writer('b', 2)];
const TAKEN_BY_B = { refusal: REPLY.ERR_TAKEN_OVER, message: 'host b has taken it over' };

const servers: NbdServer[] = [];
afterEach(() => Promise.all(servers.splice(0).map((server) => server.close(0))));

async function serve(ownerStore?: OwnerStore, readOnly = false) {
  const path = join(tempDirectory(), 'nbd.sock');
  const loop = createNodeLoop();
  const disk = new MemoryDevice({ loop, sectors: 64 });
  const exports = new ExportTable();
  exports.add(new Export({ name: 'disk', device: disk, readOnly }));
  const server = new NbdServer({ exports, loop, ownerStore });
  servers.push(server);
  await server.listen({ kind: 'unix', path });
  const uri = parseNbdUri(`nbd+unix:///disk?socket=${path}&timeout=200`) as NbdUri;
  const as = (who?: Writer): Promise<Connected> => connectAs(uri, NEVER_MS, who);
  return { disk, server, uri, as };
}

function hungUp({ socket }: Connected): Promise<unknown> {
  return new Promise((closed) => socket.socket.on('end', closed).resume());
}

it('hangs up on the older writer, and lets the new one in when its last write has landed', async () => {
  const { disk, uri, as } = await serve();
  const old = await as(A);
  disk.hold();
  old.socket.socket.write(request({ type: COMMAND.WRITE, length: 512 }, Buffer.alloc(512, 7)));
  while (disk.heldCount === 0) await turn(1);
  const taking = as(B).then(() => disk.bytes[0]);
  await hungUp(old);
  await expect(as(A)).rejects.toMatchObject(TAKEN_BY_B);
  for (const comer of [B, writer('c', 0)]) {
    const early = connect(uri, NEVER_MS, comer).connected;
    await expect(early).rejects.toMatchObject({ refusal: REPLY.ERR_NOT_YET });
  }
  disk.release();
  expect(await taking).toBe(7);
});

it('remembers it over a restart, and refuses an equal number, too', async () => {
  const folder = join(tempDirectory(), 'owners');
  await (await serve(new OwnerFiles(folder))).as(B);
  const { as } = await serve(new OwnerFiles(folder));
  await expect(as(A)).rejects.toMatchObject(TAKEN_BY_B);
  await expect(as({ ...A, number: B.number })).rejects.toMatchObject(TAKEN_BY_B);
  expect((await as(B)).facts.owner).toEqual({ ...B, isConnected: false });
  expect((await as(above(A, [B]))).facts.owner).toMatchObject({ host: 'a', number: 3 });
});

it('lets nobody in whom it cannot remember, until it can', async () => {
  let isFull = true;
  const write = (): Promise<void> =>
    isFull ? Promise.reject(new Error('no room')) : Promise.resolve();
  const { as } = await serve({ read: () => null, write });
  await expect(as(A)).rejects.toThrow('cannot record the new owner of the export: no room');
  isFull = false;
  // The try that was begun with the refusal has failed, too.
  await as(A).catch(() => as(A));
  expect((await as({ ...B, number: 0 })).facts.owner?.host).toBe('a');
});

it('takes nothing from anybody for who only looks, may only read, or is no mirror', async () => {
  const { server, as } = await serve();
  await as(A);
  expect((await as({ ...B, number: 0 })).facts.owner).toEqual({ ...A, isConnected: true });
  expect((await as()).facts.owner).toBeUndefined();
  expect(server.owners.of('disk')).toEqual({ ...A, isConnected: true });
  const readOnly = await serve(undefined, true);
  expect((await readOnly.as(B)).facts.owner).toBeNull();
  expect(readOnly.server.owners.of('disk')).toBeNull();
});

describe('the writer number space', () => {
  async function serveWithOwnerFile(number: number) {
    const files = new OwnerFiles(join(tempDirectory(), 'owners'));
    await files.write('disk', writer('c', number));
    return serve(files);
  }

  it.each([
    ['2^52', 2 ** 52],
    ['above the limit, because the clock was set back', computeWriterLimit(null, 2 * Date.now())],
    ['the highest that can be encoded', Number.MAX_SAFE_INTEGER],
  ])('still fences takeovers when the number in the owner file is %s', async (_, number) => {
    const { server, as } = await serveWithOwnerFile(number);
    const first = await as(above(A, [server.owners.of('disk')]));
    const disconnected = hungUp(first);
    const second = await as(above(B, [first.facts.owner]));
    await disconnected;
    expect(second.facts.owner?.host).toBe('b');
    await expect(as(first.facts.owner ?? A)).rejects.toMatchObject(TAKEN_BY_B);
  });

  it('refuses a number above the limit, and keeps the owner connected', async () => {
    const { server, as } = await serve();
    await as(A);
    const greedy = writer('c', Number.MAX_SAFE_INTEGER);
    await expect(as(greedy)).rejects.toThrow(`writer epoch ${greedy.number} exceeds`);
    expect(server.owners.of('disk')).toEqual({ ...A, isConnected: true });
  });

  it('lets a mirror take over all legs after a client has used the limit on one', async () => {
    const [first, second] = [await serve(), await serve()];
    const greedy = writer('c', computeWriterLimit(null, Date.now() - 1));
    await first.as(greedy);
    const next = above(B, [greedy]);
    for (const { as } of [first, second]) expect((await as(next)).facts.owner).toMatchObject(next);
  });

  it('stays encodable whatever owner a server reports', () => {
    const next = above(B, [writer('c', Number.MAX_SAFE_INTEGER)]);
    expect(decodeWriter(encodeWriter(next))).toEqual(next);
  });
});

it.each([
  ['no id', encodeWriter(A).subarray(0, 20)],
  ['an id that is no hex', encodeWriter(writer('x', 1))],
  ['a number beyond 2^53 - 1', encodeWriter(A).fill(0xff, 0, 8)],
  ['a name that drives a terminal', encodeWriter({ ...A, host: '\u001b[2J' })],
  ['a name without end', encodeWriter({ ...A, host: 'a'.repeat(256) })],
])('%s is no writer', (_, bytes) => {
  expect(decodeWriter(bytes)).toBeUndefined();
});
