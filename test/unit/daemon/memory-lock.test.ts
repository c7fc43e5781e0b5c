// Tests the locking of the daemon's code in a separate process, and what `dmio doctor` says about it.
import { checkMemoryProtection } from '../../../cli/local/tools/doctor.ts';
import { needs } from '../../support/capabilities.ts';
import { runSync } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';

const PROGRAM = `
  import { lockCode, readMemoryProtection } from '${ROOT}/dist/daemon/host/os/memory-lock.js';
  const error = lockCode();
  gc();
  console.log(JSON.stringify({ error, ...readMemoryProtection() }));`;

function lockInChild(...prefix: readonly string[]): { error: unknown; lockedBytes: number } {
  const args = [process.execPath, '--expose-gc', '--input-type=module', '--eval', PROGRAM];
  const { stdout } = runSync(ROOT, 'env', ...prefix, ...args);
  return JSON.parse(stdout) as { error: unknown; lockedBytes: number };
}

describe('as root', () => {
  needs('CAP_SYS_ADMIN');

  it('locks the code of Node.js, and survives a garbage collection', () => {
    const { error, lockedBytes } = lockInChild();
    expect(error).toBeNull();
    expect(lockedBytes).toBeGreaterThan(30 * 2 ** 20);
  });

  it('locks nothing if the limit allows only a part', () => {
    const limited = ['prlimit', `--memlock=${8 * 2 ** 20}`, 'setpriv', '--bounding-set=-ipc_lock'];
    expect(lockInChild(...limited)).toMatchObject({ error: 'ENOMEM', lockedBytes: 0 });
  });
});

const PROTECTED = {
  lockedBytes: 2 ** 20,
  isIoFlusher: true,
  canBeSwapped: false,
  hasReserve: true,
  canBeOomKilled: false,
  isWritebackProtected: true,
};

it('passes the check of dmio doctor only with every protection', () => {
  expect(checkMemoryProtection(PROTECTED).verdict).toBe('ok');
  expect(checkMemoryProtection(undefined).verdict).toBe('warn');
  const gaps = [
    { lockedBytes: 0 },
    { isIoFlusher: false },
    { canBeSwapped: true },
    { hasReserve: false },
    { canBeOomKilled: true },
    { isWritebackProtected: false },
  ];
  for (const gap of gaps)
    expect(checkMemoryProtection({ ...PROTECTED, ...gap }).verdict).toBe('warn');
});
