// Tests a leg on which the search for holes hangs (test/support/process/hang-lseek.c).
import { existsSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { runProgram } from '../support/process/run.ts';
import { DAEMON_ARGS, describeOnEachEngine, isReady } from '../support/process/programs.ts';
import { startWithWrapper } from '../support/process/programs.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { pollUntil } from '../support/util/poll.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const LIBRARY = join(createTempDir(), 'hang-lseek.so');
const SOURCE = join(import.meta.dirname, '../../../test/support/process/hang-lseek.c');
const SIZE_BYTES = 4 * 2 ** 20;
const NBD_STATE_HOLE = 1;
const sandbox = new Sandbox();
/** A directory on another filesystem than the sandbox. */
let otherDir = '';

/** Returns the number of bytes that NBD block status reports as holes. */
function countHoleBytes(name: string): number {
  const map = runProgram('timeout', '30', 'nbdinfo', '--map', '--json', sandbox.exportUri(name));
  const extents = JSON.parse(map) as readonly { length: number; type: number }[];
  return extents.reduce((sum, { length, type }) => sum + (type & NBD_STATE_HOLE ? length : 0), 0);
}

beforeAll(() => {
  runProgram('gcc', '-shared', '-fPIC', '-o', LIBRARY, SOURCE, '-ldl');
  otherDir = mkdtempSync('/dev/shm/dmiod-test-');
});

afterAll(() => rmSync(otherDir, { recursive: true }));

describeOnEachEngine((engine) => {
  it('reports data while lseek hangs, and keeps serving', async () => {
    const env = ['env', `LD_PRELOAD=${LIBRARY}`];
    const daemon = startWithWrapper(env, sandbox.dir, ...DAEMON_ARGS, '--engine', engine);
    await daemon.waitUntil(() => isReady(daemon));
    const leg = join(otherDir, engine);
    const legs = { hung: leg, healthy: sandbox.path('healthy') };
    for (const [name, path] of Object.entries(legs)) {
      const mirror = [path, `${path}.b`];
      // The daemon does not create files under /dev.
      runProgram('truncate', '--size=16M', ...mirror);
      await call(sandbox.path('control.sock'), 'create', { name, mirror, sizeBytes: SIZE_BYTES });
      await pollUntil(() => sandbox.getStatus(name).state === 'in-sync');
    }
    expect(countHoleBytes('hung')).toBe(SIZE_BYTES);

    writeFileSync(`${leg}.hang`, '');
    expect(countHoleBytes('hung')).toBe(0);
    await pollUntil(() => existsSync(`${leg}.hit`));
    expect(countHoleBytes('healthy')).toBe(SIZE_BYTES);
    expect(sandbox.getStatus('hung').state).toBe('in-sync');

    rmSync(`${leg}.hang`);
    await pollUntil(() => countHoleBytes('hung') === SIZE_BYTES);
  });
});
