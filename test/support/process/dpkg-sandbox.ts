/**
 * A machine of one folder, where dpkg itself runs the package's scripts. Debian's helpers are the real ones,
 * systemctl is a stand-in that knows what runs and notes what it is told.
 */
import {
  chmodSync,
  cpSync,
  existsSync,
  mkdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from 'node:fs';
import { dirname, join } from 'node:path';
import { ROOT } from '../root.ts';
import { run } from './run.ts';
import type { Ran } from './run.ts';

const UNITS = ['dmiod.service', 'dmiod.socket'];
const SCRIPTS = ['preinst', 'postinst', 'prerm', 'postrm'];

const WANTS = ['multi-user.target.wants/dmiod.service', 'sockets.target.wants/dmiod.socket'].map(
  (link) => `etc/systemd/system/${link}`,
);

const SYSTEMCTL = `#!/bin/sh
echo "$*" >> "$DPKG_ROOT/told"
verb= units=
for word; do case $word in -*) ;; *) if [ -z "$verb" ]; then verb=$word; else units="$units $word"; fi ;; esac; done
for unit in $units; do
  running="$DPKG_ROOT/running-$unit"
  case $verb in
    is-active) [ -e "$running" ] || exit 3 ;;
    is-enabled) if [ -h "$DPKG_ROOT/${WANTS[0]}" ]; then echo enabled; fi ;;
    start|restart) : > "$running" ;;
    stop) rm -f "$running" ;;
  esac
done
`;

export class ScratchPackage {
  readonly root: string;
  private readonly tools: string;

  constructor(root: string) {
    this.root = root;
    this.tools = `${root}.tools`;
    for (const path of ['var/lib/dpkg/updates', 'var/lib/dpkg/info', 'run/systemd/system']) {
      mkdirSync(this.path(path), { recursive: true });
    }
    this.write('var/lib/dpkg/status', '');
    this.write('proc/sys/kernel/random/boot_id', 'this boot\n');
    mkdirSync(this.tools);
    writeFileSync(join(this.tools, 'systemctl'), SYSTEMCTL, { mode: 0o755 });
  }

  path(path: string): string {
    return join(this.root, path);
  }

  write(path: string, text: string): void {
    mkdirSync(dirname(this.path(path)), { recursive: true });
    writeFileSync(this.path(path), text);
  }

  get isRunning(): boolean {
    return existsSync(this.path('running-dmiod.service'));
  }

  /** What systemctl has been told so far, a line each. */
  get told(): string {
    return existsSync(this.path('told')) ? readFileSync(this.path('told'), 'utf8') : '';
  }

  systemctl(...args: readonly string[]): void {
    this.well('systemctl', ...args);
  }

  /** As `systemctl disable dmiod` does. */
  disable(): void {
    for (const link of WANTS) rmSync(this.path(link));
  }

  /** `dpkg -i` of a package with our scripts and units, and nothing to run. */
  install(version: string): Ran {
    const tree = join(this.tools, version);
    for (const folder of ['DEBIAN', 'etc/dmiod', 'usr/lib/dmiod', 'usr/lib/systemd/system']) {
      mkdirSync(join(tree, folder), { recursive: true });
    }
    const own = join(ROOT, 'scripts/system');
    for (const script of SCRIPTS.filter((name) => existsSync(join(own, name)))) {
      cpSync(join(own, script), join(tree, 'DEBIAN', script));
      chmodSync(join(tree, 'DEBIAN', script), 0o755);
    }
    const control = { Package: 'dmiod', Version: version, Architecture: 'all' };
    const more = { Maintainer: 'nobody <root@localhost>', Description: 'a test' };
    const lines = Object.entries({ ...control, ...more }).map(
      ([key, value]) => `${key}: ${value}\n`,
    );
    writeFileSync(join(tree, 'DEBIAN/control'), lines.join(''));
    writeFileSync(join(tree, 'DEBIAN/conffiles'), '/etc/dmiod/dmiod.toml\n');
    writeFileSync(join(tree, 'etc/dmiod/dmiod.toml'), '');
    cpSync(join(own, 'left-attached'), join(tree, 'usr/lib/dmiod/left-attached'));
    chmodSync(join(tree, 'usr/lib/dmiod/left-attached'), 0o755);
    for (const unit of UNITS) {
      cpSync(join(ROOT, 'systemd', unit), join(tree, 'usr/lib/systemd/system', unit));
    }
    const file = join(this.tools, `${version}.deb`);
    this.well('dpkg-deb', '--root-owner-group', '-Znone', '--build', tree, file);
    return this.dpkg('--install', file);
  }

  dpkg(...args: readonly string[]): Ran {
    const beside = ['--force-script-chrootless', '--force-not-root'];
    return this.well('dpkg', `--root=${this.root}`, ...beside, ...args);
  }

  private well(...command: readonly string[]): Ran {
    const path = `PATH=${this.tools}:/usr/sbin:/usr/bin:/sbin:/bin`;
    const ran = run(this.root, 'env', path, `DPKG_ROOT=${this.root}`, ...command);
    if (ran.code === 0) return ran;
    throw new Error(`${command.join(' ')}: exit ${String(ran.code)}\n${ran.stdout}${ran.stderr}`);
  }
}
