import { Loop } from '../../core/block/loop.ts';

/**
 * Returns a Loop (the queue of I/O completions, core/block/loop.ts) that is driven by Node's event
 * loop. One setImmediate callback runs all queued completions. The loop does not support blocking
 * waits, because Node cannot complete any I/O while its thread is blocked.
 */
export function createNodeLoop(): Loop {
  const run = (): void => {
    loop.run();
  };
  const loop: Loop = new Loop({
    wake: () => {
      setImmediate(run);
    },
    block: () => false,
  });
  return loop;
}
