// The shared types of the benchmark, which compares dmiod with other NBD servers. It uses these
// terms:
//
// - A load is the I/O that a client generates.
// - A row is one line of the result table: a load and the setup on which the load runs.
// - A candidate is a server, or a configuration of one, that is measured on a row.
// - A trial is one measurement of one candidate, and produces a sample.
// - A round is one trial of every candidate.
// - A cell holds all samples of one candidate on one row.

export type Pattern = 'randread' | 'randwrite' | 'randrw' | 'read' | 'write' | 'idle';

export interface Load {
  /** One of fio's access patterns, or `idle`, which connects and sends no requests. */
  readonly pattern: Pattern;
  readonly blockBytes: number;
  /** Requests in flight on each connection. */
  readonly depth: number;
  readonly connections: number;
  /**
   * `fua` sets FUA on every write. `flush` sends a FLUSH after every 32 writes on a connection, and
   * `commit` after every write.
   */
  readonly sync: 'none' | 'fua' | 'flush' | 'commit';
  /**
   * If set, a fio job ends early once it has transferred this much, and does not repeat the offsets
   * of earlier runs.
   */
  readonly maxBytes?: number;
  /** If set, fio applies the load for this long before it starts to measure. */
  readonly rampSeconds?: number;
  /**
   * The load generator. `own` is the benchmark's built-in client, which exists because fio's NBD
   * engine cannot send FUA or hold 256 connections cheaply.
   */
  readonly client: 'fio' | 'own';
}

export type LegCount = 1 | 2 | 3;
export type Transport = 'unix' | 'tcp';
/**
 * `same` pins server and client to one CPU, `apart` pins them to different CPUs, and `free` pins
 * neither.
 */
export type CpuPinning = 'free' | 'same' | 'apart';

export interface Row {
  readonly name: string;
  readonly load: Load;
  readonly legs: LegCount;
  /**
   * If set, the server exports this many single-leg devices, each with its own connection.
   * Otherwise all connections share one device.
   */
  readonly devices?: number;
  readonly transport: Transport;
  readonly pin: CpuPinning;
}

/** What the client reports about one run, over all of its connections. */
export interface LoadResult {
  readonly requests: number;
  readonly bytes: number;
  readonly seconds: number;
  /** Latency percentiles in microseconds, or null if no requests were sent. */
  readonly p50Us: number | null;
  readonly p99Us: number | null;
  readonly p999Us: number | null;
  /**
   * The busiest connection's request count divided by the least busy one's. Null for fio or one
   * connection.
   */
  readonly unevenness: number | null;
}

/** The results of one trial. A metric that the trial does not measure is null. */
export interface Metrics {
  readonly requestsPerSecond: number | null;
  readonly mibPerSecond: number | null;
  readonly p50Us: number | null;
  readonly p99Us: number | null;
  readonly p999Us: number | null;
  /** The busiest connection's request count divided by the least busy one's. */
  readonly unevenness: number | null;
  /**
   * The user and system CPU time of all the server's processes and threads, in microseconds per
   * request.
   */
  readonly cpuUsPerRequest: number | null;
  /** The server's CPU time as a percentage of the elapsed time. 100 is one fully used CPU. */
  readonly cpuPercent: number | null;
  /** The sum of VmHWM (peak resident memory) over the server's processes. */
  readonly memoryMib: number | null;
  /** The time from starting the server to receiving its NBD greeting. */
  readonly startMs: number | null;
}

export interface Sample extends Metrics {
  readonly round: number;
  /** The one-minute load average before the trial, which shows how busy the machine was. */
  readonly loadAverage: number;
}

export type Metric = keyof Metrics;

export interface Candidate {
  readonly label: string;
  /** Runs one trial. Rejects with the reason if the measurement fails. */
  readonly runTrial: (round: number) => Promise<Metrics>;
}

export interface Cell {
  readonly label: string;
  readonly samples: readonly Sample[];
  /**
   * The errors of the failed trials, or null if none failed. One failure excludes the whole cell
   * from medians and ratios, but the JSON report keeps its samples.
   */
  readonly failure: string | null;
}

/** The result of one row: its name, and one cell per candidate. */
export interface ComparisonResult {
  readonly name: string;
  readonly cells: readonly Cell[];
}
