// Validates the metrics page and the packaged alert rules with promtool, Prometheus's own checker.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { REQ_OP } from '../../../core/block/op.ts';
import { IoStats } from '../../../core/stats/io-stats.ts';
import { toIoReport } from '../../../core/stats/report.ts';
import { renderMetricsPage } from '../../../daemon/devices/monitoring/metrics.ts';
import { makeDeviceStatus, SCRUB_WITH_MISMATCH } from '../../support/daemon/status-builders.ts';
import { ROOT } from '../../support/root.ts';
import { runSync } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const dir = createTempDir();

/**
 * Runs promtool with the shell arguments in `command`, and returns an empty string on success or
 * its output on failure.
 */
function promtool(command: string): string {
  const { code, stdout, stderr } = runSync(dir, 'sh', '-c', `promtool ${command}`);
  return code === 0 ? '' : `${stdout}${stderr}`;
}

it('accepts the metrics page', () => {
  const stats = new IoStats();
  stats.record(REQ_OP.READ, 8, 2, 0);
  const io = toIoReport(stats);
  const resync = { doneBytes: 1, totalBytes: 4, bytesPerSecond: 1, etaSeconds: 3, paused: false };
  const regions = { sizeBytes: 4096, total: 9, dirty: 1, outOfSync: 1 };
  const times = { dataTimeMs: 0, ageSeconds: 9, maxAgeSeconds: 5, overdue: true };
  const backup = { kind: 'backup', peer: '/backup', ...times, error: null } as const;
  const page = renderMetricsPage(
    [makeDeviceStatus({ resync, regions, scrub: SCRUB_WITH_MISMATCH, transfers: [backup] })],
    [{ name: 'data', io, legs: [{ index: 0, leg: '/srv/a.img', io }] }],
  );
  expect(page).toContain(
    'dmiod_transfer_age_seconds{device="data",kind="backup",peer="/backup"} 9',
  );
  writeFileSync(join(dir, 'page'), page);
  expect(promtool('check metrics < page')).toBe('');
});

it('fires each alert at the right time, with the command to run', () => {
  expect(promtool(`check rules '${join(ROOT, 'systemd/prometheus-alerts.yml')}'`)).toBe('');
  const tests = join(ROOT, 'test/integration/packaging/prometheus-alerts.test.yml');
  expect(promtool(`test rules '${tests}'`)).toBe('');
});
