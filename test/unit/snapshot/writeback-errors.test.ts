// Tests the snapshot layer on a mirror that has recovered after all its legs failed a flush.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { createMirrorBlockDevice } from '../../support/fakes/mirror.ts';
import { SnapshotFixture } from '../../support/fakes/snapshot-layer.ts';

let f: SnapshotFixture;

beforeEach(() => {
  f = new SnapshotFixture();
  f.extraOptions = { lower: createMirrorBlockDevice([f.disk]) };
  f.reopen();
  f.write(0, 1, 2);
  f.create('mon');
  f.write(0, 2);
});

/** Fails one flush of the only leg. The mirror then rewrites the unflushed data by itself. */
function failOneFlush(): void {
  f.disk.fault = () => {
    f.disk.fault = () => ERRNO.OK;
    return ERRNO.EIO;
  };
  expect(f.submit(f.options.lower, REQ_OP.FLUSH, 0, new Uint8Array(0))).toBe(ERRNO.EIO);
}

describe('an earlier writeback error', () => {
  beforeEach(failOneFlush);

  it('does not fail a snapshot', () => {
    f.create('tue');
    expect(f.read('tue', 0, 2)).toEqual([2, 1]);
  });

  it('does not fail a rollback', () => {
    f.run((done) => f.layer.rollback('mon', done));
    expect(f.read(f.layer, 0, 2)).toEqual([1, 1]);
  });
});

it('does not commit a transfer that may have lost writes', () => {
  f.run((done) => f.layer.beginIncoming({ pinnedRef: null }, done));
  f.write(0, 4, 1, f.layer.incoming);
  failOneFlush();
  // Neither a copy of a chunk nor another operation may consume the error.
  f.write(1, 4, 1, f.layer.incoming);
  f.getFailure((done) => f.layer.setHeld('mon', true, done));
  const failure = f.getFailure((done) => f.layer.commitIncoming(f.makeRequest('tue'), done));
  expect(failure).toEqual({ code: 'io-error', errno: ERRNO.EIO });
});
