// Tests, on the io_uring event loop, a client that disconnects and continues on a new connection.
// Its old requests may still be in the old socket after newer writes have been acknowledged, and
// must then not be executed, because they would overwrite the newer data.
import { closeSync } from 'node:fs';

import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import { RECV_BUFFER_BYTES } from '../../../../daemon/engine/uring/stream-host.ts';
import { setSendBuffer } from '../../../../daemon/host/data-path/syscall.ts';
import { needs } from '../../../support/capabilities.ts';
import { createTwoPartDevice } from '../../../support/fakes/linear-device.ts';
import { MemoryDevice } from '../../../support/fakes/memory-device.ts';
import { encodeRequest } from '../../../support/nbd/messages.ts';
import { SocketMessage } from '../../../support/uring/socket-message.ts';
import { connectClient, createDataPlane } from '../../../support/uring/data-plane.ts';

needs('io_uring');

/**
 * With writes of this length, a socket buffer on any machine holds more than the server reads in
 * one receive.
 */
const LENGTH = 12 * 1024;
/** The send buffer size of the old connection, which is Linux's usual default. */
const SEND_BYTES = 212_992;
/**
 * The number of writes that fill the server's first receive, so that the stale write behind them
 * stays in the socket.
 */
const FILLER_WRITES = Math.ceil(RECV_BUFFER_BYTES / LENGTH);
const HALF_SECTORS = 64;
const [OLD, NEW] = [1, 2];

it('does not overwrite newer data with a write left in the socket of a disconnected client', () => {
  const plane = createDataPlane();
  const { loop } = plane;
  const [disk, slow] = [0, 1].map(() => new MemoryDevice({ loop, sectors: HALF_SECTORS })) as [
    MemoryDevice,
    MemoryDevice,
  ];
  const target = new Export({
    name: 'x',
    device: createTwoPartDevice(disk, slow),
  });
  /**
   * Returns an unsent WRITE request at `offset`, with a payload of LENGTH bytes of the value
   * `byte`.
   */
  const makeWrite = (byte: number, offset = 0): SocketMessage => {
    const message = new SocketMessage(plane, SIZE.REQUEST + LENGTH);
    message.bytes.set(
      encodeRequest({ type: COMMAND.WRITE, offset }, new Uint8Array(LENGTH).fill(byte)),
    );
    return message;
  };
  const [departed, other] = [connectClient(plane, target), connectClient(plane, target)];
  setSendBuffer(departed, SEND_BYTES);
  const [staleWrite, reply] = [makeWrite(OLD), new SocketMessage(plane, SIZE.SIMPLE_REPLY)];
  // Stall the filler writes. Otherwise the server would fail to send their replies, and so notice
  // the disconnect before it reads the stale write.
  slow.stall();
  const filler = makeWrite(OLD, HALF_SECTORS * 512);
  for (let i = 0; i < FILLER_WRITES; i += 1)
    expect(filler.send(departed)).toBe(filler.bytes.length);
  expect(staleWrite.send(departed)).toBe(staleWrite.bytes.length);
  closeSync(departed);
  expect(makeWrite(NEW).send(other)).toBe(staleWrite.bytes.length);
  while (reply.receive(other) !== SIZE.SIMPLE_REPLY) plane.poll();
  for (let i = 0; i < 20; i += 1) plane.poll();
  slow.release();
  while (plane.streams.size > 1) plane.poll();
  expect(disk.bytes.subarray(0, LENGTH)).toEqual(new Uint8Array(LENGTH).fill(NEW));
  closeSync(other);
  while (plane.streams.size > 0) plane.poll();
  plane.close();
});
