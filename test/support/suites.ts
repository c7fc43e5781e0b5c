// Divides the test files into suites by their directories, with exceptions for slow files. jest.config.js
// runs one suite at a time.
import { existsSync, readdirSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from './root.ts';

/**
 * Each directory in test/system is a suite. `.ci/run` runs `vm`, `clients` and a part of `qemu`, and the soak runs
 * all of them.
 */
export const SYSTEM_SUITES = readdirSync(join(ROOT, 'test/system'));

/** The directories of each suite, relative to test/. */
export const SUITE_DIRS: Readonly<Record<string, readonly string[]>> = {
  quick: ['unit', 'sim', 'commands', 'model'],
  integration: ['integration'],
  ...Object.fromEntries(SYSTEM_SUITES.map((name) => [name, [`system/${name}`]])),
};

/** The files of `quick` that run in `integration` instead, so that `npm test` stays below four minutes. */
export const TOO_SLOW_FOR_QUICK = [
  'commands/adopt',
  'commands/assemble',
  'commands/bad-blocks',
  'commands/checksums',
  'commands/conditions',
  'commands/corrupt-source',
  'commands/current-legs',
  'commands/daemon-process',
  'commands/deleted-state',
  'commands/disk-legs',
  'commands/dropped-writes',
  'commands/enlarged-legs',
  'commands/existing-data',
  'commands/failing-state-dir',
  'commands/foreign-metadata',
  'commands/live-changes',
  'commands/maintenance',
  'commands/migrate',
  'commands/leg-metadata',
  'commands/network',
  'commands/newer-formats',
  'commands/on-peer-loss',
  'commands/read-only',
  'commands/read-only-trust',
  'commands/remote-holes',
  'commands/resize',
  'commands/restart',
  'commands/restored-state',
  'commands/scrub-repair',
  'commands/serve',
  'commands/smaller-legs',
  'commands/unreadable-head',
  'commands/usage-errors',
  'commands/used-disks',
  'unit/mirror/diverged-legs',
  'unit/repository/jest-run',
];

/**
 * The files of `integration` that form the soak's suite `slow` instead, so that CI stays below an hour. A
 * file may be listed only if it is not the sole end-to-end test of a feature.
 */
export const TOO_SLOW_FOR_CI = [
  'integration/bench',
  'integration/departure-unwritable',
  'integration/frozen-filesystem',
  'integration/model-witness',
  'integration/mounted-legs',
  'integration/outdating',
  'integration/peer-advice',
  'integration/proportional-work',
  'integration/recovery-page',
  'integration/roles',
  'integration/sim/exhaustive',
  'integration/slow-bad-sector',
];

/** The files of other suites that the suite `clients` repeats, because they run the distribution's NBD programs. */
export const WITH_CURRENT_CLIENTS = [
  'integration/interop/*',
  'integration/remote-conformance',
  'integration/commands/clients',
  'integration/commands/remote-legs',
];

/** Returns whether the suite has a setup.ts, which builds the images of its guests or containers. */
export function hasSetup(suite: string): boolean {
  return existsSync(join(ROOT, 'test/system', suite, 'setup.ts'));
}

/**
 * The files in test/integration that CI repeats on the node engine, because each engine implements
 * client sockets, TLS and file I/O separately. `interop/table` runs every client with TLS too.
 */
export const ON_BOTH_ENGINES = [
  'interop/conformance',
  'interop/table',
  'stuck-leg',
  'block-device',
  'engine',
];
