// Tests the screen of `dmio top` line by line, for several terminal sizes, using made-up I/O
// counters.
import { diffStats, formatTopBatch } from '../../../cli/format/stats.ts';
import type { TopModel, TopView } from '../../../cli/format/top.ts';
import { INITIAL_VIEW, handleKey, appendHistory, renderTopFrame } from '../../../cli/format/top.ts';
import type { DeviceCounts, StatsReport } from '../../../core/control/status.ts';
import { IoStats } from '../../../core/stats/io-stats.ts';
import { toIoReport } from '../../../core/stats/report.ts';
import { makeDeviceStatus, makeLegStatus } from '../../support/daemon/status-builders.ts';
import { plainText, type Line, clipToSize } from '../../../cli/format/text.ts';

const WRITE = 1;
const MIB_SECTORS = 2048;

/** The I/O counters of a two-leg mirror that receives 1 MiB writes. */
class FakeDeviceStats {
  private readonly clients = new IoStats();
  private readonly legs = [new IoStats(), new IoStats()];

  /** Counts `times` writes with a latency of `ms` each, for the device and for both legs. */
  write(times: number, ms: number): void {
    for (let i = 0; i < times; i += 1) {
      this.clients.record(WRITE, MIB_SECTORS, ms, 0);
      for (const stats of this.legs) stats.record(WRITE, MIB_SECTORS, ms, 0);
    }
  }

  /** Returns the cumulative counters, with `timeMs` as their timestamp. */
  report(timeMs: number): StatsReport {
    const legs = this.legs.map((stats, index) => {
      return { index, leg: makeLegStatus(index).leg, io: toIoReport(stats, true) };
    });
    const counts: DeviceCounts = { name: 'data', io: toIoReport(this.clients, true), legs };
    return { timeMs, devices: [counts] };
  }
}

/**
 * Returns the counters of a two-second interval with 99 writes of 0.1 ms and one of 20 ms. The 1000
 * slow writes before the interval must not affect the result.
 */
function sampleCounts(): readonly DeviceCounts[] {
  const disk = new FakeDeviceStats();
  disk.write(1000, 500);
  const before = disk.report(0);
  disk.write(99, 0.1);
  disk.write(1, 20);
  return diffStats(before, disk.report(2000));
}

const COUNTS = sampleCounts();
const SAMPLE: TopModel = {
  devices: [makeDeviceStatus()],
  counts: COUNTS,
  seconds: 2,
  history: appendHistory(appendHistory(new Map(), COUNTS, 4), COUNTS, 2),
};
/** The characters of a sparkline, from the lowest value to the highest. */
const RAMP = ' .:-=+*#@';
/** Returns the lines of one screen, without colors. */
const renderFrame = (
  sample: TopModel,
  view = INITIAL_VIEW,
  rows = 12,
  columns = 80,
): readonly string[] => renderTopFrame(sample, view, { rows, columns, ramp: RAMP }).map(plainText);

it('computes latencies over the last interval, not since the device started', () => {
  const write = COUNTS[0]?.io.write;
  expect(write).toMatchObject({ requests: 100, bytes: 100 * 2 ** 20 });
  expect(write?.p50Us).toBeLessThan(120);
  expect(write?.p99Us).toBeLessThan(120);
  expect(write?.maxUs).toBeGreaterThanOrEqual(20_000);
});

it('renders a healthy mirror in 80 columns', () => {
  expect(renderFrame(SAMPLE)).toEqual([
    'data is HEALTHY: all 2 legs are in sync.',
    '',
    '          state      read/s  write/s  ops/s     p50     p99            last 38 s',
    '>1 data   in-sync        0B      50M     50   103us   103us                   =@',
    '   leg 0  in-sync        0B      50M     50   103us   103us                   =@',
    '   leg 1  in-sync        0B      50M     50   103us   103us                   =@',
    ...['', '', '', '', ''],
    'q quit   s sort: name   up, down, Enter or 1-9: details',
  ]);
});

it('marks and labels failed and slow legs, and shows a progress bar for a resync', () => {
  const legs = [
    makeLegStatus(0, { slow: true }),
    makeLegStatus(1, { state: 'failed', reason: 'write error EIO' }),
  ];
  const progress = { doneBytes: 2 ** 29, totalBytes: 2 ** 30, bytesPerSecond: 2 ** 27 };
  const resync = { ...progress, etaSeconds: 4, paused: false };
  const lines = renderFrame({
    ...SAMPLE,
    devices: [makeDeviceStatus({ state: 'degraded', legs, resync })],
  });
  expect(lines).toContain(' ! leg 1  failed     /srv/b.img  write error EIO');
  expect(lines.find((line) => line.includes('leg 0'))).toMatch(/^ ! leg 0 {2}slow /);
  expect(lines).toContain('   resync  [==========>.........]  50.0 %  128 MiB/s  about 4 s left');
});

const MANY_DEVICES: TopModel = {
  ...SAMPLE,
  devices: [
    ...Array.from({ length: 20 }, (_, i) => makeDeviceStatus({ name: `a-device-with-name-${i}` })),
    makeDeviceStatus(),
  ],
};
const DETAIL_VIEW: TopView = { ...INITIAL_VIEW, selected: 'data', isDetailView: true };

it.each([
  [24, 80],
  [24, 200],
])('fits every view into %i rows and %i columns', (rows, columns) => {
  for (const view of [INITIAL_VIEW, DETAIL_VIEW]) {
    const lines = renderFrame(MANY_DEVICES, view, rows, columns);
    expect(lines).toHaveLength(rows);
    expect(Math.max(...lines.map((line) => line.length))).toBeLessThanOrEqual(columns);
  }
});

it('fills a terminal of 8 rows and 60 columns, and keeps the key help in the last row', () => {
  for (const view of [INITIAL_VIEW, DETAIL_VIEW]) {
    const lines = renderFrame(MANY_DEVICES, view, 8, 60);
    expect(lines).toHaveLength(8);
    expect(lines.at(-1)).toMatch(/^q quit /);
  }
});

// A frame can be larger than a tiny terminal. `Screen.draw` clips each frame as this test does.
it.each([
  {
    rows: 3,
    columns: 20,
    list: ['All devices are', '    HEALTHY: 21', expect.stringContaining('more lines')],
    detail: ['data is HEALTHY: all', expect.stringContaining('more lines'), 'q quit   Esc back  >'],
  },
  { rows: 1, columns: 1, list: ['>'], detail: ['>'] },
])('shows clipped views in $rows rows and $columns columns', ({ rows, columns, list, detail }) => {
  const draw = (view: TopView): readonly Line[] =>
    clipToSize({ rows, columns }, renderFrame(MANY_DEVICES, view, rows, columns));
  expect(draw(INITIAL_VIEW)).toEqual(list);
  expect(draw(DETAIL_VIEW)).toEqual(detail);
});

it('reports hidden lines, and keeps the selected device visible', () => {
  const devices = ['a', 'b', 'c', 'd', 'e', 'f'].map((name) => makeDeviceStatus({ name }));
  const sample = { ...SAMPLE, devices };
  expect(renderFrame(sample)).toContain('  (11 more lines do not fit)');
  const lines = renderFrame(sample, { ...INITIAL_VIEW, selected: 'e' });
  expect(lines).toContain('   (3 devices above)');
  expect(lines.some((line) => line.startsWith('>5 e '))).toBe(true);
});

it('handles the keys that select, sort, open the detail view and go back', () => {
  const degraded = makeDeviceStatus({
    name: 'vm',
    state: 'degraded',
    legs: [makeLegStatus(0), makeLegStatus(1, { state: 'failed' })],
  });
  const sample = {
    ...SAMPLE,
    devices: [makeDeviceStatus(), degraded, makeDeviceStatus({ name: 'a' })],
  };
  /** Returns the view that results from pressing `keys` in the initial view. */
  const pressKeys = (...keys: readonly string[]): TopView =>
    keys.reduce((view, key) => handleKey(view, key, sample), INITIAL_VIEW);
  expect(pressKeys('down', 'down', 'down')).toMatchObject({ selected: 'vm', isDetailView: false });
  expect(pressKeys('down', 'up', 'up').selected).toBe('a');
  expect(pressKeys('enter')).toMatchObject({ selected: 'a', isDetailView: true });
  expect(pressKeys('2')).toMatchObject({ selected: 'data', isDetailView: true });
  expect(pressKeys('2', 'escape').isDetailView).toBe(false);
  expect(pressKeys('9')).toEqual(INITIAL_VIEW);
  // The `s` key cycles through the sort orders: throughput, latency, state, name.
  expect(pressKeys('s', '1').selected).toBe('data');
  expect(pressKeys('s', 's', 's', '1').selected).toBe('vm');
  expect(pressKeys('s', 's', 's', 's')).toEqual(INITIAL_VIEW);
});

it('shows the status, history and per-operation counters in the detail view', () => {
  const lines = renderFrame(SAMPLE, { ...INITIAL_VIEW, selected: 'data', isDetailView: true }, 24);
  expect(lines).toContain('  leg 1   in-sync  /srv/b.img');
  expect(lines).toContain('throughput, last 2 min 18 s, peak 50M/s');
  expect(lines.find((line) => line.startsWith('  clients  write'))).toMatch(/ 50 +50M +0 +103 us/);
  expect(lines.at(-1)).toContain('Esc back');
});

it('lists legs by number, regardless of their order in the input', () => {
  const reverseLegs = <T extends { readonly legs: readonly unknown[] }>(
    items: readonly T[],
  ): readonly T[] => items.map((item) => ({ ...item, legs: item.legs.toReversed() }));
  const sample = {
    ...SAMPLE,
    devices: reverseLegs(SAMPLE.devices),
    counts: reverseLegs(SAMPLE.counts),
  };
  expect(renderFrame(sample)).toEqual(renderFrame(SAMPLE));
  const detailView = { ...INITIAL_VIEW, selected: 'data', isDetailView: true };
  expect(renderFrame(sample, detailView, 24)).toEqual(renderFrame(SAMPLE, detailView, 24));
  expect(formatTopBatch(sample.counts, 2, sample.devices)).toEqual(
    formatTopBatch(COUNTS, 2, SAMPLE.devices),
  );
});

it('prints a plain table in batch mode', () => {
  const lines = formatTopBatch(COUNTS, 2, [
    makeDeviceStatus({ legs: [makeLegStatus(0), makeLegStatus(1, { slow: true })] }),
  ]);
  expect(lines).toHaveLength(4);
  expect(lines[1]).toMatch(/^data +0 +0 B\/s +50 +50 MiB\/s .* in-sync$/);
  expect(lines[3]).toMatch(/^ {2}leg 1 .* slow$/);
  expect(formatTopBatch([], 2, [])).toEqual(['no devices']);
});
