// Jest's global setup for the tests in user-mode-linux guests. Builds the guest image and the Debian
// package, and installs the package on a base disk. When Jest exits, leftover guests are killed and
// the run's temporary directories are deleted.
import { copyFileSync, mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

import { ROOT } from '../../support/root.ts';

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
// The default action of these signals would skip the exit listener.
for (const signal of ['SIGTERM', 'SIGINT']) process.on(signal, () => process.exit(1));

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
export default async function prepareBaseDisk(): Promise<void> {
  // These modules read DMIOD_VM_RUN when they load.
  const { buildImage, buildPackage, copySparse, PACKAGE, PREPARED } =
    await import('./support/image.ts');
  const { Guest } = await import('./support/guest.ts');
  buildImage();
  process.stdout.write('installing the package in the guest\n');
  copyFileSync(buildPackage(), PACKAGE);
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
