// Connections to a server: what makes one that comes back another one, new ones for old, and a late kernel.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { COMMAND, TRANSMISSION_FLAG } from '../../../core/nbd/proto.ts';
import { difference } from '../../../core/remote/capabilities.ts';
import { RemoteLink } from '../../../core/remote/link.ts';
import { renewLinks } from '../../../core/remote/reconnect.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { FACTS, RemoteWorld, Wire } from '../../support/nbd/remote-fixture.ts';

const PAUSE_MS = 10;
const DATA = new Uint8Array(512);

it('a server may come back with a longer export, not with a shorter one', () => {
  const { sizeBytes } = FACTS;
  expect(difference(FACTS, { ...FACTS, sizeBytes: sizeBytes + 512 }, 1)).toBeUndefined();
  expect(difference(FACTS, { ...FACTS, sizeBytes: sizeBytes - 512 }, 1)).toBe(
    `its size changed from ${sizeBytes} to ${sizeBytes - 512} bytes`,
  );
});

it('a server may not lose CAN_MULTI_CONN while several connections are used', () => {
  const { transmissionFlags } = FACTS;
  const single = {
    ...FACTS,
    transmissionFlags: transmissionFlags & ~TRANSMISSION_FLAG.CAN_MULTI_CONN,
  };
  expect(difference(FACTS, single, 2)).toBe('it no longer offers CAN_MULTI_CONN');
  expect(difference(FACTS, single, 1)).toBeUndefined();
  expect(difference(single, FACTS, 1)).toBeUndefined();
  expect(difference(FACTS, FACTS, 2)).toBeUndefined();
});

// A server tells how long its export is when a connection is made (core/remote/reconnect.ts).
it('new connections take the place of all when nothing is under way and all is flushed, and nobody notices', () => {
  const world = new RemoteWorld({}, 2);
  const clock = new ManualClock();
  const read = world.submit(REQ_OP.READ, 0, 1);
  renewLinks(world.device, clock);
  world.wire().answer(world.wire().oldest(), 0, DATA);
  const write = world.submit(REQ_OP.WRITE, 1, 1);
  clock.advance(PAUSE_MS);
  world.wire().answer(world.wire().oldest());
  world.run();
  expect([read.errno, write.errno, world.asked]).toEqual([0, 0, []]);
  clock.advance(PAUSE_MS);
  const flush = world.wire().oldest();
  expect([flush.type, world.asked]).toEqual([COMMAND.FLUSH, []]);
  world.wire().answer(flush);
  world.run();
  clock.advance(PAUSE_MS);
  expect(world.asked).toEqual(['fence 0', 'fence 1']);

  const next = world.submit(REQ_OP.READ, 1, 1);
  world.fenced(1);
  const wire = world.connect(1);
  wire.answer(wire.oldest(), 0, DATA);
  world.run();
  clock.advance(9 * PAUSE_MS);
  expect([next.errno, world.said, world.asked]).toEqual([0, [], ['fence 0']]);
});

it('a device that was given up gets its new connections anyway', () => {
  const world = new RemoteWorld();
  const clock = new ManualClock();
  const write = world.submit(REQ_OP.WRITE, 1, 1);
  renewLinks(world.device, clock);
  world.tick(10);
  expect([write.errno, world.said]).toEqual([110, ['no response within 8000 ms']]);
  world.fenced(0);
  clock.advance(PAUSE_MS);
  expect(world.asked).toEqual(['connect 0']);
});

/** Gathers when it may, and hears of it later. */
class LateWire extends Wire {
  mayGather = false;

  override sendSoon(): void {
    if (this.mayGather) this.link.gather(this);
  }
}

describe('a link whose kernel says late what it has sent', () => {
  it('may be given a request while it hears what was sent', () => {
    // FLUSH and no FUA: a write with FUA is followed by a FLUSH, which starts when the write's end is known.
    const world = new RemoteWorld({ transmissionFlags: 0x5 }, 1);
    world.wire().link.closed('for one that is late');
    world.fenced(0);
    const link = new RemoteLink(0, world.device, false);
    const wire = new LateWire(link, world.content);
    world.device.connected(link);
    while (world.device.isLooking(0)) {
      link.sent(link.gather(wire));
      world.show(wire);
    }
    const first = world.submit(REQ_OP.WRITE, 0, 1, REQ_FLAG.FUA);
    world.submit(REQ_OP.WRITE, 8, 1);
    const bytes = link.gather(wire);
    const [write, other] = wire.two();
    wire.answer(write);
    expect(first.errno).toBeUndefined();
    wire.mayGather = true;
    link.sent(bytes);
    expect(wire.types()).toEqual([COMMAND.FLUSH]);
    expect([write.offset, other.offset]).toEqual([0, 4096]);
  });
});
