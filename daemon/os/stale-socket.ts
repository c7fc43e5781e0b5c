import { lstatSync, unlinkSync } from 'node:fs';
import { connect } from 'node:net';
import { dirname } from 'node:path';

import { ControlError } from '../../core/control/error.ts';
import { socketPathError } from '../net/listen.ts';
import { makeFolder } from './mkdir.ts';
import { codeOf, reasonOf } from './system-error.ts';

/**
 * Makes room for a socket at `path`: its folder, and away with what a dead daemon left there.
 * @throws ControlError address-in-use: somebody answers; io: something that is no socket is in the way
 */
export async function clearStaleSocket(path: string, what: string): Promise<void> {
  const problem = socketPathError(path);
  if (problem !== undefined) throw new ControlError('io', `${what} ${path}: ${problem}`);
  try {
    makeFolder(dirname(path));
  } catch (error) {
    throw new ControlError('io', `${what} ${path}: ${reasonOf(error)}`);
  }
  const found = lstatSync(path, { throwIfNoEntry: false });
  if (found === undefined) return;
  if (!found.isSocket()) {
    throw new ControlError('io', `${what} ${path}: the path exists and is not a socket`);
  }
  if (await answers(path)) {
    throw new ControlError(
      'address-in-use',
      `${what} ${path}: another process is already listening on it`,
    );
  }
  try {
    unlinkSync(path);
  } catch (error) {
    if (codeOf(error) !== 'ENOENT') {
      throw new ControlError('io', `${what} ${path}: ${reasonOf(error)}`);
    }
  }
}

/** Only a refused connection proves that nobody is there. */
function answers(path: string): Promise<boolean> {
  return new Promise((tell) => {
    const probe = connect(path);
    probe.once('connect', () => {
      probe.destroy();
      tell(true);
    });
    probe.once('error', (error) => tell(codeOf(error) !== 'ECONNREFUSED'));
  });
}
