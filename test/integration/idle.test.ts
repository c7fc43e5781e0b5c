// A mirror with a client that asks nothing uses no CPU: no spin, no poll, no busy timer.
import { connect } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';

import { readCpuSeconds } from '../bench/proc.ts';
import { LoadConnection } from '../bench/client/connection.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { startServe } from '../support/process/programs.ts';

/** Connecting, compiling and collecting garbage are over by then, however busy the machine is. */
const WARM_UP_MS = 2000;
const MEASURE_MS = 4000;
/** Of one CPU. Measured: below 0.5 %; a thread that spins takes all it gets. */
const MAX_CPU_SHARE = 0.1;

const sandbox = new Sandbox();

it('costs no CPU while nobody asks for anything', async () => {
  const legs = ['a.img', 'b.img', '--create', '--size', '16M', '--assume-clean'];
  const serve = await startServe(sandbox.dir, '--mirror', ...legs, '--socket', 'nbd.sock');
  const load = { pattern: 'idle', blockBytes: 4096, depth: 1, connections: 1 } as const;
  const connection = new LoadConnection(
    {
      load: { ...load, sync: 'none', client: 'own' },
      address: { transport: 'unix', path: sandbox.path('nbd.sock'), port: 0 },
      exportName: '',
      sizeBytes: 2 ** 24,
      seconds: 0,
    },
    0,
  );
  await connection.connect();
  // Another, which never says a word.
  const silent = connect({ path: sandbox.path('nbd.sock') });
  await sleep(WARM_UP_MS);

  const before = readCpuSeconds(serve.pid);
  await sleep(MEASURE_MS);
  const used = readCpuSeconds(serve.pid) - before;
  expect(used).toBeLessThan((MEASURE_MS / 1000) * MAX_CPU_SHARE);

  silent.destroy();
  connection.finish();
  await connection.finished;
  expect(await serve.stop()).toBe(0);
});
