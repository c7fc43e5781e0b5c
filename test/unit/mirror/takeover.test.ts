// Tests two hosts that run the same mirror at once, which file locks cannot prevent because they
// apply to only one host. The first host must notice the second host's superblock and stop writing.
// Both hosts are mirrors on the same in-memory legs, and assigning `fixture.mirror` selects the
// host that receives the requests.
//
// `write` and `read` of the fixture take a region number and return the errno. `submitted` lists
// the bios that the legs received, and `start([0])` starts another mirror on leg 0 alone.
import { ERRNO } from '../../../core/base/errno.ts';
import type { BlockDevice, RemoteControl } from '../../../core/block/device.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { MirrorFixture } from './mirror-fixture.ts';
import { encodeSuperblock } from '../../../core/mirror/format/superblock.ts';
import { locateSuperblocks, SUPERBLOCK_BYTES } from '../../../core/mirror/format/layout.ts';
import { setSuperblockField } from '../../support/formats/fixture.ts';
import { makeSuperblock } from './superblock-builders.ts';

/** Longer than the interval at which a mirror that is being written refreshes its superblock. */
const SUPERBLOCK_REFRESH_MS = 15_000;

/**
 * Starts a mirror and writes to it, and then starts a second mirror on the same legs without
 * stopping the first. `fixture.mirror` is the second mirror.
 */
function startTwice(): {
  readonly fixture: MirrorFixture;
  readonly first: MirrorFixture['mirror'];
} {
  const fixture = new MirrorFixture(8);
  expect(fixture.write(1)).toBe(0);
  const first = fixture.mirror;
  fixture.start();
  expect(fixture.mirror).not.toBe(first);
  return { fixture, first };
}

it('stops writing and reports a takeover on finding the superblock of another host', () => {
  const { fixture, first } = startTwice();
  expect(fixture.write(2)).toBe(0);
  const second = fixture.mirror;
  fixture.mirror = first;
  expect(fixture.write(3)).toBe(0);
  fixture.advanceTime(SUPERBLOCK_REFRESH_MS);
  expect(getMirrorStatus(first).state).toBe('failed');
  expect(getMirrorStatus(first).reason).toMatchObject({ code: 'taken-over' });
  fixture.submitted = [];
  expect(fixture.write(4)).toBe(ERRNO.EIO);
  expect(fixture.read(1)).toBe(ERRNO.EIO);
  expect(fixture.stop()).not.toBe(0);
  expect(fixture.submitted.filter(({ op }) => op === REQ_OP.WRITE)).toEqual([]);
  fixture.mirror = second;
  expect(getMirrorStatus(second)).toMatchObject({ state: 'in-sync', reason: null });
  expect(fixture.write(5)).toBe(0);
  expect(fixture.stop()).toBe(0);
});

it('detects a takeover of remote legs before the first write after an idle period', () => {
  const { fixture, first } = startTwice();
  const remote: RemoteControl = {
    isTimeoutDeferred: false,
    isFailed: false,
    abort: () => undefined,
  };
  for (const leg of fixture.legs) Object.assign(leg, { remote } satisfies Partial<BlockDevice>);
  fixture.mirror = first;
  fixture.submitted = [];
  expect(fixture.write(3)).toBe(ERRNO.EIO);
  expect(fixture.submitted.filter(({ op }) => op === REQ_OP.WRITE)).toEqual([]);
  expect(getMirrorStatus(first).reason).toMatchObject({ code: 'taken-over' });
});

it('detects a takeover even if the other host started with only one of the legs', () => {
  const { fixture, first } = startTwice();
  fixture.start([0]);
  expect(fixture.write(2, 7)).toBe(0);
  fixture.mirror = first;
  expect(fixture.write(3)).toBe(0);
  fixture.advanceTime(SUPERBLOCK_REFRESH_MS);
  expect(getMirrorStatus(first).state).toBe('failed');
  // The write that the other host acknowledged (the byte 7 in region 2, at 8 sectors per region) is
  // on both legs after the next start.
  fixture.reAddsStaleLegs = true;
  fixture.start();
  for (const leg of fixture.legs) expect(at([...fixture.readImage(leg)], 2 * 8 * 512)).toBe(7);
});

it('detects a takeover by a host that writes a newer format', () => {
  const fixture = new MirrorFixture(8);
  expect(fixture.write(1)).toBe(0);
  const block = new Uint8Array(SUPERBLOCK_BYTES);
  encodeSuperblock(makeSuperblock(1), block, 0);
  setSuperblockField(block, 12, 2);
  const leg = at(fixture.legs, 1);
  leg.overwriteAt(locateSuperblocks(leg.sectors).a, block);
  expect(fixture.write(3)).toBe(0);
  fixture.advanceTime(SUPERBLOCK_REFRESH_MS);
  expect(getMirrorStatus(fixture.mirror).reason).toMatchObject({ code: 'taken-over' });
});
