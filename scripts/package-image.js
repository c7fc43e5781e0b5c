// Implements `npm run package:image`, which builds kubernetes/Containerfile with the first working builder.
import { spawnSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { parseArgs } from 'node:util';
import { ROOT } from './system/files.js';

const BUILDERS = ['podman', 'docker', 'buildah'];
const USAGE = 'npm run package:image -- [--tag NAME:TAG] [--base IMAGE] [--builder PROGRAM]';

const { version } = JSON.parse(readFileSync(join(ROOT, 'package.json'), 'utf8'));
const { tag, base, builder = findBuilder() } = parseOptions();
const args = ['build', '--file', 'kubernetes/Containerfile', '--tag', tag];
if (base !== undefined) args.push('--build-arg', `BASE=${base}`);
const { status, error } = spawnSync(builder, [...args, '.'], { cwd: ROOT, stdio: 'inherit' });
if (error !== undefined) console.error(`package:image: ${error.message}`);
process.exitCode = status ?? 1;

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
