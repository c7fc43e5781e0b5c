// Closes and probes the socket of an NBD client.

import { MSG_DONTWAIT, MSG_NOSIGNAL, SHUT } from '../../host/data-path/abi.ts';
import { close, sendmsg, shutdown } from '../../host/data-path/syscall.ts';

const EMPTY_MSGHDR = new Uint32Array(32);

/**
 * Closes a client's descriptor. The socket is shut down first, so that the client sees the
 * disconnect immediately even if a duplicate of the descriptor is still open.
 */
export function closeClient(fd: number): void {
  shutdown(fd, SHUT.RDWR);
  close(fd);
}

/**
 * Returns true if the client can no longer receive, which the function detects by sending an empty
 * message. End of input alone does not prove this, because a client may shut down its sending side
 * and still read replies.
 */
export function isPeerClosed(fd: number): boolean {
  return sendmsg(fd, EMPTY_MSGHDR, MSG_NOSIGNAL | MSG_DONTWAIT) < 0;
}
