// The lock that keeps two backups out of one directory. It ends with the process at the latest.

import { once } from 'node:events';
import { constants } from 'node:fs';
import { createServer } from 'node:net';
import { ERRNO } from '../../core/base/errno.ts';
import { ControlError } from '../../core/control/error.ts';
import { LOCK, systemCalls } from '../os/syscalls.ts';
import { getErrorCode } from '../os/system-error.ts';
import { ignore, type DirectoryHandle } from './directory-handle.ts';

const LOCK_FILE = '.lock';

export interface Lock {
  close(): Promise<unknown>;
}

/**
 * Locks the directory with flock(2), or for this host alone if the filesystem cannot do that.
 * @throws ControlError with code `busy` if another backup holds the lock, or a filesystem error
 */
export async function lockDirectory(directory: DirectoryHandle): Promise<Lock> {
  const file =
    (await directory.createFile(LOCK_FILE).catch(ignore('EEXIST'))) ??
    (await directory.openFile(LOCK_FILE, constants.O_RDWR));
  const errno = systemCalls().flock(file.fd, LOCK.EX | LOCK.NB);
  if (errno === ERRNO.OK) return file;
  await file.close();
  if (errno === ERRNO.EAGAIN) throw busyError();
  return lockOnThisHost(directory);
}

/**
 * Binds an abstract Unix socket that is named after the directory. That is enough, because a
 * directory belongs to one device, which only one host serves at a time.
 */
async function lockOnThisHost(directory: DirectoryHandle): Promise<Lock> {
  const { dev, ino } = await directory.handle.stat({ bigint: true });
  const server = createServer((client) => client.destroy()).unref();
  await once(server.listen(`\0dmiod-backup-${dev}-${ino}`), 'listening').catch((error: unknown) => {
    throw getErrorCode(error) === 'EADDRINUSE' ? busyError() : error;
  });
  return { close: () => once(server.close(), 'close') };
}

function busyError(): ControlError {
  return new ControlError('busy', 'another backup is writing to it. Wait for that one to finish');
}
