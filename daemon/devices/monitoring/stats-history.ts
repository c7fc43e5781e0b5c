/**
 * Records the throughput and latency of each device and each mirror leg for the last hour, so that
 * a newly opened dashboard can show recent history. The history is kept only in memory.
 */
import { assert } from '../../../core/base/assert.ts';
import { ignore } from '../../../core/base/expected-errors.ts';
import { isControlError } from '../../../core/control/error.ts';
import type {
  DeviceCounts,
  HistoryReport,
  IoCounts,
  IoHistory,
  StatsReport,
} from '../../../core/control/status.ts';

const SAMPLE_INTERVAL_MS = 15_000;
const SAMPLE_COUNT = 3_600_000 / SAMPLE_INTERVAL_MS;

/**
 * One hour of samples of one device or leg, oldest first. A sample consists of the throughput and
 * the mean latency of reads and writes combined. Two 4-byte values every 15 seconds take about 2 KB
 * per hour. The mean latency is NaN, reported as null, for an interval without requests.
 */
class IoSeries {
  private readonly bytesPerSecond = new Float32Array(SAMPLE_COUNT).fill(NaN);
  private readonly latencyUs = new Float32Array(SAMPLE_COUNT).fill(NaN);
  private previous: IoCounts;
  /** The number of recorded samples, up to SAMPLE_COUNT. */
  length = 0;

  /** Creates an empty series. `io` is the baseline for the first sample. */
  constructor(io: IoCounts) {
    this.previous = io;
  }

  /**
   * Appends a sample and drops the oldest one, given the current cumulative counters and the
   * seconds since the previous sample. If the counters went down, the sample shows no I/O.
   */
  add(io: IoCounts, seconds: number): void {
    const sumReadWrite = (
      { read, write }: IoCounts,
      key: 'bytes' | 'requests' | 'totalUs',
    ): number => read[key] + write[key];
    const delta = (key: 'bytes' | 'requests' | 'totalUs'): number =>
      // Clamp a negative difference to 0, because the counters are reset when a device restarts.
      Math.max(0, sumReadWrite(io, key) - sumReadWrite(this.previous, key));
    pushSample(this.bytesPerSecond, delta('bytes') / seconds);
    pushSample(this.latencyUs, delta('totalUs') / delta('requests'));
    this.previous = io;
    this.length = Math.min(SAMPLE_COUNT, this.length + 1);
  }

  /** Returns the last `count` samples. Samples from before the series began are null. */
  getHistory(count: number): IoHistory {
    const listLast = (values: Float32Array): (number | null)[] =>
      Array.from(values.subarray(SAMPLE_COUNT - count), (value) =>
        Number.isFinite(value) ? Math.round(value) : null,
      );
    return { bytesPerSecond: listLast(this.bytesPerSecond), latencyUs: listLast(this.latencyUs) };
  }
}

function pushSample(values: Float32Array, value: number): void {
  values.copyWithin(0, 1);
  values[SAMPLE_COUNT - 1] = value;
}

interface DeviceSeries {
  readonly io: IoSeries;
  /** The series of each leg, keyed by the leg's index in the mirror and the leg's name. */
  readonly legs: ReadonlyMap<
    string,
    { readonly index: number; readonly leg: string; readonly io: IoSeries }
  >;
}

/** Samples the I/O counters of all devices periodically between `start` and `stop`. */
export class StatsHistory {
  private readonly fetchStats: (name?: string) => Promise<StatsReport>;
  private devices = new Map<string, DeviceSeries>();
  private timeMs = Date.now();
  private timer: NodeJS.Timeout | null = null;
  private isSampling = false;

  /**
   * @param fetchStats returns the counters of the named device, or of all devices if no name is
   *   given
   */
  constructor(fetchStats: (name?: string) => Promise<StatsReport>) {
    this.fetchStats = fetchStats;
  }

  start(): void {
    this.timer = setInterval(() => void this.sample(), SAMPLE_INTERVAL_MS);
    this.timer.unref();
  }

  stop(): void {
    if (this.timer !== null) clearInterval(this.timer);
  }

  private async sample(): Promise<void> {
    // Skip this sample for all devices if the previous fetch is still running, which a single slow
    // device can cause. A missed sample matters little in an hour of history.
    if (this.isSampling) return;
    this.isSampling = true;
    await this.fetchStats().then((report) => this.add(report), ignore(isControlError));
    this.isSampling = false;
  }

  private async startSeries(name: string): Promise<DeviceSeries> {
    const { devices } = await this.fetchStats(name);
    const [counts] = devices;
    assert(counts !== undefined, 'the device has no statistics');
    const device = appendSample(undefined, counts, 1);
    this.devices.set(name, device);
    return device;
  }

  add({ timeMs, devices }: StatsReport): void {
    const seconds = Math.max(1, timeMs - this.timeMs) / 1000;
    this.timeMs = timeMs;
    this.devices = new Map(
      devices.map((counts) => [
        counts.name,
        appendSample(this.devices.get(counts.name), counts, seconds),
      ]),
    );
  }

  /**
   * Returns the history of a device and its legs. For a device that has not been sampled yet,
   * starts and returns an empty history.
   * @throws ControlError from `fetchStats`, for example if the device does not exist
   */
  async getReport(name: string): Promise<HistoryReport> {
    const device = this.devices.get(name) ?? (await this.startSeries(name));
    const { length } = device.io;
    const io = device.io.getHistory(length);
    const legs = [...device.legs.values()].map((leg) => ({
      ...leg,
      io: leg.io.getHistory(length),
    }));
    return { name, timeMs: this.timeMs, everyMs: SAMPLE_INTERVAL_MS, io, legs };
  }
}

function appendSample(
  previous: DeviceSeries | undefined,
  { io, legs }: DeviceCounts,
  seconds: number,
): DeviceSeries {
  const advance = (series: IoSeries | undefined, counts: IoCounts): IoSeries => {
    if (series === undefined) return new IoSeries(counts);
    series.add(counts, seconds);
    return series;
  };
  return {
    io: advance(previous?.io, io),
    legs: new Map(
      legs.map(({ index, leg, io: counts }) => {
        const key = `${index} ${leg}`;
        return [key, { index, leg, io: advance(previous?.legs.get(key)?.io, counts) }];
      }),
    ),
  };
}
