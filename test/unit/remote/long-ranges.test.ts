// proto.md "Size constraints": a server may refuse what has no payload and is longer than the longest one it takes.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { RemoteWorld } from '../../support/nbd/remote-fixture.ts';

/** The longest payload, in sectors. */
const MOST = 16;
const WITHOUT_ZEROES = 0x12d;

const worldOf = (transmissionFlags = 0x16d): RemoteWorld =>
  new RemoteWorld({ maximumPayloadBytes: MOST * 512 + 100, transmissionFlags });

it.each([
  ['WRITE_ZEROES', 'EINVAL', 0x16d],
  ['WRITE_ZEROES', 'EOVERFLOW', 0x16d],
  ['DISCARD', 'EINVAL', WITHOUT_ZEROES],
] as const)(
  'a long %s that ends with %s is not supported; the next are shorter',
  (op, why, flags) => {
    const world = worldOf(flags);
    const longest = (): number =>
      world.device.limits[op === 'DISCARD' ? 'maxDiscardSectors' : 'maxWriteZeroesSectors'];
    expect(longest()).toBe(2 ** 21);
    const long = world.submit(REQ_OP[op], 0, MOST + 1);
    world.wire().answer(world.wire().oldest(), ERRNO[why]);
    world.run();
    expect([long.errno, longest()]).toEqual([ERRNO.EOPNOTSUPP, MOST]);
  },
);

it('another error of a long WRITE_ZEROES, and any of a short one, is what it is', () => {
  const world = worldOf();
  const long = world.submit(REQ_OP.WRITE_ZEROES, 0, MOST + 1);
  const short = world.submit(REQ_OP.WRITE_ZEROES, 32, MOST);
  const [first, second] = world.wire().two();
  world.wire().answer(first, ERRNO.EIO);
  world.wire().answer(second, ERRNO.EINVAL);
  world.run();
  expect([long.errno, short.errno]).toEqual([ERRNO.EIO, ERRNO.EINVAL]);
  expect(world.device.limits.maxWriteZeroesSectors).toBe(2 ** 21);
});

it('a FLUSH beside a WRITE_ZEROES that was refused for its length loses nothing', () => {
  const world = worldOf();
  const zeroes = world.submit(REQ_OP.WRITE_ZEROES, 0, MOST + 1, REQ_FLAG.FUA);
  const flush = world.submit(REQ_OP.FLUSH);
  const [first, second] = world.wire().two();
  world.wire().answer(second);
  world.wire().answer(first, ERRNO.EINVAL);
  world.run();
  expect([zeroes.errno, flush.errno]).toEqual([ERRNO.EOPNOTSUPP, 0]);
});
