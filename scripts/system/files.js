// The list of files in a dmiod installation. install-system.js installs them, both for the Debian
// package (see debian/rules) and under /usr/local, and uninstall-system.js removes them.
import { execFileSync } from 'node:child_process';
import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { basename, dirname, join } from 'node:path';

export const ROOT = join(import.meta.dirname, '../..');
/** Maps Debian's name of each supported architecture to that of Node.js. */
export const NODE_ARCHS = { amd64: 'x64', arm64: 'arm64' };

/**
 * Returns the installed files and directories for `prefix`, which is `usr` for the Debian package
 * and `usr/local` otherwise. The configuration file is not listed, because an installation must not
 * replace it and only a purge removes it.
 *
 * Each entry has a `path` relative to the filesystem root, and one of these:
 * - `copy`: a file or directory to copy, relative to the project root.
 * - `generate`: a function that returns the file's content, with an optional `mode`.
 * - `isPrivate`: the directory belongs to dmiod alone, so it is emptied before an installation.
 */
export function listInstalledFiles(prefix) {
  const share = `${prefix}/share`;
  const zsh = prefix === 'usr' ? 'vendor-completions' : 'site-functions';
  return [
    ...['lib/dmiod', 'share/dmiod', 'share/doc/dmiod', 'share/cockpit/dmiod'].map((dir) => ({
      path: `${prefix}/${dir}`,
      isPrivate: true,
    })),
    ...listPrograms(prefix),
    ...listSystemFiles(prefix),
    fromDmio(`${share}/man/man1/dmio.1`, 'manual'),
    ...listDir('systemd/man').map((page) => ({
      path: `${share}/man/man${page.at(-1)}/${page}`,
      copy: `systemd/man/${page}`,
    })),
    fromDmio(`${share}/bash-completion/completions/dmio`, 'completion', 'bash'),
    fromDmio(`${share}/zsh/${zsh}/_dmio`, 'completion', 'zsh'),
    fromDmio(`${share}/fish/vendor_completions.d/dmio.fish`, 'completion', 'fish'),
    { path: `${share}/cockpit/dmiod`, copy: 'dist/cockpit' },
    ...['prometheus-alerts.yml', 'grafana-dashboard.json'].map((file) => ({
      path: `${share}/dmiod/${file}`,
      copy: `systemd/${file}`,
    })),
    ...listDir('systemd/pair')
      .filter((file) => file !== 'device')
      .map((file) => ({ path: `${share}/dmiod/pair/${file}`, copy: `systemd/pair/${file}` })),
    // Pacemaker searches only this location, regardless of the prefix.
    { path: 'usr/lib/ocf/resource.d/dmiod', isPrivate: true },
    { path: 'usr/lib/ocf/resource.d/dmiod/device', copy: 'systemd/pair/device' },
    ...listDocumentation(`${share}/doc/dmiod`),
  ];
}

/**
 * Lists the documentation in `dir`. The files keep their relative paths, so that the links between
 * them work. A link to a file that is not installed, such as a test, becomes text with that file's path.
 */
function listDocumentation(dir) {
  const pages = ['README', 'ARCHITECTURE', 'CHANGELOG', 'CONTRIBUTING', 'SECURITY'];
  const files = [
    ...pages.map((page) => `${page}.md`),
    ...['README.md', 'fstab.example'].map((file) => `systemd/${file}`),
    'docs/README.md',
    'docs/faq.md',
    ...['setup', 'tasks', 'reference'].flatMap((part) =>
      listDir(`docs/${part}`).map((file) => `docs/${part}/${file}`),
    ),
  ];
  const installed = new Set(['docs', ...files]);
  const replaceSourceLinks = (page) =>
    readText(page).replace(/\[([^[\]]+)\]\(([^\s:#)]+)(?:#[^)]*)?\)/g, (link, text, target) => {
      const file = join(dirname(page), target).replace(/\/$/, '');
      if (installed.has(file)) return link;
      return text.includes(file) ? text : `${text} (\`${file}\` in the source code)`;
    });
  return files.map((file) => ({
    path: `${dir}/${file}`,
    ...(file.endsWith('.md') ? { generate: () => replaceSourceLinks(file) } : { copy: file }),
  }));
}

/**
 * Lists the bundled programs, and the npm packages that they load at run time. The programs name
 * their Node.js by its path, so that the caller's PATH cannot select another one. The package uses
 * that of its dependency `nodejs`, and /usr/local uses the one that runs the installation.
 */
function listPrograms(prefix) {
  const lib = `${prefix}/lib/dmiod`;
  const node = prefix === 'usr' ? '/usr/bin/node' : process.execPath;
  return [
    { path: `${lib}/package.json`, copy: 'package.json' },
    { path: `${lib}/dist/bin`, copy: 'dist/bin' },
    { path: `${lib}/left-attached`, copy: 'scripts/system/left-attached' },
    ...readPackageLists()
      .external.flatMap(listModules)
      .map((file) => ({ path: `${lib}/${file}`, copy: file })),
    ...['dmio', 'dmiod'].flatMap((name) => [
      {
        path: `${prefix}/bin/${name}`,
        generate: () => `#!/bin/sh\nexec '${node}' /${lib}/dist/bin/${name}.js "$@"\n`,
        mode: 0o755,
      },
      // Drop the "#!" line, which searches PATH for Node.js.
      {
        path: `${lib}/dist/bin/${name}.js`,
        generate: () => readText(`dist/bin/${name}.js`).replace(/^#!.*\n/, ''),
      },
    ]),
  ];
}

/**
 * Lists the files that `require` may load from the npm package in `dir`. Leaves out tests, examples,
 * command-line tools, binaries for musl, and nested packages, which have their own entries.
 */
function listModules(dir) {
  const unused = /(^|\/)\.|\b(node_modules|test|example|bench|fixture|coverage|vendor|eslint|musl)/;
  return readdirSync(join(ROOT, dir), { recursive: true })
    .filter((file) => /\.(c?js|json|node)$/.test(file) && !unused.test(file))
    .map((file) => `${dir}/${file}`)
    .filter((file) => !readText(file).startsWith('#!'));
}

/** Lists the files that systemd, udev and initramfs-tools read. */
function listSystemFiles(prefix) {
  const isPackage = prefix === 'usr';
  const config = isPackage ? 'usr/lib' : 'etc';
  const relocate = (source, path, mode = 0o644) => ({
    path,
    mode,
    generate: () =>
      readText(`systemd/${source}`)
        .replaceAll('/usr/bin/dmio', `/${prefix}/bin/dmio`)
        .replaceAll('/usr/lib/dmiod', `/${prefix}/lib/dmiod`),
  });
  const initramfs = `${isPackage ? 'usr/share' : 'etc'}/initramfs-tools`;
  return [
    ...listDir('systemd')
      .filter((name) => /\.(service|slice|socket|timer)$/.test(name))
      .map((unit) => relocate(unit, `${config}/systemd/system/${unit}`)),
    relocate('dmiod-generator', `${prefix}/lib/systemd/system-generators/dmiod-generator`, 0o755),
    ...[
      'order-leg-mounts',
      'attach-when-started',
      'serve-during-shutdown',
      'libvirt-hook',
      'setup',
      'hardware-test',
      'udev/dmiod-probe',
      'udev/forget-physical-volume',
    ].map((script) => relocate(script, `${prefix}/lib/dmiod/${basename(script)}`, 0o755)),
    relocate('dmiod.sysusers', `${prefix}/lib/sysusers.d/dmiod.conf`),
    relocate('dmiod.sysctl', `${prefix}/lib/sysctl.d/60-dmiod.conf`),
    relocate('udev/64-0-dmiod.rules', `${config}/udev/rules.d/64-0-dmiod.rules`),
    relocate('udev/initramfs-hook', `${initramfs}/hooks/dmiod`, 0o755),
  ];
}

/**
 * Returns the directories of the npm packages that dmiod ships, as scripts/bundle.js recorded them:
 * `bundled` are part of the bundles, and `external` are loaded from node_modules at run time.
 * `fonts` are the bundled font files.
 */
export function readPackageLists(file = 'dist/packages.json') {
  const { external = [], ...others } = JSON.parse(readText(file));
  // dpkg-buildpackage sets this variable to the architecture of the package.
  const arch = NODE_ARCHS[process.env.DEB_HOST_ARCH] ?? process.arch;
  return { ...others, external: [...external, getKoffiBinaryDir(arch)] };
}

/** Returns the directory of the npm package with koffi's binary, the only native code that dmiod ships. */
export function getKoffiBinaryDir(nodeArch) {
  return `node_modules/@koromix/koffi-linux-${nodeArch}`;
}

/**
 * Rebuilds the initramfs of the running system, if it uses initramfs-tools, so that the initramfs
 * gains or loses dmiod's udev rules.
 */
export function updateInitramfs() {
  const program = '/usr/sbin/update-initramfs';
  if (existsSync(program)) execFileSync(program, ['-u'], { stdio: 'inherit' });
}

function readText(file) {
  return readFileSync(join(ROOT, file), 'utf8');
}

function listDir(dir) {
  return readdirSync(join(ROOT, dir));
}

/** Returns the entry for a file whose content is the output of a dmio command. */
function fromDmio(path, ...args) {
  const program = join(ROOT, 'dist/bin/dmio.js');
  return { path, generate: () => execFileSync(process.execPath, [program, ...args]) };
}
