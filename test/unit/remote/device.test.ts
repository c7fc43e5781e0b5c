// Tests how RemoteDevice, the NBD client behind a remote leg, handles lost connections and timeouts
// (see core/remote/device.ts): what it resends, when it fails, and when it recovers. The device
// fails if unflushed writes may have been lost together with a connection. `onWritersGone` tells
// the device that all clients which wrote data have disconnected. While `isTimeoutDeferred` is set,
// a request fails only after four times the usual timeout, or when `abort` is called.
//
// RemoteFixture lets the test act as the NBD server. It takes three arguments: handshake overrides,
// the number of connections, and whether to answer the FLUSH that the device sends on opening. A
// slot is the index of a connection, and each slot has a fake transport. `fenced` reports that no
// request of a closed connection can take effect any more. `connectorCalls` lists the device's
// unanswered requests to open or fence a connection. Before using a new connection, the device
// verifies with reads that the server still has the expected data. `connect(slot, false)` leaves
// these reads to the test.
//
// Each `tick` is one second, and the timeout is 8 s. An undefined errno means that a request is
// still pending. The transmission flags 0x1 describe a server without FLUSH, and the NBD errors 22
// and 108 are EINVAL and ESHUTDOWN.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { ZeroQuery } from '../../../core/block/extent.ts';
import { CHUNK, COMMAND } from '../../../core/nbd/proto.ts';
import type { RequestHeader } from '../../../core/nbd/wire.ts';
import { encodeChunk } from '../../support/fuzz/server-generator.ts';
import { RemoteFixture } from '../../support/nbd/remote-fixture.ts';

describe('a remote device', () => {
  it('serves reads again after the writers are gone, but still fails the next FLUSH once', () => {
    const fixture = new RemoteFixture();
    fixture.submit(REQ_OP.WRITE, 3, 1);
    fixture.transport().reply(fixture.transport().takeRequest());
    fixture.transport().link.onClosed('gone');
    fixture.device.onWritersGone();
    expect(fixture.device.isFailed).toBe(true);
    fixture.fenced(0);
    fixture.connect(0);
    expect(fixture.device.isFailed).toBe(false);
    const read = fixture.submit(REQ_OP.READ, 3, 1);
    fixture.transport().reply(fixture.transport().takeRequest(), 0, new Uint8Array(512));
    const flush = fixture.submit(REQ_OP.FLUSH);
    fixture.run();
    expect(read.errno).toBe(0);
    expect(flush.errno).toBe(ERRNO.DISCONNECTED);
    expect(fixture.transport().takeRequestTypes()).toEqual([]);
    const next = fixture.submit(REQ_OP.FLUSH);
    fixture.transport().reply(fixture.transport().takeRequest());
    fixture.run();
    expect(next.errno).toBe(0);
  });

  it('reports why it is unavailable', () => {
    const fixture = new RemoteFixture();
    expect(fixture.device.unavailableReason).toBeNull();
    fixture.transport().link.onClosed('gone');
    expect(fixture.device.unavailableReason).toBe('not connected to the remote server');
    fixture.fenced(0);
    fixture.connect(0);
    expect(fixture.device.unavailableReason).toBeNull();
    fixture.submit(REQ_OP.WRITE, 3, 1);
    fixture.tick(9);
    expect(fixture.device.unavailableReason).toBe('no response within 8000 ms');
  });

  it('flushes right after opening, and fails if the connection is lost before that completes', () => {
    const fixture = new RemoteFixture({}, 1, false);
    const read = fixture.submit(REQ_OP.READ, 3, 1);
    expect(fixture.transport().takeRequestTypes()).toEqual([COMMAND.FLUSH, COMMAND.READ]);
    fixture.transport().link.onClosed('gone');
    fixture.run();
    expect(read.errno).toBe(ERRNO.DISCONNECTED);
    expect(fixture.device.isFailed).toBe(true);
  });

  it('sends no initial FLUSH to a server that does not support FLUSH', () => {
    const fixture = new RemoteFixture({ transmissionFlags: 0x1 }, 1, false);
    expect(fixture.transport().takeRequestTypes()).toEqual([]);
    fixture.transport().link.onClosed('gone');
    expect(fixture.device.isFailed).toBe(false);
  });

  it('survives a lost connection if a FLUSH or FUA has covered all writes', () => {
    const fixture = new RemoteFixture();
    fixture.submit(REQ_OP.WRITE, 3, 1);
    fixture.transport().reply(fixture.transport().takeRequest());
    fixture.submit(REQ_OP.FLUSH);
    fixture.transport().reply(fixture.transport().takeRequest());
    fixture.submit(REQ_OP.WRITE, 4, 1, REQ_FLAG.FUA);
    fixture.transport().reply(fixture.transport().takeRequest());
    fixture.transport().link.onClosed('gone');
    expect(fixture.device.isFailed).toBe(false);
  });

  it('fails if a connection is lost during a FLUSH while another has a write in flight', () => {
    const fixture = new RemoteFixture({}, 2);
    fixture.submit(REQ_OP.FLUSH);
    const slot = fixture.transport(0).takeRequestTypes().length === 1 ? 0 : 1;
    fixture.submit(REQ_OP.WRITE, 0, 1);
    expect(fixture.transport(1 - slot).takeRequestTypes()).toEqual([COMMAND.WRITE]);
    fixture.transport(slot).link.onClosed('gone');
    expect(fixture.device.isFailed).toBe(true);
  });

  it('resends a FLUSH from a lost connection if nothing else is in flight', () => {
    const fixture = new RemoteFixture({}, 2);
    const flush = fixture.submit(REQ_OP.FLUSH);
    const slot = fixture.transport(0).takeRequestTypes().length === 1 ? 0 : 1;
    fixture.transport(slot).link.onClosed('gone');
    fixture.fenced(slot);
    fixture.transport(1 - slot).reply(fixture.transport(1 - slot).takeRequest());
    fixture.run();
    expect(flush.errno).toBe(0);
    expect(fixture.device.isFailed).toBe(false);
  });

  it('sends all concurrent FLUSH and FUA requests on one connection', () => {
    const fixture = new RemoteFixture({}, 2);
    fixture.submit(REQ_OP.FLUSH);
    const slot = fixture.transport(0).takeRequestTypes().length === 1 ? 0 : 1;
    fixture.submit(REQ_OP.WRITE, 0, 1, REQ_FLAG.FUA);
    fixture.submit(REQ_OP.FLUSH);
    expect(fixture.transport(slot).takeRequestTypes()).toEqual([COMMAND.WRITE, COMMAND.FLUSH]);
  });

  it('serves reads but holds writes until a lost connection with a pending FUA is fenced', () => {
    const fixture = new RemoteFixture({}, 2);
    const writes = [0, 1].map((sector) => fixture.submit(REQ_OP.WRITE, sector, 1, REQ_FLAG.FUA));
    const slot = fixture.transport(0).sent.length > 0 ? 0 : 1;
    const other = fixture.transport(1 - slot);
    fixture.transport(slot).reply(fixture.transport(slot).takeTwoRequests()[0]);
    writes.push(fixture.submit(REQ_OP.WRITE, 2, 1, REQ_FLAG.FUA));
    fixture.transport(slot).link.onClosed('gone');
    writes.push(fixture.submit(REQ_OP.WRITE, 3, 1));
    const read = fixture.submit(REQ_OP.READ, 9, 1);
    other.reply(other.takeRequest(), 0, new Uint8Array(512));
    fixture.run();
    expect(read.errno).toBe(0);
    expect(other.sent.length).toBe(0);
    expect(fixture.device.isFailed).toBe(false);
    fixture.fenced(slot);
    for (const request of other.takeRequests()) other.reply(request);
    fixture.run();
    expect(writes.map(({ errno }) => errno)).toEqual([0, 0, 0, 0]);
  });

  it('serves reads while the queued writes of a lost connection wait for the fence', () => {
    const fixture = new RemoteFixture({}, 2);
    for (let i = 0; i < 129; i += 1) fixture.submit(REQ_OP.WRITE, i, 1, REQ_FLAG.FUA);
    const slot = fixture.transport(0).sent.length > 0 ? 0 : 1;
    fixture.transport(slot).link.onClosed('gone');
    fixture.submit(REQ_OP.READ, 200, 1);
    expect(fixture.transport(1 - slot).takeRequestTypes()).toEqual([COMMAND.READ]);
  });

  it('verifies a new connection only after an older one has completed a FLUSH that was sent later', () => {
    const fixture = new RemoteFixture({}, 3);
    for (const slot of [1, 2]) {
      fixture.transport(slot).link.onClosed('gone');
      fixture.fenced(slot);
    }
    const first = fixture.connect(1, false);
    const probe = fixture.transport(0).takeRequest();
    const second = fixture.connect(2, false);
    fixture.transport(0).reply(probe);
    expect(first.takeRequests().length).toBe(1);
    expect(second.takeRequests().length).toBe(0);
    fixture.transport(0).reply(fixture.transport(0).takeRequest());
    expect(second.takeRequests().length).toBe(1);
  });

  it('verifies a new connection without a FLUSH if nothing is cached and no older one is left', () => {
    const fixture = new RemoteFixture({}, 2);
    fixture.transport(1).link.onClosed('gone');
    fixture.fenced(1);
    const next = fixture.connect(1, false);
    expect(next.takeRequests().length).toBe(0);
    fixture.transport(0).link.onClosed('gone too');
    expect(next.takeRequests().length).toBe(1);
    expect(fixture.device.isFailed).toBe(false);
  });

  it('fails overdue requests with TIMED_OUT, and stays failed until all old connections are fenced', () => {
    const fixture = new RemoteFixture({}, 2);
    const write = fixture.submit(REQ_OP.WRITE, 0, 1);
    const read = fixture.submit(REQ_OP.READ, 8, 1);
    fixture.tick(8);
    expect(write.errno).toBeUndefined();
    expect(read.errno).toBeUndefined();
    fixture.tick(1);
    expect(write.errno).toBe(ERRNO.TIMED_OUT);
    expect(read.errno).toBe(ERRNO.TIMED_OUT);
    expect(fixture.transports.map((wire) => wire?.isAbandoned)).toEqual([true, true]);
    fixture.fenced(0);
    fixture.connect(0);
    const early = fixture.submit(REQ_OP.READ, 0, 1);
    fixture.run();
    expect(early.errno).toBe(ERRNO.DISCONNECTED);
    expect(fixture.device.isFailed).toBe(true);
    fixture.fenced(1);
    expect(fixture.device.isFailed).toBe(false);
  });

  it('keeps requests waiting across a reconnect while the timeout is deferred', () => {
    const fixture = new RemoteFixture();
    fixture.device.isTimeoutDeferred = true;
    const read = fixture.submit(REQ_OP.READ, 0, 1);
    const write = fixture.submit(REQ_OP.WRITE, 1, 1);
    fixture.tick(15);
    expect(read.errno).toBeUndefined();
    expect(write.errno).toBeUndefined();
    fixture.transport().link.onClosed('gone');
    fixture.tick(15);
    fixture.fenced(0);
    fixture.connect(0);
    fixture.transport().reply(fixture.transport().takeRequest(), 0, new Uint8Array(512));
    fixture.run();
    expect(read.errno).toBe(0);
    expect(write.errno).toBeUndefined();
    fixture.device.abort('enough');
    fixture.run();
    expect(write.errno).toBe(ERRNO.TIMED_OUT);
  });

  it('times out after four timeouts even if the timeout is deferred', () => {
    const fixture = new RemoteFixture();
    fixture.device.isTimeoutDeferred = true;
    const read = fixture.submit(REQ_OP.READ, 0, 1);
    fixture.tick(32);
    expect(read.errno).toBeUndefined();
    fixture.tick(1);
    expect(read.errno).toBe(ERRNO.TIMED_OUT);
  });

  it('times out requests that are waiting for a connection', () => {
    const fixture = new RemoteFixture();
    fixture.transport().link.onClosed('gone');
    fixture.fenced(0);
    const read = fixture.submit(REQ_OP.READ, 0, 1);
    fixture.tick(9);
    expect(read.errno).toBe(ERRNO.TIMED_OUT);
  });

  it.each([
    ['another server answers', false, ERRNO.DISCONNECTED],
    ['the export has been truncated', true, ERRNO.REPLACED],
  ])('fails permanently when %s', (reason, isTruncated, errno) => {
    const fixture = new RemoteFixture();
    fixture.device.rejectServer(reason, isTruncated);
    const flush = fixture.submit(REQ_OP.FLUSH);
    fixture.run();
    fixture.fenced(0);
    expect(flush.errno).toEqual(errno);
    expect(fixture.device.isFailed).toBe(true);
    expect(fixture.connectorCalls).toEqual([]);
  });

  it('treats ESHUTDOWN as a lost connection, not as the result of the request', () => {
    const fixture = new RemoteFixture();
    const read = fixture.submit(REQ_OP.READ, 0, 1);
    fixture.transport().reply(fixture.transport().takeRequest(), 108);
    fixture.run();
    expect(read.errno).toBeUndefined();
    expect(fixture.transport().isAbandoned).toBe(true);
  });

  describe('when queried for zero ranges', () => {
    /**
     * Encodes a final BLOCK_STATUS chunk from 32-bit words: the context ID, then the length in
     * bytes and the flags of each extent. Flag 1 is HOLE, and flag 2 is ZERO.
     */
    function statusChunk(request: RequestHeader, ...words: readonly number[]): Uint8Array {
      const payload = new DataView(new ArrayBuffer(4 * words.length));
      for (const [i, word] of words.entries()) payload.setUint32(4 * i, word);
      return encodeChunk(request, CHUNK.BLOCK_STATUS, true, new Uint8Array(payload.buffer));
    }

    /**
     * Asks the device which parts of a range read as zeros, and runs the loop. Returns a getter for
     * the zero ranges as [start, end, ...] in sectors, with exclusive ends. The getter returns
     * undefined while the query is pending.
     */
    function queryZeroes(
      fixture: RemoteFixture,
      sector: number,
      sectors: number,
    ): () => number[] | undefined {
      let answer: number[] | undefined;
      const owner = {
        onZeroQueryDone: ({ count, starts, ends }: ZeroQuery) =>
          (answer = [...starts.slice(0, count)].flatMap((start, i) => [start, ends[i] ?? 0])),
      };
      const query = new ZeroQuery(owner);
      query.sector = sector;
      query.sectors = sectors;
      fixture.device.queryZeroes(query);
      fixture.run();
      return () => answer;
    }

    it('sends BLOCK_STATUS, and trusts the ZERO flag but not HOLE', () => {
      const fixture = new RemoteFixture({ isStructured: true, allocationId: 9 });
      const answer = queryZeroes(fixture, 8, 100);
      const request = fixture.transport().takeRequest();
      expect(request).toMatchObject({
        type: COMMAND.BLOCK_STATUS,
        offset: 4096,
        lengthBytes: 51200,
      });
      expect(answer()).toBeUndefined();
      // The extents are: zero, a hole without ZERO, 2.5 sectors of zeros, data, and zeros past the
      // end of the range.
      const extents = [1024, 3, 512, 1, 1280, 2, 1280, 0, 2 ** 20, 2];
      const reply = statusChunk(request, 9, ...extents);
      for (let offset = 0; offset < reply.length; offset += 7)
        fixture.transport().feed(reply.subarray(offset, offset + 7));
      fixture.run();
      expect(answer()).toEqual([8, 10, 11, 13, 16, 108]);
    });

    it('gives a complete answer for a server that cannot report holes', () => {
      const query = Object.assign(new ZeroQuery({ onZeroQueryDone: () => undefined }), {
        sectors: 8,
      });
      new RemoteFixture().device.queryZeroes(query);
      expect(query.examinedSectors).toBe(8);
    });

    it('assumes data if the server has no context, returns an error, or describes only a part', () => {
      const noContextFixture = new RemoteFixture();
      expect(queryZeroes(noContextFixture, 0, 8)()).toEqual([]);
      expect(noContextFixture.transport().takeRequests()).toEqual([]);
      const fixture = new RemoteFixture({ isStructured: true, allocationId: 1 });
      const refused = queryZeroes(fixture, 0, 8);
      fixture.transport().reply(fixture.transport().takeRequest(), 22);
      fixture.run();
      expect(refused()).toEqual([]);
      const short = queryZeroes(fixture, 0, 8);
      fixture.transport().feed(statusChunk(fixture.transport().takeRequest(), 1, 512, 3));
      fixture.run();
      expect(short()).toEqual([0, 1]);
    });

    it.each([
      ['another context', [2, 4096, 3]],
      ['more than was asked for', [1, 4096, 3, 512, 3]],
      ['an extent of no bytes', [1, 0, 3]],
    ])('drops a connection that returns %s, and retries on the next one', (_, words) => {
      const fixture = new RemoteFixture({ isStructured: true, allocationId: 1 });
      const answer = queryZeroes(fixture, 0, 8);
      fixture.transport().feed(statusChunk(fixture.transport().takeRequest(), ...words));
      fixture.run();
      expect(answer()).toBeUndefined();
      expect(fixture.connectorCalls).toEqual(['fence 0']);
      fixture.fenced(0);
      const wire = fixture.connect(0);
      wire.feed(statusChunk(wire.takeRequest(), 1, 4096, 3));
      fixture.run();
      expect(answer()).toEqual([0, 8]);
    });

    it('reports no zero ranges once the device has timed out', () => {
      const fixture = new RemoteFixture({ isStructured: true, allocationId: 1 });
      const answer = queryZeroes(fixture, 0, 8);
      fixture.tick(9);
      expect(answer()).toEqual([]);
      expect(queryZeroes(fixture, 0, 8)()).toEqual([]);
    });
  });
});
