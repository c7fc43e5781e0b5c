// Usage: install-image.js DIR
//
// Installs the files of the container image below DIR: those of the Debian package, the CSI driver,
// the licenses of both, and the running Node.js. kubernetes/Containerfile runs this script.
import { execFileSync } from 'node:child_process';
import { cpSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join, resolve } from 'node:path';
import { ROOT } from './system/files.js';

const root = resolve(process.argv[2]);
const runScript = (name, args, env = {}) =>
  execFileSync(process.execPath, [join(ROOT, 'scripts', name), ...args], {
    encoding: 'utf8',
    env: { ...process.env, ...env },
  });

runScript('install-system.js', ['--package'], { DESTDIR: root });
cpSync(process.execPath, join(root, 'usr/bin/node'));
cpSync(join(ROOT, 'dist/csi'), join(root, 'usr/lib/dmiod/csi'), { recursive: true });
writeFileSync(
  join(root, 'usr/bin/dmiod-csi'),
  '#!/bin/sh\nexec /usr/bin/node /usr/lib/dmiod/csi/dmiod-csi.js "$@"\n',
  { mode: 0o755 },
);
cpSync(join(ROOT, 'kubernetes/run-dmiod'), join(root, 'usr/bin/run-dmiod'));
const doc = join(root, 'usr/share/doc/dmiod');
mkdirSync(doc, { recursive: true });
writeFileSync(
  join(doc, 'copyright'),
  readFileSync(join(ROOT, 'debian/copyright'), 'utf8') +
    runScript('list-licenses.js', ['dist/csi/packages.json']),
);
// The controller does not run as root, and the checkout may be readable only by its owner.
execFileSync('chmod', ['-R', 'u=rwX,go=rX', root]);
