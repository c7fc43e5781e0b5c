/*
 * Calls that bypass io_uring: writes while another filesystem stalls (write-turns.ts), and BLKDISCARD,
 * which io_uring lacks before Linux 6.12. An I/O thread cannot use libuv's thread pool itself, because
 * it never runs Node's event loop, so it asks the control thread to make the call.
 */

import { close } from 'node:fs';

import { POOL_LIMITS } from '../../host/files/call-limit.ts';
import { dup, fallocateAsync, pwritevAsync } from '../../host/data-path/syscall.ts';
import { systemCalls } from '../../host/os/syscalls.ts';

/** The arguments of a system call, as plain data. `flags` are RWF_* flags, or the mode of a fallocate. */
export type PoolCall = {
  readonly storageId: string;
  readonly fd: number;
  readonly offset: number;
} & (
  | {
      readonly name: 'pwritev2';
      readonly flags: number;
      readonly iovecAddress: number;
      readonly count: number;
    }
  | { readonly name: 'fallocate'; readonly flags: number; readonly bytes: number }
  | { readonly name: 'discard'; readonly bytes: number }
);

/** Sends a call to the control thread. `done` receives the result or a negative errno. */
export type SendPoolCall = (call: PoolCall, done: (result: number) => void) => void;

/** Makes the call on libuv's thread pool, and returns the result or a negative errno. */
export async function runPoolCall(call: PoolCall): Promise<number> {
  // The duplicate keeps the leg open and locked, even if the I/O thread crashes and the leg is closed.
  const fd = dup(call.fd);
  if (fd < 0) return fd;
  const result = await POOL_LIMITS.get(call.storageId).run(() => startCall(call, fd));
  await new Promise((done) => close(fd, done));
  return result;
}

async function startCall(call: PoolCall, fd: number): Promise<number> {
  switch (call.name) {
    case 'pwritev2':
      return pwritevAsync(fd, call.iovecAddress, call.count, call.offset, call.flags);
    case 'fallocate':
      return fallocateAsync(fd, call.flags, call.offset, call.bytes);
    case 'discard':
      return -(await systemCalls().discard(fd, call.offset, call.bytes));
  }
}
