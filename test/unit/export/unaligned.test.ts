// Tests requests that are not aligned to the device's blocks and therefore need a
// read-modify-write. The simulator (test/sim) checks that concurrent writes to one block are never
// lost.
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

/** Asserts equality like toEqual, but uses the slow matcher only to report a difference. */
function expectSameBytes(bytes: Uint8Array, expected: Uint8Array): void {
  const differs = Buffer.compare(bytes, expected) !== 0;
  if (differs) expect(bytes).toEqual(expected);
  expect(differs).toBe(false);
}

describe('an unaligned request', () => {
  /**
   * Returns a 32 KiB device with 4096-byte blocks that is filled with a pattern, and a connected
   * client.
   */
  function setUp(): { fixture: SessionFixture; client: SessionClient } {
    const fixture = new SessionFixture({
      device: { sectors: 64, limits: { logicalBlockSize: 4096 } },
    });
    fixture.device.bytes.forEach((_, i) => (fixture.device.bytes[i] = i % 251));
    return { fixture, client: fixture.connect() };
  }
  /** The initial contents of the device. */
  const before = setUp().fixture.device.bytes;

  it.each([
    ['first', 0],
    ['last', 16],
  ])('fails without writing if its %s block cannot be read', (_, badSector) => {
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

  it('within one block reads that block only once', () => {
    const { fixture, client } = setUp();
    fixture.device.recorded = [];
    client.send(encodeRequest({ type: WRITE, offset: 10 }, filledBytes(5, 1)));
    fixture.run();
    expect(fixture.device.recorded.map(({ op }) => op)).toEqual([REQ_OP.READ, REQ_OP.WRITE]);
  });

  it('is not needed for adjacent aligned writes, which run concurrently', () => {
    const { fixture, client } = setUp();
    fixture.device.stall();
    for (let i = 0; i < 4; i += 1)
      client.send(encodeRequest({ type: WRITE, offset: 4096 * i }, filledBytes(4096, i)));
    expect(fixture.device.stalledCount).toBe(4);
    fixture.device.release();
    fixture.run();
    expect(client.replies).toHaveLength(4);
  });

  it('to TRIM leaves partly covered blocks unchanged', () => {
    const { fixture, client } = setUp();
    client.send(encodeRequest({ type: TRIM, offset: 100, length: 10_000 }));
    fixture.run();
    expect(client.replies[0]?.error).toBe(0);
    expectSameBytes(fixture.device.bytes, before.slice().fill(0, 4096, 8192));
  });
});
