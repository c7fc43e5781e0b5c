// The client from below: devices that are not as kind as a disk.
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { Disk, DiskWorld } from '../../support/dm-io/fake-disk.ts';
import { Fixture, pattern } from '../../support/dm-io/fixture.ts';

let f: Fixture;

beforeEach(() => (f = new Fixture()));

function submitted(client: DmIoClient, disks: readonly Disk[], ended: () => void): DmIoRequest {
  const made = f.request(REQ_OP.WRITE, 0, pattern(8));
  made.owner = { dmIoDone: ended };
  for (const disk of disks) made.addRegion(disk, 0, 8);
  client.submit(made);
  return made;
}

it('a device that was given up on is not asked again by those that waited for a bio', () => {
  const client = new DmIoClient(f.world.loop, 1, 2);
  const [dead, well] = f.disks(2, 8);
  if (dead === undefined || well === undefined) throw new Error('no disks');
  const asked: Bio[] = [];
  dead.submit = (bio) => void asked.push(bio);
  let ended = 0;
  const writes = [1, 2, 3, 4].map(() => submitted(client, [dead, well], () => (ended += 1)));
  const flush = f.request(REQ_OP.FLUSH, 0, pattern(0));
  flush.owner = { dmIoDone: () => (ended += 1) };
  for (const disk of [dead, well]) flush.addRegion(disk, 0, 0);
  client.submit(flush);
  f.world.settle();
  const before = asked.length;
  expect([ended, client.requestsWaiting > 0]).toEqual([0, true]);
  client.abandon(dead, 110);
  f.world.settle();
  expect([ended, asked.length]).toEqual([5, before]);
  expect([...writes, flush].map(({ regions }) => regions.map(({ error }) => error))).toEqual(
    [...writes, flush].map(() => [110, 0]),
  );
});

describe('a device', () => {
  it('that ends a bio twice is found out', () => {
    const client = new DmIoClient(f.world.loop);
    const disk = f.disk(8);
    let ends = 0;
    disk.submit = (bio): void => {
      f.world.loop.defer(bio);
      f.world.loop.defer(bio);
    };
    submitted(client, [disk], () => (ends += 1));
    expect(() => f.world.settle()).toThrow('a dm-io bio completed twice');
    expect(ends).toBe(1);
  });

  it('may end other bios while it takes one: a request that waits is not sent from two places', () => {
    const world = new DiskWorld();
    const client = new DmIoClient(world.loop, 2, 2);
    const disk = new Disk(world, 8, { maxSectors: 1 });
    const held: Bio[] = [];
    const sectors: number[] = [];
    disk.submit = (bio): void => {
      sectors.push(bio.sector);
      bio.error = 0;
      // In completion context another bio may be ended on the spot; this one never.
      const other = world.loop.isRunning ? held.shift() : undefined;
      held.push(bio);
      other?.complete();
    };
    let ends = 0;
    submitted(client, [disk, disk, disk], () => (ends += 1));
    submitted(client, [disk, disk], () => (ends += 1));
    for (let bio = held.shift(); bio !== undefined; bio = held.shift()) {
      world.loop.defer(bio);
      world.loop.run();
    }
    const eight = [0, 1, 2, 3, 4, 5, 6, 7];
    expect([ends, client.biosInFlight, client.requestsWaiting]).toEqual([2, 0, 0]);
    expect(sectors).toEqual([eight, eight, eight, eight, eight].flat());
  });
});
