// Rates the systemd helper units. test/system/vm checks that the units work in their sandboxes.
import { join } from 'node:path';

import { runSync } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';

it.each([
  'monitor',
  'scrub',
  'snapshot@',
  'backup@',
  'replicate@',
  'attach@',
  'detach',
  'peers',
  'legs',
])('dmiod-%s.service has an exposure level of 4 or lower', (name) => {
  const unit = join(ROOT, `systemd/dmiod-${name}.service`);
  const { stdout } = runSync(ROOT, 'systemd-analyze', 'security', '--offline=true', unit);
  const [, level] = /Overall exposure level for \S+: ([\d.]+)/.exec(stdout) ?? [];
  expect(Number(level)).toBeLessThanOrEqual(4);
});
