/** What devices and their legs have done in the last hour, for who looks only now. */
import { assert } from '../../core/base/assert.ts';
import type {
  DeviceCounts,
  HistoryReport,
  IoCounts,
  IoHistory,
  StatsReport,
} from '../../core/control/status.ts';

const EVERY_MS = 15_000;
const VALUES = 3_600_000 / EVERY_MS;

/** Two numbers of 4 bytes each quarter of a minute: 2 KB an hour. */
class Line {
  private readonly bytesPerSecond = new Float32Array(VALUES);
  private readonly latencyUs = new Float32Array(VALUES).fill(NaN);
  private before: IoCounts;

  constructor(io: IoCounts) {
    this.before = io;
  }

  add(io: IoCounts, seconds: number): void {
    const sumOf = ({ read, write }: IoCounts, key: 'bytes' | 'requests' | 'totalUs'): number =>
      read[key] + write[key];
    const since = (key: 'bytes' | 'requests' | 'totalUs'): number =>
      // Counters begin anew with the device.
      Math.max(0, sumOf(io, key) - sumOf(this.before, key));
    put(this.bytesPerSecond, since('bytes') / seconds);
    put(this.latencyUs, since('totalUs') / since('requests'));
    this.before = io;
  }

  get history(): IoHistory {
    return {
      bytesPerSecond: Array.from(this.bytesPerSecond, Math.round),
      latencyUs: Array.from(this.latencyUs, (us) => (Number.isFinite(us) ? Math.round(us) : null)),
    };
  }
}

function put(values: Float32Array, value: number): void {
  values.copyWithin(0, 1);
  values[VALUES - 1] = value;
}

interface Device {
  readonly io: Line;
  /** By number and name. */
  readonly legs: ReadonlyMap<
    string,
    { readonly index: number; readonly leg: string; readonly io: Line }
  >;
}

export class History {
  private readonly ask: (name?: string) => Promise<StatsReport>;
  private devices = new Map<string, Device>();
  private timeMs = Date.now();
  private timer: NodeJS.Timeout | null = null;
  private isAsking = false;

  /** `ask`: for one device, or for all. */
  constructor(ask: (name?: string) => Promise<StatsReport>) {
    this.ask = ask;
  }

  start(): void {
    this.timer = setInterval(() => void this.look(), EVERY_MS);
    this.timer.unref();
  }

  stop(): void {
    if (this.timer !== null) clearInterval(this.timer);
  }

  private async look(): Promise<void> {
    // A device that does not answer now is left out, and the others with it: an hour is long.
    if (this.isAsking) return;
    this.isAsking = true;
    await this.ask().then(
      (report) => this.add(report),
      () => undefined,
    );
    this.isAsking = false;
  }

  /** Of one that was made a moment ago. */
  private async begin(name: string): Promise<Device> {
    const { devices } = await this.ask(name);
    const [counts] = devices;
    assert(counts !== undefined, 'the device has no statistics');
    const device = added(undefined, counts, 1);
    this.devices.set(name, device);
    return device;
  }

  add({ timeMs, devices }: StatsReport): void {
    const seconds = Math.max(1, timeMs - this.timeMs) / 1000;
    this.timeMs = timeMs;
    this.devices = new Map(
      devices.map((counts) => [counts.name, added(this.devices.get(counts.name), counts, seconds)]),
    );
  }

  /** @throws ControlError what `ask` throws */
  async of(name: string): Promise<HistoryReport> {
    const device = this.devices.get(name) ?? (await this.begin(name));
    const legs = [...device.legs.values()].map((leg) => ({ ...leg, io: leg.io.history }));
    return { name, timeMs: this.timeMs, everyMs: EVERY_MS, io: device.io.history, legs };
  }
}

function added(before: Device | undefined, { io, legs }: DeviceCounts, seconds: number): Device {
  const next = (line: Line | undefined, counts: IoCounts): Line => {
    if (line === undefined) return new Line(counts);
    line.add(counts, seconds);
    return line;
  };
  return {
    io: next(before?.io, io),
    legs: new Map(
      legs.map(({ index, leg, io: counts }) => {
        const key = `${index} ${leg}`;
        return [key, { index, leg, io: next(before?.legs.get(key)?.io, counts) }];
      }),
    ),
  };
}
