// Tests the session, which turns the NBD requests of one connection into bios and replies.
// SessionFixture provides a 1 MiB memory device, an arena (the shared payload memory) and a manual
// event loop. Replies are compared as "COOKIE ERROR". A client's `endReason` is an empty string if
// its session ended without an error. `session.abandon()` simulates a lost connection, and
// `session.endInput()` a half-close.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { DEFAULT_NEGOTIATED } from '../../../core/nbd/negotiated.ts';
import { COMMAND, COMMAND_FLAG, LIMIT } from '../../../core/nbd/proto.ts';
import { DISK_ERRNO_NAMES } from '../../support/disk-errnos.ts';
import { toHex } from '../../support/util/hex.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import {
  expectResourcesInUse,
  filledBytes,
  formatReplies,
  SessionFixture,
} from '../../support/nbd/session-fixture.ts';
import { overrideMember } from '../override-member.ts';

const { READ, WRITE, DISC, FLUSH, TRIM, WRITE_ZEROES } = COMMAND;
const { FUA, NO_HOLE } = COMMAND_FLAG;
const SIZE = 2 ** 20;

describe('commands', () => {
  it('are translated to bios for WRITE, FLUSH, READ, WRITE_ZEROES and TRIM, and DISC ends the session', () => {
    const fixture = new SessionFixture();
    const client = fixture.connect();
    fixture.device.recorded = [];
    client.send(encodeRequest({ type: WRITE, cookie: 1, offset: 4096 }, filledBytes(8192, 7)));
    fixture.run();
    client.send(encodeRequest({ type: FLUSH, cookie: 2 }));
    client.send(encodeRequest({ type: READ, cookie: 3, offset: 4096, length: 8192 }));
    client.send(
      encodeRequest({ type: WRITE_ZEROES, cookie: 4, offset: 0, length: 512, flags: NO_HOLE }),
    );
    client.send(
      encodeRequest({ type: TRIM, cookie: 5, offset: SIZE - 1024, length: 1024, flags: FUA }),
    );
    fixture.run();
    expect(formatReplies(client)).toEqual(['1 OK', '2 OK', '3 OK', '4 OK', '5 OK']);
    expect(toHex(client.replies[2]?.data ?? filledBytes(1, 0))).toBe('07'.repeat(8192));
    expect(fixture.device.recorded).toEqual([
      { op: REQ_OP.WRITE, flags: 0, sector: 8, sectors: 16 },
      { op: REQ_OP.FLUSH, flags: 0, sector: 0, sectors: 0 },
      { op: REQ_OP.READ, flags: 0, sector: 8, sectors: 16 },
      { op: REQ_OP.WRITE_ZEROES, flags: REQ_FLAG.NOUNMAP, sector: 0, sectors: 1 },
      { op: REQ_OP.DISCARD, flags: REQ_FLAG.FUA, sector: 2046, sectors: 2 },
    ]);
    client.send(encodeRequest({ type: DISC }));
    expect(client.endReason).toBe('');
    expectResourcesInUse(fixture);
  });

  it('are split at block boundaries to fit the limits of the device', () => {
    const limits = { maxSectors: 24, maxDiscardSectors: 20, maxWriteZeroesSectors: 17 };
    const fixture = new SessionFixture({
      device: { limits: { ...limits, logicalBlockSize: 4096 } },
    });
    const client = fixture.connect();
    fixture.device.recorded = [];
    client.send(encodeRequest({ type: WRITE }, filledBytes(20_480, 3)));
    fixture.run();
    for (const type of [READ, TRIM, WRITE_ZEROES])
      client.send(encodeRequest({ type, length: 20_480 }));
    fixture.run();
    /** Returns the recorded bios of the operation `op`, each as "SECTOR+LENGTH" in sectors. */
    const formatBios = (op: number): string =>
      (fixture.device.recorded ?? [])
        .filter((bio) => bio.op === op)
        .map(({ sector, sectors }) => `${sector}+${sectors}`)
        .join(' ');
    expect([REQ_OP.WRITE, REQ_OP.READ].map(formatBios)).toEqual(['0+24 24+16', '0+24 24+16']);
    expect(formatBios(REQ_OP.DISCARD)).toBe('0+16 16+16 32+8');
    expect(formatBios(REQ_OP.WRITE_ZEROES)).toBe('0+16 16+16 32+8');
    expect(client.replies[1]?.data).toEqual(filledBytes(20_480, 3));
  });

  it.each([
    ['for a read-only export', { target: { readOnly: true } }, DEFAULT_NEGOTIATED],
    ['for a read-only device', { device: { limits: { readOnly: true } } }, DEFAULT_NEGOTIATED],
    ['for a client that may only read', {}, { ...DEFAULT_NEGOTIATED, readOnly: true }],
  ])('%s fail with EPERM if they write, and succeed otherwise', (_, options, negotiated) => {
    const fixture = new SessionFixture(options);
    const client = fixture.connect(negotiated);
    client.send(encodeRequest({ type: WRITE, cookie: 1 }, filledBytes(512, 9)));
    client.send(encodeRequest({ type: WRITE_ZEROES, cookie: 2, length: 512 }));
    client.send(encodeRequest({ type: TRIM, cookie: 3, length: 512 }));
    client.send(encodeRequest({ type: READ, cookie: 4, length: 512 }));
    client.send(encodeRequest({ type: FLUSH, cookie: 5 }));
    fixture.run();
    expect(formatReplies(client)).toEqual(['1 EPERM', '2 EPERM', '3 EPERM', '4 OK', '5 OK']);
  });
});

// test/support/nbd-conformance covers the errors that the specification requires of every server, and
// structured-replies.test.ts covers error messages.
describe('oversized requests', () => {
  it('have a payload above 32 MiB skipped, and close the connection above 128 MiB', () => {
    const fixture = new SessionFixture();
    const client = fixture.connect();
    const length = LIMIT.PAYLOAD_BYTES + 1;
    client.send(encodeRequest({ type: WRITE, cookie: 1, length }));
    for (let left = length; left > 0; left -= SIZE)
      client.send(filledBytes(Math.min(left, SIZE), 1));
    client.send(encodeRequest({ type: READ, cookie: 2, length: 1 }));
    fixture.run();
    expect(formatReplies(client)).toEqual(['1 EINVAL', '2 OK']);
    expect(client.replies[1]?.data).toEqual(filledBytes(1, 0));
    expect(fixture.arena.usedBytes).toBe(0);

    client.send(encodeRequest({ type: WRITE, length: LIMIT.REFUSED_PAYLOAD_BYTES + 1 }));
    expect(client.endReason).toBe('payload-too-large');
    client.session.abandon();
    expectResourcesInUse(fixture);
  });

  it('fail with ENOMEM if they are larger than the arena', () => {
    const fixture = new SessionFixture({ arenaBytes: 2 ** 16 });
    const client = fixture.connect();
    client.send(encodeRequest({ type: READ, cookie: 1, length: 2 ** 16 + 1 }));
    client.send(encodeRequest({ type: WRITE, cookie: 2 }, filledBytes(2 ** 16 + 1, 1)));
    client.send(encodeRequest({ type: READ, cookie: 3, length: 2 ** 16 }));
    fixture.run();
    expect(formatReplies(client)).toEqual(['1 ENOMEM', '2 ENOMEM', '3 OK']);
  });
});

describe('a device that', () => {
  it.each(DISK_ERRNO_NAMES)(
    'fails a WRITE with %s does not make the request look invalid',
    (name) => {
      const fixture = new SessionFixture();
      const client = fixture.connect();
      fixture.device.fault = () => ERRNO[name];
      client.send(encodeRequest({ type: WRITE, cookie: 1 }, filledBytes(4096, 7)));
      fixture.run();
      expect(formatReplies(client)).toEqual([name === 'ENOSPC' ? '1 ENOSPC' : '1 EIO']);
    },
  );

  it('times out on a READ is sent the READ again, even if it has already released the buffer', () => {
    const fixture = new SessionFixture();
    const client = fixture.connect();
    fixture.device.bytes.fill(0x5a);
    let attempts = 0;
    fixture.device.fault = (bio) => {
      attempts += 1;
      if (attempts > 1) return 0;
      bio.bufferRef?.pin();
      bio.bufferRef?.unpin();
      return ERRNO.TIMED_OUT;
    };
    client.send(encodeRequest({ type: READ, cookie: 1, length: 4096 }));
    fixture.run();
    expect(formatReplies(client)).toEqual(['1 OK']);
    expect(client.replies[0]?.data).toEqual(filledBytes(4096, 0x5a));
    expect(attempts).toBe(2);
    // The next READ reuses the same request object, but must not inherit the retry: it fails after
    // one attempt.
    fixture.device.fault = () => ERRNO.EIO;
    fixture.device.recorded = [];
    client.send(encodeRequest({ type: READ, cookie: 2, length: 4096 }));
    fixture.run();
    expect(formatReplies(client)).toEqual(['1 OK', '2 EIO']);
    expect(fixture.device.recorded).toHaveLength(1);
  });

  it.each(['has no', 'refuses'])('%s WRITE_ZEROES receives writes of zeros instead', (kind) => {
    const limits = kind === 'has no' ? { maxWriteZeroesSectors: 0 } : {};
    const fixture = new SessionFixture({ device: { limits } });
    const client = fixture.connect();
    fixture.device.bytes.fill(0xee);
    fixture.device.fault = (bio) => (bio.op === REQ_OP.WRITE_ZEROES ? ERRNO.EOPNOTSUPP : 0);
    fixture.device.recorded = [];
    const flags = NO_HOLE | FUA;
    client.send(
      encodeRequest({ type: WRITE_ZEROES, cookie: 1, offset: 512, length: 700_000, flags }),
    );
    fixture.run();
    expect(formatReplies(client)).toEqual(['1 OK']);
    const { bytes } = fixture.device;
    expect(bytes.subarray(0, 512)).toEqual(filledBytes(512, 0xee));
    expect(bytes.subarray(512, 700_512).every((byte) => byte === 0)).toBe(true);
    expect(bytes.subarray(700_512).every((byte) => byte === 0xee)).toBe(true);
    const writes = fixture.device.recorded.filter(({ op }) => op === REQ_OP.WRITE);
    expect(writes.length).toBeGreaterThan(2);
    expect(writes.every((bio) => bio.flags === REQ_FLAG.FUA)).toBe(true);
  });

  it.each(['has no', 'refuses'])(
    '%s DISCARD still lets TRIM succeed, because TRIM is only a hint',
    (kind) => {
      const limits = kind === 'has no' ? { maxDiscardSectors: 0 } : {};
      const fixture = new SessionFixture({ device: { limits } });
      const client = fixture.connect();
      fixture.device.fault = () => ERRNO.EOPNOTSUPP;
      client.send(encodeRequest({ type: TRIM, cookie: 1, length: 4096 }));
      fixture.run();
      expect(formatReplies(client)).toEqual(['1 OK']);
    },
  );
});

describe('ranges up to 4 GiB - 1', () => {
  it('are trimmed and zeroed completely, in bios of at most 32 MiB', () => {
    // Fake an 8 GiB device that stores nothing.
    const fixture = new SessionFixture({ device: { sectors: 0 } });
    overrideMember(fixture.device, 'sectors', 2 ** 24);
    overrideMember(fixture.device, 'bytes', { fill: () => undefined });
    const client = fixture.connect();
    fixture.device.recorded = [];
    for (const type of [TRIM, WRITE_ZEROES]) {
      client.send(encodeRequest({ type, cookie: type, length: 0xfffffe00 }));
      fixture.run();
      const seen = fixture.device.recorded.splice(0).map(({ sectors }) => sectors);
      expect(seen).toEqual([...new Array<number>(127).fill(65536), 65535]);
    }
    expect(formatReplies(client)).toEqual([`${TRIM} OK`, `${WRITE_ZEROES} OK`]);
  });
});

describe('a client that disconnects while it waits for memory', () => {
  it('is removed from the wait queue', () => {
    const fixture = new SessionFixture({ arenaBytes: 2 ** 16 });
    const [holder, waiter] = [fixture.connect(), fixture.connect()];
    fixture.device.stall();
    holder.send(encodeRequest({ type: READ, length: 2 ** 16 }));
    waiter.send(encodeRequest({ type: READ, length: 512 }));
    expect(fixture.arena.waiters).toBe(1);
    waiter.session.abandon();
    expect(fixture.arena.waiters).toBe(0);
    fixture.device.release();
    fixture.run();
    expectResourcesInUse(fixture, { connections: 1 });
  });

  it('releases memory that was granted but not yet delivered to it', () => {
    const fixture = new SessionFixture({ arenaBytes: 2 ** 16 });
    const [holder, waiter] = [fixture.connect(), fixture.connect()];
    holder.isReading = false;
    holder.send(encodeRequest({ type: READ, length: 2 ** 16 }));
    waiter.send(encodeRequest({ type: READ, length: 512 }));
    fixture.run();
    holder.takeReplies();
    expect(fixture.arena.waiters).toBe(0);
    waiter.session.abandon();
    fixture.run();
    expectResourcesInUse(fixture, { connections: 1 });
  });
});

it('completes a split request of ordinary length despite a half-close and a shutdown', () => {
  const limits = { maxSectors: 8, maxWriteZeroesSectors: 0 };
  const fixture = new SessionFixture({ device: { limits } });
  const client = fixture.connect();
  fixture.device.bytes.fill(9);
  fixture.device.stall();
  client.send(encodeRequest({ type: WRITE_ZEROES, cookie: 1, length: SIZE }));
  client.session.endInput();
  fixture.target.shutDown(() => undefined);
  fixture.device.release();
  fixture.run();
  expect(formatReplies(client)).toEqual(['1 OK']);
  expect(fixture.device.bytes.every((byte) => byte === 0)).toBe(true);
});
