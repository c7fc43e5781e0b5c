// Tests the connections (links) of a remote leg, which is an NBD client: which server changes make
// a reconnect incompatible, how idle connections are replaced, and late send completions. The last
// argument of `findIncompatibleChange` is the number of connections.
//
// RemoteFixture lets the test act as the NBD server. A closed connection is "fenced" once none of
// its requests can take effect any more, and the test reports this with `fenced(N)`. `connectorCalls`
// lists the device's unanswered requests to open or fence connection N, as "connect N" or "fence
// N". Each `tick` is one second, and a request fails with TIMED_OUT after 8 seconds. An
// undefined errno means that a request is still pending.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { COMMAND, TRANSMISSION_FLAG } from '../../../core/nbd/proto.ts';
import { findIncompatibleChange } from '../../../core/remote/capabilities.ts';
import { RemoteLink } from '../../../core/remote/link.ts';
import { reconnectWhenIdle } from '../../../core/remote/reconnect.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import {
  DEFAULT_SERVER_INFO,
  RemoteFixture,
  FakeTransport,
} from '../../support/nbd/remote-fixture.ts';

/** The interval at which `reconnectWhenIdle` checks whether the device is idle. */
const PAUSE_MS = 10;
const DATA = new Uint8Array(512);

it('accepts a server that returns with a larger export, but not with a smaller one', () => {
  const { sizeBytes } = DEFAULT_SERVER_INFO;
  expect(
    findIncompatibleChange(
      DEFAULT_SERVER_INFO,
      { ...DEFAULT_SERVER_INFO, sizeBytes: sizeBytes + 512 },
      1,
    ),
  ).toBeUndefined();
  expect(
    findIncompatibleChange(
      DEFAULT_SERVER_INFO,
      { ...DEFAULT_SERVER_INFO, sizeBytes: sizeBytes - 512 },
      1,
    ),
  ).toBe(`its size changed from ${sizeBytes} to ${sizeBytes - 512} bytes`);
});

it('rejects the loss of CAN_MULTI_CONN only if several connections are used', () => {
  const { transmissionFlags } = DEFAULT_SERVER_INFO;
  const single = {
    ...DEFAULT_SERVER_INFO,
    transmissionFlags: transmissionFlags & ~TRANSMISSION_FLAG.CAN_MULTI_CONN,
  };
  expect(findIncompatibleChange(DEFAULT_SERVER_INFO, single, 2)).toBe(
    'it no longer offers CAN_MULTI_CONN',
  );
  expect(findIncompatibleChange(DEFAULT_SERVER_INFO, single, 1)).toBeUndefined();
  expect(findIncompatibleChange(single, DEFAULT_SERVER_INFO, 1)).toBeUndefined();
  expect(findIncompatibleChange(DEFAULT_SERVER_INFO, DEFAULT_SERVER_INFO, 2)).toBeUndefined();
});

// An NBD server reports the size of its export only in the handshake, so detecting growth needs new
// connections.
it('replaces all connections without errors once the device is idle and flushed', () => {
  const fixture = new RemoteFixture({}, 2);
  const clock = new ManualClock();
  const read = fixture.submit(REQ_OP.READ, 0, 1);
  reconnectWhenIdle(fixture.device, clock);
  fixture.transport().reply(fixture.transport().takeRequest(), 0, DATA);
  const write = fixture.submit(REQ_OP.WRITE, 1, 1);
  clock.advance(PAUSE_MS);
  fixture.transport().reply(fixture.transport().takeRequest());
  fixture.run();
  expect(read.errno).toBe(0);
  expect(write.errno).toBe(0);
  expect(fixture.connectorCalls).toEqual([]);
  clock.advance(PAUSE_MS);
  const flush = fixture.transport().takeRequest();
  expect(flush.type).toBe(COMMAND.FLUSH);
  expect(fixture.connectorCalls).toEqual([]);
  fixture.transport().reply(flush);
  fixture.run();
  clock.advance(PAUSE_MS);
  expect(fixture.connectorCalls).toEqual(['fence 0', 'fence 1']);

  const next = fixture.submit(REQ_OP.READ, 1, 1);
  fixture.fenced(1);
  const wire = fixture.connect(1);
  wire.reply(wire.takeRequest(), 0, DATA);
  fixture.run();
  clock.advance(9 * PAUSE_MS);
  expect(next.errno).toBe(0);
  expect(fixture.loggedErrors).toEqual([]);
  expect(fixture.connectorCalls).toEqual(['fence 0']);
});

it('reconnects a device that has timed out without waiting for a flush', () => {
  const fixture = new RemoteFixture();
  const clock = new ManualClock();
  const write = fixture.submit(REQ_OP.WRITE, 1, 1);
  reconnectWhenIdle(fixture.device, clock);
  fixture.tick(10);
  expect(write.errno).toBe(ERRNO.TIMED_OUT);
  expect(fixture.loggedErrors).toEqual(['no response within 8000 ms']);
  fixture.fenced(0);
  clock.advance(PAUSE_MS);
  expect(fixture.connectorCalls).toEqual(['connect 0']);
});

/**
 * A transport that, when the link has data to send, collects (gathers) that data only if
 * `mayGather` is set. The transport never reports the data as sent, so the test must call
 * `link.onSent`.
 */
class DeferredSendWire extends FakeTransport {
  mayGather = false;

  override sendSoon(): void {
    if (this.mayGather) this.link.gather(this);
  }
}

describe('a link whose send completion arrives late', () => {
  it('sends the FLUSH that emulates FUA from within the late send completion', () => {
    // The server supports FLUSH but not FUA (0x5 is HAS_FLAGS and SEND_FLUSH), so a FUA write is
    // followed by a FLUSH once the write has completed.
    const fixture = new RemoteFixture({ transmissionFlags: 0x5 }, 1);
    fixture.transport().link.onClosed('replaced by a link with deferred sends');
    fixture.fenced(0);
    const link = new RemoteLink(0, fixture.device, false);
    const wire = new DeferredSendWire(link, fixture.content);
    fixture.device.onConnected(link);
    while (fixture.device.isVerifying(0)) {
      link.onSent(link.gather(wire));
      fixture.answerVerifyRead(wire);
    }
    const first = fixture.submit(REQ_OP.WRITE, 0, 1, REQ_FLAG.FUA);
    fixture.submit(REQ_OP.WRITE, 8, 1);
    const bytes = link.gather(wire);
    const [write, other] = wire.takeTwoRequests();
    wire.reply(write);
    expect(first.errno).toBeUndefined();
    wire.mayGather = true;
    link.onSent(bytes);
    expect(wire.takeRequestTypes()).toEqual([COMMAND.FLUSH]);
    expect(write.offset).toBe(0);
    expect(other.offset).toBe(4096);
  });
});
