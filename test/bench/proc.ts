// Reads the CPU time and the peak memory of a process and its descendants from /proc.
import { readdirSync, readFileSync } from 'node:fs';

/**
 * USER_HZ, the unit of CPU times in /proc. It is 100 on every Linux platform that Node.js supports.
 */
const TICKS_PER_SECOND = 100;

interface ProcessStat {
  readonly parent: number;
  /** The process's user and system CPU time, in USER_HZ ticks. */
  readonly ownTicks: number;
  /** The CPU time of children that have exited and been reaped. */
  readonly reapedTicks: number;
}

/**
 * Parses /proc/PID/stat (see proc_pid_stat(5)). Fields are counted from the last `)`, because the
 * command name can contain spaces and parentheses.
 */
function parseStat(text: string): ProcessStat {
  const fields = text.slice(text.lastIndexOf(')') + 2).split(' ');
  const field = (index: number): number => Number(fields[index] ?? NaN);
  return {
    parent: field(1),
    ownTicks: field(11) + field(12),
    reapedTicks: field(13) + field(14),
  };
}

/** Returns null if the stat file cannot be read, normally because the process no longer exists. */
function readStat(pid: number): ProcessStat | null {
  const text = tryReadFile(`/proc/${pid}/stat`);
  return text === null ? null : parseStat(text);
}

/** Returns the PIDs of `root` and all its descendants. */
function listProcessTree(root: number): readonly number[] {
  const parents = new Map<number, number>();
  for (const name of readdirSync('/proc')) {
    const stat = /^\d+$/.test(name) ? readStat(Number(name)) : null;
    if (stat !== null) parents.set(Number(name), stat.parent);
  }
  const pids = [root];
  // The loop also visits the PIDs that it appends, and so finds grandchildren.
  for (const parent of pids) {
    for (const [pid, parentPid] of parents) if (parentPid === parent) pids.push(pid);
  }
  return pids;
}

/** Returns the total user and system CPU seconds of a process tree, including reaped children. */
export function readCpuSeconds(root: number): number {
  let ticks = 0;
  for (const pid of listProcessTree(root)) {
    const stat = readStat(pid);
    if (stat !== null) ticks += stat.ownTicks + stat.reapedTicks;
  }
  return ticks / TICKS_PER_SECOND;
}

/**
 * Returns the sum of VmHWM (peak resident memory) over `root` and its current descendants, in MiB.
 * Shared pages count once per process.
 */
export function readPeakMemoryMib(root: number): number {
  let kib = 0;
  for (const pid of listProcessTree(root))
    kib += parsePeakKib(tryReadFile(`/proc/${pid}/status`) ?? '');
  return kib / 1024;
}

/** Returns VmHWM in KiB, or 0 for a process without an address space, such as a zombie. */
function parsePeakKib(status: string): number {
  return Number(/^VmHWM:\s*(\d+) kB$/m.exec(status)?.[1] ?? 0);
}

function tryReadFile(path: string): string | null {
  try {
    return readFileSync(path, 'utf8');
  } catch {
    return null;
  }
}
