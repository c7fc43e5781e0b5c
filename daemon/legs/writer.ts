import { randomBytes } from 'node:crypto';
import { hostname } from 'node:os';

import type { Writer } from '../../core/nbd/writer.ts';

/**
 * Who a device is to the servers of its legs: as it is on record, or a new one. Its number begins at the time of day,
 * so that the later of two hosts has the higher one also at a server that neither could ask.
 */
export function createWriter(recorded?: Pick<Writer, 'id' | 'number'>): Writer {
  return { id: randomBytes(8).toString('hex'), number: Date.now(), ...recorded, host: hostname() };
}
