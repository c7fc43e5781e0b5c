/*
 * Creates the identity that a mirror presents to the NBD servers of its legs (the copies of its
 * data). A dmiod server lets only the writer with the highest `number` (the writer epoch) write to
 * an export, which fences a host that served the mirror earlier. See core/nbd/writer.ts.
 */

import { randomBytes } from 'node:crypto';
import { hostname } from 'node:os';

import type { Writer } from '../../core/nbd/writer.ts';

/**
 * Returns a writer with this host's name, and with the ID and epoch in `recorded`, which were
 * stored when the mirror last ran. If `recorded` is omitted, the ID is random and the epoch is the
 * current time in milliseconds. Of two hosts that start a mirror, the later one then has the higher
 * epoch, even if it could not ask a server for the current epoch.
 */
export function createWriter(recorded?: Pick<Writer, 'id' | 'number'>): Writer {
  return { id: randomBytes(8).toString('hex'), number: Date.now(), ...recorded, host: hostname() };
}
