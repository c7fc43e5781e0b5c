// Requests of any bytes on a device of blocks. That neighbours' writes are never lost, the simulator judges (clients).
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import type { SessionClient } from '../../support/nbd/session-client.ts';
import {
  filledBytes,
  NO_RESOURCES_IN_USE,
  SessionFixture,
} from '../../support/nbd/session-fixture.ts';

const { WRITE, TRIM, WRITE_ZEROES } = COMMAND;

/** As toEqual, but not a matcher's visit to every byte. */
function expectSameBytes(bytes: Uint8Array, expected: Uint8Array): void {
  const differs = Buffer.compare(bytes, expected) !== 0;
  if (differs) expect(bytes).toEqual(expected);
  expect(differs).toBe(false);
}

describe('an unaligned request', () => {
  function setUp(): { fixture: SessionFixture; client: SessionClient } {
    const fixture = new SessionFixture({
      device: { sectors: 64, limits: { logicalBlockSize: 4096 } },
    });
    fixture.device.bytes.forEach((_, i) => (fixture.device.bytes[i] = i % 251));
    return { fixture, client: fixture.connect() };
  }
  const before = setUp().fixture.device.bytes;

  it.each([
    ['first', 0],
    ['last', 16],
  ])('whose %s block cannot be read fails, and nothing is written', (_, badSector) => {
    for (const type of [WRITE, WRITE_ZEROES]) {
      const { fixture, client } = setUp();
      fixture.device.fault = ({ op, sector }) =>
        op === REQ_OP.READ && sector === badSector ? ERRNO.EIO : 0;
      const length = 10_000;
      client.send(
        encodeRequest({ type, offset: 100, length }, filledBytes(type === WRITE ? length : 0, 1)),
      );
      fixture.run();
      expect(client.replies[0]?.error).toBe(ERRNO.EIO);
      expectSameBytes(fixture.device.bytes, before);
      expect(fixture.resourcesInUse()).toEqual({ ...NO_RESOURCES_IN_USE, connections: 1 });
    }
  });

  it('of one block reads it once', () => {
    const { fixture, client } = setUp();
    fixture.device.recorded = [];
    client.send(encodeRequest({ type: WRITE, offset: 10 }, filledBytes(5, 1)));
    fixture.run();
    expect(fixture.device.recorded.map(({ op }) => op)).toEqual([REQ_OP.READ, REQ_OP.WRITE]);
  });

  it('does not make aligned neighbours wait for each other', () => {
    const { fixture, client } = setUp();
    fixture.device.stall();
    for (let i = 0; i < 4; i += 1)
      client.send(encodeRequest({ type: WRITE, offset: 4096 * i }, filledBytes(4096, i)));
    expect(fixture.device.stalledCount).toBe(4);
    fixture.device.release();
    fixture.run();
    expect(client.replies).toHaveLength(4);
  });

  it('TRIM leaves the blocks alone that are only partly its own', () => {
    const { fixture, client } = setUp();
    client.send(encodeRequest({ type: TRIM, offset: 100, length: 10_000 }));
    fixture.run();
    expect(client.replies[0]?.error).toBe(0);
    expectSameBytes(fixture.device.bytes, before.slice().fill(0, 4096, 8192));
  });
});
