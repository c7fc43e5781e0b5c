// The rules of core/remote/README.md: what is sent again and when, what is given up, what comes back.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { ZeroQuery } from '../../../core/block/extent.ts';
import { CHUNK, COMMAND } from '../../../core/nbd/proto.ts';
import type { RequestHeader } from '../../../core/nbd/wire.ts';
import { chunk } from '../../fuzz/server-generator.ts';
import { RemoteWorld } from '../../support/nbd/remote-fixture.ts';

describe('a remote device', () => {
  it('lets who comes after the writer has gone read, and fails the next FLUSH still, once', () => {
    const world = new RemoteWorld();
    world.submit(REQ_OP.WRITE, 3, 1);
    world.wire().answer(world.wire().oldest());
    world.wire().link.closed('gone');
    world.device.forsaken();
    expect(world.device.isDead).toBe(true);
    world.fenced(0);
    world.connect(0);
    expect(world.device.isDead).toBe(false);
    const read = world.submit(REQ_OP.READ, 3, 1);
    world.wire().answer(world.wire().oldest(), 0, new Uint8Array(512));
    const flush = world.submit(REQ_OP.FLUSH);
    world.run();
    expect([read.errno, flush.errno, world.wire().types()]).toEqual([0, ERRNO.ENOTCONN, []]);
    const next = world.submit(REQ_OP.FLUSH);
    world.wire().answer(world.wire().oldest());
    world.run();
    expect(next.errno).toBe(0);
  });

  it('says what keeps it from answering', () => {
    const world = new RemoteWorld();
    expect(world.device.trouble).toBeNull();
    world.wire().link.closed('gone');
    expect(world.device.trouble).toBe('not connected to the remote server');
    world.fenced(0);
    world.connect(0);
    expect(world.device.trouble).toBeNull();
    world.submit(REQ_OP.WRITE, 3, 1);
    world.tick(9);
    expect(world.device.trouble).toBe('no response within 8000 ms');
  });

  it('asks at once that what was there before it is kept, and until then a lost connection is a loss', () => {
    const world = new RemoteWorld({}, 1, false);
    const read = world.submit(REQ_OP.READ, 3, 1);
    expect(world.wire().types()).toEqual([COMMAND.FLUSH, COMMAND.READ]);
    world.wire().link.closed('gone');
    world.run();
    expect([read.errno, world.device.isDead]).toEqual([ERRNO.ENOTCONN, true]);
  });

  it('asks nothing of a server without FLUSH', () => {
    const world = new RemoteWorld({ transmissionFlags: 0x1 }, 1, false);
    expect(world.wire().types()).toEqual([]);
    world.wire().link.closed('gone');
    expect(world.device.isDead).toBe(false);
  });

  it('is not afraid for writes that a FLUSH or FUA has covered', () => {
    const world = new RemoteWorld();
    world.submit(REQ_OP.WRITE, 3, 1);
    world.wire().answer(world.wire().oldest());
    world.submit(REQ_OP.FLUSH);
    world.wire().answer(world.wire().oldest());
    world.submit(REQ_OP.WRITE, 4, 1, REQ_FLAG.FUA);
    world.wire().answer(world.wire().oldest());
    world.wire().link.closed('gone');
    expect(world.device.isDead).toBe(false);
  });

  it('is dead when a FLUSH has no answer on a lost connection, and others are at work', () => {
    const world = new RemoteWorld({}, 2);
    world.submit(REQ_OP.FLUSH);
    const slot = world.wire(0).types().length === 1 ? 0 : 1;
    world.submit(REQ_OP.WRITE, 0, 1);
    expect(world.wire(1 - slot).types()).toEqual([COMMAND.WRITE]);
    world.wire(slot).link.closed('gone');
    expect(world.device.isDead).toBe(true);
  });

  it('does without a connection that is lost while a FLUSH goes on, where nothing else does', () => {
    const world = new RemoteWorld({}, 2);
    const flush = world.submit(REQ_OP.FLUSH);
    const slot = world.wire(0).types().length === 1 ? 0 : 1;
    world.wire(slot).link.closed('gone');
    world.fenced(slot);
    world.wire(1 - slot).answer(world.wire(1 - slot).oldest());
    world.run();
    expect([flush.errno, world.device.isDead]).toEqual([0, false]);
  });

  it('sends all FLUSHes and FUAs that are under way together on one connection', () => {
    const world = new RemoteWorld({}, 2);
    world.submit(REQ_OP.FLUSH);
    const slot = world.wire(0).types().length === 1 ? 0 : 1;
    world.submit(REQ_OP.WRITE, 0, 1, REQ_FLAG.FUA);
    world.submit(REQ_OP.FLUSH);
    expect(world.wire(slot).types()).toEqual([COMMAND.WRITE, COMMAND.FLUSH]);
  });

  it('reads on while a connection is lost with a FUA unanswered; whose failure could take what is written waits', () => {
    const world = new RemoteWorld({}, 2);
    const writes = [0, 1].map((sector) => world.submit(REQ_OP.WRITE, sector, 1, REQ_FLAG.FUA));
    const slot = world.wire(0).sent.length > 0 ? 0 : 1;
    const other = world.wire(1 - slot);
    world.wire(slot).answer(world.wire(slot).two()[0]);
    writes.push(world.submit(REQ_OP.WRITE, 2, 1, REQ_FLAG.FUA));
    world.wire(slot).link.closed('gone');
    writes.push(world.submit(REQ_OP.WRITE, 3, 1));
    const read = world.submit(REQ_OP.READ, 9, 1);
    other.answer(other.oldest(), 0, new Uint8Array(512));
    world.run();
    expect([read.errno, other.sent.length, world.device.isDead]).toEqual([0, 0, false]);
    world.fenced(slot);
    for (const one of other.requests()) other.answer(one);
    world.run();
    expect(writes.map(({ errno }) => errno)).toEqual([0, 0, 0, 0]);
  });

  it('reads on when what waited for room on a connection that is lost finds another', () => {
    const world = new RemoteWorld({}, 2);
    for (let i = 0; i < 129; i += 1) world.submit(REQ_OP.WRITE, i, 1, REQ_FLAG.FUA);
    const slot = world.wire(0).sent.length > 0 ? 0 : 1;
    world.wire(slot).link.closed('gone');
    world.submit(REQ_OP.READ, 200, 1);
    expect(world.wire(1 - slot).types()).toEqual([COMMAND.READ]);
  });

  it('looks at a new link once an elder has flushed, and not for a FLUSH that was sent before it came', () => {
    const world = new RemoteWorld({}, 3);
    for (const slot of [1, 2]) {
      world.wire(slot).link.closed('gone');
      world.fenced(slot);
    }
    const first = world.connect(1, false);
    const probe = world.wire(0).oldest();
    const second = world.connect(2, false);
    world.wire(0).answer(probe);
    expect([first.requests().length, second.requests().length]).toEqual([1, 0]);
    world.wire(0).answer(world.wire(0).oldest());
    expect(second.requests().length).toBe(1);
  });

  it('looks at the next link where nothing is cached and no elder is left', () => {
    const world = new RemoteWorld({}, 2);
    world.wire(1).link.closed('gone');
    world.fenced(1);
    const next = world.connect(1, false);
    expect(next.requests().length).toBe(0);
    world.wire(0).link.closed('gone too');
    expect([next.requests().length, world.device.isDead]).toEqual([1, false]);
  });

  it('ends what is overdue with ETIMEDOUT, and is no use before every old connection is fenced', () => {
    const world = new RemoteWorld({}, 2);
    const write = world.submit(REQ_OP.WRITE, 0, 1);
    const read = world.submit(REQ_OP.READ, 8, 1);
    world.tick(8);
    expect([write.errno, read.errno]).toEqual([undefined, undefined]);
    world.tick(1);
    expect([write.errno, read.errno]).toEqual([ERRNO.ETIMEDOUT, ERRNO.ETIMEDOUT]);
    expect(world.wires.map((wire) => wire?.isAbandoned)).toEqual([true, true]);
    world.fenced(0);
    world.connect(0);
    const early = world.submit(REQ_OP.READ, 0, 1);
    world.run();
    expect([early.errno, world.device.isDead]).toEqual([ERRNO.ENOTCONN, true]);
    world.fenced(1);
    expect(world.device.isDead).toBe(false);
  });

  it('waits for as long as its user wants, and for the next connection', () => {
    const world = new RemoteWorld();
    world.device.isWaitedFor = true;
    const read = world.submit(REQ_OP.READ, 0, 1);
    const write = world.submit(REQ_OP.WRITE, 1, 1);
    world.tick(15);
    expect([read.errno, write.errno]).toEqual([undefined, undefined]);
    world.wire().link.closed('gone');
    world.tick(15);
    world.fenced(0);
    world.connect(0);
    world.wire().answer(world.wire().oldest(), 0, new Uint8Array(512));
    world.run();
    expect([read.errno, write.errno]).toEqual([0, undefined]);
    world.device.giveUp('enough');
    world.run();
    expect(write.errno).toBe(ERRNO.ETIMEDOUT);
  });

  it('is not waited for for ever, whoever wants it', () => {
    const world = new RemoteWorld();
    world.device.isWaitedFor = true;
    const read = world.submit(REQ_OP.READ, 0, 1);
    world.tick(32);
    expect(read.errno).toBeUndefined();
    world.tick(1);
    expect(read.errno).toBe(ERRNO.ETIMEDOUT);
  });

  it('ends what waits for a connection when its time is up', () => {
    const world = new RemoteWorld();
    world.wire().link.closed('gone');
    world.fenced(0);
    const read = world.submit(REQ_OP.READ, 0, 1);
    world.tick(9);
    expect(read.errno).toBe(ERRNO.ETIMEDOUT);
  });

  it.each([
    ['another server answers', false, ERRNO.ENOTCONN],
    ['its export is shorter, and lacks what was there', true, ERRNO.ESTALE],
  ])('is dead for good when %s', (why, isCut, errno) => {
    const world = new RemoteWorld();
    world.device.refused(why, isCut);
    const flush = world.submit(REQ_OP.FLUSH);
    world.run();
    world.fenced(0);
    expect([flush.errno, world.device.isDead, world.asked]).toEqual([errno, true, []]);
  });

  it('treats ESHUTDOWN as a server that goes away, not as an answer', () => {
    const world = new RemoteWorld();
    const read = world.submit(REQ_OP.READ, 0, 1);
    world.wire().answer(world.wire().oldest(), 108);
    world.run();
    expect([read.errno, world.wire().isAbandoned]).toEqual([undefined, true]);
  });

  describe('asked what is zero', () => {
    /** BLOCK_STATUS, as a whole: a context, then length and flags of each extent; u32 all of them. */
    function status(request: RequestHeader, ...words: readonly number[]): Uint8Array {
      const payload = new DataView(new ArrayBuffer(4 * words.length));
      for (const [i, word] of words.entries()) payload.setUint32(4 * i, word);
      return chunk(request, CHUNK.BLOCK_STATUS, true, new Uint8Array(payload.buffer));
    }

    function ask(world: RemoteWorld, sector: number, sectors: number): () => number[] | undefined {
      let answer: number[] | undefined;
      const owner = {
        zeroesKnown: ({ count, starts, ends }: ZeroQuery) =>
          (answer = [...starts.slice(0, count)].flatMap((start, i) => [start, ends[i] ?? 0])),
      };
      const query = new ZeroQuery(owner);
      query.sector = sector;
      query.sectors = sectors;
      world.device.askZeroes(query);
      world.run();
      return () => answer;
    }

    it('asks the server, and believes ZERO, not HOLE', () => {
      const world = new RemoteWorld({ isStructured: true, allocationId: 9 });
      const answer = ask(world, 8, 100);
      const request = world.wire().oldest();
      expect(request).toMatchObject({
        type: COMMAND.BLOCK_STATUS,
        offset: 4096,
        lengthBytes: 51200,
      });
      expect(answer()).toBeUndefined();
      // Zero, a hole that says nothing, zero with half a sector of data behind, zero beyond the end.
      const extents = [1024, 3, 512, 1, 1280, 2, 1280, 0, 2 ** 20, 2];
      const whole = status(request, 9, ...extents);
      for (let at = 0; at < whole.length; at += 7) world.wire().give(whole.subarray(at, at + 7));
      world.run();
      expect(answer()).toEqual([8, 10, 11, 13, 16, 108]);
    });

    it('holds data for a server that says nothing, an error, or less than was asked', () => {
      const without = new RemoteWorld();
      expect(ask(without, 0, 8)()).toEqual([]);
      expect(without.wire().requests()).toEqual([]);
      const world = new RemoteWorld({ isStructured: true, allocationId: 1 });
      const refused = ask(world, 0, 8);
      world.wire().answer(world.wire().oldest(), 22);
      world.run();
      expect(refused()).toEqual([]);
      const short = ask(world, 0, 8);
      world.wire().give(status(world.wire().oldest(), 1, 512, 3));
      world.run();
      expect(short()).toEqual([0, 1]);
    });

    it.each([
      ['another context', [2, 4096, 3]],
      ['more than was asked for', [1, 4096, 3, 512, 3]],
      ['an extent of no bytes', [1, 0, 3]],
    ])('gives a connection up that answers %s, and asks again on the next', (_, words) => {
      const world = new RemoteWorld({ isStructured: true, allocationId: 1 });
      const answer = ask(world, 0, 8);
      world.wire().give(status(world.wire().oldest(), ...words));
      world.run();
      expect([answer(), world.asked]).toEqual([undefined, ['fence 0']]);
      world.fenced(0);
      const wire = world.connect(0);
      wire.give(status(wire.oldest(), 1, 4096, 3));
      world.run();
      expect(answer()).toEqual([0, 8]);
    });

    it('is answered when the device is given up', () => {
      const world = new RemoteWorld({ isStructured: true, allocationId: 1 });
      const answer = ask(world, 0, 8);
      world.tick(9);
      expect(answer()).toEqual([]);
      expect(ask(world, 0, 8)()).toEqual([]);
    });
  });
});
