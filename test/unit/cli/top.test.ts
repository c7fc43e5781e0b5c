// The screen of `dmio top`, line by line, on terminals of all sizes.
import { countsSince, topLines } from '../../../cli/format/stats.ts';
import type { Seen, View } from '../../../cli/format/top.ts';
import { FIRST_VIEW, pressed, remembered, topFrame } from '../../../cli/format/top.ts';
import type { DeviceCounts, StatsReport } from '../../../core/control/status.ts';
import { IoStats } from '../../../core/stats/io-stats.ts';
import { reportOf } from '../../../core/stats/report.ts';
import { device, leg } from '../../support/daemon/status-builders.ts';
import { plainText } from '../../../cli/format/text.ts';

const WRITE = 1;
const MIB_SECTORS = 2048;

/** A device whose clients write, and two legs. */
class Counted {
  private readonly clients = new IoStats();
  private readonly legs = [new IoStats(), new IoStats()];

  write(times: number, ms: number): void {
    for (let i = 0; i < times; i += 1) {
      this.clients.note(WRITE, MIB_SECTORS, ms, 0);
      for (const one of this.legs) one.note(WRITE, MIB_SECTORS, ms, 0);
    }
  }

  report(timeMs: number): StatsReport {
    const legs = this.legs.map((one, index) => {
      return { index, leg: leg(index).leg, io: reportOf(one, true) };
    });
    const counts: DeviceCounts = { name: 'data', io: reportOf(this.clients, true), legs };
    return { timeMs, devices: [counts] };
  }
}

/** Two seconds of 100 quick writes, after slow ones long ago. */
function counted(): readonly DeviceCounts[] {
  const disk = new Counted();
  disk.write(1000, 500);
  const before = disk.report(0);
  disk.write(99, 0.1);
  disk.write(1, 20);
  return countsSince(before, disk.report(2000));
}

const COUNTS = counted();
const SEEN: Seen = {
  devices: [device()],
  counts: COUNTS,
  seconds: 2,
  history: remembered(remembered(new Map(), COUNTS, 4), COUNTS, 2),
};
const RAMP = ' .:-=+*#@';
const frame = (seen: Seen, view: View = FIRST_VIEW, rows = 12, columns = 80): readonly string[] =>
  topFrame(seen, view, { rows, columns, ramp: RAMP }).map(plainText);

it('latencies are those of the interval, not since the start', () => {
  const write = COUNTS[0]?.io.write;
  expect(write).toMatchObject({ requests: 100, bytes: 100 * 2 ** 20 });
  expect(write?.p50Us).toBeLessThan(120);
  expect(write?.p99Us).toBeLessThan(120);
  expect(write?.maxUs).toBeGreaterThanOrEqual(20_000);
});

it('a healthy mirror in 80 columns', () => {
  expect(frame(SEEN)).toEqual([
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

it('a leg that failed or is slow has a mark and a word, a resync its bar', () => {
  const legs = [leg(0, { slow: true }), leg(1, { state: 'failed', reason: 'write error EIO' })];
  const progress = { doneBytes: 2 ** 29, totalBytes: 2 ** 30, bytesPerSecond: 2 ** 27 };
  const resync = { ...progress, etaSeconds: 4, paused: false };
  const lines = frame({ ...SEEN, devices: [device({ state: 'degraded', legs, resync })] });
  expect(lines).toContain(' ! leg 1  failed     /srv/b.img  write error EIO');
  expect(lines.find((line) => line.includes('leg 0'))).toMatch(/^ ! leg 0 {2}slow /);
  expect(lines).toContain('   resync  [==========>.........]  50.0 %  128 MiB/s  about 4 s left');
});

it.each([
  [24, 80],
  [24, 200],
  [8, 60],
  [3, 20],
  [1, 1],
])('%i rows, %i columns hold what fits, whatever is shown', (rows, columns) => {
  const many = Array.from({ length: 20 }, (_, i) => device({ name: `a-device-with-name-${i}` }));
  const seen = { ...SEEN, devices: [...many, device()] };
  for (const view of [FIRST_VIEW, { ...FIRST_VIEW, chosen: 'data', isAlone: true }]) {
    const lines = frame(seen, view, rows, columns);
    if (rows >= 8) expect(lines).toHaveLength(rows);
    if (rows >= 24)
      expect(Math.max(...lines.map((line) => line.length))).toBeLessThanOrEqual(columns);
  }
});

it('what is hidden is said, and the chosen device is never', () => {
  const devices = ['a', 'b', 'c', 'd', 'e', 'f'].map((name) => device({ name }));
  const seen = { ...SEEN, devices };
  expect(frame(seen)).toContain('  (11 more lines do not fit)');
  const lines = frame(seen, { ...FIRST_VIEW, chosen: 'e' });
  expect(lines).toContain('   (3 devices above)');
  expect(lines.some((line) => line.startsWith('>5 e '))).toBe(true);
});

it('keys choose, sort, show one device and go back', () => {
  const bad = device({
    name: 'vm',
    state: 'degraded',
    legs: [leg(0), leg(1, { state: 'failed' })],
  });
  const seen = { ...SEEN, devices: [device(), bad, device({ name: 'a' })] };
  const after = (...keys: readonly string[]): View =>
    keys.reduce((view, key) => pressed(view, key, seen), FIRST_VIEW);
  expect(after('down', 'down', 'down')).toMatchObject({ chosen: 'vm', isAlone: false });
  expect(after('down', 'up', 'up').chosen).toBe('a');
  expect(after('enter')).toMatchObject({ chosen: 'a', isAlone: true });
  expect(after('2')).toMatchObject({ chosen: 'data', isAlone: true });
  expect(after('2', 'escape').isAlone).toBe(false);
  expect(after('9')).toEqual(FIRST_VIEW);
  // By throughput, latency, state, and by name again.
  expect(after('s', '1').chosen).toBe('data');
  expect(after('s', 's', 's', '1').chosen).toBe('vm');
  expect(after('s', 's', 's', 's')).toEqual(FIRST_VIEW);
});

it('one device has its status, its past, and each operation', () => {
  const lines = frame(SEEN, { ...FIRST_VIEW, chosen: 'data', isAlone: true }, 24);
  expect(lines).toContain('  leg 1  in-sync  /srv/b.img');
  expect(lines).toContain('throughput, last 2 min 18 s, peak 50M/s');
  expect(lines.find((line) => line.startsWith('  clients  write'))).toMatch(/ 50 +50M +0 +103 us/);
  expect(lines.at(-1)).toContain('Esc back');
});

it('legs are listed by number, in whatever order they have come', () => {
  const turned = <T extends { readonly legs: readonly unknown[] }>(
    all: readonly T[],
  ): readonly T[] => all.map((one) => ({ ...one, legs: one.legs.toReversed() }));
  const seen = { ...SEEN, devices: turned(SEEN.devices), counts: turned(SEEN.counts) };
  expect(frame(seen)).toEqual(frame(SEEN));
  const alone = { ...FIRST_VIEW, chosen: 'data', isAlone: true };
  expect(frame(seen, alone, 24)).toEqual(frame(SEEN, alone, 24));
  expect(topLines(seen.counts, 2, seen.devices)).toEqual(topLines(COUNTS, 2, SEEN.devices));
});

it('in a pipe it is a table', () => {
  const lines = topLines(COUNTS, 2, [device({ legs: [leg(0), leg(1, { slow: true })] })]);
  expect(lines).toHaveLength(4);
  expect(lines[1]).toMatch(/^data +0 +0 B\/s +50 +50 MiB\/s .* in-sync$/);
  expect(lines[3]).toMatch(/^ {2}leg 1 .* slow$/);
  expect(topLines([], 2, [])).toEqual(['no devices']);
});
