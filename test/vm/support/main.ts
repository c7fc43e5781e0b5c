// npm run test:vm: requirements, image, package, a guest with the package installed; then jest.
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';
import { copyFileSync, mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

import { ROOT } from '../../support/root.ts';
import { ensureRequirements } from '../../support/requirements.ts';
import type { Requirement } from '../../support/requirements.ts';

const REQUIREMENTS: readonly Requirement[] = [
  {
    command: 'mmdebstrap',
    debianPackage: 'mmdebstrap',
    reason: "makes the guest's root file system",
  },
  { command: 'mke2fs', debianPackage: 'e2fsprogs', reason: 'makes its disk' },
  { command: 'depmod', debianPackage: 'kmod', reason: "lists its kernel's modules" },
  { command: 'gcc', debianPackage: 'gcc', reason: 'compiles ten lines for it' },
  {
    command: 'dpkg-deb',
    debianPackage: 'dpkg',
    reason: 'builds the package that is installed in it',
  },
];

mkdirSync(join(ROOT, 'var'), { recursive: true });
const runDir = mkdtempSync(join(ROOT, 'var/vm-run-'));
process.env['DMIOD_VM_RUN'] = runDir;
/** Everything of this run that is temporary; what runs in it at the end was left by a test cut short. */
const scratch = mkdtempSync(join(tmpdir(), 'dmiod-vm-'));
process.env['DMIOD_VM_SCRATCH'] = scratch;
process.on('exit', () => {
  killGuests();
  for (const dir of [runDir, scratch]) rmSync(dir, { recursive: true, force: true });
});
/** The tests, once they run; they end their machines themselves. */
let jestProcess: ChildProcess | null = null;
for (const signal of ['SIGTERM', 'SIGINT'] as const) {
  process.on(signal, () => {
    if (jestProcess === null) process.exit(1);
    jestProcess.kill(signal);
  });
}
const { buildImage, buildPackage, copySparse, PACKAGE, PREPARED } = await import('./image.ts');
const { Guest } = await import('./guest.ts');

/** A machine is many processes, which outlive the test that was to end them. */
function killGuests(): void {
  for (const pid of readdirSync('/proc').filter((name) => /^\d+$/.test(name))) {
    try {
      const command = readFileSync(`/proc/${pid}/cmdline`, 'utf8');
      if (command.includes(`=${scratch}/`)) process.kill(Number(pid), 'SIGKILL');
    } catch {
      // It has ended meanwhile.
    }
  }
}

/** Installs the package in the guest, as its owner would: every other guest begins with this one's disk. */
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

const isReady = ensureRequirements(REQUIREMENTS, {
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
