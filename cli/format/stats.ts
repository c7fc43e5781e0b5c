/**
 * Formats the daemon's I/O counters as tables for `dmio stats` and `dmio top`, and computes the
 * difference between two samples. These functions do no I/O.
 *
 * The daemon counts requests by operation, both for each device (requests from clients) and for
 * each leg. Counters accumulate from the start of the device. Latencies are in microseconds.
 */
import { formatBytes } from '../../core/base/units.ts';
import type {
  DeviceCounts,
  DeviceStatus,
  IoCounts,
  LegStatus,
  OpCounts,
  StatsReport,
} from '../../core/control/status.ts';
import { sortByIndex, formatColumns, toShownState, type ShownState } from './text.ts';

const STATS_HEADER = [
  '',
  'op',
  'requests',
  'errors',
  'bytes',
  'mean',
  'p50',
  'p99',
  'p99.9',
  'max',
];

export function formatStats({ devices }: StatsReport): string[] {
  if (devices.length === 0) return ['no devices'];
  return devices.flatMap((device, i) => (i === 0 ? [] : ['']).concat(formatDeviceTable(device)));
}

function formatDeviceTable({ name, io, ...counts }: DeviceCounts): string[] {
  const legs = sortByIndex(counts.legs);
  const rows = [STATS_HEADER, ...formatOpRows('clients', io)];
  for (const { index, io: legIo } of legs) rows.push(...formatOpRows(`leg ${index}`, legIo));
  const paths = legs.map(({ index, leg }) => `  leg ${index}: ${leg}`);
  return [name, ...formatColumns(rows, '  '), ...paths, ...formatHitRate(counts.checksumCache)];
}

function formatHitRate(counts: DeviceCounts['checksumCache']): string[] {
  const reads = counts === undefined ? 0 : counts.hits + counts.misses;
  if (counts === undefined || reads === 0) return [];
  const percent = Math.floor((1000 * counts.hits) / reads) / 10;
  return [`  checksum cache: ${percent}% hits in ${reads} verified reads`];
}

function formatOpRows(label: string, io: IoCounts): string[][] {
  const used = Object.entries(io).filter(([, { requests }]) => requests > 0);
  if (used.length === 0) return [[label, '-']];
  return used.map(([op, counts], i) => [i === 0 ? label : '', op, ...formatCountCells(counts)]);
}

function formatCountCells({
  requests,
  errors,
  bytes,
  meanUs,
  p50Us,
  p99Us,
  p999Us,
  maxUs,
}: OpCounts): string[] {
  const times = [meanUs, p50Us, p99Us, p999Us, maxUs].map(formatLatency);
  return [String(requests), String(errors), formatBytes(bytes), ...times];
}

/**
 * Formats microseconds with a suitable unit: 800 as `800 us`, 1500 as `1.50 ms`, and null as `-`.
 */
export function formatLatency(us: number | null): string {
  if (us === null) return '-';
  if (us < 1000) return `${Math.round(us)} us`;
  const value = us < 1e6 ? us / 1000 : us / 1e6;
  const digits = value < 10 ? 2 : value < 100 ? 1 : 0;
  return `${value.toFixed(digits)} ${us < 1e6 ? 'ms' : 's'}`;
}

const TOP_HEADER = [
  ...['', 'reads/s', 'read', 'writes/s', 'written', 'flushes/s', 'read mean', 'write mean'],
  ...['read p50', 'p99', 'write p50', 'p99', 'state'],
];

/**
 * Returns one report of `dmio top` for output that is not a terminal, with a row for each device
 * and leg. `counts` is the I/O during an interval of `seconds` (see `diffStats`), and `devices`
 * supplies the states.
 */
export function formatTopBatch(
  counts: readonly DeviceCounts[],
  seconds: number,
  devices: readonly DeviceStatus[],
): string[] {
  const rows = [TOP_HEADER];
  for (const { name, io, legs } of counts) {
    const device = devices.find((each) => each.name === name);
    rows.push([name, ...formatRateCells(io, seconds), device?.state ?? '']);
    for (const { index, io: legIo } of sortByIndex(legs)) {
      const leg = device?.legs.find((each) => each.index === index);
      const state = leg === undefined ? '' : formatLegState(leg, device?.readOnly === true);
      rows.push([`  leg ${index}`, ...formatRateCells(legIo, seconds), state]);
    }
  }
  return devices.length === 0 ? ['no devices'] : formatColumns(rows);
}

/**
 * Returns the state to display for a leg. A leg that is in sync but much slower than the others is
 * shown as `slow`, so that the leg stands out.
 */
export function formatLegState({ state, slow }: LegStatus, isReadOnly: boolean): ShownState {
  return state === 'in-sync' && slow ? 'slow' : toShownState(state, isReadOnly);
}

function formatRateCells({ read, write, flush }: IoCounts, seconds: number): string[] {
  const rate = (value: number): number => (seconds > 0 ? Math.round(value / seconds) : 0);
  return [
    String(rate(read.requests)),
    `${formatBytes(rate(read.bytes))}/s`,
    String(rate(write.requests)),
    `${formatBytes(rate(write.bytes))}/s`,
    String(rate(flush.requests)),
    ...[read.meanUs, write.meanUs, read.p50Us, read.p99Us, write.p50Us, write.p99Us].map(
      formatLatency,
    ),
  ];
}

/**
 * Returns the I/O that completed between two samples, with the latency percentiles of that
 * interval. A device or leg that is absent from `before` is counted from zero.
 */
export function diffStats(before: StatsReport, now: StatsReport): readonly DeviceCounts[] {
  return now.devices.map((device) => {
    const earlier = before.devices.find(({ name }) => name === device.name);
    return {
      ...device,
      io: diffIoCounts(earlier?.io, device.io),
      legs: device.legs.map((leg) => {
        const earlierLeg = earlier?.legs.find((each) => each.leg === leg.leg);
        return { ...leg, io: diffIoCounts(earlierLeg?.io, leg.io) };
      }),
    };
  });
}

function diffIoCounts(before: IoCounts | undefined, now: IoCounts): IoCounts {
  return {
    read: diffOpCounts(before?.read, now.read),
    write: diffOpCounts(before?.write, now.write),
    flush: diffOpCounts(before?.flush, now.flush),
    discard: diffOpCounts(before?.discard, now.discard),
    zeroes: diffOpCounts(before?.zeroes, now.zeroes),
  };
}

/**
 * Returns the counters of one operation for the interval between two samples. The mean, the
 * percentiles and the maximum latency are computed for that interval alone. If the request count
 * went down, the device was restarted, so the earlier sample is ignored.
 */
function diffOpCounts(earlier: OpCounts | undefined, now: OpCounts): OpCounts {
  const before = earlier === undefined || earlier.requests > now.requests ? undefined : earlier;
  const requests = now.requests - (before?.requests ?? 0);
  const totalUs = now.totalUs - (before?.totalUs ?? 0);
  const previousCounts = new Map(before?.latencies);
  const latencies = (now.latencies ?? [])
    .map(([us, count]) => [us, count - (previousCounts.get(us) ?? 0)] as const)
    .filter(([, count]) => count > 0);
  return {
    requests,
    errors: now.errors - (before?.errors ?? 0),
    bytes: now.bytes - (before?.bytes ?? 0),
    totalUs,
    meanUs: requests === 0 ? null : totalUs / requests,
    p50Us: computeQuantileUs(latencies, 0.5),
    p99Us: computeQuantileUs(latencies, 0.99),
    p999Us: computeQuantileUs(latencies, 0.999),
    maxUs: computeQuantileUs(latencies, 1),
    latencies,
  };
}

/**
 * A latency histogram, as pairs of a bucket's upper bound in microseconds and the bucket's request
 * count.
 */
type Latencies = NonNullable<OpCounts['latencies']>;

/**
 * Returns the latency that the fraction `ratio` of the requests did not exceed (0.99 gives the 99th
 * percentile), or null if the histogram is empty.
 */
export function computeQuantileUs(latencies: Latencies, ratio: number): number | null {
  const sorted = latencies.toSorted(([a], [b]) => a - b);
  let left = Math.ceil(ratio * sorted.reduce((sum, [, count]) => sum + count, 0));
  for (const [us, count] of sorted) {
    left -= count;
    if (left <= 0) return us;
  }
  return null;
}
