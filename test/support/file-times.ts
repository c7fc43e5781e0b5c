// Records what each test file costs, so that the slow ones can be found. See test/README.md.
import { appendFileSync, mkdirSync, readFileSync } from 'node:fs';
import { dirname, relative } from 'node:path';

import { ROOT } from './root.ts';

const TIMES_FILE = `${ROOT}/var/test-times.tsv`;
/** USER_HZ, the unit of the times in /proc/PID/stat. */
const TICKS_PER_SECOND = 100;

/** Returns the wall time of this process, its CPU time, and that of the children that it has waited for. */
function readSeconds(): number[] {
  const stat = readFileSync('/proc/self/stat', 'latin1');
  // The fields 14 to 17 of proc_pid_stat(5). The command name before them may contain spaces.
  const [user = 0, system = 0, childUser = 0, childSystem = 0] = stat
    .slice(stat.lastIndexOf(')') + 2)
    .split(' ')
    .slice(11, 15)
    .map((ticks) => Number(ticks) / TICKS_PER_SECOND);
  return [performance.now() / 1000, user + system, childUser + childSystem];
}

/** Returns a function that appends the seconds since this call to TIMES_FILE, followed by the path of the test. */
export function startTiming(testPath: string): () => void {
  const before = readSeconds();
  return () => {
    const seconds = readSeconds().map((now, index) => (now - (before[index] ?? 0)).toFixed(1));
    mkdirSync(dirname(TIMES_FILE), { recursive: true });
    appendFileSync(
      TIMES_FILE,
      `${[...seconds, relative(`${ROOT}/dist/test`, testPath)].join('\t')}\n`,
    );
  };
}
