// Implements `npm run package:image`, which builds the container image for Kubernetes from
// kubernetes/Containerfile. The image has the files of the Debian package and the CSI driver. The
// files are installed directly, so that the build also works on a host without Debian's tools.
import { execFileSync, spawnSync } from 'node:child_process';
import { cpSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { parseArgs } from 'node:util';
import { ROOT } from './system/files.js';

const BUILDERS = ['podman', 'docker', 'buildah'];
const USAGE = 'npm run package:image -- [--tag NAME:TAG] [--base IMAGE] [--builder PROGRAM]';

const { version } = JSON.parse(readFileSync(join(ROOT, 'package.json'), 'utf8'));
const { tag, base, builder = findBuilder() } = parseOptions();
// The image includes the Node.js binary that runs the installation script, so use the pinned one.
const nodePackage = join(ROOT, `node_modules/node-linux-${process.arch}`);
const runScript = (name, args, env = {}) =>
  execFileSync(join(nodePackage, 'bin/node'), [join(ROOT, 'scripts', name), ...args], {
    encoding: 'utf8',
    env: { ...process.env, ...env },
  });

const context = mkdtempSync(join(tmpdir(), 'dmiod-image-'));
try {
  installFiles(join(context, 'root'));
  const args = ['build', '--file', join(ROOT, 'kubernetes/Containerfile'), '--tag', tag];
  if (base !== undefined) args.push('--build-arg', `BASE=${base}`);
  const { status, error } = spawnSync(builder, [...args, context], { stdio: 'inherit' });
  if (status === 0) {
    console.log(`Built ${tag}. To publish the image, run: ${builder} push ${tag}`);
  } else {
    console.error(`package:image: ${builder} failed: ${error?.message ?? 'see the error above'}`);
    process.exitCode = 1;
  }
} finally {
  rmSync(context, { recursive: true, force: true });
}

/** Installs dmiod, the driver and the licenses of both below `root`. */
function installFiles(root) {
  runScript('install-system.js', ['--package'], { DESTDIR: root });
  cpSync(join(ROOT, 'dist/csi'), join(root, 'usr/lib/dmiod/csi'), { recursive: true });
  writeFileSync(
    join(root, 'usr/bin/dmiod-csi'),
    '#!/bin/sh\nexec /usr/lib/dmiod/node /usr/lib/dmiod/csi/dmiod-csi.js "$@"\n',
    { mode: 0o755 },
  );
  const doc = join(root, 'usr/share/doc/dmiod');
  mkdirSync(doc, { recursive: true });
  cpSync(join(nodePackage, 'LICENSE'), join(doc, 'node-licenses'));
  writeFileSync(
    join(doc, 'copyright'),
    readFileSync(join(ROOT, 'debian/copyright'), 'utf8').replace('licenses.gz', 'licenses') +
      runScript('list-licenses.js', ['dist/csi/packages.json']),
  );
  // The controller does not run as root, and the checkout may be readable only by its owner.
  execFileSync('chmod', ['-R', 'u=rwX,go=rX', root]);
}

function parseOptions() {
  const options = {
    tag: { type: 'string', default: `localhost/dmiod:${version}` },
    base: { type: 'string' },
    builder: { type: 'string' },
  };
  try {
    return parseArgs({ options }).values;
  } catch (error) {
    console.error(`package:image: ${error.message}\nUsage: ${USAGE}`);
    return process.exit(2);
  }
}

/** Returns the first builder that works. `docker info` fails if only the client is installed. */
function findBuilder() {
  const found = BUILDERS.find((name) => spawnSync(name, ['info']).status === 0);
  if (found !== undefined) return found;
  console.error(
    `package:image: none of ${BUILDERS.join(', ')} is installed and working. ` +
      'On Debian, run: sudo apt-get install podman',
  );
  return process.exit(1);
}
