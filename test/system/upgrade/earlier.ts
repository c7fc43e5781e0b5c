// The earlier version from which this suite upgrades.
import { execFileSync } from 'node:child_process';
import { existsSync, mkdirSync, rmSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../../support/root.ts';

/** The commit of the previous release. After a release, pin the commit of that release. */
const COMMIT = '50a7505f880e92e416b84b9b7486192204832c46';
export const EARLIER_VERSION = '1.0.0-rc.2';

const DIR = join(ROOT, 'var/upgrade', COMMIT);
export const EARLIER_BIN = join(DIR, 'dist/bin');
export const EARLIER_PACKAGE = join(DIR, 'earlier.deb');

/** Builds the programs and the package of the pinned commit with its own dependencies, unless they exist. */
export function buildEarlierVersion(): void {
  if (existsSync(EARLIER_PACKAGE)) return;
  rmSync(DIR, { recursive: true, force: true });
  mkdirSync(DIR, { recursive: true });
  const script = `set -o pipefail
    git -C "$0" archive ${COMMIT} | tar -x || { echo 'This suite needs the history: git fetch --unshallow'; exit 1; }
    npm ci || exit
    # That commit packages the Node.js behind this link, which npm 9 and 10 fail to keep.
    ln -sf ../node-linux-${process.arch}/bin/node node_modules/.bin/node
    npm run package:deb && mv var/dmiod_*.deb earlier.deb`;
  execFileSync('bash', ['-c', script, ROOT], { cwd: DIR, stdio: 'inherit' });
}
