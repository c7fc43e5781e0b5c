// Tests that a failure to read sysfs is not taken for the disconnection of a disk.
import { readdirSync } from 'node:fs';

import { runSync } from '../../../support/process/run.ts';
import { ROOT } from '../../../support/root.ts';

const PROGRAM = `
  import { openSync, writeSync } from 'node:fs';
  import { isDiskGone } from '${ROOT}/dist/daemon/host/files/block-device-info.js';
  const [major, minor] = process.argv[1].split(':').map(BigInt);
  const rdev = (major << 8n) | (minor & 255n) | ((minor >> 8n) << 20n);
  try {
    for (;;) openSync('/dev/null');
  } catch (error) {
    writeSync(1, error.code + (isDiskGone({ isDisk: true, id: 'disk ' + rdev }) ? ' gone' : ' present'));
  }`;

it('tells a connected disk from a missing one without a free file descriptor', () => {
  const node = [process.execPath, '--input-type=module', '--eval', PROGRAM];
  const check = (number = ''): string =>
    runSync(ROOT, 'prlimit', '--nofile=128', ...node, number).stdout;
  expect(check(readdirSync('/sys/dev/block')[0])).toBe('EMFILE present');
  expect(check('4000:1')).toBe('EMFILE gone');
});
