import { mkdtempSync } from 'node:fs';
import { join } from 'node:path';

import {
  DAEMON_ARGS,
  dmio,
  effectiveEngine,
  isReady,
  startWithWrapper,
  startDaemon,
} from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';
import type { TestProcess } from '../support/process/test-process.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const dir = createTempDir();

it(`the daemons of this run are on engine ${effectiveEngine()}`, async () => {
  const daemon = await startDaemon(dir);
  // Said behind `ready`, when nothing can fail any more.
  await daemon.waitUntil(() => daemon.stderr.includes('"engine":'));
  expect(daemon.stderr).toContain(`"engine":"${effectiveEngine()}"`);
});

/** Root's own limit does not count while it has the capability. */
function memlockWrapper(kib: number): readonly string[] {
  const dropCaps = process.getuid?.() === 0 ? ['setpriv', '--bounding-set=-all'] : [];
  return [...dropCaps, 'sh', '-c', `ulimit -l ${kib}; exec "$@"`, 'sh'];
}

/** Not every kernel counts a ring as locked memory. It is asked without our code: 425 is io_uring_setup. */
function ringsUseLockedMemory(): boolean {
  const setUp =
    'import ctypes as c; print(c.CDLL(None).syscall(425, 4096, c.create_string_buffer(120)))';
  const { stdout } = runSync(dir, 'env', ...memlockWrapper(64), 'python3', '-c', setUp);
  expect(stdout).toMatch(/^-?\d+\n$/);
  return Number(stdout) < 0;
}

/** A daemon that may lock so much memory. */
async function withMemlockLimit(kib: number, test: (daemon: TestProcess, dir: string) => void) {
  const daemonDir = mkdtempSync(join(dir, 'locked-'));
  const daemon = startWithWrapper(memlockWrapper(kib), daemonDir, ...DAEMON_ARGS);
  await daemon.waitUntil(() => isReady(daemon) && daemon.stderr.includes('"engine":'));
  test(daemon, daemonDir);
}

const MEMLOCK_HINT =
  'io_uring_setup: ENOMEM; the locked memory limit is too low. Set ' +
  'LimitMEMLOCK=infinity, run ulimit -l unlimited, or use --engine node';

it('where a thread could not lock its memory, auto takes Node', async () => {
  if (effectiveEngine() !== 'uring') return;
  await withMemlockLimit(64, (daemon, daemonDir) => {
    const engine = ringsUseLockedMemory() ? `"node","why":"${MEMLOCK_HINT}"` : '"uring"';
    expect(daemon.stderr).toContain(`"engine":${engine}`);
    expect(dmio(daemonDir, 'create', 'x', '--table', '0 8 zero').stderr).toBe('');
  });
});

it('a device whose thread finds no more memory to lock is refused in one line', async () => {
  if (effectiveEngine() !== 'uring') return;
  await withMemlockLimit(384, (_, daemonDir) => {
    expect(dmio(daemonDir, 'create', 'x', '--table', '0 8 zero').stderr).toBe('');
    const refusal = {
      code: 1,
      stdout: '',
      stderr: `dmio: cannot start the I/O thread of the device: ${MEMLOCK_HINT}\n`,
    };
    expect(dmio(daemonDir, 'create', 'y', '--table', '0 8 zero')).toMatchObject(
      ringsUseLockedMemory() ? refusal : { code: 0, stderr: '' },
    );
  });
});
