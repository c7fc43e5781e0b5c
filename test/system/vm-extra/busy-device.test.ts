// The combinations of engine, connections and kernel that ../vm/busy-device.test.ts leaves out.
import { BUSY_HELPERS, listOneHostSteps, listTwoHostSteps } from '../vm/support/busy-device.ts';
import { Guest } from '../vm/support/guest.ts';
import { describeSteps } from '../vm/support/steps.ts';

describeSteps('a busy attached device', () => new Guest('busy-device-extra'), {
  helpers: BUSY_HELPERS,
  steps: [
    ...listOneHostSteps('node', 4),
    ...listOneHostSteps('uring', 1),
    ...listTwoHostSteps('node', 4),
  ],
  cutsPower: true,
});

describeSteps(
  'a busy attached device on the Debian 12 kernel',
  () => new Guest('busy-device-debian-12', { kernel: 'debian 12' }),
  { helpers: BUSY_HELPERS, steps: listOneHostSteps('node', 1), cutsPower: true },
);
