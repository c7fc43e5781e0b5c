// Loaded into a daemon with `node --import`. SIGUSR2 then crashes all I/O threads at their next
// wakeup, with an invalid message.
import type { Worker } from 'node:worker_threads';

const workers = new Set<Worker>();
process.on('worker', (worker) => workers.add(worker));
process.on('SIGUSR2', () => {
  for (const worker of workers) worker.postMessage(null);
  workers.clear();
  process.stderr.write('broke the I/O threads\n');
});
