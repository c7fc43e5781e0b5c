// Who answers a new connection: the places that a server must show, and what their content is worth.
import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../../core/base/prng.ts';
import { BioVec } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { COMMAND, NBD_ERROR } from '../../../core/nbd/proto.ts';
import { Digest } from '../../../core/remote/digest.ts';
import { RemoteFixture } from '../../support/nbd/remote-fixture.ts';

describe('a digest', () => {
  it('is the same however the bytes are cut, and another one for other bytes', () => {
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

  it('tells zeros', () => {
    const digest = new Digest();
    digest.compute([new BioVec(new Uint8Array(512), 0, 512)], 512);
    expect(digest.isZero).toBe(true);
  });
});

/** One sector is written, with FUA unless told, and answered. */
function write(fixture: RemoteFixture, sector: number, flags: number = REQ_FLAG.FUA): void {
  fixture.submit(REQ_OP.WRITE, sector, 1, flags);
  fixture.transport().reply(fixture.transport().takeRequest());
  fixture.run();
}

function flush(fixture: RemoteFixture): void {
  fixture.submit(REQ_OP.FLUSH);
  fixture.transport().reply(fixture.transport().takeRequest());
  fixture.run();
}

/** The server goes away and another one, or the same, comes: what a READ ends with. */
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
  it('goes on when it shows what was flushed', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40);
    write(fixture, 41, REQ_FLAG.NONE);
    flush(fixture);
    expect(reconnectAndRead(fixture)).toBe(0);
  });

  it.each([
    ['a write with FUA', REQ_FLAG.FUA],
    ['a write and a FLUSH', REQ_FLAG.NONE],
  ])('refuses it, for good, when it comes back empty after %s', (_, flags) => {
    const fixture = new RemoteFixture();
    write(fixture, 40, flags);
    flush(fixture);
    fixture.content.fill(0);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.ESTALE);
    expect([fixture.device.isFailed, fixture.device.isStale]).toEqual([true, true]);
    // It is not connected again, and a failed FLUSH brings nothing back.
    const late = fixture.submit(REQ_OP.FLUSH);
    fixture.fenced(0);
    fixture.run();
    expect([late.errno, fixture.hostCalls, fixture.device.isFailed]).toEqual([
      ERRNO.ESTALE,
      [],
      true,
    ]);
  });

  it('refuses one without FLUSH when it comes back empty: what it acknowledges is durable', () => {
    const fixture = new RemoteFixture({ transmissionFlags: 0x1 });
    write(fixture, 40, REQ_FLAG.NONE);
    fixture.content.fill(0);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.ESTALE);
  });

  it('takes one back that has lost only what was not flushed, when a FLUSH has failed for it', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40);
    const flushed = fixture.content.slice();
    write(fixture, 41, REQ_FLAG.NONE);
    fixture.content.set(flushed);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.ENOTCONN);
    const flush = fixture.submit(REQ_OP.FLUSH);
    fixture.run();
    expect([flush.errno, fixture.device.isFailed]).toEqual([ERRNO.ENOTCONN, false]);
  });

  it('refuses one that has lost more than that, and says why though it was given up before', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40);
    write(fixture, 41, REQ_FLAG.NONE);
    fixture.content.fill(0);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.ENOTCONN);
    expect([fixture.device.isStale, fixture.loggedErrors.at(-1)]).toEqual([
      true,
      'the export no longer has data that it acknowledged as flushed (the server or its contents were replaced)',
    ]);
  });

  it('refuses one that lacks the last write only', () => {
    const fixture = new RemoteFixture();
    for (let sector = 0; sector < 200; sector += 1) write(fixture, sector);
    const older = fixture.content.slice();
    write(fixture, 300, REQ_FLAG.NONE);
    flush(fixture);
    fixture.content.set(older);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.ESTALE);
  });

  it('refuses one that has again what was zeroed', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40);
    const older = fixture.content.slice();
    fixture.submit(REQ_OP.WRITE_ZEROES, 40, 8, REQ_FLAG.FUA);
    fixture.transport().reply(fixture.transport().takeRequest());
    fixture.run();
    fixture.content.set(older);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.ESTALE);
  });

  it('refuses one of which it has only seen what was there at first', () => {
    const fixture = new RemoteFixture({}, 1, true, (content) => content.fill(3, 0, 4096));
    fixture.content.fill(0);
    expect(reconnectAndRead(fixture)).toBe(ERRNO.ESTALE);
  });

  it('takes the old and the new of a write that is under way', () => {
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

  it('believes nothing that a FLUSH that failed may have lost', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40, REQ_FLAG.NONE);
    fixture.submit(REQ_OP.FLUSH);
    fixture.transport().reply(fixture.transport().takeRequest(), NBD_ERROR.EIO);
    fixture.run();
    flush(fixture);
    fixture.content.fill(0);
    expect(reconnectAndRead(fixture)).toBe(0);
  });

  it('is not put off by a sector that cannot be read', () => {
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

  it('gives up one that does not show it in time, and connects again when it is asked for something', () => {
    const fixture = new RemoteFixture();
    write(fixture, 40);
    fixture.transport().link.onClosed('gone');
    fixture.fenced(0);
    fixture.connect(0, false);
    fixture.tick(9);
    expect([fixture.device.isFailed, fixture.transport().isAbandoned]).toEqual([true, true]);
    fixture.fenced(0);
    fixture.connect(0, false);
    fixture.tick(9);
    fixture.fenced(0);
    expect(fixture.hostCalls).toEqual([]);
    expect(fixture.device.inFlight).toBe(0);
    fixture.submit(REQ_OP.READ, 0, 1);
    expect(fixture.hostCalls).toEqual(['connect 0']);
    fixture.connect(0);
    expect(fixture.device.isFailed).toBe(false);
  });

  it.each([
    ['with FUA', REQ_FLAG.FUA],
    ['with a FLUSH behind them', REQ_FLAG.NONE],
  ])('believes neither of two writes that were under way together, %s', (_, flags) => {
    // The first write's only sector is the second's only one, its last one, its first one.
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
          .map((request) => ({ slot, one: request })),
      );
      expect(sent.length).toBe(2);
      // The server does the second one first, and answers it last.
      for (const { slot, one: request } of sent) fixture.transport(slot).reply(request);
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

  it('looks at each connection of several', () => {
    const fixture = new RemoteFixture({}, 3);
    write(fixture, 40);
    fixture.transport(2).link.onClosed('gone');
    fixture.fenced(2);
    fixture.content.fill(0);
    fixture.connect(2);
    expect(fixture.device.isStale).toBe(true);
  });

  it('hands over what it knows', () => {
    const first = new RemoteFixture();
    write(first, 40);
    const samples = first.device.exportFingerprints();
    const same = new RemoteFixture({}, 1, true, (content) => content.set(first.content), samples);
    expect(same.device.isStale).toBe(false);
    const other = new RemoteFixture({}, 1, false, () => undefined, samples);
    expect(other.device.isStale).toBe(true);
  });

  it('hands over samples of large blocks to who sees a server with small ones', () => {
    const first = new RemoteFixture({ minimumBlockBytes: 65536 });
    const samples = first.device.exportFingerprints();
    const same = new RemoteFixture({}, 1, true, undefined, samples);
    expect(same.device.isStale).toBe(false);
    // It differs only behind the length of a sample of its own.
    const change = (content: Uint8Array): unknown => content.fill(1, 60_000, 60_001);
    const other = new RemoteFixture({}, 1, false, change, samples);
    expect(other.device.isStale).toBe(true);
  });
});
