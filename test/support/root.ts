// Locates the repository, so that tests can find its files from any working directory.

import { join } from 'node:path';

/**
 * The repository's root directory. This file runs as dist/test/support/root.js, three levels down.
 */
export const ROOT = join(import.meta.dirname, '../../..');
