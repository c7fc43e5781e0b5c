// The entry point of `npm run test:vm`, whose tests run in user-mode-linux guests. Checks the
// required tools, builds the guest image and the Debian package, installs the package on a base
// disk, and then runs Jest with this script's arguments. On exit, it kills leftover guests and
// deletes the run's temporary directories.
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';
import { copyFileSync, mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

import { ROOT } from '../../support/root.ts';
import { ensureRequirements, VM_REQUIREMENTS } from '../../support/requirements.ts';

mkdirSync(join(ROOT, 'var'), { recursive: true });
const runDir = mkdtempSync(join(ROOT, 'var/vm-run-'));
process.env['DMIOD_VM_RUN'] = runDir;
/** Holds the disks of this run's guests. `killGuests` recognizes the guests by this path. */
const scratch = mkdtempSync(join(tmpdir(), 'dmiod-vm-'));
process.env['DMIOD_VM_SCRATCH'] = scratch;
process.on('exit', () => {
  killGuests();
  for (const dir of [runDir, scratch]) rmSync(dir, { recursive: true, force: true });
});
/**
 * The Jest process, once started. SIGTERM and SIGINT are forwarded to it, because the tests stop
 * their own guests. Before Jest has started, those signals end this process.
 */
let jestProcess: ChildProcess | null = null;
for (const signal of ['SIGTERM', 'SIGINT'] as const) {
  process.on(signal, () => {
    if (jestProcess === null) process.exit(1);
    jestProcess.kill(signal);
  });
}
const { buildImage, buildPackage, copySparse, PACKAGE, PREPARED } =
  await import('./support/image.ts');
const { Guest } = await import('./support/guest.ts');

/**
 * Sends SIGKILL to every process whose command line has a parameter with a path in `scratch`. Those
 * are this run's guests, which would otherwise outlive an aborted test.
 */
function killGuests(): void {
  for (const pid of readdirSync('/proc').filter((name) => /^\d+$/.test(name))) {
    try {
      const command = readFileSync(`/proc/${pid}/cmdline`, 'utf8');
      if (command.includes(`=${scratch}/`)) process.kill(Number(pid), 'SIGKILL');
    } catch {
      // The process has already exited.
    }
  }
}

/**
 * Installs the package in a guest with dpkg, and saves that root disk as the base for all other
 * guests. Throws unless the installation leaves the service running and enabled.
 */
async function prepareBaseDisk(): Promise<void> {
  const guest = new Guest('prepare');
  guest.sharePackage();
  const { code, console } = await guest.boot(
    `DEBIAN_FRONTEND=noninteractive dpkg -i /host/dmiod.deb
    systemctl is-active dmiod.service
    systemctl is-enabled dmiod.service
    systemctl stop dmiod.socket dmiod.service`,
    { orderly: true },
  );
  if (code !== 0) throw new Error(`the package did not install:\n${console}`);
  copySparse(guest.root, PREPARED);
  await guest.destroy();
}

const isReady = ensureRequirements(VM_REQUIREMENTS, {
  subject: 'The tests on a real kernel need',
  retryHint: 'run npm run test:vm again',
});
if (!isReady) process.exit(1);
buildImage();
console.log('installing the package in the guest');
copyFileSync(buildPackage(), PACKAGE);
await prepareBaseDisk();

const jest = join(ROOT, 'node_modules/jest/bin/jest.js');
const flags = ['--experimental-vm-modules', '--disable-warning=ExperimentalWarning'];
jestProcess = spawn(process.execPath, [...flags, jest, ...process.argv.slice(2)], {
  cwd: ROOT,
  stdio: 'inherit',
  env: { ...process.env, DMIOD_TEST_TIER: 'vm' },
});
jestProcess.on('close', (code) => {
  process.exitCode = code ?? 1;
});
