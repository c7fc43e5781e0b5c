// Tests that a store survives a crash after any request of its shrink.
import { SnapshotFixture } from '../../support/fakes/snapshot-layer.ts';

it.each([
  ['less than its tables', 8],
  ['half of its slots', 256],
])('keeps a bookmark exact through a crash while the store shrinks by %s', (_, cutSectors) => {
  const f = new SnapshotFixture({ slots: 64 });
  const mon = f.create('mon');
  f.write(3, 1);
  f.remove('mon');
  f.run((done) => f.layer.close(done));
  f.reopen();
  const request = { endSector: f.disk.sectors - cutSectors, deallocate: true };
  const images: Uint8Array[] = [];
  const submit = f.disk.submit.bind(f.disk);
  f.disk.submit = (bio) => {
    images.push(f.disk.bytes.slice());
    submit(bio);
  };
  f.run((done) => f.layer.shrink(request, done));
  f.disk.submit = submit;

  expect(images.length).toBeGreaterThan(2);
  for (const image of images) {
    f.disk.bytes.set(image);
    f.reopen();
    f.run((done) => f.layer.shrink(request, done));
    expect(f.layer.getStatus().storeSectors).toBe(request.endSector - f.originSectors);
    expect(f.listChanges(mon)).toEqual([3]);
    expect(f.events).toEqual([]);
  }
});
