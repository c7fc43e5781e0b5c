// Tests the contents of the Prometheus metrics page. test/integration/packaging/monitoring.test.ts validates
// the format with promtool.
import { REQ_OP } from '../../../core/block/op.ts';
import type { DeviceCounts } from '../../../core/control/status.ts';
import { NO_LEG_ERRORS } from '../../../core/control/status.ts';
import { IoStats } from '../../../core/stats/io-stats.ts';
import { toIoReport } from '../../../core/stats/report.ts';
import {
  renderMetricsPage,
  parseMetricsAddress,
} from '../../../daemon/devices/monitoring/metrics.ts';
import {
  makeDeviceStatus,
  SCRUB_WITH_MISMATCH,
  makeLegStatus,
} from '../../support/daemon/status-builders.ts';

/** A path with the characters that a Prometheus label value must escape. */
const LEG = '/srv/a "b"\\c';

const DEVICE = makeDeviceStatus({
  state: 'degraded',
  eventNr: 7,
  legs: [makeLegStatus(0, { leg: LEG, errors: { ...NO_LEG_ERRORS, write: 3 } })],
});

describe('the metrics page', () => {
  it('reports states and counters in the Prometheus text format', () => {
    const stats = new IoStats();
    stats.record(REQ_OP.READ, 8, 2, 0);
    const io = toIoReport(stats, true);
    const counts: DeviceCounts = { name: 'data', io, legs: [{ index: 0, leg: LEG, io }] };
    const lines = renderMetricsPage([DEVICE], [counts], 'full').split('\n');
    const label = 'leg="/srv/a \\"b\\"\\\\c"';
    expect(lines).toContain('dmiod_device_state{device="data",state="degraded"} 1');
    expect(lines).toContain('dmiod_device_event_number{device="data"} 7');
    expect(lines).toContain(`dmiod_leg_errors_total{device="data",${label},kind="write"} 3`);
    expect(lines).toContain('dmiod_device_requests_total{device="data",op="read"} 1');
    expect(lines).toContain('dmiod_device_request_bytes_total{device="data",op="read"} 4096');
    expect(lines).toContain(
      `dmiod_leg_request_seconds{device="data",${label},op="read",quantile="0.99"} 0.002`,
    );
    expect(lines).toContain('dmiod_device_request_seconds_count{device="data",op="read"} 1');
    // A latency of 2 ms is counted in the 2.048 ms bucket and in all larger buckets.
    const bucket = 'dmiod_device_latency_seconds_bucket{device="data",op="read"';
    expect(lines).toContain(`${bucket},le="0.001024"} 0`);
    expect(lines).toContain(`${bucket},le="0.002048"} 1`);
    expect(lines).toContain(`${bucket},le="+Inf"} 1`);
    expect(lines).toContain('dmiod_device_latency_seconds_sum{device="data",op="read"} 0.002');
    expect(lines).toContain(`dmiod_leg_latency_seconds_count{device="data",${label},op="read"} 1`);
  });

  it('has fewer than 90 series for a busy mirror, unless the full page is requested', () => {
    const stats = new IoStats();
    for (const op of [REQ_OP.READ, REQ_OP.WRITE, REQ_OP.FLUSH, REQ_OP.DISCARD, REQ_OP.WRITE_ZEROES])
      stats.record(op, 8, 2, 0);
    const io = toIoReport(stats, true);
    const device = makeDeviceStatus({ scrub: SCRUB_WITH_MISMATCH });
    const counts = {
      name: 'data',
      io,
      legs: device.legs.map(({ index, leg }) => ({ index, leg, io })),
    };
    const countSeries = (page: string): number => page.match(/^dmiod_/gm)?.length ?? 0;
    expect(countSeries(renderMetricsPage([device], [counts]))).toBeLessThan(90);
    expect(countSeries(renderMetricsPage([device], [counts], 'full'))).toBeGreaterThan(250);
  });

  it('reports the checksum coverage, unless checksums are off', () => {
    const render = (checksumCoverage: number | null): string =>
      renderMetricsPage([{ ...DEVICE, checksumCoverage }], []);
    expect(render(0.25)).toContain('dmiod_checksum_coverage_ratio{device="data"} 0.25\n');
    expect(render(null)).not.toContain('checksum_coverage');
  });

  it('omits the histograms of operations that have never occurred', () => {
    const stats = new IoStats();
    stats.record(REQ_OP.FLUSH, 0, 2, 0);
    const page = renderMetricsPage([], [{ name: 'data', io: toIoReport(stats, true), legs: [] }]);
    const ops = [...page.matchAll(/latency_seconds_count\{device="data",op="(.*)"\}/g)];
    expect(ops.map(([, op]) => op)).toEqual(['flush']);
  });

  it('reports redundancy, the remaining resync time and mismatched bytes', () => {
    const resync = { doneBytes: 1, totalBytes: 4, bytesPerSecond: 1, etaSeconds: 3, paused: false };
    const page = renderMetricsPage(
      [
        makeDeviceStatus(),
        makeDeviceStatus({ name: 'copied', resync, scrub: SCRUB_WITH_MISMATCH }),
        makeDeviceStatus({ name: 'plain', legs: [] }),
      ],
      [],
    );
    expect(page.match(/^dmiod_(?:device_safe|resync_left|legs_differ).*$/gm)).toEqual([
      'dmiod_device_safe{device="data"} 1',
      'dmiod_device_safe{device="copied"} 0',
      'dmiod_resync_left_seconds{device="copied"} 3',
      'dmiod_legs_differ_bytes{device="copied"} 1048576',
    ]);
  });

  it('has a listen address of the form [HOST]:PORT', () => {
    expect(parseMetricsAddress('127.0.0.1:9100')).toEqual({ host: '127.0.0.1', port: 9100 });
    expect(parseMetricsAddress('[::1]:9100')).toEqual({ host: '::1', port: 9100 });
    expect(parseMetricsAddress(':9100')).toEqual({ host: '127.0.0.1', port: 9100 });
    for (const bad of ['9100', 'host', 'host:', 'host:99999', 'a b:1', '::1:5']) {
      expect(parseMetricsAddress(bad)).toBeUndefined();
    }
  });
});
