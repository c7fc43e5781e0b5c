/** What devices and their legs have done in the last hour, for who looks only now. */
import { assert } from '../../core/base/assert.ts';
import type {
  DeviceCounts,
  HistoryReport,
  IoCounts,
  IoHistory,
  StatsReport,
} from '../../core/control/status.ts';

const SAMPLE_INTERVAL_MS = 15_000;
const SAMPLE_COUNT = 3_600_000 / SAMPLE_INTERVAL_MS;

/** Two numbers of 4 bytes each quarter of a minute: 2 KB an hour. */
class IoSeries {
  private readonly bytesPerSecond = new Float32Array(SAMPLE_COUNT);
  private readonly latencyUs = new Float32Array(SAMPLE_COUNT).fill(NaN);
  private previous: IoCounts;

  constructor(io: IoCounts) {
    this.previous = io;
  }

  add(io: IoCounts, seconds: number): void {
    const sumReadWrite = (
      { read, write }: IoCounts,
      key: 'bytes' | 'requests' | 'totalUs',
    ): number => read[key] + write[key];
    const delta = (key: 'bytes' | 'requests' | 'totalUs'): number =>
      // Counters begin anew with the device.
      Math.max(0, sumReadWrite(io, key) - sumReadWrite(this.previous, key));
    pushSample(this.bytesPerSecond, delta('bytes') / seconds);
    pushSample(this.latencyUs, delta('totalUs') / delta('requests'));
    this.previous = io;
  }

  get history(): IoHistory {
    return {
      bytesPerSecond: Array.from(this.bytesPerSecond, Math.round),
      latencyUs: Array.from(this.latencyUs, (us) => (Number.isFinite(us) ? Math.round(us) : null)),
    };
  }
}

function pushSample(values: Float32Array, value: number): void {
  values.copyWithin(0, 1);
  values[SAMPLE_COUNT - 1] = value;
}

interface DeviceSeries {
  readonly io: IoSeries;
  /** By number and name. */
  readonly legs: ReadonlyMap<
    string,
    { readonly index: number; readonly leg: string; readonly io: IoSeries }
  >;
}

export class StatsHistory {
  private readonly fetchStats: (name?: string) => Promise<StatsReport>;
  private devices = new Map<string, DeviceSeries>();
  private timeMs = Date.now();
  private timer: NodeJS.Timeout | null = null;
  private isSampling = false;

  /** `ask`: for one device, or for all. */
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
    // A device that does not answer now is left out, and the others with it: an hour is long.
    if (this.isSampling) return;
    this.isSampling = true;
    await this.fetchStats().then(
      (report) => this.add(report),
      () => undefined,
    );
    this.isSampling = false;
  }

  /** Of one that was made a moment ago. */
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

  /** @throws ControlError what `ask` throws */
  async getReport(name: string): Promise<HistoryReport> {
    const device = this.devices.get(name) ?? (await this.startSeries(name));
    const legs = [...device.legs.values()].map((leg) => ({ ...leg, io: leg.io.history }));
    return { name, timeMs: this.timeMs, everyMs: SAMPLE_INTERVAL_MS, io: device.io.history, legs };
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
