// Legs that go bad while they are in use: nbdkit's error filter behind nbdfuse, and a full file system.
import { spawnSync } from 'node:child_process';
import { existsSync, mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { runSync } from './run.ts';
import { pauseProcess } from './test-process.ts';
import { pollUntil } from '../util/poll.ts';

/** A file whose writes (or reads, or flushes) fail once `break` was called. */
export interface FaultyLeg {
  readonly path: string;
  injectFault(): void;
  clearFault(): void;
  /** Its server stops, and nothing is answered; then it goes on. */
  pauseServer(): void;
  resumeServer(): void;
  /** Its file system stops: whoever asks anything about the file waits, until `thaw`. */
  freeze(): void;
  thaw(): void;
}

const cleanups: (() => void)[] = [];

afterEach(() => {
  for (const cleanup of cleanups.splice(0).reverse()) cleanup();
});

/** The error filter of Debian 12 knows no flush: nbdkit's eval plugin over a file is a leg of shell. */
function buildNbdkitArgs(
  operation: string,
  trigger: string,
  file: string,
  sizeMib: number,
): string[] {
  if (operation !== 'flush') {
    const errorArgs = [
      `error-${operation}=EIO`,
      `error-${operation}-rate=1`,
      `error-file=${trigger}`,
    ];
    return ['--filter=error', 'memory', `${sizeMib}M`, ...errorArgs];
  }
  return [
    'eval',
    `get_size=echo ${sizeMib}M`,
    `pread=dd if=${file} skip=$4 count=$3 iflag=skip_bytes,count_bytes status=none`,
    `pwrite=dd of=${file} seek=$4 oflag=seek_bytes conv=notrunc status=none`,
    'can_write=exit 0',
    'can_flush=exit 0',
    `flush=[ ! -e ${trigger} ] || { echo EIO broken >&2; exit 1; }`,
  ];
}

/** `operation`: what fails once the leg is broken. It has room behind for a mirror's metadata. */
export async function createFaultyLeg(
  dir: string,
  name: string,
  operation: 'pread' | 'pwrite' | 'flush',
  sizeMib: number,
): Promise<FaultyLeg> {
  const pathWithSuffix = (suffix: string): string => join(dir, `${name}${suffix}`);
  const suffixes = ['.sock', '.pid', '.fuse', '.bad', '.d'];
  const [socket, pid, fusePid, trigger, mount] = suffixes.map(pathWithSuffix) as [
    ...[string, string, string, string, string],
  ];
  const file = pathWithSuffix('.store');
  const totalMib = sizeMib + 1;
  expect(runSync(dir, 'truncate', '-s', `${totalMib}M`, file)).toMatchObject({ code: 0 });
  const plugin = buildNbdkitArgs(operation, trigger, file, totalMib);
  expect(runSync(dir, 'nbdkit', '-U', socket, '-P', pid, ...plugin)).toMatchObject({ code: 0 });
  cleanups.push(() => spawnSync('sh', ['-c', `kill -CONT $(cat ${pid}); kill $(cat ${pid})`]));
  mkdirSync(mount);
  const fuse = join(mount, 'nbd');
  // nbdfuse stays in the foreground; the shell puts it behind, and the unmount ends it.
  spawnSync('sh', ['-c', `nbdfuse -P ${fusePid} ${fuse} --unix ${socket} >/dev/null 2>&1 &`]);
  cleanups.push(() => spawnSync('fusermount3', ['-uz', mount]));
  await pollUntil(() => existsSync(fuse) && isNonEmpty(fusePid), {
    description: 'nbdfuse has mounted the leg',
    timeoutMs: 60_000,
    intervalMs: 20,
  });
  // It has ended where the test has unmounted it.
  cleanups.push(() => spawnSync('sh', ['-c', `kill -CONT $(cat ${fusePid})`]));
  return {
    path: fuse,
    injectFault: () => writeFileSync(trigger, ''),
    clearFault: () => rmSync(trigger, { force: true }),
    pauseServer: () => pauseProcess(readPidFile(pid)),
    resumeServer: () => process.kill(readPidFile(pid), 'SIGCONT'),
    freeze: () => pauseProcess(readPidFile(fusePid)),
    thaw: () => process.kill(readPidFile(fusePid), 'SIGCONT'),
  };
}

function isNonEmpty(path: string): boolean {
  return existsSync(path) && readFileSync(path).length > 0;
}

const readPidFile = (file: string): number => Number(readFileSync(file, 'utf8'));

/** A folder on a file system of its own with room for `megabytes` MiB; needs root. */
export function mountSmallTmpfs(dir: string, sizeMib: number): string {
  const mount = join(dir, 'small');
  mkdirSync(mount);
  const result = runSync(dir, 'mount', '-t', 'tmpfs', '-o', `size=${sizeMib}m`, 'tmpfs', mount);
  expect(result).toMatchObject({ code: 0 });
  cleanups.push(() => spawnSync('umount', ['-l', mount]));
  return mount;
}
