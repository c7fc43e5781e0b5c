import { systemCalls } from '../../../daemon/os/syscalls.ts';

/** Both ends of a connection. */
export function socketPair(): readonly [mine: number, theirs: number] {
  const pair = systemCalls().socketPair();
  if (pair === undefined) throw new Error('no file descriptors left');
  return pair;
}
