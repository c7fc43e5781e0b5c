// Implements `npm run install:system`, which installs dmiod under /usr/local and the systemd units,
// udev rules and initramfs hook in /etc.
// The script does not start any service. Run it as root, or set DESTDIR to
// install into another directory.
import { execFileSync } from 'node:child_process';
import { existsSync } from 'node:fs';
import { stage, updateInitramfs } from './system/stage.js';

const root = process.env.DESTDIR ?? '/';
if (root === '/' && process.getuid?.() !== 0) {
  console.error(
    'install:system: cannot write to /usr/local and /etc. Run as root, or set DESTDIR.',
  );
  process.exit(1);
}
for (const path of stage(root, '/usr/local')) console.log(path);
if (root === '/' && existsSync('/run/systemd/system')) {
  // Create the user of dmiod-monitor.service.
  execFileSync('systemd-sysusers', ['dmiod.conf']);
  execFileSync('systemctl', ['daemon-reload']);
}
if (root === '/') updateInitramfs();
console.log('Installed. To start dmiod now and at every boot, run: systemctl enable --now dmiod');
console.log('To restart a running dmiod (devices stay attached), run: systemctl restart dmiod');
