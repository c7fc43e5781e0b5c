// Tests how a remote leg detects that its server was replaced or rolled back. The device keeps
// digests (fingerprints) of some durable sectors, and reads those sectors back on each new
// connection. A mismatch makes the device stale. RemoteFixture lets the test act as the NBD server,
// whose data is `content`.
//
// A stale device fails permanently with REPLACED. `fenced` reports that no request of a closed
// connection can take effect any more. `connectorCalls` lists the device's unanswered requests to
// open or fence a connection. Each `tick` is one second, and the timeout is 8 seconds.
// RemoteFixture takes these arguments: handshake overrides, the number of connections, whether to
// answer the FLUSH that the device sends on opening, a function that initializes `content`, and
// saved fingerprints.
import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../support/util/prng.ts';
import { BioVec } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { COMMAND, NBD_ERROR } from '../../../core/nbd/proto.ts';
import { Digest } from '../../../core/remote/digest.ts';
import { RemoteFixture } from '../../support/nbd/remote-fixture.ts';

describe('a digest', () => {
  it('is independent of how the bytes are split, and changes with a bit flip only within its range', () => {
    const prng = new Prng(7);
    const bytes = Uint8Array.from({ length: 600 }, () => prng.below(256));
    const computeDigest = (cuts: readonly number[], source = bytes): Digest => {
      const ends = [...cuts, source.length];
      const vecs = ends.map((end, i) => {
        const start = i === 0 ? 0 : (ends[i - 1] ?? 0);
        return new BioVec(source, start, end - start);
      });
      const digest = new Digest();
      digest.compute(vecs, 512);
      return digest;
    };
    const whole = computeDigest([]);
    for (let i = 0; i < 200; i += 1) {
      const cuts = [prng.below(600), prng.below(600), prng.below(600)].sort((a, b) => a - b);
      expect(computeDigest(cuts)).toEqual(whole);
    }
    for (let offset = 0; offset < 512; offset += 1) {
      const other = bytes.slice();
      other[offset] = (other[offset] ?? 0) ^ 1;
      expect(computeDigest([], other).equals(whole)).toBe(false);
    }
    const changedPastEnd = bytes.slice();
    changedPastEnd[512] = (changedPastEnd[512] ?? 0) ^ 1;
    expect(computeDigest([], changedPastEnd)).toEqual(whole);
  });

  it('recognizes all-zero data', () => {
    const digest = new Digest();
    digest.compute([new BioVec(new Uint8Array(512), 0, 512)], 512);
    expect(digest.isZero).toBe(true);
  });
});

/** Writes one sector, with FUA by default, and acknowledges the write. */
function write(fixture: RemoteFixture, sector: number, flags: number = REQ_FLAG.FUA): void {
  fixture.submit(REQ_OP.WRITE, sector, 1, flags);
  fixture.transport().reply(fixture.transport().takeRequest());
  fixture.run();
}

/** Submits a FLUSH and acknowledges it as the server. */
function flush(fixture: RemoteFixture): void {
  fixture.submit(REQ_OP.FLUSH);
  fixture.transport().reply(fixture.transport().takeRequest());
  fixture.run();
}

/**
 * Drops the connection, reconnects, and returns the errno of a READ that was submitted in between.
 * The server answers the verification reads from `content`, and then answers the READ unless the
 * device has failed.
 */
function reconnectAndRead(fixture: RemoteFixture): number | undefined {
  fixture.transport().link.onClosed('gone');
  fixture.fenced(0);
  const read = fixture.submit(REQ_OP.READ, 100, 1);
  fixture.connect(0);
  fixture.run();
  if (fixture.device.isFailed) return read.errno;
  fixture.transport().reply(fixture.transport().takeRequest(), 0, new Uint8Array(512));
  fixture.run();
  return read.errno;
}

describe('a remote device whose server comes back', () => {
  it('continues if the server still has the flushed data', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40);
    write(fixture, 41, REQ_FLAG.NONE);
    flush(fixture);
    expect(reconnectAndRead(fixture)).toBe(0);
  });

  it.each([
    ['a write with FUA', REQ_FLAG.FUA],
    ['a write and a FLUSH', REQ_FLAG.NONE],
  ])('permanently rejects a server that is empty after %s', (_, flags) => {
    const fixture = new RemoteFixture();
    write(fixture, 40, flags);
    flush(fixture);
    fixture.content.fill(0);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.REPLACED);
    expect(fixture.device.isFailed).toBe(true);
    expect(fixture.device.isStale).toBe(true);
    // The device does not reconnect, and a failed FLUSH does not revive it.
    const late = fixture.submit(REQ_OP.FLUSH);
    fixture.fenced(0);
    fixture.run();
    expect(late.errno).toBe(ERRNO.REPLACED);
    expect(fixture.connectorCalls).toEqual([]);
    expect(fixture.device.isFailed).toBe(true);
  });

  it('rejects an empty server without FLUSH support, whose acknowledged writes count as durable', () => {
    const fixture = new RemoteFixture({ transmissionFlags: 0x1 });
    write(fixture, 40, REQ_FLAG.NONE);
    fixture.content.fill(0);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.REPLACED);
  });

  it('accepts a server that lost only unflushed data, after failing one FLUSH', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40);
    const flushed = fixture.content.slice();
    write(fixture, 41, REQ_FLAG.NONE);
    fixture.content.set(flushed);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.DISCONNECTED);
    const flush = fixture.submit(REQ_OP.FLUSH);
    fixture.run();
    expect(flush.errno).toBe(ERRNO.DISCONNECTED);
    expect(fixture.device.isFailed).toBe(false);
  });

  it('rejects a server that also lost flushed data, and logs why even though it has already failed', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40);
    write(fixture, 41, REQ_FLAG.NONE);
    fixture.content.fill(0);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.DISCONNECTED);
    expect(fixture.device.isStale).toBe(true);
    expect(fixture.loggedErrors.at(-1)).toBe(
      'the export no longer has data that it acknowledged as flushed (the server or its contents were replaced)',
    );
  });

  it('rejects a server that is missing only the last write', () => {
    const fixture = new RemoteFixture();
    for (let sector = 0; sector < 200; sector += 1) write(fixture, sector);
    const older = fixture.content.slice();
    write(fixture, 300, REQ_FLAG.NONE);
    flush(fixture);
    fixture.content.set(older);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.REPLACED);
  });

  it('rejects a server on which zeroed data has reappeared', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40);
    const older = fixture.content.slice();
    fixture.submit(REQ_OP.WRITE_ZEROES, 40, 8, REQ_FLAG.FUA);
    fixture.transport().reply(fixture.transport().takeRequest());
    fixture.run();
    fixture.content.set(older);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.REPLACED);
  });

  it('rejects a server whose initial contents have changed, even without any writes', () => {
    const fixture = new RemoteFixture({}, 1, true, (content) => content.fill(3, 0, 4096));
    fixture.content.fill(0);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.REPLACED);
  });

  it('accepts either the old or the new data of a write in flight', () => {
    for (const hasLanded of [false, true]) {
      const fixture = new RemoteFixture();
      write(fixture, 40);
      fixture.submit(REQ_OP.WRITE, 40, 1, REQ_FLAG.NONE, 0x77);
      expect(fixture.transport().takeRequest().type).toBe(COMMAND.WRITE);
      if (hasLanded) fixture.content.fill(0x77, 40 * 512, 41 * 512);
      fixture.transport().link.onClosed('gone');
      fixture.fenced(0);
      fixture.connect(0);
      expect(fixture.device.isStale).toBe(false);
    }
  });

  it('does not rely on data that a failed FLUSH may have lost', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40, REQ_FLAG.NONE);
    fixture.submit(REQ_OP.FLUSH);
    fixture.transport().reply(fixture.transport().takeRequest(), NBD_ERROR.EIO);
    fixture.run();
    flush(fixture);
    fixture.content.fill(0);
    expect(reconnectAndRead(fixture)).toBe(0);
  });

  it('tolerates a sampled sector that cannot be read', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40);
    fixture.transport().link.onClosed('gone');
    fixture.fenced(0);
    const wire = fixture.connect(0, false);
    for (let i = 0; fixture.device.isVerifying(0); i += 1) {
      if (i > 0) fixture.answerVerifyRead(wire);
      else wire.reply(wire.takeRequest(), NBD_ERROR.EIO);
    }
    expect(fixture.device.isFailed).toBe(false);
  });

  it('fails if verification times out, and reconnects at the next request', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40);
    fixture.transport().link.onClosed('gone');
    fixture.fenced(0);
    fixture.connect(0, false);
    fixture.tick(9);
    expect(fixture.device.isFailed).toBe(true);
    expect(fixture.transport().isAbandoned).toBe(true);
    fixture.fenced(0);
    fixture.connect(0, false);
    fixture.tick(9);
    fixture.fenced(0);
    expect(fixture.connectorCalls).toEqual([]);
    expect(fixture.device.inFlight).toBe(0);
    fixture.submit(REQ_OP.READ, 0, 1);
    expect(fixture.connectorCalls).toEqual(['connect 0']);
    fixture.connect(0);
    expect(fixture.device.isFailed).toBe(false);
  });

  it.each([
    ['with FUA', REQ_FLAG.FUA],
    ['followed by a FLUSH', REQ_FLAG.NONE],
  ])('relies on neither of two concurrent overlapping writes %s', (_, flags) => {
    // The first write covers sector 40. The second covers only that sector, ends with it, or starts
    // with it.
    for (const [sector, sectors] of [
      [40, 1],
      [33, 8],
      [40, 8],
    ] as const) {
      const fixture = new RemoteFixture({}, 2);
      fixture.submit(REQ_OP.WRITE, 40, 1, flags, 0x11);
      fixture.submit(REQ_OP.WRITE, sector, sectors, flags, 0x22);
      const sent = [0, 1].flatMap((slot) =>
        fixture
          .transport(slot)
          .takeRequests()
          .map((request) => ({ slot, request })),
      );
      expect(sent.length).toBe(2);
      // The server applies the second write first, but acknowledges it last.
      for (const { slot, request } of sent) fixture.transport(slot).reply(request);
      fixture.content.fill(0x11, 40 * 512, 41 * 512);
      fixture.run();
      const flushed = fixture.submit(REQ_OP.FLUSH);
      for (const slot of [0, 1]) {
        for (const request of fixture.transport(slot).takeRequests())
          fixture.transport(slot).reply(request);
      }
      fixture.run();
      expect(flushed.errno).toBe(0);
      fixture.transport(1).link.onClosed('gone');
      for (const request of fixture.transport(0).takeRequests())
        fixture.transport(0).reply(request);
      fixture.run();
      fixture.fenced(1);
      fixture.connect(1);
      expect(fixture.device.isStale).toBe(false);
    }
  });

  it('verifies each of several connections', () => {
    const fixture = new RemoteFixture({}, 3);
    write(fixture, 40);
    fixture.transport(2).link.onClosed('gone');
    fixture.fenced(2);
    fixture.content.fill(0);
    fixture.connect(2);
    expect(fixture.device.isStale).toBe(true);
  });

  it('exports its fingerprints for another device to verify', () => {
    const first = new RemoteFixture();
    write(first, 40);
    const samples = first.device.exportFingerprints();
    const same = new RemoteFixture({}, 1, true, (content) => content.set(first.content), samples);
    expect(same.device.isStale).toBe(false);
    const other = new RemoteFixture({}, 1, false, () => undefined, samples);
    expect(other.device.isStale).toBe(true);
  });

  it('verifies exported fingerprints of large blocks against a server with small blocks', () => {
    const first = new RemoteFixture({ minimumBlockBytes: 65536 });
    const samples = first.device.exportFingerprints();
    const same = new RemoteFixture({}, 1, true, undefined, samples);
    expect(same.device.isStale).toBe(false);
    // The difference lies beyond the length that the new device would sample itself.
    const change = (content: Uint8Array): unknown => content.fill(1, 60_000, 60_001);
    const other = new RemoteFixture({}, 1, false, change, samples);
    expect(other.device.isStale).toBe(true);
  });
});
