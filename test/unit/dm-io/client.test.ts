// Tests `DmIoClient`, which splits requests into bios, with devices that misbehave: they hang,
// complete a bio twice, or complete other bios from inside `submit`. Two tests limit the client's
// pool to two bios, so that requests must wait for a bio.
//
// A request has one region (a range of sectors) per device. `abandon` gives up on a hung device,
// and fails that device's regions with the given errno. The errno 110 is ETIMEDOUT.
import { BioVec, type Bio } from '../../../core/block/bio.ts';
import { viewFrom } from '../../../core/block/offset-device.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { FakeDisk, DiskScheduler } from '../../support/dm-io/fake-disk.ts';
import { DmIoFixture, makePattern } from '../../support/dm-io/fixture.ts';

let fixture: DmIoFixture;

beforeEach(() => (fixture = new DmIoFixture()));

/**
 * Submits one request that writes the first 8 sectors of each disk, and returns the request.
 * `onDone` is called when the request completes, with or without errors.
 */
function submitWrite(
  client: DmIoClient,
  disks: readonly FakeDisk[],
  onDone: () => void,
): DmIoRequest {
  const request = fixture.createRequest(REQ_OP.WRITE, 0, makePattern(8));
  request.owner = { dmIoDone: onDone };
  for (const disk of disks) request.addRegion(disk, 0, 8);
  client.submit(request);
  return request;
}

it('fails the regions of an abandoned device, and sends it no bios for requests that were waiting', () => {
  const client = new DmIoClient(fixture.scheduler.loop, 1, 2);
  const [dead, healthy] = fixture.createDisks(2, 8);
  if (dead === undefined || healthy === undefined)
    throw new Error('the fixture must create two disks');
  const deadBios: Bio[] = [];
  dead.submit = (bio) => void deadBios.push(bio);
  let completed = 0;
  const writes = [1, 2, 3, 4].map(() =>
    submitWrite(client, [dead, healthy], () => (completed += 1)),
  );
  const flush = fixture.createRequest(REQ_OP.FLUSH, 0, makePattern(0));
  flush.owner = { dmIoDone: () => (completed += 1) };
  for (const disk of [dead, healthy]) flush.addRegion(disk, 0, 0);
  client.submit(flush);
  fixture.scheduler.drain();
  const before = deadBios.length;
  expect(completed).toBe(0);
  expect(client.requestsWaiting > 0).toBe(true);
  client.abandon(dead, 110);
  fixture.scheduler.drain();
  expect(completed).toBe(5);
  expect(deadBios).toHaveLength(before);
  expect([...writes, flush].map(({ regions }) => regions.map(({ error }) => error))).toEqual(
    [...writes, flush].map(() => [110, 0]),
  );
});

it.each([0, 8])(
  'keeps the memory of an abandoned read at offset %i when the owner reuses its vectors',
  (offsetSectors) => {
    const client = new DmIoClient(fixture.scheduler.loop);
    const disk = fixture.createDisk(16);
    const held: Bio[] = [];
    disk.submit = (bio) => void held.push(bio);
    const view = viewFrom(disk, offsetSectors);
    const page = makePattern(8);
    const vec = new BioVec(page, 0, page.length);
    const request = fixture.createRequest(REQ_OP.READ, 0, page);
    request.memory.setVecs([vec], 1);
    request.owner = { dmIoDone: () => (vec.page = makePattern(1)) };
    request.addRegion(view, 0, 8);
    client.submit(request);
    client.abandon(view, 110);
    fixture.scheduler.drain();
    expect(vec.page).not.toBe(page);
    expect(held[0]?.vecs[0]?.page).toBe(page);
  },
);

describe('a device', () => {
  it('that completes a bio twice triggers an assertion', () => {
    const client = new DmIoClient(fixture.scheduler.loop);
    const disk = fixture.createDisk(8);
    let completions = 0;
    disk.submit = (bio): void => {
      fixture.scheduler.loop.defer(bio);
      fixture.scheduler.loop.defer(bio);
    };
    submitWrite(client, [disk], () => (completions += 1));
    expect(() => fixture.scheduler.drain()).toThrow('a dm-io bio completed twice');
    expect(completions).toBe(1);
  });

  it('that completes other bios inside submit does not cause duplicate or reordered bios', () => {
    const fixture = new DiskScheduler();
    const client = new DmIoClient(fixture.loop, 2, 2);
    const disk = new FakeDisk(fixture, 8, { maxSectors: 1 });
    const held: Bio[] = [];
    const sectors: number[] = [];
    disk.submit = (bio): void => {
      sectors.push(bio.sector);
      bio.error = 0;
      // While the loop is running, a device may complete an earlier bio synchronously, but never
      // the bio being submitted.
      const other = fixture.loop.isRunning ? held.shift() : undefined;
      held.push(bio);
      other?.complete();
    };
    let completions = 0;
    submitWrite(client, [disk, disk, disk], () => (completions += 1));
    submitWrite(client, [disk, disk], () => (completions += 1));
    for (let bio = held.shift(); bio !== undefined; bio = held.shift()) {
      fixture.loop.defer(bio);
      fixture.loop.run();
    }
    const eight = [0, 1, 2, 3, 4, 5, 6, 7];
    expect(completions).toBe(2);
    expect(client.biosInFlight).toBe(0);
    expect(client.requestsWaiting).toBe(0);
    expect(sectors).toEqual([eight, eight, eight, eight, eight].flat());
  });
});
