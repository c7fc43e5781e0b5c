// Implements `npm run package:deb`, which builds var/dmiod_VERSION_ARCH.deb with debhelper (see
// debian/rules) and prints its path.
//
// dpkg-buildpackage writes its results to the parent of the source directory, and its work files to
// debian/. The build therefore runs in a temporary directory in var/, which has a copy of debian/
// and links to the directories that debian/rules uses.
import { execFileSync, spawnSync } from 'node:child_process';
import { cpSync, mkdirSync, mkdtempSync, readdirSync, readFileSync } from 'node:fs';
import { renameSync, rmSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';
import { ensureRequirements, PACKAGE_REQUIREMENTS } from '../dist/test/support/requirements.js';
import { ROOT } from './system/files.js';

const wording = { subject: 'The package build needs', retryHint: 'run npm run package:deb again' };
if (!ensureRequirements(PACKAGE_REQUIREMENTS, wording)) process.exit(1);

const { version } = JSON.parse(readFileSync(join(ROOT, 'package.json'), 'utf8'));
const options = { cwd: ROOT, encoding: 'utf8' };
const debianVersion = execFileSync('dpkg-parsechangelog', ['-SVersion'], options).trim();
// dpkg sorts 1.0.0~rc.1 before 1.0.0, but would take 1.0.0-rc.1 for a later revision of 1.0.0.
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
  const source = join(buildDir, 'dmiod');
  cpSync(join(ROOT, 'debian'), join(source, 'debian'), { recursive: true });
  for (const dir of ['node_modules', 'scripts']) symlinkSync(join(ROOT, dir), join(source, dir));
  // Nothing is compiled, so build-essential, the built-in build dependency, is not needed.
  const args = ['--build=binary', '--no-sign', '--no-pre-clean', '--ignore-builtin-builddeps'];
  const { status, stdout, stderr } = spawnSync('dpkg-buildpackage', args, {
    cwd: source,
    encoding: 'utf8',
    env: { ...process.env, TMPDIR: buildDir },
  });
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
