import { ERRNO } from '../../../core/base/errno.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { createMirror } from '../../support/fakes/mirror.ts';

it('finishes the scrub of a read-only mirror that has an unreadable leg', () => {
  const loop = createManualLoop();
  const clock = new ManualClock();
  const createLeg = (name: string) =>
    new MemoryDevice({ loop, sectors: 64, name, limits: { readOnly: true } });
  const unreadable = createLeg('b');
  unreadable.submit = (bio) => {
    bio.error = ERRNO.EIO;
    loop.defer(bio);
  };
  const dirtyLog = { store: null, states: Uint8Array.of(REGION_STATE.CLEAN), zeroed: false };
  const mirror = createMirror([createLeg('a'), unreadable], { clock, dirtyLog });
  mirror.start();
  expect(mirror.scrub.start('checksums', true)).toBeNull();
  for (let i = 0; i < 10; i += 1) {
    runUntilIdle(loop);
    clock.advance(100);
  }
  expect(mirror.scrub.status()).toMatchObject({ state: 'done' });
});
