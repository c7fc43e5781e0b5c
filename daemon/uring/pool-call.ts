/*
 * Writes that bypass io_uring (write-turns.ts). An I/O thread cannot use libuv's thread pool itself,
 * because it never runs Node's event loop, so it asks the control thread to make the call.
 */

import { POOL_LIMITS } from '../fsio/call-limit.ts';
import { fallocateAsync, pwritevAsync } from './syscall.ts';

/** The arguments of pwritev2(2) or fallocate(2), as plain data. */
export type PoolCall = {
  readonly storageId: string;
  readonly fd: number;
  readonly offset: number;
  /** The RWF_* flags of a write, or the mode of a fallocate. */
  readonly flags: number;
} & (
  | { readonly name: 'pwritev2'; readonly iovecAddress: number; readonly count: number }
  | { readonly name: 'fallocate'; readonly bytes: number }
);

/** Sends a call to the control thread. `done` receives the result or a negative errno. */
export type SendPoolCall = (call: PoolCall, done: (result: number) => void) => void;

/** Makes the call on libuv's thread pool, and returns the result or a negative errno. */
export function runPoolCall(call: PoolCall): Promise<number> {
  const { storageId, fd, offset, flags } = call;
  return POOL_LIMITS.get(storageId).run(() =>
    call.name === 'pwritev2'
      ? pwritevAsync(fd, call.iovecAddress, call.count, offset, flags)
      : fallocateAsync(fd, flags, offset, call.bytes),
  );
}
