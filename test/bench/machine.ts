// Collects the context for a benchmark report: the hardware, the software versions and the system
// load.
import { execFileSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { cpus, loadavg, release, totalmem } from 'node:os';

import { ROOT } from '../support/root.ts';
import type { ProcessGroup } from './child-processes.ts';
import type { BenchServer } from './servers.ts';

const VERSION_TIMEOUT_MS = 10_000;

export interface MachineInfo {
  readonly cpu: string;
  /** The CPUs that this process may use. */
  readonly cpus: readonly number[];
  readonly memoryMib: number;
  readonly kernel: string;
  readonly node: string;
  readonly fileSystem: string;
  readonly loadAverage: readonly number[];
  /** The output of `git describe` for the dmiod checkout. */
  readonly commit: string;
}

/** Describes this machine and the filesystem that contains `dataDir`. */
export function collectMachineInfo(dataDir: string): MachineInfo {
  return {
    cpu: cpus()[0]?.model ?? 'unknown',
    cpus: readAllowedCpus(),
    memoryMib: Math.round(totalmem() / 2 ** 20),
    kernel: release(),
    node: process.version,
    fileSystem: captureOutput('findmnt', '-n', '-o', 'FSTYPE,SOURCE', '-T', dataDir),
    loadAverage: loadavg(),
    commit: describeCommit(),
  };
}

/** Ignores changes to the documentation, because `npm run bench:publish` itself makes those. */
function describeCommit(): string {
  const git = (...args: readonly string[]): string => captureOutput('git', '-C', ROOT, ...args);
  const changes = git('status', '--porcelain', '--untracked-files=no', '--', ':!docs', ':!*.md');
  const isDirty = changes !== '' && changes !== 'unknown';
  return git('describe', '--always', '--abbrev=12') + (isDirty ? '-dirty' : '');
}

/** Runs a command and returns its trimmed stdout, or "unknown" if the command fails. */
function captureOutput(command: string, ...args: readonly string[]): string {
  try {
    const stdio = ['ignore', 'pipe', 'ignore'] as const;
    return execFileSync(command, args, { encoding: 'utf8', stdio: [...stdio] }).trim();
  } catch {
    return 'unknown';
  }
}

function readAllowedCpus(): readonly number[] {
  const status = readFileSync('/proc/self/status', 'utf8');
  return parseCpuList(/^Cpus_allowed_list:\s*(\S+)$/m.exec(status)?.[1] ?? '0');
}

/** Parses the list format of cpuset(7). For example, `0-2,7` means CPUs 0, 1, 2 and 7. */
function parseCpuList(text: string): readonly number[] {
  return text.split(',').flatMap((part) => {
    const [first = 0, last = first] = part.split('-').map(Number);
    return Array.from({ length: last - first + 1 }, (_, i) => first + i);
  });
}

/**
 * Runs the server's version command, and returns the first line of stdout or stderr that contains a
 * digit, or "unknown". The exit code is ignored. The command gets SIGTERM after VERSION_TIMEOUT_MS.
 */
export async function readServerVersion(
  processes: ProcessGroup,
  server: Pick<BenchServer, 'version'>,
): Promise<string> {
  const child = processes.start(server.version, ROOT);
  const timer = setTimeout(() => child.kill('SIGTERM'), VERSION_TIMEOUT_MS);
  await child.exited;
  clearTimeout(timer);
  const lines = `${child.stdout}\n${child.stderr}`.split('\n');
  return lines.find((line) => /\d/.test(line))?.trim() ?? 'unknown';
}
