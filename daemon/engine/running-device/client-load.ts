// The table of client activity (`LOAD`) that all threads of the daemon share.
import { getEnvironmentData, setEnvironmentData } from 'node:worker_threads';

import { IoStats, LOAD } from '../../../core/stats/io-stats.ts';

/** Further devices share rows, which only blurs the measurement. */
const ROWS = 64;
const LENGTH = ROWS * LOAD.ROW_LENGTH;
const TABLE_BYTES = LENGTH * Float64Array.BYTES_PER_ELEMENT;
const KEY = 'client-load';

const memory =
  (getEnvironmentData(KEY) as SharedArrayBuffer | undefined) ??
  new SharedArrayBuffer(TABLE_BYTES + Uint32Array.BYTES_PER_ELEMENT);
setEnvironmentData(KEY, memory);
const nextRow = new Uint32Array(memory, TABLE_BYTES, 1);

export const CLIENT_LOAD = new Float64Array(memory, 0, LENGTH);

/** Returns the counters for the clients of a new device, which also count in `CLIENT_LOAD`. */
export function createClientStats(): IoStats {
  return new IoStats(CLIENT_LOAD.subarray((Atomics.add(nextRow, 0, 1) % ROWS) * LOAD.ROW_LENGTH));
}
