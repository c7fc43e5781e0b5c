// One connection in transmission: requests to bios to replies.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { PLAIN } from '../../../core/nbd/negotiated.ts';
import { COMMAND, COMMAND_FLAG, LIMIT } from '../../../core/nbd/proto.ts';
import { toHex } from '../../support/util/hex.ts';
import { request } from '../../support/nbd/messages.ts';
import { expectLeft, filled, said, SessionWorld } from '../../support/nbd/session-fixture.ts';

const { READ, WRITE, DISC, FLUSH, TRIM, WRITE_ZEROES } = COMMAND;
const { FUA, NO_HOLE } = COMMAND_FLAG;
const SIZE = 2 ** 20;

describe('commands', () => {
  it('write, flush, read back, trim, zero, disconnect', () => {
    const world = new SessionWorld();
    const client = world.client();
    world.device.seen = [];
    client.send(request({ type: WRITE, cookie: 1, offset: 4096 }, filled(8192, 7)));
    world.run();
    client.send(request({ type: FLUSH, cookie: 2 }));
    client.send(request({ type: READ, cookie: 3, offset: 4096, length: 8192 }));
    client.send(request({ type: WRITE_ZEROES, cookie: 4, offset: 0, length: 512, flags: NO_HOLE }));
    client.send(request({ type: TRIM, cookie: 5, offset: SIZE - 1024, length: 1024, flags: FUA }));
    world.run();
    expect(said(client)).toEqual(['1 OK', '2 OK', '3 OK', '4 OK', '5 OK']);
    expect(toHex(client.replies[2]?.data ?? filled(1, 0))).toBe('07'.repeat(8192));
    expect(world.device.seen).toEqual([
      { op: REQ_OP.WRITE, flags: 0, sector: 8, sectors: 16 },
      { op: REQ_OP.FLUSH, flags: 0, sector: 0, sectors: 0 },
      { op: REQ_OP.READ, flags: 0, sector: 8, sectors: 16 },
      { op: REQ_OP.WRITE_ZEROES, flags: REQ_FLAG.NOUNMAP, sector: 0, sectors: 1 },
      { op: REQ_OP.DISCARD, flags: REQ_FLAG.FUA, sector: 2046, sectors: 2 },
    ]);
    client.send(request({ type: DISC }));
    expect(client.ended).toBe('');
    expectLeft(world);
  });

  it('are cut to what the device takes at once, between its blocks', () => {
    const limits = { maxSectors: 24, maxDiscardSectors: 20, maxWriteZeroesSectors: 17 };
    const world = new SessionWorld({ device: { limits: { ...limits, logicalBlockSize: 4096 } } });
    const client = world.client();
    world.device.seen = [];
    client.send(request({ type: WRITE }, filled(20_480, 3)));
    world.run();
    for (const type of [READ, TRIM, WRITE_ZEROES]) client.send(request({ type, length: 20_480 }));
    world.run();
    const piecesOf = (op: number): string =>
      (world.device.seen ?? [])
        .filter((bio) => bio.op === op)
        .map(({ sector, sectors }) => `${sector}+${sectors}`)
        .join(' ');
    expect([REQ_OP.WRITE, REQ_OP.READ].map(piecesOf)).toEqual(['0+24 24+16', '0+24 24+16']);
    expect(piecesOf(REQ_OP.DISCARD)).toBe('0+16 16+16 32+8');
    expect(piecesOf(REQ_OP.WRITE_ZEROES)).toBe('0+16 16+16 32+8');
    expect(client.replies[1]?.data).toEqual(filled(20_480, 3));
  });

  it.each([
    ['of a read-only export', { target: { readOnly: true } }, PLAIN],
    ['of a read-only device', { device: { limits: { readOnly: true } } }, PLAIN],
    ['of a client that may only read', {}, { ...PLAIN, readOnly: true }],
  ])('%s: what writes is EPERM, the others are not', (_, options, agreed) => {
    const world = new SessionWorld(options);
    const client = world.client(agreed);
    client.send(request({ type: WRITE, cookie: 1 }, filled(512, 9)));
    client.send(request({ type: WRITE_ZEROES, cookie: 2, length: 512 }));
    client.send(request({ type: TRIM, cookie: 3, length: 512 }));
    client.send(request({ type: READ, cookie: 4, length: 512 }));
    client.send(request({ type: FLUSH, cookie: 5 }));
    world.run();
    expect(said(client)).toEqual(['1 EPERM', '2 EPERM', '3 EPERM', '4 OK', '5 OK']);
  });
});

// Those that every server has to answer are in test/nbd-conformance, their words in structured-replies.test.ts.
describe('mistakes', () => {
  it('with a payload above 32 MiB are read to the end, above 128 MiB not at all', () => {
    const world = new SessionWorld();
    const client = world.client();
    const length = LIMIT.PAYLOAD_BYTES + 1;
    client.send(request({ type: WRITE, cookie: 1, length }));
    for (let left = length; left > 0; left -= SIZE) client.send(filled(Math.min(left, SIZE), 1));
    client.send(request({ type: READ, cookie: 2, length: 1 }));
    world.run();
    expect(said(client)).toEqual(['1 EINVAL', '2 OK']);
    expect(client.replies[1]?.data).toEqual(filled(1, 0));
    expect(world.arena.usedBytes).toBe(0);

    client.send(request({ type: WRITE, length: LIMIT.REFUSED_PAYLOAD_BYTES + 1 }));
    expect(client.ended).toContain('oversized WRITE');
    client.session.abandon();
    expectLeft(world);
  });

  it('that need more memory than there is are ENOMEM', () => {
    const world = new SessionWorld({ arenaBytes: 2 ** 16 });
    const client = world.client();
    client.send(request({ type: READ, cookie: 1, length: 2 ** 16 + 1 }));
    client.send(request({ type: WRITE, cookie: 2 }, filled(2 ** 16 + 1, 1)));
    client.send(request({ type: READ, cookie: 3, length: 2 ** 16 }));
    world.run();
    expect(said(client)).toEqual(['1 ENOMEM', '2 ENOMEM', '3 OK']);
  });
});

describe('a device that', () => {
  it('reads again what its device was given up on for, also where the device has ended by now', () => {
    const world = new SessionWorld();
    const client = world.client();
    world.device.bytes.fill(0x5a);
    let given = 0;
    world.device.fault = (bio) => {
      given += 1;
      if (given > 1) return 0;
      bio.loan?.lend();
      bio.loan?.giveBack();
      return ERRNO.ETIMEDOUT;
    };
    client.send(request({ type: READ, cookie: 1, length: 4096 }));
    world.run();
    expect(said(client)).toEqual(['1 OK']);
    expect(client.replies[0]?.data).toEqual(filled(4096, 0x5a));
    expect(given).toBe(2);
    // The next request of the record is asked once.
    world.device.fault = () => ERRNO.EIO;
    world.device.seen = [];
    client.send(request({ type: READ, cookie: 2, length: 4096 }));
    world.run();
    expect(said(client)).toEqual(['1 OK', '2 EIO']);
    expect(world.device.seen).toHaveLength(1);
  });

  it.each(['has no', 'refuses'])('%s WRITE_ZEROES is given zeros to write', (kind) => {
    const limits = kind === 'has no' ? { maxWriteZeroesSectors: 0 } : {};
    const world = new SessionWorld({ device: { limits } });
    const client = world.client();
    world.device.bytes.fill(0xee);
    world.device.fault = (bio) => (bio.op === REQ_OP.WRITE_ZEROES ? ERRNO.EOPNOTSUPP : 0);
    world.device.seen = [];
    const flags = NO_HOLE | FUA;
    client.send(request({ type: WRITE_ZEROES, cookie: 1, offset: 512, length: 700_000, flags }));
    world.run();
    expect(said(client)).toEqual(['1 OK']);
    const { bytes } = world.device;
    expect(bytes.subarray(0, 512)).toEqual(filled(512, 0xee));
    expect(bytes.subarray(512, 700_512).every((byte) => byte === 0)).toBe(true);
    expect(bytes.subarray(700_512).every((byte) => byte === 0xee)).toBe(true);
    const writes = world.device.seen.filter(({ op }) => op === REQ_OP.WRITE);
    expect(writes.length).toBeGreaterThan(2);
    expect(writes.every((bio) => bio.flags === REQ_FLAG.FUA)).toBe(true);
  });

  it.each(['has no', 'refuses'])('%s DISCARD is not asked twice: TRIM is a hint', (kind) => {
    const limits = kind === 'has no' ? { maxDiscardSectors: 0 } : {};
    const world = new SessionWorld({ device: { limits } });
    const client = world.client();
    world.device.fault = () => ERRNO.EOPNOTSUPP;
    client.send(request({ type: TRIM, cookie: 1, length: 4096 }));
    world.run();
    expect(said(client)).toEqual(['1 OK']);
  });
});

describe('ranges up to 4 GiB - 1', () => {
  it('are trimmed and zeroed whole, in pieces that a slow device ends in time', () => {
    // A device that is as large as it says, and holds nothing.
    const world = new SessionWorld({ device: { sectors: 0 } });
    Object.defineProperty(world.device, 'sectors', { value: 2 ** 24 });
    Object.assign(world.device, { bytes: { fill: () => undefined } });
    const client = world.client();
    world.device.seen = [];
    for (const type of [TRIM, WRITE_ZEROES]) {
      client.send(request({ type, cookie: type, length: 0xfffffe00 }));
      world.run();
      const seen = world.device.seen.splice(0).map(({ sectors }) => sectors);
      expect(seen).toEqual([...new Array<number>(127).fill(65536), 65535]);
    }
    expect(said(client)).toEqual([`${TRIM} OK`, `${WRITE_ZEROES} OK`]);
  });
});

describe('a client that leaves while it waits for memory', () => {
  it('leaves the line', () => {
    const world = new SessionWorld({ arenaBytes: 2 ** 16 });
    const [holder, waiter] = [world.client(), world.client()];
    world.device.hold();
    holder.send(request({ type: READ, length: 2 ** 16 }));
    waiter.send(request({ type: READ, length: 512 }));
    expect(world.arena.waiters).toBe(1);
    waiter.session.abandon();
    expect(world.arena.waiters).toBe(0);
    world.device.release();
    world.run();
    expectLeft(world, { connections: 1 });
  });

  it('gives back what it was granted and has not heard of', () => {
    const world = new SessionWorld({ arenaBytes: 2 ** 16 });
    const [holder, waiter] = [world.client(), world.client()];
    holder.reading = false;
    holder.send(request({ type: READ, length: 2 ** 16 }));
    waiter.send(request({ type: READ, length: 512 }));
    world.run();
    holder.takeReplies();
    expect(world.arena.waiters).toBe(0);
    waiter.session.abandon();
    world.run();
    expectLeft(world, { connections: 1 });
  });
});

it('who sends no more, and a shutdown, let requests of an ordinary length end, in however many pieces', () => {
  const limits = { maxSectors: 8, maxWriteZeroesSectors: 0 };
  const world = new SessionWorld({ device: { limits } });
  const client = world.client();
  world.device.bytes.fill(9);
  world.device.hold();
  client.send(request({ type: WRITE_ZEROES, cookie: 1, length: SIZE }));
  client.session.endInput();
  world.target.shutDown(() => undefined);
  world.device.release();
  world.run();
  expect(said(client)).toEqual(['1 OK']);
  expect(world.device.bytes.every((byte) => byte === 0)).toBe(true);
});
