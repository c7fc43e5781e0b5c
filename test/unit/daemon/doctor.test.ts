// Tests the checks of the kernel in `dmio doctor`.

import { checkKernelVersion, checkWatermarkBoost } from '../../../cli/local/tools/doctor.ts';

it.each([
  ['6.1.0-18-amd64', 'ok'],
  ['7.0.0-rc1', 'ok'],
  ['6.0.19', 'warn'],
  ['5.15.0-26-amd64', 'warn'],
  ['unknown', 'warn'],
])('rates Linux %s as %s', (release, verdict) => {
  expect(checkKernelVersion(release)).toMatchObject({
    name: 'kernel',
    verdict,
    finding: `Linux ${release}`,
  });
  expect(checkKernelVersion(release).remedy === null).toBe(verdict === 'ok');
});

it.each([
  ['0', ['ok']],
  ['15000', ['warn']],
  [undefined, []],
])('rates a vm.watermark_boost_factor of %s as %s', (factor, verdicts) => {
  expect(checkWatermarkBoost(factor).map(({ verdict }) => verdict)).toEqual(verdicts);
});
