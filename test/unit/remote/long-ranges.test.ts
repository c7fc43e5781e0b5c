// Tests long WRITE_ZEROES and DISCARD requests on a remote leg. The NBD specification (proto.md,
// "Size constraints") allows a server to refuse a request that exceeds its maximum payload size,
// even if the request has no payload.
//
// "Long" means larger than that maximum. The device first allows 2^21 sectors (1 GiB) per request,
// and lowers this limit once the server refuses a long request.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { RemoteFixture } from '../../support/nbd/remote-fixture.ts';

/** The server's maximum payload size in sectors. */
const MAX_PAYLOAD_SECTORS = 16;
/** The default transmission flags (0x16d) without SEND_WRITE_ZEROES (0x40). */
const WITHOUT_ZEROES = 0x12d;

/**
 * Returns a device whose server, played by the test, accepts payloads of MAX_PAYLOAD_SECTORS whole
 * sectors. The default flags offer FLUSH, FUA, TRIM, WRITE_ZEROES and CAN_MULTI_CONN.
 */
const createFixture = (transmissionFlags = 0x16d): RemoteFixture =>
  new RemoteFixture({ maximumPayloadBytes: MAX_PAYLOAD_SECTORS * 512 + 100, transmissionFlags });

it.each([
  ['WRITE_ZEROES', 'EINVAL', 0x16d],
  ['WRITE_ZEROES', 'EOVERFLOW', 0x16d],
  ['DISCARD', 'EINVAL', WITHOUT_ZEROES],
] as const)(
  'turns a long %s that fails with %s into EOPNOTSUPP, and lowers the limit',
  (op, errorName, flags) => {
    const fixture = createFixture(flags);
    const getMaxSectors = (): number =>
      fixture.device.limits[op === 'DISCARD' ? 'maxDiscardSectors' : 'maxWriteZeroesSectors'];
    expect(getMaxSectors()).toBe(2 ** 21);
    const long = fixture.submit(REQ_OP[op], 0, MAX_PAYLOAD_SECTORS + 1);
    fixture.transport().reply(fixture.transport().takeRequest(), ERRNO[errorName]);
    fixture.run();
    expect(long.errno).toBe(ERRNO.EOPNOTSUPP);
    expect(getMaxSectors()).toEqual(MAX_PAYLOAD_SECTORS);
  },
);

it('passes on EIO for a long WRITE_ZEROES and EINVAL for a short one, and keeps the limit', () => {
  const fixture = createFixture();
  const long = fixture.submit(REQ_OP.WRITE_ZEROES, 0, MAX_PAYLOAD_SECTORS + 1);
  const short = fixture.submit(REQ_OP.WRITE_ZEROES, 32, MAX_PAYLOAD_SECTORS);
  const [first, second] = fixture.transport().takeTwoRequests();
  fixture.transport().reply(first, ERRNO.EIO);
  fixture.transport().reply(second, ERRNO.EINVAL);
  fixture.run();
  expect(long.errno).toBe(ERRNO.EIO);
  expect(short.errno).toBe(ERRNO.EINVAL);
  expect(fixture.device.limits.maxWriteZeroesSectors).toBe(2 ** 21);
});

it('does not fail a FLUSH because a concurrent WRITE_ZEROES was refused as too long', () => {
  const fixture = createFixture();
  const zeroes = fixture.submit(REQ_OP.WRITE_ZEROES, 0, MAX_PAYLOAD_SECTORS + 1, REQ_FLAG.FUA);
  const flush = fixture.submit(REQ_OP.FLUSH);
  const [first, second] = fixture.transport().takeTwoRequests();
  fixture.transport().reply(second);
  fixture.transport().reply(first, ERRNO.EINVAL);
  fixture.run();
  expect(zeroes.errno).toBe(ERRNO.EOPNOTSUPP);
  expect(flush.errno).toBe(0);
});
