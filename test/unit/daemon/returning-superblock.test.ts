// Tests whether the superblock of a leg that returns to a running mirror fits the mirror's history.
//
// MirrorFixture is an in-memory mirror with superblocks. Its `start` restarts the mirror from the
// listed legs.
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { failLeg } from '../../../core/mirror/legs/membership.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { locateAtDeviceEnd } from '../../../core/mirror/format/layout.ts';
import { toLegMetadata, probeSuperblocks } from '../../../core/mirror/format/read.ts';
import { classifySuperblock } from '../../../daemon/legs/inspect/superblocks.ts';
import { at } from '../../sim/util/at.ts';
import { makeUuid } from '../mirror/superblock-builders.ts';
import { MirrorFixture } from '../mirror/mirror-fixture.ts';
import { runTaskNow } from '../../../core/block/task.ts';

/**
 * Reads the superblock of the leg with the index `leg`.
 * @throws Error if the leg has no valid superblock.
 */
function readSuperblock(
  fixture: MirrorFixture,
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

/** Returns `own`, or the reason why the superblock `found` does not fit the history of the leg. */
function classify(
  fixture: MirrorFixture,
  leg: number,
  found = readSuperblock(fixture, leg),
): string {
  const finding = classifySuperblock('leg', found, fixture.store?.getLineage(makeUuid(leg)));
  return typeof finding === 'string' ? finding : finding.join(': ');
}

it('identifies a leg by its superblock', () => {
  const fixture = new MirrorFixture(10);
  expect(classify(fixture, 0)).toBe('own');
  expect(classify(fixture, 0, readSuperblock(fixture, 1))).toContain(
    'foreign: is a different leg of this mirror',
  );
});

it('accepts a leg that was the only one to receive the last superblock update', () => {
  const fixture = new MirrorFixture(10);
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
  expect(classify(fixture, 0)).toBe('own');
});

it('refuses a leg that continued alone after the state from which the mirror was restarted', () => {
  const fixture = new MirrorFixture(10);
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

  expect(classify(fixture, 1)).toMatch(
    /^foreign: .*may contain writes that the other legs do not have/,
  );
});

it('refuses a leg that is newer than the clone from which the mirror was started', () => {
  const fixture = new MirrorFixture(10);
  const cloned = at(fixture.legs, 0);
  expect(fixture.write(1, 1)).toBe(0);
  const clone = fixture.readImage(cloned);
  expect(fixture.write(2, 2)).toBe(0);
  fixture.stop();
  fixture.restoreImage(cloned, clone);
  fixture.start([0]);
  expect(classify(fixture, 1)).toContain('foreign: is newer');
});

it('tells an interrupted update after the fork point from a committed one', () => {
  const fixture = new MirrorFixture(10);
  fixture.stop();
  fixture.start([0]);
  const found = readSuperblock(fixture, 1);
  const decide = (updates: number, isConfirmed: boolean): string => {
    const superblock = { ...found.superblock, sequence: found.superblock.sequence + updates };
    return classify(fixture, 1, { ...found, superblock, isConfirmed });
  };
  expect(decide(1, false)).toBe('own');
  expect(decide(1, true)).toContain('foreign: is newer');
  expect(decide(2, false)).toContain('foreign: is newer');
});

it('requires a full resync of a leg whose superblock predates a shrink', () => {
  const fixture = new MirrorFixture(10);
  const metadata = readSuperblock(fixture, 1);
  const leg = at(fixture.mirror.legs, 1);
  expect(fixture.store?.findFullResyncReason(leg, metadata)).toBeNull();
  const superblock = { ...metadata.superblock, dataSectors: metadata.superblock.dataSectors + 8 };
  expect(fixture.store?.findFullResyncReason(leg, { ...metadata, superblock })).toContain(
    'has shrunk',
  );
});
