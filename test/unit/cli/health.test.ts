// Tests the first line of `dmio status`, which states the health of a device and suggests the next
// command. Each table row has the expected line, the status, and whether the device counts as
// redundant. A redundant device is serving I/O and can survive the loss of any one leg.
import { formatHealthLines, formatHealth } from '../../../cli/format/health.ts';
import { plainText } from '../../../cli/format/text.ts';
import { deviceReasonFields } from '../../../core/control/device-text.ts';
import { isRedundant } from '../../../core/control/redundancy.ts';
import type { DeviceStatus, LegStatus } from '../../../core/control/status.ts';
import { describeHealth } from '../../../daemon/service/systemd-status.ts';
import { makeDeviceStatus, makeLegStatus } from '../../support/daemon/status-builders.ts';

/** The status fields of a leg that failed because of a write error. */
const failed = {
  state: 'failed',
  cause: { code: 'io-error', operation: 'write', errno: 'EIO' },
} as const;
/**
 * Returns the status of a degraded two-leg mirror. Leg 0 is in sync. Leg 1 has the fields in
 * `second`, and is missing unless `second` gives another state.
 */
const degraded = (second: Partial<LegStatus>): DeviceStatus =>
  makeDeviceStatus({
    state: 'degraded',
    legs: [makeLegStatus(0), makeLegStatus(1, { state: 'missing', ...second })],
  });
const DEGRADED = 'data is DEGRADED: /srv/a.img is the only in-sync leg.';
const RE_ADD = 'dmio leg re-add data /srv/b.img';
const REPLACE = 'To replace it, run: dmio leg replace data /srv/b.img NEW';
const WAIT = 'To wait for the resync to finish, run: dmio wait data --in-sync';
const PAUSED = {
  doneBytes: 0,
  totalBytes: 1,
  bytesPerSecond: null,
  etaSeconds: null,
  paused: true,
};

it.each<[string, DeviceStatus, boolean]>([
  ['data is HEALTHY: all 2 legs are in sync.', makeDeviceStatus(), true],
  [
    'data is HEALTHY: all 2 legs are in sync. Warning: recent writes failed because the storage under the legs is full',
    makeDeviceStatus(deviceReasonFields({ code: 'no-space' }, 'data')),
    true,
  ],
  [`${DEGRADED} /srv/b.img has I/O errors. ${REPLACE}`, degraded(failed), false],
  [
    `${DEGRADED} To re-add /srv/b.img, run: ${RE_ADD}. ${REPLACE}`,
    degraded({ recovery: { code: 'needs-re-add' } }),
    false,
  ],
  [
    `${DEGRADED} If /srv/b.img belongs to this mirror, run: ${RE_ADD}. ${REPLACE}`,
    degraded({ recovery: { code: 'needs-confirmation' } }),
    false,
  ],
  [
    `${DEGRADED} dmiod will try to re-add /srv/b.img automatically. ${REPLACE}`,
    degraded({ recovery: { code: 'retrying', inSeconds: 8, attempts: 0, lastError: null } }),
    false,
  ],
  [
    `${DEGRADED} /srv/b.img could not be re-added. ${REPLACE}`,
    degraded({
      recovery: { code: 'gave-up', attempts: 8, lastError: { code: 'io', message: '--force' } },
    }),
    false,
  ],
  [
    `${DEGRADED} /srv/b.img contains other data. Check that the mirror has the data that you expect. ` +
      'If that data is on the leg instead, run: dmio remove data && dmio assemble --force /srv/b.img. ' +
      `To overwrite the leg, run: ${RE_ADD} --force`,
    degraded({
      recovery: {
        code: 'gave-up',
        attempts: 8,
        lastError: { code: 'would-lose-data', message: '' },
      },
    }),
    false,
  ],
  [
    `${DEGRADED} /srv/b.img is unreachable. Check its server and the network.`,
    makeDeviceStatus({
      legs: [
        makeLegStatus(0),
        makeLegStatus(1, { recovery: { code: 'reconnecting', detail: null } }),
      ],
    }),
    false,
  ],
  [
    `${DEGRADED} To add a leg, run: dmio leg add data LEG`,
    makeDeviceStatus({ state: 'degraded', legs: [makeLegStatus(0)] }),
    false,
  ],
  [
    `data is DEGRADED: 2 of 3 legs are in sync. /srv/b.img has I/O errors. ${REPLACE}`,
    makeDeviceStatus({
      state: 'degraded',
      legs: [makeLegStatus(0), makeLegStatus(1, failed), makeLegStatus(2)],
    }),
    true,
  ],
  [
    `data is RESYNCING: /srv/a.img is the only in-sync leg. /srv/c.img is being resynced. ${WAIT}`,
    makeDeviceStatus({
      state: 'resyncing',
      legs: [
        makeLegStatus(0),
        makeLegStatus(1, failed),
        makeLegStatus(2, { state: 'resyncing', replaces: '/srv/b.img' }),
      ],
    }),
    false,
  ],
  [
    `data is RESYNCING: no leg is both fully in sync and reachable, so a leg failure could lose data. /srv/a.img is being resynced. ${WAIT}`,
    makeDeviceStatus({
      state: 'resyncing',
      legs: [makeLegStatus(0, { state: 'resyncing' }), makeLegStatus(1, { state: 'resyncing' })],
    }),
    false,
  ],
  [
    'data is RESYNCING: regions that may differ between the legs are being resynced. The resync is paused. To resume it, run: dmio resync data',
    makeDeviceStatus({ state: 'resyncing', resync: PAUSED }),
    true,
  ],
  [
    'data is FAILED: /srv/a.img does not exist. To retry, run: dmio resume data',
    makeDeviceStatus({
      state: 'failed',
      ...deviceReasonFields(
        { code: 'start-failed', error: { code: 'no-leg', message: '/srv/a.img does not exist' } },
        'data',
      ),
    }),
    false,
  ],
  [
    'data is SUSPENDED: client requests are queued. To resume I/O, run: dmio resume data',
    makeDeviceStatus({ state: 'suspended' }),
    false,
  ],
  [
    'data is ONLINE: it is not a mirror, so it has no redundancy.',
    makeDeviceStatus({ target: 'linear', legs: [] }),
    false,
  ],
])('%s', (sentence, status, canLoseLeg) => {
  expect(formatHealth(status)).toBe(sentence);
  expect(isRedundant(status)).toBe(canLoseLeg);
});

describe('with several devices', () => {
  const linear = makeDeviceStatus({ name: 'low', target: 'linear', legs: [] });
  const threeWay = makeDeviceStatus({
    name: 'big',
    state: 'degraded',
    legs: [makeLegStatus(0), makeLegStatus(1), makeLegStatus(2, failed)],
  });

  it('prints one line if all are healthy', () => {
    expect(formatHealthLines([makeDeviceStatus(), linear]).map(plainText)).toEqual([
      'All devices are HEALTHY: 1 mirror in sync, 1 device without redundancy.',
    ]);
    expect(formatHealthLines([])).toEqual([]);
  });

  it('names and colors a degraded mirror even if it can still lose a leg', () => {
    const [start, end] = ['big is '.length, 'big is DEGRADED'.length];
    expect(formatHealthLines([makeDeviceStatus(), threeWay, linear])).toEqual([
      { text: formatHealth(threeWay), start, end, color: 'yellow' },
    ]);
  });

  it('names at most five devices in the service status', () => {
    const devices = Array.from('abcdefg', (name) => makeDeviceStatus({ name, state: 'failed' }));
    expect(describeHealth(devices)).toMatch(
      /^a is FAILED; .*; e is FAILED; and 2 more\. For details/,
    );
  });
});
