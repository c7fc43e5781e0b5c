// Prepares the path of a Unix socket before the daemon listens on it.

import { lstatSync, unlinkSync } from 'node:fs';
import { connect } from 'node:net';
import { dirname } from 'node:path';

import { ControlError } from '../../core/control/error.ts';
import { validateSocketPath } from '../net/listen.ts';
import { makeDirectory } from './mkdir.ts';
import { getErrorCode, describeError } from './system-error.ts';

/**
 * Creates the parent directory of `path`, and removes a socket that a dead process left there.
 * `label` names the socket in error messages.
 * @throws ControlError with code `address-in-use` if a process may still be listening, or `io` if
 *   the path is invalid, is not a socket, or cannot be prepared.
 */
export async function removeStaleSocket(path: string, label: string): Promise<void> {
  const problem = validateSocketPath(path);
  if (problem !== undefined) throw new ControlError('io', `${label} ${path}: ${problem}`);
  try {
    makeDirectory(dirname(path));
  } catch (error) {
    throw new ControlError('io', `${label} ${path}: ${describeError(error)}`);
  }
  const stats = lstatSync(path, { throwIfNoEntry: false });
  if (stats === undefined) return;
  if (!stats.isSocket()) {
    throw new ControlError('io', `${label} ${path}: the path exists and is not a socket`);
  }
  if (await isSocketLive(path)) {
    throw new ControlError(
      'address-in-use',
      `${label} ${path}: another process is already listening on it`,
    );
  }
  try {
    unlinkSync(path);
  } catch (error) {
    if (getErrorCode(error) !== 'ENOENT') {
      throw new ControlError('io', `${label} ${path}: ${describeError(error)}`);
    }
  }
}

/**
 * Returns false only if connecting fails with ECONNREFUSED, because no other result proves that the
 * socket is dead.
 */
function isSocketLive(path: string): Promise<boolean> {
  return new Promise((resolve) => {
    const probe = connect(path);
    probe.once('connect', () => {
      probe.destroy();
      resolve(true);
    });
    probe.once('error', (error) => resolve(getErrorCode(error) !== 'ECONNREFUSED'));
  });
}
