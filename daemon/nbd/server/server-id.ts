import { createHash } from 'node:crypto';
import { hostname } from 'node:os';
import { resolve } from 'node:path';

/**
 * Returns the ID by which mirrors recognize this server (core/remote/known-server.ts). The ID is derived
 * instead of stored, so that it survives a failed state directory, and differs on a renamed clone of the host.
 */
export function computeServerId(stateDir: string): string {
  const identity = `${hostname()}\0${resolve(stateDir)}`;
  return createHash('sha256').update(identity).digest('hex').slice(0, 16);
}
