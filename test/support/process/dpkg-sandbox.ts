/**
 * A fixture for testing the maintainer scripts of the Debian package in a temporary root directory.
 * dpkg, debhelper and Debian's helper programs are real. systemctl is a fake that logs its arguments
 * and tracks each running unit with a marker file.
 */
import { cpSync, existsSync, mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { ROOT } from '../root.ts';
import { runSync } from './run.ts';
import type { RunResult } from './run.ts';

const SCRIPTS = ['preinst', 'postinst', 'prerm', 'postrm'];

const WANTS_LINKS = [
  'multi-user.target.wants/dmiod.service',
  'multi-user.target.wants/dmiod-monitor.service',
  'sockets.target.wants/dmiod.socket',
].map((link) => `etc/systemd/system/${link}`);

const DAEMON_PID = 7;

/**
 * The package's programs. dmio prints the file `COMMAND.json`, and logs every other command. The
 * daemon's configuration check, and the conversion of the monitor's old file, fail if the file is not empty.
 */
const FAKE_PROGRAMS = {
  dmio: `#!/bin/sh
if [ "$1" = --json ]; then cat "$DPKG_ROOT/$2.json"; else echo "$*" >> "$DPKG_ROOT/dmio.log"; fi
[ "$1" != monitor ] || [ ! -s "$DPKG_ROOT/etc/dmiod/monitor" ]
`,
  dmiod: '#!/bin/sh\n[ "$1 $2" = "--check-config --config" ] && [ ! -s "$DPKG_ROOT$3" ]\n',
};

/** If the file `in-chroot` exists, every command succeeds without output, as in a real chroot. */
const FAKE_SYSTEMCTL = `#!/bin/sh
[ ! -e "$DPKG_ROOT/in-chroot" ] || exit 0
echo "$*" >> "$DPKG_ROOT/systemctl.log"
verb= units=
for word; do case $word in -*) ;; *) if [ -z "$verb" ]; then verb=$word; else units="$units $word"; fi ;; esac; done
for unit in $units; do
  running="$DPKG_ROOT/running-$unit"
  case $verb in
    is-active) if [ -e "$running" ]; then echo active; else echo inactive; exit 3; fi ;;
    is-enabled) ls -d "$DPKG_ROOT"/etc/systemd/system/*.wants/"$unit" >/dev/null 2>&1 && echo enabled || exit 1 ;;
    show) if [ -e "$running" ]; then echo ${DAEMON_PID}; else echo 0; fi ;;
    start) echo "$unit" >> "$DPKG_ROOT/starts.log"; : > "$running" ;;
    try-restart) if [ -e "$running" ]; then echo "$unit" >> "$DPKG_ROOT/starts.log"; fi ;;
    stop) rm -f "$running" ;;
  esac
done
`;

/** The result of `buildPackageTree`, which all sandboxes of a test file share. */
let packageTree: string | undefined;

/**
 * Lets debhelper generate the maintainer scripts in the new directory `source`, as debian/rules does,
 * and returns the root directory of the package's contents.
 */
function buildPackageTree(source: string): string {
  const tree = join(source, 'debian/dmiod');
  cpSync(join(ROOT, 'debian'), join(source, 'debian'), { recursive: true });
  cpSync(join(ROOT, 'systemd'), join(tree, 'usr/lib/systemd/system'), {
    recursive: true,
    filter: (path) => /\/systemd$|\.(service|socket)$/.test(path),
  });
  cpSync(join(ROOT, 'scripts/system/left-attached'), join(tree, 'usr/lib/dmiod/left-attached'));
  for (const dir of ['etc/dmiod', 'usr/bin']) mkdirSync(join(tree, dir), { recursive: true });
  writeFileSync(join(tree, 'etc/dmiod/dmiod.toml'), '');
  for (const [name, script] of Object.entries(FAKE_PROGRAMS)) {
    writeFileSync(join(tree, 'usr/bin', name), script, { mode: 0o755 });
  }
  const commands = 'debian/rules override_dh_installsystemd && dh_installdeb';
  const { code, stderr } = runSync(source, 'sh', '-c', commands);
  if (code !== 0) throw new Error(`${commands}: exit ${String(code)}\n${stderr}`);
  // debhelper's code manages services only on the real root, so redirect that code to the sandbox.
  for (const path of SCRIPTS.map((name) => join(tree, 'DEBIAN', name))) {
    const script = readFileSync(path, 'utf8')
      .replaceAll(/\[ -z "\$\{?DPKG_ROOT[^"]*" \] && /g, '')
      .replaceAll('-d /run/systemd/system', '-d "$DPKG_ROOT/run/systemd/system"');
    writeFileSync(path, script);
  }
  return tree;
}

/** A root directory with an empty dpkg database. All commands throw if they fail. */
export class DpkgSandbox {
  readonly root: string;
  private readonly toolsDir: string;

  /**
   * Creates the dpkg database, a boot ID and /run/systemd/system below `root`, so that the scripts
   * see a running systemd. The fake systemctl goes into the sibling directory `ROOT.tools`.
   */
  constructor(root: string) {
    this.root = root;
    this.toolsDir = `${root}.tools`;
    for (const path of ['var/lib/dpkg/updates', 'var/lib/dpkg/info', 'run/systemd/system']) {
      mkdirSync(this.path(path), { recursive: true });
    }
    this.write('var/lib/dpkg/status', '');
    this.write('status.json', '{"devices":[]}');
    this.write('attached.json', '{"attached":[]}');
    this.write('proc/sys/kernel/random/boot_id', 'this boot\n');
    const commandLine = ['node', 'dmiod.js', '--config', '/etc/dmiod/dmiod.toml'];
    this.write(`proc/${DAEMON_PID}/cmdline`, `${commandLine.join('\0')}\0`);
    mkdirSync(this.toolsDir);
    writeFileSync(join(this.toolsDir, 'systemctl'), FAKE_SYSTEMCTL, { mode: 0o755 });
  }

  path(path: string): string {
    return join(this.root, path);
  }

  /** Writes a file below the root directory, and creates its parent directories. */
  write(path: string, text: string): void {
    mkdirSync(dirname(this.path(path)), { recursive: true });
    writeFileSync(this.path(path), text);
  }

  /** Whether the fake systemctl considers dmiod.service active. */
  get isRunning(): boolean {
    return existsSync(this.path('running-dmiod.service'));
  }

  /** The arguments of all systemctl calls so far, one line per call. */
  get systemctlLog(): string {
    return existsSync(this.path('systemctl.log'))
      ? readFileSync(this.path('systemctl.log'), 'utf8')
      : '';
  }

  /** Returns the units that were started or restarted since the previous call, in order. */
  takeStarts(): string[] {
    const log = this.path('starts.log');
    const units = existsSync(log) ? readFileSync(log, 'utf8').trim().split('\n') : [];
    rmSync(log, { force: true });
    return units;
  }

  /** Runs the fake systemctl, for example to mark a unit as running. */
  systemctl(...args: readonly string[]): void {
    this.runChecked('systemctl', ...args);
  }

  /** Removes the links that enable the units, as `systemctl disable dmiod` does. */
  disable(): void {
    for (const link of WANTS_LINKS) rmSync(this.path(link));
  }

  /**
   * Builds and installs a package that has the real maintainer scripts and units, but no daemon.
   */
  install(version: string): RunResult {
    packageTree ??= buildPackageTree(join(this.toolsDir, 'source'));
    const control = { Package: 'dmiod', Version: version, Architecture: 'all' };
    const extraFields = { Maintainer: 'nobody <root@localhost>', Description: 'a test' };
    const lines = Object.entries({ ...control, ...extraFields }).map(
      ([key, value]) => `${key}: ${value}\n`,
    );
    writeFileSync(join(packageTree, 'DEBIAN/control'), lines.join(''));
    const file = join(this.toolsDir, `${version}.deb`);
    this.runChecked('dpkg-deb', '--root-owner-group', '-Znone', '--build', packageTree, file);
    return this.dpkg('--install', file);
  }

  /**
   * Runs dpkg on the root directory. The maintainer scripts run without chroot, and the test need
   * not be root.
   */
  dpkg(...args: readonly string[]): RunResult {
    const forceArgs = ['--force-script-chrootless', '--force-not-root', '--force-unsafe-io'];
    return this.runChecked('dpkg', `--root=${this.root}`, ...forceArgs, ...args);
  }

  /**
   * Runs a command with DPKG_ROOT set and the fake systemctl first on PATH. Throws unless the exit
   * code is 0.
   */
  private runChecked(...command: readonly string[]): RunResult {
    const path = `PATH=${this.toolsDir}:/usr/sbin:/usr/bin:/sbin:/bin`;
    const result = runSync(this.root, 'env', path, `DPKG_ROOT=${this.root}`, ...command);
    if (result.code === 0) return result;
    throw new Error(
      `${command.join(' ')}: exit ${String(result.code)}\n${result.stdout}${result.stderr}`,
    );
  }
}
