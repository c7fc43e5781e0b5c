// The Jest hooks for tests with the daemons of move-hosts.ts.
import { mkdtempSync } from 'node:fs';
import { join } from 'node:path';

import { createTempDir } from '../util/temp-dir.ts';
import { killHosts, type HostOptions } from './move-hosts.ts';
import { TEST_ENGINE } from './programs.ts';

export const HOST_OPTIONS: HostOptions = { engine: TEST_ENGINE };

/** Gives each test of the file a new directory for its hosts, and kills their daemons afterward. */
export function useMoveFixture(): { readonly dir: string } {
  const root = createTempDir();
  const fixture = { dir: root };
  beforeEach(() => {
    fixture.dir = mkdtempSync(join(root, 't'));
  });
  afterEach(killHosts);
  return fixture;
}
