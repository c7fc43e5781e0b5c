import { MSG_DONTWAIT, MSG_NOSIGNAL, SHUT } from './abi.ts';
import type { StreamFds } from './stream-host.ts';
import { close, sendmsg, shutdown } from './syscall.ts';

/** A struct msghdr of no bytes. */
const EMPTY_MSGHDR = new Uint32Array(32);

/** Hangs up on a client: it is told at once, also where something else still holds the socket. */
export function closeClient({ input, output }: Omit<StreamFds, 'isSocket'>): void {
  shutdown(input, SHUT.RDWR);
  close(input);
  if (output !== input) close(output);
}

/** Who sends no more may still read; a client that has closed its socket takes nothing either. */
export function isPeerClosed({ output, isSocket }: StreamFds): boolean {
  return isSocket && sendmsg(output, EMPTY_MSGHDR, MSG_NOSIGNAL | MSG_DONTWAIT) < 0;
}
