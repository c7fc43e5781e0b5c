// Implements `npm run uninstall:system`, which removes what `npm run install:system` installed. Run
// it as root, or set DESTDIR. The configuration and state files are kept unless --purge is given.
// The legs (the files and disks that hold mirror data) are never removed.
//
// On a running system, the script first detaches all devices and stops the services. If the Debian
// package is also installed, the script starts the package's daemon afterward.
import { execFileSync, spawnSync } from 'node:child_process';
import { existsSync, readdirSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { listInstalledFiles, ROOT, updateInitramfs } from './system/files.js';

const root = process.env.DESTDIR ?? '/';
if (root === '/' && process.getuid?.() !== 0) {
  console.error(
    'uninstall:system: cannot modify /usr/local and /etc. Run as root, or set DESTDIR.',
  );
  process.exit(1);
}
const unitDir = join(root, 'etc/systemd/system');
const isLive = root === '/' && existsSync('/run/systemd/system');
// The Debian package may be installed as well. Stop the daemon only if the /usr/local installation
// exists, because the daemon otherwise belongs to the package. If both exist, the units in
// /etc/systemd/system take precedence, so the running daemon is the one in /usr/local.
const isInstalled = existsSync(join(unitDir, 'dmiod.service'));
const hasPackage = ['usr/lib', 'lib'].some((lib) =>
  existsSync(join(root, lib, 'systemd/system/dmiod.service')),
);
const services = ['dmiod.socket', 'dmiod.service'];
const attachments = isLive && isInstalled ? listEnabledUnits() : [];
if (isLive && isInstalled) {
  detachAll();
  execFileSync('systemctl', ['stop', 'dmiod-*.service', ...services, 'dmiod.slice'], {
    stdio: 'inherit',
  });
  execFileSync('systemctl', ['disable', ...services, ...attachments], { stdio: 'ignore' });
}
// The Debian package installs the Pacemaker resource agent at the same path.
const packaged = new Set(hasPackage ? listInstalledFiles('usr').map(({ path }) => path) : []);
for (const { path } of listInstalledFiles('usr/local')) {
  if (packaged.has(path) || !existsSync(join(root, path))) continue;
  rmSync(join(root, path), { recursive: true });
  console.log(`removed /${path}`);
}
if (root === '/' && isInstalled) updateInitramfs();
if (process.argv.includes('--purge')) purgeState();
if (isLive) {
  execFileSync('systemctl', ['daemon-reload']);
  // Clear the failed state of the dmiod-attach@ units. Stopping those units failed, because
  // `detachAll` had already detached their devices.
  if (isInstalled) execFileSync('systemctl', ['reset-failed', 'dmiod*']);
  if (isInstalled && hasPackage) {
    const enable = ['enable', '--now', ...services, ...attachments];
    execFileSync('systemctl', enable, { stdio: 'inherit' });
    console.log('started the dmiod of the Debian package');
  }
}

/**
 * Removes the configuration and the daemon's state files, unless the Debian package uses them.
 * Other files in /etc/dmiod and /var/lib/dmiod are kept.
 */
function purgeState() {
  if (hasPackage) {
    console.log('kept the configuration and device records, because the Debian package uses them');
    return;
  }
  const env = { ...process.env, DPKG_ROOT: root === '/' ? '' : root };
  const script = join(ROOT, 'debian/dmiod.postrm');
  execFileSync('sh', [script, 'forget'], { env, stdio: 'inherit' });
  console.log('removed the configuration and device records');
}

/**
 * Detaches every /dev/nbdN that dmiod serves. Exits with status 1, before anything is uninstalled,
 * if a device cannot be detached (for example because it is mounted) or if a stopped daemon has left
 * a device attached.
 */
function detachAll() {
  const dmio = join(root, 'usr/local/bin/dmio');
  const result = spawnSync(dmio, ['--json', 'attached'], { encoding: 'utf8' });
  // The command fails (with status 3) if no daemon is running. In that case, the left-attached
  // script below finds the attached devices in the daemon's state file.
  const attached = result.status === 0 ? JSON.parse(result.stdout).attached : [];
  for (const { device } of attached) {
    if (spawnSync(dmio, ['detach', device], { stdio: 'inherit' }).status !== 0)
      exitStillAttached(device);
  }
  const script = join(import.meta.dirname, 'system/left-attached');
  const [left] = execFileSync('sh', [script], { encoding: 'utf8' }).split('\n');
  if (left !== '') exitStillAttached(`${left}`);
}

function exitStillAttached(device) {
  console.error(
    `uninstall:system: cannot uninstall: ${device} is still attached. Nothing was removed. ` +
      `Unmount the device, make sure that dmiod is running, and run: dmio detach ${device}`,
  );
  process.exit(1);
}

/**
 * Returns the instances of the templates, and dmiod-monitor.service, that are enabled at
 * boot.
 */
function listEnabledUnits() {
  const wants = readdirSync(unitDir).filter((name) => name.endsWith('.wants'));
  return wants
    .flatMap((dir) => readdirSync(join(unitDir, dir)))
    .filter((name) => /^dmiod-(?:attach@|snapshot@|backup@|replicate@|monitor)/.test(name));
}
