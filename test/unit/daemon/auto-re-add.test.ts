// When a leg that is out is tried again, and when no more.

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { LegRecovery, LegStatus } from '../../../core/control/status.ts';
import type { LegManager } from '../../../daemon/devices/manage/commands.ts';
import { AutoReAdd } from '../../../daemon/devices/manage/auto-re-add.ts';
import type { Runner } from '../../../daemon/runtime/runner.ts';
import { pollUntil } from '../../support/util/poll.ts';

const FAILED_LEG: LegStatus = {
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

interface RetryState {
  readonly attempts: number;
  readonly recovery: LegRecovery | null;
}

/** After so many more looks a leg that is to be tried again would have been. */
const EXTRA_POLLS = 4;

/** Lives with one leg as given until that `isDone`, and for some looks at the legs more; every try is refused. */
async function runUntil(
  leg: LegStatus,
  isDone: (state: RetryState) => boolean,
  { isAutomatic = true, isHeld = false, loaded = null as string | null } = {},
): Promise<RetryState> {
  let attempts = 0;
  let polls = 0;
  const runner = {
    call: () => {
      polls += 1;
      return Promise.resolve({ legs: [leg], waitsFor: [] });
    },
    drainAndStop: () => Promise.resolve(0),
  } as unknown as Runner;
  let isOpen = isHeld;
  const changes = {
    isOpen: () => isOpen,
    isUnconfirmed: () => false,
    isServing: () => false,
    findBlocker: () => Promise.resolve(loaded),
    reAdd: () => {
      isOpen = false;
      attempts += 1;
      return Promise.reject(new ControlError('bad-leg', 'it does not fit'));
    },
  } as unknown as LegManager;
  const policy = { isAutomatic, delayMs: 2 };
  const autoReadd = new AutoReAdd('data', runner, changes, policy, SILENT_LOG);
  const getState = (): RetryState => ({ attempts, recovery: autoReadd.recoveryOf(leg) });
  autoReadd.schedule();
  await pollUntil(() => isDone(getState()));
  const stateAtDone = getState();
  // Where nobody looks any more nothing will happen.
  const isPolling = (): boolean => (autoReadd as unknown as { timer: unknown }).timer !== null;
  const end = polls + EXTRA_POLLS;
  await pollUntil(() => polls >= end || !isPolling());
  autoReadd.stop();
  return { ...getState(), recovery: stateAtDone.recovery };
}

const immediately = (): boolean => true;
const wasAttempted = ({ attempts }: RetryState): boolean => attempts > 0;
const isRefused = ({ recovery }: RetryState): boolean =>
  recovery?.code === 'retrying' && recovery.lastError !== null;
const hasGivenUp = ({ recovery }: RetryState): boolean => recovery?.code === 'gave-up';

describe('a leg that is out', () => {
  it('is tried again, later each time, and then stays out with the reason', async () => {
    const { attempts, recovery } = await runUntil(FAILED_LEG, hasGivenUp);
    expect(attempts).toBe(8);
    expect(recovery).toEqual({
      code: 'gave-up',
      attempts: 8,
      lastError: { code: 'bad-leg', message: 'it does not fit' },
    });
  });

  it('is tried at first after the delay, and the note says when next', async () => {
    const { attempts, recovery } = await runUntil(FAILED_LEG, isRefused);
    expect(attempts).toBeGreaterThan(0);
    expect(recovery).toMatchObject({ code: 'retrying', lastError: { code: 'bad-leg' } });
  });

  it('is tried once when it has gone, and is let go by that', async () => {
    const missingLeg = { ...FAILED_LEG, leg: '/nowhere/at/all' };
    expect((await runUntil(missingLeg, wasAttempted, { isHeld: true })).attempts).toBe(1);
  });

  it.each([
    ['a loaded table has it', FAILED_LEG, 'a table has it'],
    ['it is slow', { ...FAILED_LEG, slow: true }, null],
  ])('costs no try while %s, and the note says so', async (_, leg, loaded) => {
    const { attempts, recovery } = await runUntil(leg, isRefused, { loaded });
    expect(attempts).toBe(0);
    expect(recovery).toMatchObject({ code: 'retrying', attempts: 0, lastError: { code: 'busy' } });
  });

  it.each<[string, LegStatus, boolean]>([
    ['it was failed by hand', { ...FAILED_LEG, failedByHand: true }, true],
    ['its file is not there', { ...FAILED_LEG, leg: '/nowhere/at/all', state: 'missing' }, true],
    ['its device is failed', { ...FAILED_LEG, leg: 'dm:failed', state: 'missing' }, true],
    ['it is in', { ...FAILED_LEG, state: 'resyncing' }, true],
    ['the operator has said so', FAILED_LEG, false],
  ])('is not tried when %s', async (_, leg, isAutomatic) => {
    expect((await runUntil(leg, immediately, { isAutomatic })).attempts).toBe(0);
  });
});
