// Tests that a condition suggests no command that a second problem would make fail.
import { withDetachStep } from '../../../core/control/blockers.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import {
  makeDeviceStatus,
  makeLegStatus,
  SCRUB_WITH_MISMATCH as scrub,
} from '../../support/daemon/status-builders.ts';

const legs = [makeLegStatus(0), makeLegStatus(1, { state: 'failed' })];
const grownLegs = ['/srv/a.img'];

it.each<[string, Partial<DeviceStatus>, Partial<DeviceStatus>]>([
  ['legs-differ', { scrub }, { state: 'suspended' }],
  ['legs-differ', { scrub }, { readOnly: true }],
  ['legs-differ', { scrub }, { legs }],
  ['legs-differ', { scrub }, { scrub: { ...scrub, state: 'running' } }],
  ['legs-grown', { grownLegs }, { legs }],
  ['legs-grown', { grownLegs }, { state: 'suspended' }],
  [
    'legs-grown',
    { grownLegs },
    { cause: { code: 'state-unwritable', path: 'x', detail: 'EROFS' } },
  ],
  ['single-leg', { legs: [makeLegStatus(0)] }, { readOnly: true }],
])('suggests no command for %s while it would be refused (case %#)', (code, problem, blocker) => {
  const findCommand = (fields: Partial<DeviceStatus>) =>
    makeDeviceStatus(fields).conditions.find((condition) => condition.code === code)?.command;
  expect(findCommand(problem)).toMatch(/^dmio /);
  expect(findCommand({ ...problem, ...blocker })).toBeNull();
});

it('suggests no replacement of a slow leg', () => {
  const slowdown = { operation: 'write', factor: 50, fasterLeg: 'a', durationMs: 1 } as const;
  const cause = { code: 'slow', ...slowdown, readsAvoided: false } as const;
  const { conditions } = makeDeviceStatus({
    legs: [makeLegStatus(0), makeLegStatus(1, { cause })],
  });
  expect(conditions).toMatchObject([{ code: 'leg-slow', command: null }]);
});

it('suggests replacing a broken leg only if it cannot have the last copy of a bad block', () => {
  const broken = makeLegStatus(1, {
    state: 'failed',
    cause: { code: 'io-error', operation: 'write', errno: 'EIO' },
    recovery: { code: 'needs-re-add', attempts: 0, lastError: null },
  });
  const findRemedy = (badBlocks: DeviceStatus['badBlocks']) =>
    makeDeviceStatus({ legs: [makeLegStatus(0), broken], badBlocks }).conditions[0]?.remedy;
  expect(findRemedy([])).toBe('replace');
  expect(findRemedy([{ firstSector: 8, sectors: 8 }])).toBe('re-add');
});

it('needs attention if no leg accepts the zeros for new space', () => {
  const progress = { doneBytes: 0, totalBytes: 1, bytesPerSecond: null, etaSeconds: null };
  const { conditions } = makeDeviceStatus({
    zeroing: { ...progress, paused: false, error: 'ENOSPC' },
  });
  expect(conditions).toMatchObject([{ code: 'no-space', health: 'ATTENTION' }]);
});

it('detaches a device before it rolls the device back', () => {
  const cause = { code: 'transfer-unfinished', snapshot: 'mon' } as const;
  const { conditions } = makeDeviceStatus({ cause });
  expect(conditions.map((condition) => withDetachStep('data', condition).command)).toEqual([
    'dmio detach data --unmount; dmio snapshot rollback data@mon && dmio attach data',
  ]);
});

it('detaches a device before it removes the device', () => {
  const cause = { code: 'taken-over', leg: 'b', detail: null } as const;
  const { conditions } = makeDeviceStatus({ state: 'failed', cause });
  expect(conditions.map((condition) => withDetachStep('data', condition).command)).toEqual([
    'dmio detach data --unmount; dmio remove data',
  ]);
});

it('offers to continue from the stale leg, and not from the leg that has just died', () => {
  const { conditions } = makeDeviceStatus({
    state: 'failed',
    cause: { code: 'all-legs-failed', canAssemble: true },
    legs: [
      makeLegStatus(0, { leg: '/dead', state: 'resyncing', repairing: true }),
      makeLegStatus(1, { leg: '/stale', state: 'failed' }),
    ],
  });
  expect(conditions[0]?.message).toContain('"dmio remove data; dmio assemble /stale --degraded"');
});
