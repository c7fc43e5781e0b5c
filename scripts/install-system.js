// Implements `npm run install:system`, which installs dmiod under /usr/local and the systemd units,
// udev rules and initramfs hook in /etc. The script enables and starts only the monitor. Run it as root, or
// set DESTDIR to install into another directory.
//
// debian/rules passes --package, which installs everything except the configuration under /usr.
import { execFileSync, spawnSync } from 'node:child_process';
import {
  chmodSync,
  cpSync,
  existsSync,
  mkdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from 'node:fs';
import { dirname, join, resolve } from 'node:path';
import { listInstalledFiles, ROOT, updateInitramfs } from './system/files.js';

const root = process.env.DESTDIR ?? '/';
if (root === '/' && process.getuid?.() !== 0) {
  console.error(
    'install:system: cannot write to /usr/local and /etc. Run as root, or set DESTDIR.',
  );
  process.exit(1);
}
// The installed programs use this Node.js, and the sandboxes of most units hide the home directories.
if (root === '/' && /^\/(home|root)\//.test(process.execPath)) {
  console.error(
    `install:system: the services could not run ${process.execPath}, because it is in a home directory. ` +
      'Install Node.js for the whole system, as docs/setup/installation.md describes, and use its npm.',
  );
  process.exit(1);
}
// Root may have a restrictive umask, but every user must be able to run dmio.
process.umask(0o022);
// Enable the monitor only once, so that an administrator's `systemctl disable` lasts. Up to 1.0.0-rc.3, the
// installation left it disabled, and its unit read an EnvironmentFile=.
const monitorUnit = join(root, 'etc/systemd/system/dmiod-monitor.service');
const enablesMonitor =
  !existsSync(monitorUnit) || /^EnvironmentFile=/m.test(readFileSync(monitorUnit, 'utf8'));
const files = listInstalledFiles(process.argv.includes('--package') ? 'usr' : 'usr/local');
const config = join(root, 'etc/dmiod/dmiod.toml');
if (!existsSync(config))
  install({
    path: 'etc/dmiod/dmiod.toml',
    generate: () => readFileSync(join(ROOT, 'systemd/dmiod.toml')),
  });
const convert = [join(ROOT, 'dist/bin/dmio.js'), 'monitor', '--convert', '--config', config];
if (spawnSync(process.execPath, convert, { stdio: 'inherit' }).status !== 0) {
  console.error('install:system: nothing was installed, because alerts would lose a destination.');
  process.exit(1);
}
for (const file of files) install(file);
mkdirSync(join(root, 'etc/dmiod/attach'), { recursive: true });
// Copies keep their permissions from the checkout, which may allow access only to the owner.
const targets = files.map(({ path }) => join(root, path));
execFileSync('chmod', ['-R', 'u=rwX,go=rX', ...targets]);

if (root === '/' && existsSync('/run/systemd/system')) {
  // Create the user of dmiod-monitor.service.
  execFileSync('systemd-sysusers', ['dmiod.conf']);
  // Apply 60-dmiod.conf. This fails in a container, and `dmio doctor` then reports the setting.
  spawnSync('/lib/systemd/systemd-sysctl', ['--prefix=/vm/watermark_boost_factor']);
  execFileSync('systemctl', ['daemon-reload']);
}
if (root === '/') updateInitramfs();
// This comes last, because the monitor reports a daemon that has not started within a minute.
if (root === '/' && existsSync('/run/systemd/system')) {
  if (enablesMonitor) execFileSync('systemctl', ['--quiet', 'enable', 'dmiod-monitor']);
  // This fails if the administrator has masked the unit.
  spawnSync('systemctl', [enablesMonitor ? 'restart' : 'try-restart', 'dmiod-monitor']);
}
console.log('Installed. To start dmiod now and at every boot, run: systemctl enable --now dmiod');
console.log(
  'To restart a running dmiod (devices stay attached), run: dmiod --check-config && systemctl restart dmiod',
);

/** Installs one entry of `listInstalledFiles` below `root`. */
function install({ path, isPrivate, copy, generate, mode = 0o644 }) {
  const target = join(root, path);
  if (isPrivate) {
    rmSync(target, { recursive: true, force: true });
    return;
  }
  mkdirSync(dirname(target), { recursive: true });
  if (copy === undefined) {
    writeFileSync(target, generate());
    chmodSync(target, mode);
  } else {
    cpSync(resolve(ROOT, copy), target, { recursive: true });
  }
  console.log(`/${path}`);
}
