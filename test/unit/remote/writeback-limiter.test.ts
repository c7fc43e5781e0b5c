// Tests that a remote leg (an NBD client) bounds the unflushed data on its server. The duration of
// a FLUSH grows with that amount, and a long FLUSH could time out on a healthy server.
// RemoteFixture lets the test act as the NBD server. Each `tick` is one second, and the request
// timeout is 8 seconds. An undefined errno means that a request is still pending.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { RemoteFixture } from '../../support/nbd/remote-fixture.ts';

/** 32 MiB, which is half of the export and equals the initial limit on unflushed data. */
const HALF_SECTORS = 2 ** 16;

/**
 * Submits a WRITE_ZEROES of 32 MiB at `sector`, acknowledges it as the server, and returns its
 * errno.
 */
function writeZeroes(fixture: RemoteFixture, sector: number): number | undefined {
  const zeroes = fixture.submit(REQ_OP.WRITE_ZEROES, sector, HALF_SECTORS);
  fixture.transport().reply(fixture.transport().takeRequest());
  fixture.run();
  return zeroes.errno;
}

describe('the writeback limiter', () => {
  it('flushes after 32 MiB, and allows only 32 MiB more until that FLUSH completes', () => {
    const fixture = new RemoteFixture({ sizeBytes: 2 ** 26 });
    expect(writeZeroes(fixture, 0)).toBe(0);
    const flush = fixture.transport().takeRequest();
    expect(flush.type).toBe(COMMAND.FLUSH);
    expect(writeZeroes(fixture, HALF_SECTORS)).toBe(0);
    const throttled = fixture.submit(REQ_OP.WRITE, 0, 1);
    expect(fixture.transport().takeRequestTypes()).toEqual([]);
    fixture.submit(REQ_OP.READ, 0, 1);
    expect(fixture.transport().takeRequestTypes()).toEqual([COMMAND.READ]);
    fixture.transport().reply(flush);
    fixture.run();
    fixture.transport().reply(fixture.transport().takeRequest());
    fixture.run();
    expect(throttled.errno).toBe(0);
  });

  it('does not delay a FLUSH or a FUA write after the limit is reached', () => {
    const fixture = new RemoteFixture({ sizeBytes: 2 ** 26 });
    writeZeroes(fixture, 0);
    const [flush] = fixture.transport().takeRequests();
    writeZeroes(fixture, HALF_SECTORS);
    fixture.submit(REQ_OP.WRITE, 0, 1, REQ_FLAG.FUA);
    fixture.submit(REQ_OP.FLUSH);
    expect(flush?.type).toBe(COMMAND.FLUSH);
    expect(fixture.transport().takeRequestTypes()).toEqual([COMMAND.WRITE, COMMAND.FLUSH]);
  });

  it("keeps the server's errno if its own FLUSH fails", () => {
    const fixture = new RemoteFixture({ sizeBytes: 2 ** 26 });
    writeZeroes(fixture, 0);
    fixture.transport().reply(fixture.transport().takeRequest(), ERRNO.EIO);
    fixture.run();
    expect(fixture.device).toMatchObject({ isFailed: true, flushErrno: ERRNO.EIO });
  });

  it('times out throttled writes if the FLUSH is not answered', () => {
    const fixture = new RemoteFixture({ sizeBytes: 2 ** 26 });
    writeZeroes(fixture, 0);
    fixture.transport().takeRequests();
    writeZeroes(fixture, HALF_SECTORS);
    const throttled = fixture.submit(REQ_OP.WRITE, 0, 1);
    expect(throttled.errno).toBeUndefined();
    fixture.tick(9);
    expect(throttled.errno).toBe(ERRNO.TIMED_OUT);
    expect(fixture.device.isFailed).toBe(true);
  });
});
