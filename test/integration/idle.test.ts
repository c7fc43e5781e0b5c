// Tests that `dmio serve` uses almost no CPU time while its clients are connected but idle, which
// rules out spinning, polling and frequent timers. The server is a real process, and the test
// measures its CPU time over a fixed interval.
import { connect } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';

import { readCpuSeconds } from '../bench/proc.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { startServe } from '../support/process/programs.ts';

/**
 * Time allowed for connection setup, JIT compilation and garbage collection before the measurement.
 */
const WARM_UP_MS = 2000;
const MEASURE_MS = 4000;
/**
 * Allowed fraction of one CPU. The measured value is below 0.5%, while a spinning thread uses all
 * the time it gets.
 */
const MAX_CPU_SHARE = 0.1;

const sandbox = new Sandbox();

it('uses almost no CPU while clients are idle', async () => {
  const legs = ['a.img', 'b.img', '--create', '--size', '16M', '--assume-clean'];
  const serve = await startServe(sandbox.dir, '--mirror', ...legs, '--socket', 'nbd.sock');
  // The first client completes the handshake and stays idle.
  const client = await RawClient.open({ kind: 'unix', path: sandbox.path('nbd.sock') }, '');
  // A second client connects but never starts the handshake.
  const silent = connect({ path: sandbox.path('nbd.sock') });
  await sleep(WARM_UP_MS);

  const before = readCpuSeconds(serve.pid);
  await sleep(MEASURE_MS);
  const used = readCpuSeconds(serve.pid) - before;
  expect(used).toBeLessThan((MEASURE_MS / 1000) * MAX_CPU_SHARE);

  silent.destroy();
  client.socket.destroy();
  expect(await serve.stop()).toBe(0);
});
