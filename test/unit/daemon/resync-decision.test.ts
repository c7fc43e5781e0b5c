// Tests decideResync, which classifies a leg that returns to a running mirror. `same` is the
// mirror's leg with unchanged data, `changed` may have been modified externally, `other` is a
// different file or disk, and `unknown` cannot be identified. A leg without a superblock is
// identified by its key, such as a serial number. An empty key means that the identity is unknown.
//
// NativeFixture is an in-memory mirror with superblocks. Its `start` restarts the mirror from the
// listed legs.
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { failLeg } from '../../../core/mirror/legs/membership.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { locateAtDeviceEnd } from '../../../core/mirror/format/layout.ts';
import { toLegMetadata, probeSuperblocks } from '../../../core/mirror/format/read.ts';
import { decideResync, type ProbeResult } from '../../../daemon/devices/manage/resync-decision.ts';
import { at } from '../../sim/util/at.ts';
import { makeUuid } from '../mirror/superblock-builders.ts';
import { NativeFixture } from '../mirror/native-fixture.ts';
import { runTaskNow } from '../../../core/block/task.ts';

/**
 * Reads the superblock of the leg with the index `leg`.
 * @throws Error if the leg has no valid superblock.
 */
function readSuperblock(
  fixture: NativeFixture,
  leg: number,
): Extract<LegMetadata, { kind: 'superblock' }> {
  const results: LegMetadata[] = [];
  const legs = [locateAtDeviceEnd(at(fixture.legs, leg))];
  runTaskNow(probeSuperblocks(new DmIoClient(fixture.loop), legs), (read) =>
    results.push(...read.map(toLegMetadata)),
  );
  fixture.drain();
  const metadata = at(results, 0);
  if (metadata.kind !== 'superblock') throw new Error('no superblock');
  return metadata;
}

/**
 * The probe result for a leg without metadata that is the same file as before, but has no proof
 * that its data is unchanged.
 */
const UNPROVEN: ProbeResult = {
  history: null,
  onDisk: null,
  trusted: null,
  wasWrittenExternally: false,
  isProvenUnchanged: false,
  keys: { previous: 'one', current: 'one' },
};

/**
 * Returns the probe result for the leg with the index `leg`, built from the leg's superblock and
 * from the history that the running mirror has for that leg.
 */
function probeLeg(fixture: NativeFixture, leg: number): ProbeResult {
  const metadata = readSuperblock(fixture, leg);
  return {
    ...UNPROVEN,
    history: fixture.store?.getLineage(makeUuid(leg)) ?? null,
    onDisk: metadata,
    trusted: metadata,
  };
}

it.each([
  ['same', { isProvenUnchanged: true }],
  ['changed', {}],
  ['changed', { keys: { previous: '', current: '' } }],
  ['other', { keys: { previous: 'one', current: 'two' } }],
  ['unknown', { keys: { previous: 'one', current: '' } }],
])('classifies a leg without metadata as %s for %j', (expected, overrides) => {
  expect(decideResync('leg', { ...UNPROVEN, ...overrides }, false)).toBe(expected);
});

it('identifies a leg by its superblock, and detects external writes separately', () => {
  const fixture = new NativeFixture(10);
  const own = { ...probeLeg(fixture, 0), keys: { previous: '', current: '' } };
  expect(decideResync('leg', own, false)).toBe('same');
  expect(decideResync('leg', { ...own, wasWrittenExternally: true }, false)).toBe('changed');
  expect(decideResync('leg', { ...own, trusted: { kind: 'none' } }, false)).toBe('unknown');
  const otherLeg = { ...own, onDisk: readSuperblock(fixture, 1) };
  expect(() => decideResync('leg', otherLeg, false)).toThrow('is a different leg of this mirror');
});

it('accepts a leg that was the only one to receive the last superblock update', () => {
  const fixture = new NativeFixture(10);
  fixture.write(3, 1);
  // The next superblock update reaches only leg 0, and then the host crashes.
  at(fixture.legs, 1).heldArea = 'superblock';
  fixture.mirror.updateQueue.requestBackgroundUpdate({
    requiredVersion: 0,
    onCommitted: () => undefined,
  });
  fixture.drain();
  at(fixture.legs, 1).heldArea = null;
  fixture.start([1]);
  expect(decideResync('leg', probeLeg(fixture, 0), false)).toBe('same');
});

it('refuses a leg that continued alone after the state from which the mirror was restarted', () => {
  const fixture = new NativeFixture(10);
  const rolledBack = at(fixture.legs, 0);
  expect(fixture.write(1, 1)).toBe(0);
  const earlierImage = fixture.readImage(rolledBack);
  // Without a restart of the mirror, leg 0 is then failed, and leg 1 receives the only copy of an
  // acknowledged write.
  failLeg(fixture.mirror, at(fixture.mirror.legs, 0), () => undefined);
  expect(fixture.write(1, 2)).toBe(0);
  fixture.stop();
  fixture.restoreImage(rolledBack, earlierImage);
  fixture.start([0]);

  const returning = probeLeg(fixture, 1);
  expect(() => decideResync('leg', returning, false)).toThrow(
    'may contain writes that the other legs do not have',
  );
});

it('refuses a leg that is newer than the clone from which the mirror was started', () => {
  const fixture = new NativeFixture(10);
  const cloned = at(fixture.legs, 0);
  expect(fixture.write(1, 1)).toBe(0);
  const clone = fixture.readImage(cloned);
  expect(fixture.write(2, 2)).toBe(0);
  fixture.stop();
  fixture.restoreImage(cloned, clone);
  fixture.start([0]);
  expect(() => decideResync('leg', probeLeg(fixture, 1), false)).toThrow('leg leg is newer');
});

it('tells an interrupted update after the fork point from a committed one', () => {
  const fixture = new NativeFixture(10);
  fixture.stop();
  fixture.start([0]);
  const [probe, found] = [probeLeg(fixture, 1), readSuperblock(fixture, 1)];
  const decide = (updates: number, isConfirmed: boolean) => (): string => {
    const superblock = { ...found.superblock, sequence: found.superblock.sequence + updates };
    return decideResync('leg', { ...probe, onDisk: { ...found, superblock, isConfirmed } }, false);
  };
  expect(decide(1, false)()).toBe('same');
  expect(decide(1, true)).toThrow('leg leg is newer');
  expect(decide(2, false)).toThrow('leg leg is newer');
});

it('requires a full resync of a leg whose superblock predates a resize', () => {
  const fixture = new NativeFixture(10);
  const metadata = readSuperblock(fixture, 1);
  const leg = at(fixture.mirror.legs, 1);
  expect(fixture.mirror.checkReturningLeg(leg, metadata)).toBeNull();
  const superblock = { ...metadata.superblock, dataSectors: metadata.superblock.dataSectors - 8 };
  expect(fixture.mirror.checkReturningLeg(leg, { ...metadata, superblock })).toContain(
    'predates a resize',
  );
});
