// Tests a mirror in which two problems overlap, such as an error on one leg while another hangs or
// is resyncing. The legs are in-memory devices, and the tests drive the event loop and the clock.
// An errno of -1 means that a request is still pending.
//
// A bitmap resync copies only the regions that a leg has missed. A stalled device holds back its
// bios until `release`. In the kernel status line, "15/16" counts the regions in sync, "AD" means
// that leg 0 is alive and leg 1 had a write error, and "core" is the in-memory dirty log.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { reAddLeg } from '../../../core/mirror/legs/membership.ts';
import type { MirrorOptions } from '../../../core/mirror/options.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { at } from '../../sim/util/at.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { submitToMirror, makeLegOptions, createMirror } from '../../support/fakes/mirror.ts';

const REGION_SECTORS = 64;
const loop = createManualLoop();
const clock = new ManualClock();

/** Returns one in-memory device of `sectors` sectors per name. */
const createLegs = (sectors: number, ...names: readonly string[]): readonly MemoryDevice[] =>
  names.map((name) => new MemoryDevice({ loop, sectors, name }));

/** Starts a mirror that prefers leg 0 for reads, and runs the loop until it is idle. */
function startMirror(
  legs: readonly MemoryDevice[],
  options: Partial<MirrorOptions> = {},
): MirrorDevice {
  const mirror = createMirror(legs, { clock, readPolicy: { kind: 'prefer', leg: 0 }, ...options });
  mirror.start();
  runUntilIdle(loop);
  return mirror;
}

function advanceSeconds(seconds: number): void {
  for (let i = 0; i < seconds; i += 1) {
    clock.advance(1000);
    runUntilIdle(loop);
  }
}

/** Returns the states of all legs, for example "in-sync failed". */
const formatStates = ({ legs }: MirrorDevice): string => legs.map(({ state }) => state).join(' ');

/** Makes the next bio with operation `op` fail with EIO. All other bios succeed. */
function failOnce(device: MemoryDevice, op: ReqOp): void {
  let isArmed = true;
  device.fault = (bio) => {
    if (bio.op !== op || !isArmed) return ERRNO.OK;
    isArmed = false;
    return ERRNO.EIO;
  };
}

it.each([
  ['a FLUSH', REQ_OP.FLUSH, REQ_FLAG.NONE],
  ['a FUA write', REQ_OP.WRITE, REQ_FLAG.FUA],
])(
  'fails %s with EIO and ejects the hung leg, if one leg returns an error and the other hangs',
  (_, op, flags) => {
    const legs = createLegs(1024, 'a', 'b');
    const mirror = startMirror(legs);
    failOnce(at(legs, 0), op);
    at(legs, 1).stall();
    const request = submitToMirror(mirror, op, { flags });
    // Leg `a` has failed the request, so only the hung leg can still complete it. The mirror
    // therefore waits longer than the usual leg timeout of 30 seconds.
    advanceSeconds(60);
    expect(request.errno).toBe(-1);
    expect(formatStates(mirror)).toBe('in-sync in-sync');
    advanceSeconds(90);
    expect(request.errno).toBe(ERRNO.EIO);
    expect(formatStates(mirror)).toBe('in-sync failed');
    expect(submitToMirror(mirror, REQ_OP.READ, { sector: 100 }).errno).toBe(0);
  },
);

it('finishes a short bitmap resync without waiting for the full resync of another leg', () => {
  const legs = createLegs(512 * REGION_SECTORS, 'a', 'b', 'new');
  const [b, spare] = [at(legs, 1), at(legs, 2)];
  spare.stall();
  const mirror = startMirror(legs, {
    legs: makeLegOptions(legs, ['in-sync', 'in-sync', 'resyncing']),
  });
  failOnce(b, REQ_OP.WRITE);
  submitToMirror(mirror, REQ_OP.WRITE, { sector: 300 * REGION_SECTORS });
  // From now on, the new leg completes only four requests per second.
  const step = (): void => {
    spare.release(4);
    runUntilIdle(loop);
    advanceSeconds(1);
  };
  for (let i = 0; i < 5; i += 1) step();
  expect(formatStates(mirror)).toBe('in-sync failed resyncing');
  reAddLeg(mirror, at(mirror.legs, 1), b, true, () => undefined);
  runUntilIdle(loop);
  for (let i = 0; i < 20; i += 1) step();
  expect(formatStates(mirror)).toBe('in-sync in-sync resyncing');
  expect(at(mirror.legs, 2).outOfSync.count).toBeGreaterThan(256);
});

it('resumes a scrub that was interrupted by a stop without skipping a partly checked region', () => {
  const regionSectors = 8192;
  const legs = createLegs(10 * regionSectors, 'a', 'b');
  const b = at(legs, 1);
  for (let region = 1; region <= 10; region += 1) b.bytes[(region * regionSectors - 1) * 512] = 9;
  const first = startMirror(legs, { regionSectors });
  b.stall();
  expect(first.scrub.start('checksums', true)).toBeNull();
  runUntilIdle(loop);
  const checkpoints: ReturnType<typeof first.scrub.getCheckpoint>[] = [];
  first.lifecycle.stop(() => checkpoints.push(first.scrub.getCheckpoint()));
  runUntilIdle(loop);
  b.release();
  runUntilIdle(loop);
  expect(checkpoints).toEqual([expect.anything()]);
  const next = startMirror(legs, { regionSectors, scrubCheckpoint: at(checkpoints, 0) });
  expect(next.scrub.start('checksums', false)).toBeNull();
  advanceSeconds(20);
  expect(next.scrub.status()).toMatchObject({ state: 'done', mismatchedSectors: 10 });
});
