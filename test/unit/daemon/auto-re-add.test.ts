// When a leg that is out is tried again, and when no more.
import { setTimeout as sleep } from 'node:timers/promises';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { LegRecovery, LegStatus } from '../../../core/control/status.ts';
import type { LegChanges } from '../../../daemon/devices/manage/commands.ts';
import { LegReturn } from '../../../daemon/devices/manage/auto-re-add.ts';
import type { Runner } from '../../../daemon/runtime/runner.ts';

const OUT: LegStatus = {
  index: 1,
  // It is there: this very program.
  leg: process.execPath,
  state: 'failed',
  errors: { read: 0, write: 1, flush: 0, resync: 0 },
  outOfSyncBytes: 4096,
  writeMostly: false,
  failedByHand: false,
  replaces: null,
  readLatencyUs: null,
  slow: false,
  healedBlocks: 0,
  note: null,
  recovery: null,
  reason: null,
  cause: { code: 'io-error', operation: 'write', errno: 'EIO' },
};

interface Life {
  readonly tries: number;
  readonly recovery: LegRecovery | null;
}

/** After so many more looks a leg that is to be tried again would have been. */
const MORE_LOOKS = 4;

/** Lives with one leg as given until that `isEnough`, and for some looks at the legs more; every try is refused. */
async function live(
  leg: LegStatus,
  isEnough: (life: Life) => boolean,
  { isAutomatic = true, isHeld = false, loaded = null as string | null } = {},
): Promise<Life> {
  let tries = 0;
  let looks = 0;
  const runner = {
    call: () => {
      looks += 1;
      return Promise.resolve({ legs: [leg], waitsFor: [] });
    },
    settle: () => Promise.resolve(0),
  } as unknown as Runner;
  let isOpen = isHeld;
  const changes = {
    isOpen: () => isOpen,
    isUnnamed: () => false,
    isServing: () => false,
    obstacleAt: () => Promise.resolve(loaded),
    readd: () => {
      isOpen = false;
      tries += 1;
      return Promise.reject(new ControlError('bad-leg', 'it does not fit'));
    },
  } as unknown as LegChanges;
  const policy = { isAutomatic, delayMs: 2 };
  const legReturn = new LegReturn('data', runner, changes, policy, SILENT_LOG);
  const life = (): Life => ({ tries, recovery: legReturn.recoveryOf(leg) });
  legReturn.wake();
  while (!isEnough(life())) await sleep(5);
  const enough = life();
  // Where nobody looks any more nothing will happen.
  const isLooking = (): boolean => (legReturn as unknown as { timer: unknown }).timer !== null;
  for (const end = looks + MORE_LOOKS; looks < end && isLooking();) await sleep(5);
  legReturn.stop();
  return { ...life(), recovery: enough.recovery };
}

const atOnce = (): boolean => true;
const isTried = ({ tries }: Life): boolean => tries > 0;
const isRefused = ({ recovery }: Life): boolean =>
  recovery?.code === 'retrying' && recovery.lastError !== null;
const isGivenUp = ({ recovery }: Life): boolean => recovery?.code === 'gave-up';

describe('a leg that is out', () => {
  it('is tried again, later each time, and then stays out with the reason', async () => {
    const { tries, recovery } = await live(OUT, isGivenUp);
    expect(tries).toBe(8);
    expect(recovery).toEqual({
      code: 'gave-up',
      attempts: 8,
      lastError: { code: 'bad-leg', message: 'it does not fit' },
    });
  });

  it('is tried at first after the delay, and the note says when next', async () => {
    const { tries, recovery } = await live(OUT, isRefused);
    expect(tries).toBeGreaterThan(0);
    expect(recovery).toMatchObject({ code: 'retrying', lastError: { code: 'bad-leg' } });
  });

  it('is tried once when it has gone, and is let go by that', async () => {
    const gone = { ...OUT, leg: '/nowhere/at/all' };
    expect((await live(gone, isTried, { isHeld: true })).tries).toBe(1);
  });

  it.each([
    ['a loaded table has it', OUT, 'a table has it'],
    ['it is slow', { ...OUT, slow: true }, null],
  ])('costs no try while %s, and the note says so', async (_, leg, loaded) => {
    const { tries, recovery } = await live(leg, isRefused, { loaded });
    expect(tries).toBe(0);
    expect(recovery).toMatchObject({ code: 'retrying', attempts: 0, lastError: { code: 'busy' } });
  });

  it.each<[string, LegStatus, boolean]>([
    ['it was failed by hand', { ...OUT, failedByHand: true }, true],
    ['its file is not there', { ...OUT, leg: '/nowhere/at/all', state: 'missing' }, true],
    ['its device is failed', { ...OUT, leg: 'dm:failed', state: 'missing' }, true],
    ['it is in', { ...OUT, state: 'resyncing' }, true],
    ['the operator has said so', OUT, false],
  ])('is not tried when %s', async (_, leg, isAutomatic) => {
    expect((await live(leg, atOnce, { isAutomatic })).tries).toBe(0);
  });
});
