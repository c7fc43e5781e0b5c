// npm run install:system (as root): below /usr/local, units in /etc/systemd/system. Nothing is started.
import { execFileSync } from 'node:child_process';
import { existsSync } from 'node:fs';
import { stage } from './system/stage.js';

const root = process.env.DESTDIR ?? '/';
if (root === '/' && process.getuid?.() !== 0) {
  console.error(
    'install:system: cannot write to /usr/local and /etc. Run as root, or set DESTDIR.',
  );
  process.exit(1);
}
for (const path of stage(root, '/usr/local')) console.log(path);
if (root === '/' && existsSync('/run/systemd/system')) execFileSync('systemctl', ['daemon-reload']);
console.log('Installed. To start dmiod now and at every boot, run: systemctl enable --now dmiod');
console.log('To restart a running dmiod (devices stay attached), run: systemctl restart dmiod');
