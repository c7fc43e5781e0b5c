// A leg that comes back to a running set: what its own metadata says of who is behind whom.
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { failLeg } from '../../../core/mirror/legs/membership.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { atEnd } from '../../../core/mirror/format/layout.ts';
import { metadataOf, readLegs } from '../../../core/mirror/format/read.ts';
import { judge, type Sighting } from '../../../daemon/devices/manage/resync-decision.ts';
import { at } from '../../sim/util/at.ts';
import { uuidOf } from '../mirror/superblock-builders.ts';
import { NativeWorld } from '../mirror/native-fixture.ts';

function found(world: NativeWorld, leg: number): Extract<LegMetadata, { kind: 'superblock' }> {
  const told: LegMetadata[] = [];
  const legs = [atEnd(at(world.legs, leg))];
  readLegs(new DmIoClient(world.loop), legs, (read) => told.push(...read.map(metadataOf)));
  world.settle();
  const metadata = at(told, 0);
  if (metadata.kind !== 'superblock') throw new Error('no superblock');
  return metadata;
}

/** Of a file that is the same, on which nothing says so. */
const UNPROVEN: Sighting = {
  history: null,
  told: null,
  found: null,
  isWritten: false,
  isProven: false,
  keys: { was: 'one', is: 'one' },
};

function sighting(world: NativeWorld, leg: number): Sighting {
  const told = found(world, leg);
  return { ...UNPROVEN, history: world.recorder?.pastOf(uuidOf(leg)) ?? null, told, found: told };
}

it.each([
  ['same', { isProven: true }],
  ['changed', {}],
  ['changed', { keys: { was: '', is: '' } }],
  ['other', { keys: { was: 'one', is: 'two' } }],
  ['unknown', { keys: { was: 'one', is: '' } }],
])('without metadata: %s for %j', (verdict, seen) => {
  expect(judge('leg', { ...UNPROVEN, ...seen }, false)).toBe(verdict);
});

it('with metadata that tells who it is, and not whether somebody has written there', () => {
  const world = new NativeWorld(10);
  const own = { ...sighting(world, 0), keys: { was: '', is: '' } };
  expect(judge('leg', own, false)).toBe('same');
  expect(judge('leg', { ...own, isWritten: true }, false)).toBe('changed');
  expect(judge('leg', { ...own, found: { kind: 'none' } }, false)).toBe('unknown');
  const another = { ...own, told: found(world, 1) };
  expect(() => judge('leg', another, false)).toThrow('is a different leg of this mirror');
});

it('one that was only the first to take a record comes back', () => {
  const world = new NativeWorld(10);
  world.write(3, 1);
  // The next superblock reaches leg 0, and the host dies.
  at(world.legs, 1).holds = 'superblock';
  world.set.commits.changedQuietly({ needVersion: 0, recorded: () => undefined });
  world.settle();
  at(world.legs, 1).holds = null;
  world.start([1]);
  expect(judge('leg', sighting(world, 0), false)).toBe('same');
});

it('refuses a leg that continued alone after the state from which the mirror was restarted', () => {
  const world = new NativeWorld(10);
  const rolledBack = at(world.legs, 0);
  expect(world.write(1, 1)).toBe(0);
  const earlierImage = world.image(rolledBack);
  // In the same incarnation, leg 1 then receives the only copy of an acknowledged write.
  failLeg(world.set, at(world.set.legs, 0), () => undefined);
  expect(world.write(1, 2)).toBe(0);
  world.stop();
  world.putBack(rolledBack, earlierImage);
  world.start([0]);

  const returning = sighting(world, 1);
  expect(() => judge('leg', returning, false)).toThrow(
    'may contain writes that the other legs do not have',
  );
});

it('one that has missed that the set has grown is copied whole, at its new end', () => {
  const world = new NativeWorld(10);
  const metadata = found(world, 1);
  const leg = at(world.set.legs, 1);
  expect(world.set.strangenessOf(leg, metadata)).toBeNull();
  const superblock = { ...metadata.superblock, dataSectors: metadata.superblock.dataSectors - 8 };
  expect(world.set.strangenessOf(leg, { ...metadata, superblock })).toContain('predates a resize');
});
