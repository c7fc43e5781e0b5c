// Copies all files of a dmiod installation into a directory tree. install-system.js uses this
// module for the running system, and package-deb.js for the contents of the Debian package.
import { execFileSync } from 'node:child_process';
import { chmodSync, copyFileSync, cpSync, existsSync, mkdirSync, readFileSync } from 'node:fs';
import { readdirSync, rmSync, writeFileSync } from 'node:fs';
import { dirname, join, relative } from 'node:path';

export const ROOT = join(import.meta.dirname, '../..');
export const UNITS = [
  'dmiod.service',
  'dmiod.socket',
  'dmiod-attach@.service',
  'dmiod-detach.service',
  'dmiod-legs.service',
  'dmiod-monitor.service',
  'dmiod-scrub.service',
  'dmiod-scrub.timer',
  'dmiod-replicate@.service',
  'dmiod-replicate@.timer',
  'dmiod-snapshot@.service',
  'dmiod-snapshot@.timer',
  'dmiod-backup@.service',
  'dmiod-backup@.timer',
];
/** Alert rules and a dashboard, described in docs/monitoring.md. */
const MONITORING = ['prometheus-alerts.yml', 'grafana-dashboard.json'];
/** Example files for a two-node Pacemaker cluster, described in docs/pair.md. */
const PAIR = [
  'cluster.xml',
  'corosync.conf',
  'dmiod.toml',
  'file-system.xml',
  'virtual-machine.xml',
];
const CONFIG_FILE = 'etc/dmiod/dmiod.toml';

/**
 * Returns the installation paths, relative to the filesystem root. `prefix` is /usr for the Debian
 * package and /usr/local for a local build.
 */
export function layout(prefix) {
  const share = `${prefix.slice(1)}/share`;
  return {
    prefix,
    lib: `${prefix.slice(1)}/lib/dmiod`,
    bin: `${prefix.slice(1)}/bin`,
    units: prefix === '/usr' ? 'usr/lib/systemd/system' : 'etc/systemd/system',
    sysusers: `${prefix.slice(1)}/lib/sysusers.d/dmiod.conf`,
    // The files that udev, systemd and initramfs-tools run, by their source in systemd/.
    hooks: {
      'udev/64-0-dmiod.rules': `${prefix === '/usr' ? 'usr/lib' : 'etc'}/udev/rules.d/64-0-dmiod.rules`,
      'udev/initramfs-hook': `${prefix === '/usr' ? 'usr/share' : 'etc'}/initramfs-tools/hooks/dmiod`,
      'udev/dmiod-probe': `${prefix.slice(1)}/lib/dmiod/dmiod-probe`,
      'dmiod-generator': `${prefix.slice(1)}/lib/systemd/system-generators/dmiod-generator`,
      'wait-for-legs': `${prefix.slice(1)}/lib/dmiod/wait-for-legs`,
    },
    man: `${share}/man`,
    doc: `${share}/doc/dmiod`,
    share: `${share}/dmiod`,
    cockpit: `${share}/cockpit/dmiod`,
    // Pacemaker searches only this location, regardless of the prefix.
    agents: 'usr/lib/ocf/resource.d/dmiod',
    completions: {
      bash: `${share}/bash-completion/completions/dmio`,
      zsh: `${share}/zsh/${prefix === '/usr' ? 'vendor-completions' : 'site-functions'}/_dmio`,
      fish: `${share}/fish/vendor_completions.d/dmio.fish`,
    },
  };
}

/**
 * Installs the programs, systemd units, udev rules, manual pages, shell completions, web page, cluster files and
 * documentation under `root`, and returns the installed paths. `prefix` is as for `layout`. An
 * existing configuration file is not overwritten. Also sets the umask of this process to 022.
 */
export function stage(root, prefix) {
  // Root may have a restrictive umask, but every user must be able to run dmio.
  process.umask(0o022);
  const paths = layout(prefix);
  const installed = [];
  const put = (path, text, mode = 0o644) => {
    const fullPath = join(root, path);
    mkdirSync(dirname(fullPath), { recursive: true });
    writeFileSync(fullPath, text);
    chmodSync(fullPath, mode);
    installed.push(`/${path}`);
  };
  stageProgram(join(root, paths.lib));
  installed.push(`/${paths.lib}`);
  put(
    `${paths.lib}/left-attached`,
    readFileSync(join(import.meta.dirname, 'left-attached')),
    0o755,
  );
  for (const name of ['dmiod', 'dmio']) {
    const node = `/${paths.lib}/node`;
    put(
      `${paths.bin}/${name}`,
      `#!/bin/sh\nexec ${node} /${paths.lib}/dist/bin/${name}.js "$@"\n`,
      0o755,
    );
  }
  for (const unit of UNITS) put(`${paths.units}/${unit}`, readRelocated(unit, paths));
  for (const [source, path] of Object.entries(paths.hooks)) {
    put(path, readRelocated(source, paths), source.endsWith('.rules') ? 0o644 : 0o755);
  }
  put(paths.sysusers, readFileSync(join(ROOT, 'systemd/dmiod.sysusers')));
  for (const page of readdirSync(join(ROOT, 'systemd/man'))) {
    const section = page.slice(-1);
    put(`${paths.man}/man${section}/${page}`, readFileSync(join(ROOT, 'systemd/man', page)));
  }
  put(`${paths.man}/man1/dmio.1`, dmio('manual'));
  for (const [shell, path] of Object.entries(paths.completions))
    put(path, dmio('completion', shell));
  for (const file of readdirSync(join(ROOT, 'dist/cockpit'))) {
    put(`${paths.cockpit}/${file}`, readFileSync(join(ROOT, 'dist/cockpit', file)));
  }
  for (const file of MONITORING) {
    put(`${paths.share}/${file}`, readFileSync(join(ROOT, 'systemd', file)));
  }
  put(`${paths.agents}/device`, readFileSync(join(ROOT, 'systemd/pair/device')), 0o755);
  for (const file of PAIR) {
    put(`${paths.share}/pair/${file}`, readFileSync(join(ROOT, 'systemd/pair', file)));
  }
  // The pages keep their relative paths, so that the links between them work.
  const pages = readdirSync(join(ROOT, 'docs')).map((page) => `docs/${page}`);
  pages.push('README.md', 'ARCHITECTURE.md', 'CHANGELOG.md', 'CONTRIBUTING.md', 'SECURITY.md');
  pages.push('systemd/README.md', 'systemd/fstab.example');
  for (const page of pages) put(`${paths.doc}/${page}`, readFileSync(join(ROOT, page)));
  if (!existsSync(join(root, CONFIG_FILE))) {
    put(CONFIG_FILE, readFileSync(join(ROOT, 'systemd/dmiod.toml')));
  }
  mkdirSync(join(root, 'etc/dmiod/attach'), { recursive: true });
  return installed;
}

/** Returns the text of a file in systemd/, with the paths of dmiod's programs set to `paths`. */
function readRelocated(source, paths) {
  return readFileSync(join(ROOT, 'systemd', source), 'utf8')
    .replaceAll('/usr/bin/dmio', `/${paths.bin}/dmio`)
    .replaceAll('/usr/lib/dmiod', `/${paths.lib}`);
}

/**
 * Rebuilds the initramfs of the running system, if it uses initramfs-tools, so that the initramfs
 * gains or loses dmiod's udev rules.
 */
export function updateInitramfs() {
  const program = '/usr/sbin/update-initramfs';
  if (existsSync(program)) execFileSync(program, ['-u'], { stdio: 'inherit' });
}

/**
 * Copies the bundled programs, their npm dependencies and the running Node.js binary into `lib`.
 * Deletes the previous contents of `lib` first, and makes the result readable by all users. Node.js
 * is included because the distribution's version may be too old.
 */
function stageProgram(lib) {
  rmSync(lib, { recursive: true, force: true });
  mkdirSync(lib, { recursive: true });
  cpSync(join(ROOT, 'dist/bin'), join(lib, 'dist/bin'), { recursive: true });
  for (const dir of listProductionPackages()) {
    cpSync(join(ROOT, dir), join(lib, dir), { recursive: true });
  }
  copyFileSync(join(ROOT, 'package.json'), join(lib, 'package.json'));
  copyFileSync(process.execPath, join(lib, 'node'));
  chmodSync(join(lib, 'node'), 0o755);
  writeFileSync(join(lib, 'dist/package.json'), '{"type":"module"}\n');
  // Copied files keep their permissions from the build directory, which may allow access only to
  // the owner.
  execFileSync('chmod', ['-R', 'u=rwX,go=rX', lib]);
}

/**
 * Returns the directories of the installed production dependencies, relative to the project root.
 */
function listProductionPackages() {
  const args = ['ls', '--omit=dev', '--all', '--parseable'];
  const listed = execFileSync('npm', args, {
    cwd: ROOT,
    encoding: 'utf8',
    stdio: ['ignore', 'pipe', 'ignore'],
  });
  const dirs = listed
    .trim()
    .split('\n')
    .map((path) => relative(ROOT, path));
  // Skip the node-linux-* packages, because `stageProgram` copies the Node.js binary separately.
  const isPackage = (dir) => /^node_modules\/(?!node-linux-)/.test(dir);
  return dirs.filter((dir) => isPackage(dir) && existsSync(join(ROOT, dir)));
}

/** Runs the built dmio command and returns its output. */
function dmio(...args) {
  return execFileSync(process.execPath, [join(ROOT, 'dist/bin/dmio.js'), ...args]);
}
