// Tests the old metadata that remains on a leg after its device has been enlarged. A leg keeps its
// metadata (checksums, bitmaps and superblocks) at the end of the device, so the metadata moves to
// the new end. When the mirror grows, the old location becomes part of the data area and must be
// zeroed (core/mirror/growing.md). `NativeFixture` runs the real mirror code on in-memory legs.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { runTaskNow } from '../../../core/block/task.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { planAssembly } from '../../../core/mirror/assemble/select-superblock.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import { growMirror } from '../../../core/mirror/format/grow.ts';
import { computeMinLegSectors, locateAtDeviceEnd } from '../../../core/mirror/format/layout.ts';
import { probeSuperblocks, toLegMetadata } from '../../../core/mirror/format/read.ts';
import { failLeg, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { NativeFixture, REGION_SECTORS, type NativeLeg } from './native-fixture.ts';

const REGIONS = 16;
const GROWN_SECTORS = 4 * computeMinLegSectors(REGIONS * REGION_SECTORS, REGION_SECTORS);
const GROWN_LEG_SECTORS = computeMinLegSectors(GROWN_SECTORS, REGION_SECTORS);

/** Makes the device of `leg` large enough for GROWN_SECTORS of data. The metadata does not move. */
function enlarge(leg: NativeLeg): void {
  Object.assign(leg, { sectors: GROWN_LEG_SECTORS });
}

/** Stops the mirror, enlarges the legs and writes the metadata for GROWN_SECTORS. */
function grow(fixture: NativeFixture): void {
  const { legs: devices, loop } = fixture;
  const client = new DmIoClient(loop);
  const errnos = [fixture.stop()];
  runTaskNow(probeSuperblocks(client, devices.map(locateAtDeviceEnd)), (probed) => {
    const assembly = planAssembly(
      probed.map((copies, i) => ({ name: at(devices, i).name, metadata: toLegMetadata(copies) })),
    );
    if (assembly.kind === 'refused') throw new Error(assembly.reason);
    devices.forEach(enlarge);
    const states = new Uint8Array(REGIONS).fill(REGION_STATE.CLEAN);
    const options = { assembly, states, devices, dataSectors: GROWN_SECTORS, nowMs: 0 };
    growMirror(client, options, (errno) => errnos.push(errno));
  });
  fixture.drain();
  expect(errnos).toEqual([0, 0]);
}

/** Makes the next WRITE to `leg` fail with EIO. Later writes succeed. */
function failNextWrite(leg: NativeLeg): void {
  const submit = leg.submit.bind(leg);
  leg.submit = (bio: Bio): void => {
    if (bio.op !== REQ_OP.WRITE) {
      submit(bio);
      return;
    }
    leg.submit = submit;
    bio.error = ERRNO.EIO;
    leg.loop.defer(bio);
  };
}

/**
 * Starts the grown mirror, lets it resync, and asserts that both legs are in sync. Returns, for
 * each leg, the contents of the data range that the growth added.
 */
function startAndReadAddedSpace(fixture: NativeFixture): Buffer[] {
  fixture.start();
  fixture.advanceTime(60_000);
  expect(fixture.states()).toBe('in-sync in-sync');
  return fixture.legs.map((leg) =>
    Buffer.from(fixture.readImage(leg, GROWN_SECTORS).subarray(fixture.dataSectors * 512)),
  );
}

const isZero = (bytes: Buffer): boolean => bytes.every((byte) => byte === 0);

it('zeroes the old checksums of a leg that was enlarged and re-added with a full resync', () => {
  const fixture = new NativeFixture(REGIONS, { checksums: true });
  const { mirror } = fixture;
  const [leg, device] = [at(mirror.legs, 0), at(fixture.legs, 0)];
  expect(fixture.write(0)).toBe(0);
  fixture.advanceTime(60_000);
  expect(failLeg(mirror, leg, () => undefined)).toBe(true);
  fixture.drain();
  enlarge(device);
  reAddLeg(mirror, leg, device, false, () => undefined);
  fixture.advanceTime(60_000);
  grow(fixture);
  expect(startAndReadAddedSpace(fixture).map(isZero)).toEqual([true, true]);
});

it.each([0, 1])('resyncs zeros to leg %i if wiping its old metadata fails', (index) => {
  const fixture = new NativeFixture(REGIONS);
  grow(fixture);
  failNextWrite(at(fixture.legs, index));
  expect(startAndReadAddedSpace(fixture).map(isZero)).toEqual([true, true]);
});

it('starts the mirror and makes the legs identical if the wipe fails on every leg', () => {
  const fixture = new NativeFixture(REGIONS);
  grow(fixture);
  fixture.legs.forEach(failNextWrite);
  const added = startAndReadAddedSpace(fixture);
  expect(added.map(isZero)).toEqual([false, false]);
  expect(at(added, 0).equals(at(added, 1))).toBe(true);
});
