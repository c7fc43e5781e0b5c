// What `status` begins with: each state of a device has one sentence that says what to do.
import { safetyLines, safetyOf } from '../../../cli/safety.ts';
import { isSafe } from '../../../core/control/safety.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { device, leg } from '../../support/device-status.ts';

const failed = {
  state: 'failed',
  cause: { code: 'io-error', operation: 'write', errno: 'EIO' },
} as const;

it.each<[string, DeviceStatus, boolean]>([
  ['data is safe: it can lose any one leg.', device(), true],
  [
    'data is safe on /srv/a.img only. /srv/b.img answers with I/O errors. Replace it: dmio leg replace data /srv/b.img NEW',
    device({ state: 'degraded', legs: [leg(0), leg(1, failed)] }),
    false,
  ],
  [
    'data is safe on /srv/b.img only. Bring /srv/a.img back: dmio leg re-add data /srv/a.img, or replace it: dmio leg replace data /srv/a.img NEW',
    device({ state: 'degraded', legs: [leg(0, { ...failed, failedByHand: true }), leg(1)] }),
    false,
  ],
  [
    'data is safe on /srv/a.img only. /srv/c.img is being filled: nothing to do.',
    device({
      state: 'resyncing',
      legs: [leg(0), leg(1, failed), leg(2, { state: 'resyncing', replaces: '/srv/b.img' })],
    }),
    false,
  ],
  [
    'data is safe on /srv/a.img only. /srv/b.img may be lost: not connected to its server.',
    device({
      legs: [
        leg(0),
        leg(1, {
          note: 'not connected to its server',
          recovery: { code: 'reconnecting', detail: null },
        }),
      ],
    }),
    false,
  ],
  [
    'data is safe on /srv/a.img only. /srv/b.img holds something else. To overwrite it: dmio leg re-add data /srv/b.img --force',
    device({
      legs: [
        leg(0),
        leg(1, {
          state: 'missing',
          recovery: {
            code: 'gave-up',
            attempts: 8,
            lastError: { code: 'would-lose-data', message: '' },
          },
        }),
      ],
    }),
    false,
  ],
  [
    'data is safe on /srv/a.img only. Add a second leg: dmio leg add data LEG',
    device({ state: 'degraded', legs: [leg(0)] }),
    false,
  ],
  [
    'data is safe: it can lose any one leg. /srv/c.img answers with I/O errors. Replace it: dmio leg replace data /srv/c.img NEW',
    device({ state: 'degraded', legs: [leg(0), leg(1), leg(2, failed)] }),
    true,
  ],
  [
    'data is at risk: no leg has all data, and any that fails may lose some. /srv/a.img is being filled: nothing to do.',
    device({ legs: [leg(0, { state: 'resyncing' }), leg(1, { state: 'resyncing' })] }),
    false,
  ],
  [
    'data is not served: /srv/a.img does not exist.',
    device({ state: 'failed', reason: '/srv/a.img does not exist' }),
    false,
  ],
  [
    'data is suspended: clients wait. To go on: dmio resume data',
    device({ state: 'suspended' }),
    false,
  ],
  [
    'data is served. It is no mirror: there is one copy of its data.',
    device({ target: 'linear', legs: [] }),
    false,
  ],
])('%s', (sentence, status, safe) => {
  expect(safetyOf(status)).toBe(sentence);
  expect(isSafe(status)).toBe(safe);
});

it('of many devices names those that want somebody, or says that all is well', () => {
  const linear = device({ name: 'low', target: 'linear', legs: [] });
  const alone = device({ name: 'alone', state: 'degraded', legs: [leg(0)] });
  expect(safetyLines([device(), linear])).toEqual(['All is well: 1 mirror can lose any one leg.']);
  expect(safetyLines([device(), alone, linear])).toEqual([safetyOf(alone)]);
  expect(safetyLines([])).toEqual([]);
});
