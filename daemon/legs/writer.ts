/*
 * Creates the identity that a mirror presents to the NBD servers of its legs. A dmiod server lets
 * only the writer with the highest `number` (the writer epoch) write to an export. See
 * core/nbd/writer.ts.
 */

import { randomBytes } from 'node:crypto';
import { hostname } from 'node:os';

import type { Writer } from '../../core/nbd/writer.ts';

/**
 * Returns the writer with the stored ID and epoch, or a new writer if `recorded` is omitted. A new
 * epoch is the current time in milliseconds, so that the later of two hosts has the higher epoch
 * even on a server that neither host could query.
 */
export function createWriter(recorded?: Pick<Writer, 'id' | 'number'>): Writer {
  return { id: randomBytes(8).toString('hex'), number: Date.now(), ...recorded, host: hostname() };
}
