// The shared types of the benchmark, which uses these terms:
//
// - A row is a load and the setup on which the load runs.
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
  /** `fua` sets FUA on every write. `flush` sends a FLUSH after every 32 writes on a connection. */
  readonly sync: 'none' | 'fua' | 'flush';
  /**
   * `own` is the built-in client. fio's NBD engine cannot send FUA or hold 256 connections cheaply.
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
   * The number of single-leg devices, each with its own connection. The default is one shared
   * device.
   */
  readonly devices?: number;
  readonly transport: Transport;
  readonly pin: CpuPinning;
}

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
  readonly unevenness: number | null;
  /** User and system CPU time of all the server's processes and threads. */
  readonly cpuUsPerRequest: number | null;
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
  /** Why the cell is invalid, or null. The JSON report keeps the samples of a failed cell. */
  readonly failure: string | null;
}

export interface ComparisonResult {
  readonly name: string;
  readonly cells: readonly Cell[];
}
