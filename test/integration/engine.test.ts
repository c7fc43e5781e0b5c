import { mkdtempSync } from 'node:fs';
import { join } from 'node:path';

import {
  DAEMON_ARGS,
  dmio,
  engineInUse,
  isReady,
  startBehind,
  startDaemon,
} from '../support/process/programs.ts';
import { run } from '../support/process/run.ts';
import type { Running } from '../support/process/test-process.ts';
import { tempDirectory } from '../support/util/temp-dir.ts';

const folder = tempDirectory();

it(`the daemons of this run are on engine ${engineInUse()}`, async () => {
  const daemon = await startDaemon(folder);
  // Said behind `ready`, when nothing can fail any more.
  await daemon.until(() => daemon.stderr.includes('"engine":'));
  expect(daemon.stderr).toContain(`"engine":"${engineInUse()}"`);
});

/** Root's own limit does not count while it has the capability. */
function limitedTo(kib: number): readonly string[] {
  const plain = process.getuid?.() === 0 ? ['setpriv', '--bounding-set=-all'] : [];
  return [...plain, 'sh', '-c', `ulimit -l ${kib}; exec "$@"`, 'sh'];
}

/** Not every kernel counts a ring as locked memory. It is asked without our code: 425 is io_uring_setup. */
function areRingsLocked(): boolean {
  const setUp =
    'import ctypes as c; print(c.CDLL(None).syscall(425, 4096, c.create_string_buffer(120)))';
  const { stdout } = run(folder, 'env', ...limitedTo(64), 'python3', '-c', setUp);
  expect(stdout).toMatch(/^-?\d+\n$/);
  return Number(stdout) < 0;
}

/** A daemon that may lock so much memory. */
async function withLockedKib(kib: number, test: (daemon: Running, folder: string) => void) {
  const place = mkdtempSync(join(folder, 'locked-'));
  const daemon = startBehind(limitedTo(kib), place, ...DAEMON_ARGS);
  await daemon.until(() => isReady(daemon) && daemon.stderr.includes('"engine":'));
  test(daemon, place);
}

const HELP =
  'io_uring_setup: ENOMEM; the locked memory limit is too low. Set ' +
  'LimitMEMLOCK=infinity, run ulimit -l unlimited, or use --engine node';

it('where a thread could not lock its memory, auto takes Node', async () => {
  if (engineInUse() !== 'uring') return;
  await withLockedKib(64, (daemon, place) => {
    const engine = areRingsLocked() ? `"node","why":"${HELP}"` : '"uring"';
    expect(daemon.stderr).toContain(`"engine":${engine}`);
    expect(dmio(place, 'create', 'x', '--table', '0 8 zero').stderr).toBe('');
  });
});

it('a device whose thread finds no more memory to lock is refused in one line', async () => {
  if (engineInUse() !== 'uring') return;
  await withLockedKib(384, (_, place) => {
    expect(dmio(place, 'create', 'x', '--table', '0 8 zero').stderr).toBe('');
    const refusal = {
      code: 1,
      stdout: '',
      stderr: `dmio: cannot start the I/O thread of the device: ${HELP}\n`,
    };
    expect(dmio(place, 'create', 'y', '--table', '0 8 zero')).toMatchObject(
      areRingsLocked() ? refusal : { code: 0, stderr: '' },
    );
  });
});
