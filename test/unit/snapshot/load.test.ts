// The loading of tables that need several requests. damage.test.ts covers bad sectors.
import { REQ_OP } from '../../../core/block/op.ts';
import { TABLE_BUFFER_BYTES } from '../../../core/snapshot/tables.ts';
import { SnapshotFixture } from '../../support/fakes/snapshot-layer.ts';

const CHUNKS = 40_000;

it('reads large tables in parallel, and finds their entries between the blank sectors', () => {
  const f = new SnapshotFixture({ chunks: CHUNKS });
  f.write(0, 1);
  const snapshot = f.create('s');
  f.write(0, 2);
  f.write(CHUNKS - 1, 3);
  f.run((done) => f.layer.close(done));

  const reads = { bytes: 0, maxBytes: 0 };
  const submit = f.disk.submit.bind(f.disk);
  f.disk.submit = (bio) => {
    const { owner } = bio;
    if (bio.op === REQ_OP.READ) {
      reads.bytes += bio.sectors * 512;
      reads.maxBytes = Math.max(reads.maxBytes, reads.bytes);
      bio.owner = {
        endIo: () => {
          reads.bytes -= bio.sectors * 512;
          bio.owner = owner;
          owner.endIo(bio);
        },
      };
    }
    submit(bio);
  };
  f.reopen();

  expect(reads.maxBytes).toBeGreaterThan(TABLE_BUFFER_BYTES);
  expect([f.read('s', 0), f.read('s', CHUNKS - 1)]).toEqual([[1], [0]]);
  expect(f.listChanges(snapshot)).toEqual([0, CHUNKS - 1]);
  expect(f.events).toEqual([]);
});
