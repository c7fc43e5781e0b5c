// Removes files from dist/ whose source file no longer exists, because `tsc -b` leaves them in
// place. Without this step, a deleted test would keep running from its compiled copy.
// Also links dist/test/bin/node to this Node.js, for the PATH of the tests (test/support/process/run.ts).
import { existsSync, mkdirSync, readdirSync, rmSync, symlinkSync } from 'node:fs';
import { join, relative } from 'node:path';

const root = join(import.meta.dirname, '..');
const dist = join(root, 'dist');

for (const entry of existsSync(dist) ? readdirSync(dist, { recursive: true }) : []) {
  const emitted = /^(.*)\.(?:d\.ts|js|js\.map)$/.exec(entry);
  if (/^(bin|cockpit|csi|csi-test)\//.test(entry)) continue; // These directories hold bundles.
  const hasSource = ['ts', 'tsx'].some((kind) => existsSync(join(root, `${emitted?.[1]}.${kind}`)));
  if (emitted !== null && !hasSource) {
    const path = join(dist, entry);
    rmSync(path);
    console.log(`removed ${relative(root, path)}: its source file no longer exists`);
  }
}

mkdirSync(join(dist, 'test/bin'), { recursive: true });
rmSync(join(dist, 'test/bin/node'), { force: true });
symlinkSync(process.execPath, join(dist, 'test/bin/node'));
