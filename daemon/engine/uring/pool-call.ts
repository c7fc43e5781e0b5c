/*
 * Writes that bypass io_uring (write-turns.ts). An I/O thread cannot use libuv's thread pool itself,
 * because it never runs Node's event loop, so it asks the control thread to make the call.
 */

import { close } from 'node:fs';

import { POOL_LIMITS } from '../../host/files/call-limit.ts';
import { dup, fallocateAsync, pwritevAsync } from '../../host/data-path/syscall.ts';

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
export async function runPoolCall(call: PoolCall): Promise<number> {
  const { storageId, offset, flags } = call;
  // The duplicate keeps the leg open and locked, even if the I/O thread crashes and the leg is closed.
  const fd = dup(call.fd);
  if (fd < 0) return fd;
  const result = await POOL_LIMITS.get(storageId).run(() =>
    call.name === 'pwritev2'
      ? pwritevAsync(fd, call.iovecAddress, call.count, offset, flags)
      : fallocateAsync(fd, flags, offset, call.bytes),
  );
  await new Promise((done) => close(fd, done));
  return result;
}
