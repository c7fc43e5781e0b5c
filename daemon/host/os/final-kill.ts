/**
 * Exempts the daemon from the signals with which systemd-shutdown ends all remaining processes.
 *
 * An ordinary shutdown detaches all devices first. `systemctl reboot --force`, a burst of Ctrl-Alt-Del and a
 * shutdown that times out go straight to systemd-shutdown, which kills all processes and then unmounts.
 * Without the daemon, that unmount would block for the dead-connection timeout, and then abort the journal.
 *
 * systemd-shutdown spares a process whose argv[0] begins with `@` (https://systemd.io/ROOT_STORAGE_DAEMONS/).
 */
import { closeSync, openSync, readFileSync, writeSync } from 'node:fs';

/** The index of `arg_start`, field 48 of /proc/PID/stat in proc(5), among the fields after the name. */
const ARG_START_INDEX = 45;

let isExempt = false;

/**
 * Sets or removes the mark. `process.title` cannot do that, because it joins the arguments, which the
 * package reads at an upgrade.
 * @throws Node's system error if /proc/self cannot be used
 */
export function setExemptFromFinalKill(isWanted: boolean): void {
  if (isWanted === isExempt) return;
  const stat = readFileSync('/proc/self/stat', 'utf8');
  const address = Number(stat.slice(stat.lastIndexOf(')') + 2).split(' ')[ARG_START_INDEX]);
  const fd = openSync('/proc/self/mem', 'r+');
  try {
    writeSync(fd, Buffer.from(isWanted ? '@' : process.argv0), 0, 1, address);
    isExempt = isWanted;
  } finally {
    closeSync(fd);
  }
}
