// Reads the repository's files for the checks in test/unit/repository.
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../root.ts';

export interface SourceFile {
  /** The path relative to the repository root, for example `core/base/assert.ts`. */
  readonly path: string;
  readonly text: string;
}

const GENERATED_DIRS = new Set(['node_modules', 'dist', 'var', 'coverage']);

/**
 * Returns all files whose names end in `suffix`, sorted by path. Skips generated and hidden
 * directories.
 */
export function readSourceFiles(suffix: string): readonly SourceFile[] {
  const files: SourceFile[] = [];
  const walk = (dir: string): void => {
    for (const entry of readdirSync(join(ROOT, dir), { withFileTypes: true })) {
      const path = dir === '' ? entry.name : `${dir}/${entry.name}`;
      if (entry.isDirectory()) {
        if (!GENERATED_DIRS.has(entry.name) && !entry.name.startsWith('.')) walk(path);
      } else if (entry.name.endsWith(suffix)) {
        files.push({ path, text: readFileSync(join(ROOT, path), 'utf8') });
      }
    }
  };
  walk('');
  return files.sort((a, b) => (a.path < b.path ? -1 : 1));
}
