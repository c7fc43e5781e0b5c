/** Descriptors that devices leave free: with none left nobody could ask the daemon to remove one. */
import { closeSync, openSync } from 'node:fs';

/** Who gives a command, and the record that it writes. No more: a device may need them. */
const CONTROL_FDS = 2;

/** Does the work with so many descriptors less, and some for commands; they are free again when it has ended. */
export async function withReservedFds(sockets: number, work: () => Promise<void>): Promise<void> {
  const reserved = reserveFds(sockets + CONTROL_FDS);
  try {
    await work();
  } finally {
    for (const fd of reserved) closeSync(fd);
  }
}

/** As many as there are, at most `count`. */
function reserveFds(count: number): readonly number[] {
  const fds: number[] = [];
  try {
    while (fds.length < count) fds.push(openSync('/dev/null', 'r'));
  } catch {
    // The sockets will say what is wrong.
  }
  return fds;
}
