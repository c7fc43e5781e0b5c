// Requests of any bytes on a device of blocks. That neighbours' writes are never lost, the simulator judges (clients).
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { request } from '../../support/nbd/messages.ts';
import type { SessionClient } from '../../support/nbd/session-client.ts';
import { filled, NOTHING_LEFT, SessionWorld } from '../../support/nbd/session-fixture.ts';

const { WRITE, TRIM, WRITE_ZEROES } = COMMAND;

/** As toEqual, but not a matcher's visit to every byte. */
function expectSame(bytes: Uint8Array, expected: Uint8Array): void {
  const differs = Buffer.compare(bytes, expected) !== 0;
  if (differs) expect(bytes).toEqual(expected);
  expect(differs).toBe(false);
}

describe('an unaligned request', () => {
  function world(): { world: SessionWorld; client: SessionClient } {
    const one = new SessionWorld({ device: { sectors: 64, limits: { logicalBlockSize: 4096 } } });
    one.device.bytes.forEach((_, i) => (one.device.bytes[i] = i % 251));
    return { world: one, client: one.client() };
  }
  const before = world().world.device.bytes;

  it.each([
    ['first', 0],
    ['last', 16],
  ])('whose %s block cannot be read fails, and nothing is written', (_, badSector) => {
    for (const type of [WRITE, WRITE_ZEROES]) {
      const { world: one, client } = world();
      one.device.fault = ({ op, sector }) =>
        op === REQ_OP.READ && sector === badSector ? ERRNO.EIO : 0;
      const length = 10_000;
      client.send(request({ type, offset: 100, length }, filled(type === WRITE ? length : 0, 1)));
      one.run();
      expect(client.replies[0]?.error).toBe(ERRNO.EIO);
      expectSame(one.device.bytes, before);
      expect(one.leftovers()).toEqual({ ...NOTHING_LEFT, connections: 1 });
    }
  });

  it('of one block reads it once', () => {
    const { world: one, client } = world();
    one.device.seen = [];
    client.send(request({ type: WRITE, offset: 10 }, filled(5, 1)));
    one.run();
    expect(one.device.seen.map(({ op }) => op)).toEqual([REQ_OP.READ, REQ_OP.WRITE]);
  });

  it('does not make aligned neighbours wait for each other', () => {
    const { world: one, client } = world();
    one.device.hold();
    for (let i = 0; i < 4; i += 1)
      client.send(request({ type: WRITE, offset: 4096 * i }, filled(4096, i)));
    expect(one.device.heldCount).toBe(4);
    one.device.release();
    one.run();
    expect(client.replies).toHaveLength(4);
  });

  it('TRIM leaves the blocks alone that are only partly its own', () => {
    const { world: one, client } = world();
    client.send(request({ type: TRIM, offset: 100, length: 10_000 }));
    one.run();
    expect(client.replies[0]?.error).toBe(0);
    expectSame(one.device.bytes, before.slice().fill(0, 4096, 8192));
  });
});
