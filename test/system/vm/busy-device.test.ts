// Runs every command that changes an attached device while verifying I/O is in flight.
// ../vm-extra/busy-device.test.ts has the other combinations of engine, connections and kernel.
import { BUSY_HELPERS, listOneHostSteps, listTwoHostSteps } from './support/busy-device.ts';
import { Guest } from './support/guest.ts';
import { describeSteps } from './support/steps.ts';

describeSteps('a busy attached device', () => new Guest('busy-device'), {
  helpers: BUSY_HELPERS,
  steps: [
    ...listOneHostSteps('node', 1),
    ...listOneHostSteps('uring', 2),
    ...listTwoHostSteps('uring', 1),
  ],
  // After a deadlock, a shutdown would take the whole dead-connection timeout.
  cutsPower: true,
});
