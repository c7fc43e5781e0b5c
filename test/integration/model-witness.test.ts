// Runs the model in test/model/pair with a witness. Its fixed steps have a third host that follows the failover,
// and a guest that outlives its server.
// `npm run soak -- long model-witness` runs random steps for DMIOD_TEST_MINUTES (default 5).
import { runModel, TIMEOUT_MS } from '../model/pair/run.ts';
import { needs } from '../support/capabilities.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

needs('mounts', 'loop devices');
const dir = createTempDir();

it(
  'keeps one writer and every flushed write while a witness replaces the operator',
  () =>
    expect(
      runModel(
        dir,
        [
          { guestOn: 'third', strikes: [['death', 'server']] },
          { guestOn: 'server', strikes: [['long hang', 'server']], isAlone: true },
        ],
        true,
      ),
    ).resolves.toBeUndefined(),
  TIMEOUT_MS,
);
