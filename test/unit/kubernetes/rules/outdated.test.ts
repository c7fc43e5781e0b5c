// The comparison of a DmiodVolume with the labels and the mirror on a node.
import { volumeSchema, type Volume } from '../../../../kubernetes/api/resources.ts';
import { buildLabel } from '../../../../kubernetes/rules/node.ts';
import { isLabelNewer, isMirrorNewer } from '../../../../kubernetes/rules/outdated.ts';

const A = { id: 'aaaaaaaa', node: 'a' };
const B = { id: 'bbbbbbbb', node: 'b' };
const C = { id: 'cccccccc', node: 'c' };

function createVolume({ metadata = {}, spec = {}, status = {} } = {}): Volume {
  const settings = { legCount: 2, failover: 'automatic', verifyReads: false };
  const legs = { [A.id]: 'member', [B.id]: 'member' };
  return volumeSchema.parse({
    metadata: { name: 'data', uid: 'uid', generation: 5, ...metadata },
    spec: { sizeBytes: 100, legs: [A, B], ...settings, ...spec },
    status: { epoch: 10, inSync: [A.id, B.id], legs, provisioned: true, ...status },
  });
}

function isNewer(labeled: Volume, volume: Volume): boolean {
  const label = buildLabel(labeled, A);
  if (label === undefined) throw new Error('the volume gets no label');
  return isLabelNewer(label, volume);
}

describe.each([
  ['a takeover', { status: { epoch: 11 } }],
  ['a snapshot', { metadata: { generation: 6 }, spec: { snapshots: ['s'] } }],
  ['an expansion', { spec: { sizeBytes: 200 } }],
  ['the replacement of a leg', { spec: { legs: [A, C] }, status: { legs: { [B.id]: 'deleted' } } }],
  ['a deletion', { spec: { deleted: true } }],
  ['a recovery', { metadata: { uid: 'new', generation: 1 }, status: { epoch: 11 } }],
])('after %s', (_, change) => {
  const [before, after] = [createVolume(), createVolume(change)];

  it('the label is newer than the earlier object', () => {
    expect(isNewer(after, before)).toBe(true);
  });

  it('neither the label nor one that has missed the change is newer than the current object', () => {
    expect([isNewer(after, after), isNewer(before, after)]).toEqual([false, false]);
  });
});

it('recognizes an object that is new again', () => {
  const created = createVolume({ spec: { createMarker: 'uid' } });
  expect([isNewer(createVolume(), created), isNewer(created, created)]).toEqual([true, false]);
});

it('recognizes an object that was restored to before its first start', () => {
  const status = { epoch: 0, inSync: [], provisioned: false };
  const created = createVolume({ spec: { createMarker: 'uid' }, status });
  expect(isNewer(createVolume(), created)).toBe(true);
});

it('ignores a later generation that differs only in the copy of a namespace', () => {
  const copies = { namespace: { labels: { team: 'new' }, annotations: {} } };
  const later = createVolume({ metadata: { generation: 6 }, spec: { copies } });
  expect(isNewer(later, createVolume())).toBe(false);
});

it('ignores a label that has missed the removal of a snapshot', () => {
  const earlier = createVolume({ metadata: { generation: 4 }, spec: { snapshots: ['s'] } });
  expect(isNewer(earlier, createVolume())).toBe(false);
});

it('recognizes a restored object whose epoch and generation other nodes have raised', () => {
  const raised = createVolume({ metadata: { generation: 9 }, status: { epoch: 99 } });
  expect(isNewer(createVolume({ spec: { legs: [A, C] } }), raised)).toBe(true);
});

it('recognizes a restored object whose list of legs has been emptied', () => {
  expect(isNewer(createVolume(), createVolume({ status: { epoch: 9, inSync: [] } }))).toBe(true);
});

it('accepts an object that has lost its status', () => {
  expect(isNewer(createVolume(), createVolume({ status: { epoch: 0, inSync: [] } }))).toBe(false);
});

it('recognizes a mirror with a later epoch', () => {
  const results = [null, 9, 10, 11].map((epoch) => isMirrorNewer({ epoch }, createVolume()));
  expect(results).toEqual([false, false, false, true]);
});

it.each([
  ['has just been recovered', { status: { epoch: 0, inSync: [] } }],
  ['is recovered with accept-data-loss', { status: { epoch: 0, lossAccepted: true } }],
  ['is being deleted', { spec: { deleted: true }, status: { epoch: 9 } }],
])('accepts an object that %s', (_, fields) => {
  const volume = createVolume({ metadata: { uid: 'new', generation: 1 }, ...fields });
  expect(isNewer(createVolume(), volume)).toBe(false);
  expect(isMirrorNewer({ epoch: 10 }, volume)).toBe(false);
});
