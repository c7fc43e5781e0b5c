// A client that has left, and asked again on another connection: what it had asked for before may still be in its
// socket when others have been answered, and is not done any more.
import { closeSync } from 'node:fs';

import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import { GULP_BYTES } from '../../../../daemon/uring/stream-sizes.ts';
import { setSendBuffer } from '../../../../daemon/uring/syscall.ts';
import { mapDevice } from '../../../support/fakes/mapped-device.ts';
import { MemoryDevice } from '../../../support/fakes/memory-device.ts';
import { request } from '../../../support/nbd/messages.ts';
import { Message } from '../../../support/uring/socket-message.ts';
import { connectTo, makePlane } from '../../../support/uring/data-plane.ts';

/** Any machine's sockets hold what a stream takes in one gulp, in pieces of this length, and more. */
const LENGTH = 12 * 1024;
const SEND_BYTES = 212_992;
const AHEAD = Math.ceil(GULP_BYTES / LENGTH);
const HALF_SECTORS = 64;
const [OLD, NEW] = [1, 2];

it('what is still in the socket of a client that has left is not done over newer data', () => {
  const plane = makePlane();
  const { loop } = plane;
  const [disk, slow] = [0, 1].map(() => new MemoryDevice({ loop, sectors: HALF_SECTORS })) as [
    MemoryDevice,
    MemoryDevice,
  ];
  const table = `0 ${HALF_SECTORS} linear disk 0\n${HALF_SECTORS} ${HALF_SECTORS} linear slow 0`;
  const target = new Export({
    name: 'x',
    device: mapDevice(table, { loop, devices: { disk, slow } }),
  });
  const writeOf = (byte: number, offset = 0): Message => {
    const message = new Message(plane, SIZE.REQUEST + LENGTH);
    message.bytes.set(request({ type: COMMAND.WRITE, offset }, new Uint8Array(LENGTH).fill(byte)));
    return message;
  };
  const [left, other] = [connectTo(plane, target), connectTo(plane, target)];
  setSendBuffer(left, SEND_BYTES);
  const [old, answer] = [writeOf(OLD), new Message(plane, SIZE.SIMPLE_REPLY)];
  // Nothing is answered meanwhile: that would tell that nobody hears it.
  slow.hold();
  const ahead = writeOf(OLD, HALF_SECTORS * 512);
  for (let i = 0; i < AHEAD; i += 1) expect(ahead.send(left)).toBe(ahead.bytes.length);
  expect(old.send(left)).toBe(old.bytes.length);
  closeSync(left);
  expect(writeOf(NEW).send(other)).toBe(old.bytes.length);
  while (answer.receive(other) !== SIZE.SIMPLE_REPLY) plane.poll();
  for (let i = 0; i < 20; i += 1) plane.poll();
  slow.release();
  while (plane.streams.size > 1) plane.poll();
  expect(disk.bytes.subarray(0, LENGTH)).toEqual(new Uint8Array(LENGTH).fill(NEW));
  closeSync(other);
  while (plane.streams.size > 0) plane.poll();
  plane.close();
});
