// Unpacks the data that released versions have written. write-fixture.sh describes the content.
import { execFileSync } from 'node:child_process';
import { createHash } from 'node:crypto';
import { readdirSync, readFileSync, statSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { crc32c } from '../../../core/base/crc32c.ts';
import { ROOT } from '../root.ts';

/** The SHA-256 of each version's archive. Never change or remove an entry. */
export const FIXTURES: Readonly<Record<string, string>> = {
  '1.0.0-rc.2': '58f5aa86a5346f8b3d04d0e41b4702295842c1d3d8789c5415cd98431b1af2bd',
  '1.0.0-rc.3': 'a492ad775eb956a10fc46d0768a40048501d7377a8ad0f5bf64c494dd7f268e2',
};

type Scenario =
  'clean' | 'degraded' | 'crashed' | 'labeled' | 'pair' | 'failed-schedule' | 'zeroing' | 'revoked';

export function hashBytes(bytes: Uint8Array): string {
  return createHash('sha256').update(bytes).digest('hex');
}

function listFiles(dir: string): string[] {
  return readdirSync(dir, { recursive: true, encoding: 'utf8' })
    .map((name) => join(dir, name))
    .filter((file) => statSync(file).isFile());
}

/** Returns the SHA-256 of each of these files, and of each file in these directories. */
export function hashFiles(...paths: readonly string[]): Record<string, string> {
  const files = paths.flatMap((path) => (statSync(path).isFile() ? [path] : listFiles(path)));
  return Object.fromEntries(files.map((file) => [file, hashBytes(readFileSync(file))]));
}

/** Unpacks a scenario into `dir`, and points the paths in its records and configuration there. */
export function unpackFixture(version: string, scenario: Scenario, dir: string): void {
  const input = readFileSync(join(ROOT, `test/support/formats/${version}.tar.gz`));
  if (hashBytes(input) !== FIXTURES[version])
    throw new Error(`the fixture of ${version} has changed. Restore it, and fix the product`);
  const flags = ['--no-same-owner', '--warning=no-timestamp', '--strip-components=1'];
  execFileSync('tar', ['-xz', ...flags, scenario], { cwd: dir, input });
  for (const file of listFiles(dir).filter((name) => /\.(json|toml)$/.test(name)))
    writeFileSync(
      file,
      readFileSync(file, 'utf8').replaceAll(`/tmp/dmiod-fixture/${scenario}`, dir),
    );
}

/** Stores a 32-bit field in the encoded superblock `block`, together with a matching checksum. */
export function setSuperblockField(block: Uint8Array, offset: number, value: number): void {
  const view = new DataView(block.buffer, block.byteOffset);
  view.setUint32(offset, value, true);
  view.setUint32(8, 0, true);
  view.setUint32(8, crc32c(block, 0, 8192), true);
}
