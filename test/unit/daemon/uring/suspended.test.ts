// Clients of a suspended device on the ring: who leaves gives up his place, who only asks no more is answered.
import { closeSync } from 'node:fs';

import type { MappedDevice } from '../../../../core/dm/mapped-device.ts';
import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import { shutdown } from '../../../../daemon/uring/syscall.ts';
import { mapDevice } from '../../../support/fakes/mapped-device.ts';
import { MemoryDevice } from '../../../support/fakes/memory-device.ts';
import { concat } from '../../../support/util/hex.ts';
import { request } from '../../../support/nbd/messages.ts';
import { Message } from '../../../support/uring/socket-message.ts';
import { connectTo, makePlane } from '../../../support/uring/data-plane.ts';

const { READ } = COMMAND;
const BLOCK = 4096;
const SHUT_WR = 1;
const TURNS = 20;

class Rig {
  readonly plane = makePlane();
  readonly mapped: MappedDevice;
  private readonly target: Export;
  private readonly length: number;

  /** `length`: of each READ. */
  constructor(length = BLOCK) {
    const { loop } = this.plane;
    const sectors = length / 512;
    this.length = length;
    const disk = new MemoryDevice({ loop, sectors });
    this.mapped = mapDevice(`0 ${sectors} linear disk 0`, { loop, devices: { disk } });
    this.target = new Export({ name: 'x', device: this.mapped });
  }

  /** A client that has asked for blocks; its end of the connection. */
  connect(...cookies: readonly number[]): number {
    const mine = connectTo(this.plane, this.target);
    const asked = new Message(this.plane, cookies.length * SIZE.REQUEST);
    const requests = cookies.map((cookie) => request({ type: READ, cookie, length: this.length }));
    asked.bytes.set(concat(...requests));
    expect(asked.send(mine)).toBe(asked.bytes.length);
    this.turn();
    return mine;
  }

  /** Cookies of the replies that are there. */
  answered(client: number): readonly number[] {
    const reply = SIZE.SIMPLE_REPLY + this.length;
    const answer = new Message(this.plane, reply);
    const cookies: number[] = [];
    while (answer.receive(client) === reply) {
      const { bytes } = answer;
      cookies.push(new DataView(bytes.buffer, bytes.byteOffset).getUint32(12));
    }
    return cookies;
  }

  /** Bytes until the stream closes its end. */
  drain(client: number): number {
    const piece = new Message(this.plane, BLOCK * 16);
    let bytes = 0;
    for (let taken = piece.receive(client); taken !== 0; taken = piece.receive(client)) {
      if (taken < 0) this.turn();
      else bytes += taken;
    }
    return bytes;
  }

  turn(): void {
    for (let i = 0; i < TURNS; i += 1) this.plane.poll();
  }
}

it('a client that leaves makes room for the next', () => {
  const rig = new Rig();
  rig.mapped.hold({ complete: () => undefined });
  for (let i = 0; i < 8; i += 1) {
    closeSync(rig.connect(1));
    rig.turn();
    expect(rig.plane.streams.size).toBe(0);
  }
  rig.mapped.release();
  rig.turn();
  expect(rig.plane.arena.usedBytes).toBe(0);
  rig.plane.close();
});

it('a client that sends no more is answered when the device is resumed', () => {
  const rig = new Rig();
  rig.mapped.hold({ complete: () => undefined });
  const client = rig.connect(1);
  shutdown(client, SHUT_WR);
  rig.turn();
  expect(rig.answered(client)).toEqual([]);
  rig.mapped.release();
  rig.turn();
  expect(rig.answered(client)).toEqual([1]);
  expect(rig.plane.streams.size).toBe(0);
  closeSync(client);
  rig.plane.close();
});

it('a client that sends no more when it is resumed is answered, however long that waits for memory', () => {
  const rig = new Rig(2 ** 20);
  rig.mapped.hold({ complete: () => undefined });
  const client = rig.connect(...Array.from({ length: 40 }, (_, i) => i));
  rig.mapped.release();
  rig.turn();
  shutdown(client, SHUT_WR);
  rig.turn();
  expect(rig.drain(client)).toBe(40 * (SIZE.SIMPLE_REPLY + 2 ** 20));
  closeSync(client);
  rig.plane.close();
});
