/*
 * Helpers for the file descriptors of an NBD client, which are either one socket or a pair of
 * pipes.
 */

import { MSG_DONTWAIT, MSG_NOSIGNAL, SHUT } from '../ffi/abi.ts';
import type { StreamFds } from './stream-host.ts';
import { close, sendmsg, shutdown } from '../ffi/syscall.ts';

const EMPTY_MSGHDR = new Uint32Array(32);

/**
 * Closes a client's descriptors. The socket is shut down first, so that the client sees the
 * disconnect immediately even if a duplicate of the descriptor is still open.
 */
export function closeClient({ input, output }: Omit<StreamFds, 'isSocket'>): void {
  shutdown(input, SHUT.RDWR);
  close(input);
  if (output !== input) close(output);
}

/**
 * Returns true if the client can no longer receive, which the function detects by sending an empty
 * message. End of input alone does not prove this, because a client may shut down its sending side
 * and still read replies. Always returns false for pipes.
 */
export function isPeerClosed({ output, isSocket }: StreamFds): boolean {
  return isSocket && sendmsg(output, EMPTY_MSGHDR, MSG_NOSIGNAL | MSG_DONTWAIT) < 0;
}
