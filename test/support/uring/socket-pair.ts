// A wrapper of socketpair(2), for tests that need raw descriptors instead of Node sockets.

import { systemCalls } from '../../../daemon/host/os/syscalls.ts';

/**
 * Returns the descriptors of two connected Unix sockets. The caller must close them.
 * @throws Error if the sockets cannot be created.
 */
export function socketPair(): readonly [mine: number, theirs: number] {
  const pair = systemCalls().socketPair();
  if (pair === undefined) throw new Error('no file descriptors left');
  return pair;
}
