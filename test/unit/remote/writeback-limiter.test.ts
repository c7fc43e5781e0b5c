// A FLUSH takes as long as all that it covers: the device sees to it that this is never much.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { RemoteWorld } from '../../support/nbd/remote-fixture.ts';

const HALF_SECTORS = 2 ** 16;

function zero(world: RemoteWorld, sector: number): number | undefined {
  const zeroes = world.submit(REQ_OP.WRITE_ZEROES, sector, HALF_SECTORS);
  world.wire().answer(world.wire().oldest());
  world.run();
  return zeroes.errno;
}

describe('what a server has not flushed', () => {
  it('is flushed after 32 MiB, and no more than that is added until it is done', () => {
    const world = new RemoteWorld({ sizeBytes: 2 ** 26 });
    expect(zero(world, 0)).toBe(0);
    const flush = world.wire().oldest();
    expect([flush.type, zero(world, HALF_SECTORS)]).toEqual([COMMAND.FLUSH, 0]);
    const held = world.submit(REQ_OP.WRITE, 0, 1);
    expect(world.wire().types()).toEqual([]);
    world.submit(REQ_OP.READ, 0, 1);
    expect(world.wire().types()).toEqual([COMMAND.READ]);
    world.wire().answer(flush);
    world.run();
    world.wire().answer(world.wire().oldest());
    world.run();
    expect(held.errno).toBe(0);
  });

  it('holds back no FLUSH, and nothing that is durable by itself', () => {
    const world = new RemoteWorld({ sizeBytes: 2 ** 26 });
    zero(world, 0);
    const [flush] = world.wire().requests();
    zero(world, HALF_SECTORS);
    world.submit(REQ_OP.WRITE, 0, 1, REQ_FLAG.FUA);
    world.submit(REQ_OP.FLUSH);
    expect([flush?.type, world.wire().types()]).toEqual([
      COMMAND.FLUSH,
      [COMMAND.WRITE, COMMAND.FLUSH],
    ]);
  });

  it('ends with the rest what waits for a FLUSH that is not answered', () => {
    const world = new RemoteWorld({ sizeBytes: 2 ** 26 });
    zero(world, 0);
    world.wire().requests();
    zero(world, HALF_SECTORS);
    const held = world.submit(REQ_OP.WRITE, 0, 1);
    expect(held.errno).toBeUndefined();
    world.tick(9);
    expect([held.errno, world.device.isDead]).toEqual([ERRNO.ETIMEDOUT, true]);
  });
});
