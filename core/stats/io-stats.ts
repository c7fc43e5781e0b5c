/*
 * Cumulative I/O counters. Each exported device and each leg of a RAID 1 mirror has one `IoStats`,
 * which `dmio stats`, `dmio top` and the metrics endpoint report.
 */

import { sectorsToBytes } from '../base/units.ts';
import { REQ_OP, type ReqOp } from '../block/op.ts';
import { Histogram } from './histogram.ts';

/** The names of the operations in reports, in the same order as `IoStats.ops`. */
export const IO_OPS = ['read', 'write', 'flush', 'discard', 'zeroes'] as const;
export type IoOp = (typeof IO_OPS)[number];

const ZEROES_INDEX = 4;

/**
 * The counters for one type of operation. `bytes` counts only successful requests, whereas
 * `latency` includes failed ones.
 */
export class OpStats {
  errors = 0;
  bytes = 0;
  readonly latency = new Histogram();
}

/**
 * The layout of a load table, from which resync and scrub learn how busy the clients are. Each device
 * has a row with the number of its requests and the sum of their latencies. A row fills a cache line,
 * because the devices can run in different threads.
 */
export const LOAD = { REQUESTS: 0, BUSY_MS: 1, ROW_LENGTH: 8 } as const;

/** The counters of one device or leg since it was opened, with one entry per type of operation. */
export class IoStats {
  readonly ops: readonly OpStats[];
  /** A row of a load table. */
  readonly load: Float64Array;

  constructor(load: Float64Array = new Float64Array(LOAD.ROW_LENGTH)) {
    this.load = load;
    const ops: OpStats[] = [];
    while (ops.length < IO_OPS.length) ops.push(new OpStats());
    this.ops = ops;
  }

  /**
   * Counts a completed request. `errno` is 0 on success. This runs for every request and does not
   * allocate.
   */
  record(op: ReqOp, sectors: number, latencyMs: number, errno: number): void {
    // READ, WRITE, FLUSH and DISCARD have the values 0 to 3 and index the array directly.
    // WRITE_ZEROES has the value 9.
    const stats = this.ops[op === REQ_OP.WRITE_ZEROES ? ZEROES_INDEX : op]!;
    stats.latency.record(latencyMs);
    this.load[LOAD.REQUESTS]! += 1;
    this.load[LOAD.BUSY_MS]! += latencyMs;
    if (errno === 0) stats.bytes += sectorsToBytes(sectors);
    else stats.errors += 1;
  }
}
