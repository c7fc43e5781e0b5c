// Runs the model in test/model/pair. CI runs fixed steps, which complement those of failure-table.test.ts.
// `npm run soak -- long model-pair` runs random steps with consecutive seeds for DMIOD_TEST_MINUTES (default 5).
import type { Step } from '../model/pair/events.ts';
import { runModel, TIMEOUT_MS } from '../model/pair/run.ts';
import { needs } from '../support/capabilities.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

// prettier-ignore
const FIXED_STEPS: readonly Step[] = [
  { guestOn: 'second', strikes: [['move', 'second'], ['move', 'third']] },
  { guestOn: 'second', strikes: [['migration', 'third']] },
  { guestOn: 'third', strikes: [['move', 'second'], ['shutdown', 'server']], followsAdvice: true },
  { guestOn: 'server', strikes: [['hang and failover', 'server']] },
  { guestOn: 'second', strikes: [['snapshot and resize', 'server'], ['upgrade of all hosts', 'server']] },
];

needs('mounts', 'loop devices');
const dir = createTempDir();

it(
  'keeps one writer and every flushed write while hosts move the volume, die, hang and wake up',
  () => expect(runModel(dir, FIXED_STEPS)).resolves.toBeUndefined(),
  TIMEOUT_MS,
);
