/** Descriptors that devices leave free: with none left nobody could ask the daemon to remove one. */
import { closeSync, openSync } from 'node:fs';

/** Who gives a command, and the record that it writes. No more: a device may need them. */
const FOR_COMMANDS = 2;

/** Does the work with so many descriptors less, and some for commands; they are free again when it has ended. */
export async function withSpareDescriptors(
  sockets: number,
  work: () => Promise<void>,
): Promise<void> {
  const spare = takeDescriptors(sockets + FOR_COMMANDS);
  try {
    await work();
  } finally {
    for (const fd of spare) closeSync(fd);
  }
}

/** As many as there are, at most `count`. */
function takeDescriptors(count: number): readonly number[] {
  const taken: number[] = [];
  try {
    while (taken.length < count) taken.push(openSync('/dev/null', 'r'));
  } catch {
    // The sockets will say what is wrong.
  }
  return taken;
}
