// Tests the kernel version check of `dmio doctor`.

import { checkKernelVersion } from '../../../cli/local/tools/doctor.ts';

it.each([
  ['6.1.0-18-amd64', 'ok'],
  ['5.10.0', 'ok'],
  ['5.7.0-rc1', 'ok'],
  ['5.6.19', 'warn'],
  ['4.19.0-26-amd64', 'warn'],
  ['unknown', 'warn'],
])('rates Linux %s as %s', (release, verdict) => {
  expect(checkKernelVersion(release)).toMatchObject({
    name: 'kernel',
    verdict,
    finding: `Linux ${release}`,
  });
  expect(checkKernelVersion(release).remedy === null).toBe(verdict === 'ok');
});
