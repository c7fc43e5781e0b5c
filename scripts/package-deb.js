// Implements `npm run package:deb`, which builds var/dmiod_VERSION_ARCH.deb with debhelper (see
// debian/rules) and prints its path. `--arch amd64` or `--arch arm64` selects another architecture than
// that of this machine.
//
// dpkg-buildpackage writes its results to the parent of the source directory, and its work files to
// debian/. The build therefore runs in a temporary directory in var/, which has a copy of debian/
// and links to the directories that debian/rules uses.
import { execFileSync, spawnSync } from 'node:child_process';
import { cpSync, existsSync, mkdirSync, mkdtempSync, readdirSync, readFileSync } from 'node:fs';
import { renameSync, rmSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';
import { parseArgs } from 'node:util';
import { ensureRequirements, PACKAGE_REQUIREMENTS } from '../dist/test/support/requirements.js';
import { getKoffiBinaryDir, NODE_ARCHS, ROOT } from './system/files.js';

const arch = parseArch();
const wording = { subject: 'The package build needs', retryHint: 'run npm run package:deb again' };
if (!ensureRequirements(PACKAGE_REQUIREMENTS, wording)) process.exit(1);

const { version } = JSON.parse(readFileSync(join(ROOT, 'package.json'), 'utf8'));
const options = { cwd: ROOT, encoding: 'utf8' };
const debianVersion = execFileSync('dpkg-parsechangelog', ['-SVersion'], options).trim();
// dpkg sorts 1.0.0~rc.2 before 1.0.0, but would take 1.0.0-rc.2 for a later revision of 1.0.0.
const expectedVersion = version.replace('-', '~');
if (debianVersion !== expectedVersion) {
  console.error(
    `package:deb: debian/changelog has version ${debianVersion}, but package.json has ${version}. ` +
      `Add an entry for ${expectedVersion} to debian/changelog.`,
  );
  process.exit(1);
}

mkdirSync(join(ROOT, 'var'), { recursive: true });
const buildDir = mkdtempSync(join(ROOT, 'var/deb-build-'));
try {
  fetchKoffiBinary(getKoffiBinaryDir(NODE_ARCHS[arch]));
  const source = join(buildDir, 'dmiod');
  cpSync(join(ROOT, 'debian'), join(source, 'debian'), { recursive: true });
  for (const dir of ['node_modules', 'scripts']) symlinkSync(join(ROOT, dir), join(source, dir));
  // Nothing is compiled, so build-essential, the built-in build dependency, is not needed.
  const args = ['--build=binary', '--no-sign', '--no-pre-clean', '--ignore-builtin-builddeps'];
  const { status, stdout, stderr } = spawnSync(
    'dpkg-buildpackage',
    [...args, `--host-arch=${arch}`],
    {
      cwd: source,
      encoding: 'utf8',
      env: { ...process.env, TMPDIR: buildDir },
    },
  );
  if (status === 0) {
    const name = readdirSync(buildDir).find((file) => file.endsWith('.deb'));
    renameSync(join(buildDir, name), join(ROOT, 'var', name));
    console.log(join(ROOT, 'var', name));
  } else {
    console.error(`${stdout}${stderr}package:deb: dpkg-buildpackage failed with the error above.`);
    process.exitCode = 1;
  }
} finally {
  rmSync(buildDir, { recursive: true, force: true });
}

/** Returns Debian's name of the architecture to build for. Exits if the command line is wrong. */
function parseArch() {
  const names = Object.keys(NODE_ARCHS);
  try {
    const { arch = names.find((name) => NODE_ARCHS[name] === process.arch) } = parseArgs({
      options: { arch: { type: 'string' } },
    }).values;
    if (names.includes(arch)) return arch;
    throw new Error(`dmiod does not support the architecture ${arch ?? process.arch}`);
  } catch (error) {
    const usage = `npm run package:deb -- [--arch ${names.join('|')}]`;
    console.error(`package:deb: ${error.message}\nUsage: ${usage}`);
    return process.exit(2);
  }
}

/**
 * Downloads the npm package that package-lock.json pins for `dir`, unless it is installed. npm itself
 * installs only the binary for this machine.
 * @throws Error if the download fails, or does not have the pinned checksum
 */
function fetchKoffiBinary(dir) {
  if (existsSync(join(ROOT, dir))) return;
  const pinned = JSON.parse(readFileSync(join(ROOT, 'package-lock.json'), 'utf8')).packages[dir];
  const spec = `${dir.replace('node_modules/', '')}@${pinned.version}`;
  const pack = ['pack', '--json', '--pack-destination', buildDir, spec];
  const [{ filename, integrity }] = JSON.parse(execFileSync('npm', pack, options));
  if (integrity !== pinned.integrity)
    throw new Error(`${spec} does not have the checksum that package-lock.json lists`);
  execFileSync('tar', ['--extract', '--no-same-owner', '--file', filename], { cwd: buildDir });
  renameSync(join(buildDir, 'package'), join(ROOT, dir));
}
