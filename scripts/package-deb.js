// Implements `npm run package:deb`, which builds var/dmiod_VERSION_ARCH.deb. The package includes a
// Node.js binary, because version 18 in Debian 12 is too old.
import { execFileSync } from 'node:child_process';
import {
  chmodSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { ROOT, stage } from './system/stage.js';

const { version, description } = JSON.parse(readFileSync(join(ROOT, 'package.json'), 'utf8'));
const architecture = { x64: 'amd64', arm64: 'arm64' }[process.arch];
if (architecture === undefined)
  throw new Error(`cannot build the package: unsupported architecture ${process.arch}`);

const tree = mkdtempSync(join(tmpdir(), 'dmiod-deb-'));
try {
  chmodSync(tree, 0o755);
  stage(tree, '/usr');
  mkdirSync(join(tree, 'DEBIAN'));
  const control = (name, text, mode) => {
    writeFileSync(join(tree, 'DEBIAN', name), text);
    chmodSync(join(tree, 'DEBIAN', name), mode);
  };
  control('control', formatControlFile(), 0o644);
  control('conffiles', '/etc/dmiod/dmiod.toml\n', 0o644);
  control('triggers', 'activate-noawait update-initramfs\n', 0o644);
  for (const script of ['preinst', 'postinst', 'prerm', 'postrm']) {
    control(script, readFileSync(join(import.meta.dirname, 'system', script)), 0o755);
  }
  mkdirSync(join(ROOT, 'var'), { recursive: true });
  const file = join(ROOT, 'var', `dmiod_${version}_${architecture}.deb`);
  execFileSync('dpkg-deb', ['--root-owner-group', '-Zzstd', '-z3', '--build', tree, file], {
    stdio: ['ignore', 'ignore', 'inherit'],
  });
  console.log(file);
} finally {
  rmSync(tree, { recursive: true, force: true });
}

/** Returns the text of DEBIAN/control. The installed size is measured from the files in `tree`. */
function formatControlFile() {
  return `Package: dmiod
Version: ${version}
Architecture: ${architecture}
Maintainer: dmiod maintainers <root@localhost>
Installed-Size: ${Math.ceil(getTreeBytes(tree) / 1024)}
Depends: libc6, libstdc++6, init-system-helpers (>= 1.51), jq, util-linux (>= 2.33)
Recommends: nbd-client, kmod, systemd, udev
Suggests: default-mta | mail-transport-agent, cockpit, pacemaker, pacemaker-cli-utils, fence-agents
Section: admin
Priority: optional
Description: ${description.split(':')[0]}
 dmiod mirrors data across two or more files, block devices or remote NBD
 exports, and serves each mirror as a block device over NBD. The dmio command
 manages the mirrors and attaches them as /dev/dmiod/NAME.
 .
 Membership in the group of /run/dmiod/control.sock is equivalent to root
 access, because a client can make the daemon overwrite any file or disk.
`;
}

/** Returns the total size in bytes of the regular files in a directory tree. */
function getTreeBytes(dir) {
  let bytes = 0;
  for (const entry of readdirSync(dir, { recursive: true, withFileTypes: true })) {
    if (entry.isFile()) bytes += readFileSync(join(entry.parentPath, entry.name)).length;
  }
  return bytes;
}
