// Builds the fio command line for a benchmark load, and parses fio's JSON report.
import * as z from 'zod';

/** The I/O that fio generates. */
export interface Load {
  readonly pattern: 'randread' | 'randwrite' | 'randrw' | 'read' | 'write';
  readonly blockBytes: number;
  /** The requests in flight. */
  readonly depth: number;
  /** If set, fio sends a FLUSH after this many writes. */
  readonly flushEvery?: number;
  /**
   * If set, fio ends early once it has transferred this much, and does not repeat the
   * offsets of earlier runs.
   */
  readonly maxBytes?: number;
  /** If set, fio applies the load for this long before it starts to measure. */
  readonly rampSeconds?: number;
}

/** The NBD export that fio accesses. */
interface FioTarget {
  readonly uri: string;
  readonly sizeBytes: number;
}

/** What fio reports about one run. */
export interface LoadResult {
  readonly requests: number;
  readonly bytes: number;
  readonly seconds: number;
  readonly p50Us: number;
  readonly p99Us: number;
}

/** Returns the command that runs `load` for `seconds`. */
export function buildFioArgs(load: Load, target: FioTarget, seconds: number): readonly string[] {
  const { pattern, blockBytes, depth, flushEvery, maxBytes, rampSeconds = 0 } = load;
  const { uri, sizeBytes } = target;
  return [
    'fio',
    '--name=bench',
    // Use threads, because each fio process would start a session and so get its own scheduler
    // autogroup, which would change the client's share of the CPU.
    '--thread',
    '--ioengine=nbd',
    `--uri=${uri}`,
    `--rw=${pattern}`,
    `--bs=${blockBytes}`,
    `--iodepth=${depth}`,
    `--size=${sizeBytes}`,
    '--norandommap',
    ...(maxBytes === undefined ? ['--time_based'] : [`--io_size=${maxBytes}`, '--randrepeat=0']),
    `--runtime=${Math.round(seconds * 1000)}ms`,
    `--ramp_time=${Math.round(rampSeconds * 1000)}ms`,
    '--group_reporting',
    '--unified_rw_reporting=mixed',
    '--lat_percentiles=1',
    '--clat_percentiles=0',
    '--percentile_list=50:99',
    ...(flushEvery === undefined ? [] : [`--fsync=${flushEvery}`]),
    '--output-format=json',
  ];
}

const nanoseconds = z.number().nonnegative();
const reportSchema = z.object({
  jobs: z.tuple([
    z.object({
      error: z.literal(0),
      mixed: z.object({
        io_bytes: z.number(),
        total_ios: z.number(),
        runtime: z.number().positive(),
        lat_ns: z.object({
          percentile: z.object({
            '50.000000': nanoseconds,
            '99.000000': nanoseconds,
          }),
        }),
      }),
    }),
  ]),
});

/**
 * Parses fio's output, ignoring any messages before and after the JSON. Reads and writes are
 * counted together, and latencies are converted to microseconds.
 * @throws if the text contains no valid report, or if the job failed.
 */
export function parseFioReport(text: string): LoadResult {
  const body = text.slice(text.indexOf('{'), text.lastIndexOf('}') + 1);
  const { mixed } = reportSchema.parse(JSON.parse(body)).jobs[0];
  const { percentile } = mixed.lat_ns;
  return {
    requests: mixed.total_ios,
    bytes: mixed.io_bytes,
    seconds: mixed.runtime / 1000,
    p50Us: percentile['50.000000'] / 1000,
    p99Us: percentile['99.000000'] / 1000,
  };
}
