// Divides the test files into suites by their directories. jest.config.js runs one suite at a time.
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

/** The files of other suites that the suite `clients` repeats, because they run the distribution's NBD programs. */
export const WITH_CURRENT_CLIENTS = [
  'integration/interop/table',
  'integration/interop/tls',
  'integration/interop/tls-legs',
  'integration/interop/tls-revocation',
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
