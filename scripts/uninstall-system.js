// npm run uninstall:system (as root): takes back what install:system made. Configuration and state
// stay, unless --purge; the legs stay in any case.
import { execFileSync, spawnSync } from 'node:child_process';
import { existsSync, readdirSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { layout, UNITS } from './system/stage.js';

const root = process.env.DESTDIR ?? '/';
if (root === '/' && process.getuid?.() !== 0) {
  console.error(
    'uninstall:system: cannot modify /usr/local and /etc. Run as root, or set DESTDIR.',
  );
  process.exit(1);
}
const at = layout('/usr/local');
const isLive = root === '/' && existsSync('/run/systemd/system');
// A package's daemon, below /usr, is not ours to stop. Where both are ours goes before it, until now.
const isInstalled = existsSync(join(root, at.units, 'dmiod.service'));
const hasPackage = ['usr/lib', 'lib'].some((lib) =>
  existsSync(join(root, lib, 'systemd/system/dmiod.service')),
);
const services = ['dmiod.socket', 'dmiod.service'];
const attachments = isLive && isInstalled ? enabledAttachments() : [];
if (isLive && isInstalled) {
  detachAll();
  execFileSync('systemctl', ['stop', 'dmiod-*.service', ...services], { stdio: 'inherit' });
  execFileSync('systemctl', ['disable', ...services, ...attachments], { stdio: 'ignore' });
}
const pages = ['man1/dmio.1', 'man5/dmiod.toml.5', 'man8/dmiod.8'].map(
  (page) => `${at.man}/${page}`,
);
const files = [
  ...['dmio', 'dmiod'].map((name) => `${at.bin}/${name}`),
  ...UNITS.map((unit) => `${at.units}/${unit}`),
  ...Object.values(at.completions),
  ...pages,
  at.lib,
  at.doc,
  at.share,
  at.cockpit,
  // A package has its agent in the same place.
  ...(hasPackage ? [] : [at.agents]),
];
for (const file of files) {
  rmSync(join(root, file), { recursive: true, force: true });
  console.log(`removed /${file}`);
}
if (process.argv.includes('--purge')) forget();
if (isLive) {
  execFileSync('systemctl', ['daemon-reload']);
  // The attach units had nothing to detach any more, and say so by failing.
  if (isInstalled) execFileSync('systemctl', ['reset-failed', 'dmiod*']);
  if (isInstalled && hasPackage) {
    const enable = ['enable', '--now', ...services, ...attachments];
    execFileSync('systemctl', enable, { stdio: 'inherit' });
    console.log('started the dmiod of the Debian package');
  }
}

/** Configuration and records, and of /var/lib/dmiod no more than that. */
function forget() {
  if (hasPackage) {
    console.log('kept the configuration and device records, because the Debian package uses them');
    return;
  }
  const env = { ...process.env, DPKG_ROOT: root === '/' ? '' : root };
  const script = join(import.meta.dirname, 'system/postrm');
  execFileSync('sh', [script, 'forget'], { env, stdio: 'inherit' });
  console.log('removed the configuration and device records');
}

/** What is in use is not taken away from its users: nothing is uninstalled then. */
function detachAll() {
  const dmio = join(root, at.bin, 'dmio');
  const asked = spawnSync(dmio, ['--json', 'attached'], { encoding: 'utf8' });
  // 3: no daemon.
  const attached = asked.status === 0 ? JSON.parse(asked.stdout).attached : [];
  for (const { device } of attached) {
    if (spawnSync(dmio, ['detach', device], { stdio: 'inherit' }).status !== 0) refuse(device);
  }
  const script = join(import.meta.dirname, 'system/left-attached');
  const [left] = execFileSync('sh', [script], { encoding: 'utf8' }).split('\n');
  if (left !== '') refuse(`${left}`);
}

function refuse(device) {
  console.error(
    `uninstall:system: cannot uninstall: ${device} is still attached. Nothing was removed. ` +
      `Unmount the device, make sure that dmiod is running, and run: dmio detach ${device}`,
  );
  process.exit(1);
}

/** Instances of dmiod-attach@.service, and dmiod-monitor.service, that are started at boot. */
function enabledAttachments() {
  const wants = readdirSync(join(root, at.units)).filter((name) => name.endsWith('.wants'));
  return wants
    .flatMap((folder) => readdirSync(join(root, at.units, folder)))
    .filter((name) => /^dmiod-(?:attach@|monitor)/.test(name));
}
