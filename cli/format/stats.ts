/** Counters as tables for people. Pure. */
import { formatBytes } from '../../core/base/units.ts';
import type {
  DeviceCounts,
  DeviceStatus,
  IoCounts,
  LegStatus,
  OpCounts,
  StatsReport,
} from '../../core/control/status.ts';
import { byNumber, columns, type ShownState } from './text.ts';

const HEAD = ['', 'op', 'requests', 'errors', 'bytes', 'mean', 'p50', 'p99', 'p99.9', 'max'];

/** `stats`: everything since the device was started. */
export function statsLines({ devices }: StatsReport): string[] {
  if (devices.length === 0) return ['no devices'];
  return devices.flatMap((device, i) => (i === 0 ? [] : ['']).concat(deviceTable(device)));
}

function deviceTable({ name, io, ...counts }: DeviceCounts): string[] {
  const legs = byNumber(counts.legs);
  const rows = [HEAD, ...opRows('clients', io)];
  for (const { index, io: legIo } of legs) rows.push(...opRows(`leg ${index}`, legIo));
  const paths = legs.map(({ index, leg }) => `  leg ${index}: ${leg}`);
  return [name, ...columns(rows, '  '), ...paths];
}

function opRows(who: string, io: IoCounts): string[][] {
  const used = Object.entries(io).filter(([, { requests }]) => requests > 0);
  if (used.length === 0) return [[who, '-']];
  return used.map(([op, counts], i) => [i === 0 ? who : '', op, ...cells(counts)]);
}

function cells({
  requests,
  errors,
  bytes,
  meanUs,
  p50Us,
  p99Us,
  p999Us,
  maxUs,
}: OpCounts): string[] {
  const times = [meanUs, p50Us, p99Us, p999Us, maxUs].map(timeText);
  return [String(requests), String(errors), formatBytes(bytes), ...times];
}

/** 800 -> `800 us`, 1500 -> `1.50 ms`. */
export function timeText(us: number | null): string {
  if (us === null) return '-';
  if (us < 1000) return `${Math.round(us)} us`;
  const value = us < 1e6 ? us / 1000 : us / 1e6;
  const digits = value < 10 ? 2 : value < 100 ? 1 : 0;
  return `${value.toFixed(digits)} ${us < 1e6 ? 'ms' : 's'}`;
}

const TOP_HEAD = [
  ...['', 'reads/s', 'read', 'writes/s', 'written', 'flushes/s', 'read mean', 'write mean'],
  ...['read p50', 'p99', 'write p50', 'p99', 'state'],
];

/**
 * `top` in a pipe: what was done in these seconds, a line for each device and leg. The first two times are means.
 */
export function topLines(
  counts: readonly DeviceCounts[],
  seconds: number,
  devices: readonly DeviceStatus[],
): string[] {
  const rows = [TOP_HEAD];
  for (const { name, io, legs } of counts) {
    const device = devices.find((each) => each.name === name);
    rows.push([name, ...rateCells(io, seconds), device?.state ?? '']);
    for (const { index, io: legIo } of byNumber(legs)) {
      const leg = device?.legs.find((each) => each.index === index);
      const state = leg === undefined ? '' : legWord(leg);
      rows.push([`  leg ${index}`, ...rateCells(legIo, seconds), state]);
    }
  }
  return devices.length === 0 ? ['no devices'] : columns(rows);
}

/** One that is slow stands out, though it has everything. */
export function legWord({ state, slow }: LegStatus): ShownState {
  return state === 'in-sync' && slow ? 'slow' : state;
}

function rateCells({ read, write, flush }: IoCounts, seconds: number): string[] {
  const rate = (value: number): number => (seconds > 0 ? Math.round(value / seconds) : 0);
  return [
    String(rate(read.requests)),
    `${formatBytes(rate(read.bytes))}/s`,
    String(rate(write.requests)),
    `${formatBytes(rate(write.bytes))}/s`,
    String(rate(flush.requests)),
    ...[read.meanUs, write.meanUs, read.p50Us, read.p99Us, write.p50Us, write.p99Us].map(timeText),
  ];
}

/** What was done between two reports, with the latencies of that time. */
export function countsSince(before: StatsReport, now: StatsReport): readonly DeviceCounts[] {
  return now.devices.map((device) => {
    const earlier = before.devices.find(({ name }) => name === device.name);
    return {
      ...device,
      io: ioSince(earlier?.io, device.io),
      legs: device.legs.map((leg) => {
        const same = earlier?.legs.find((each) => each.leg === leg.leg);
        return { ...leg, io: ioSince(same?.io, leg.io) };
      }),
    };
  });
}

function ioSince(before: IoCounts | undefined, now: IoCounts): IoCounts {
  return {
    read: opSince(before?.read, now.read),
    write: opSince(before?.write, now.write),
    flush: opSince(before?.flush, now.flush),
    discard: opSince(before?.discard, now.discard),
    zeroes: opSince(before?.zeroes, now.zeroes),
  };
}

/** A device that was restarted meanwhile counts from nothing. */
function opSince(earlier: OpCounts | undefined, now: OpCounts): OpCounts {
  const before = earlier === undefined || earlier.requests > now.requests ? undefined : earlier;
  const requests = now.requests - (before?.requests ?? 0);
  const totalUs = now.totalUs - (before?.totalUs ?? 0);
  const known = new Map(before?.latencies);
  const latencies = (now.latencies ?? [])
    .map(([us, count]) => [us, count - (known.get(us) ?? 0)] as const)
    .filter(([, count]) => count > 0);
  return {
    requests,
    errors: now.errors - (before?.errors ?? 0),
    bytes: now.bytes - (before?.bytes ?? 0),
    totalUs,
    meanUs: requests === 0 ? null : totalUs / requests,
    p50Us: quantileUs(latencies, 0.5),
    p99Us: quantileUs(latencies, 0.99),
    p999Us: quantileUs(latencies, 0.999),
    maxUs: quantileUs(latencies, 1),
    latencies,
  };
}

type Latencies = NonNullable<OpCounts['latencies']>;

/** The latency that this share of the requests did not exceed; null: there were none. */
export function quantileUs(latencies: Latencies, ratio: number): number | null {
  const sorted = latencies.toSorted(([a], [b]) => a - b);
  let left = Math.ceil(ratio * sorted.reduce((sum, [, count]) => sum + count, 0));
  for (const [us, count] of sorted) {
    left -= count;
    if (left <= 0) return us;
  }
  return null;
}
