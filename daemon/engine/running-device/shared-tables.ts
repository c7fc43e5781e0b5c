// The tables that all threads of the daemon share: the activity of the clients (`LOAD`), and the checksum cache.
import { getEnvironmentData, setEnvironmentData } from 'node:worker_threads';

import {
  chooseUnitCacheBytes,
  createUnitCacheMemory,
} from '../../../core/mirror/checksums/unit-cache.ts';
import { IoStats, LOAD } from '../../../core/stats/io-stats.ts';
import { readMemoryLimitBytes } from '../../host/os/cgroup.ts';

/** Further devices share rows, which only blurs the measurement. */
const ROWS = 64;
const LENGTH = ROWS * LOAD.ROW_LENGTH;
const TABLE_BYTES = LENGTH * Float64Array.BYTES_PER_ELEMENT;

/** Creates a value in the main thread, and returns a copy with the same shared memory in the later threads. */
function share<T extends object>(key: string, create: () => T): T {
  const value = (getEnvironmentData(key) as T | undefined) ?? create();
  setEnvironmentData(key, value);
  return value;
}

const loadMemory = share(
  'client-load',
  () => new SharedArrayBuffer(TABLE_BYTES + Uint32Array.BYTES_PER_ELEMENT),
);
const nextRow = new Uint32Array(loadMemory, TABLE_BYTES, 1);

export const CLIENT_LOAD = new Float64Array(loadMemory, 0, LENGTH);

export const CHECKSUM_CACHE = share('checksum-cache', () =>
  createUnitCacheMemory(chooseUnitCacheBytes(readMemoryLimitBytes())),
);

/** Returns the counters for the clients of a new device, which also count in `CLIENT_LOAD`. */
export function createClientStats(): IoStats {
  return new IoStats(CLIENT_LOAD.subarray((Atomics.add(nextRow, 0, 1) % ROWS) * LOAD.ROW_LENGTH));
}
