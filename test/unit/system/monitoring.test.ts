// What Prometheus's own tool says of our page and of the alerts that the package brings.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { REQ_OP } from '../../../core/block/op.ts';
import { IoStats } from '../../../core/stats/io-stats.ts';
import { reportOf } from '../../../core/stats/report.ts';
import { metricsPage } from '../../../daemon/monitoring/metrics.ts';
import { device, FOUND } from '../../support/daemon/status-builders.ts';
import { ROOT } from '../../support/root.ts';
import { run } from '../../support/process/run.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';

const folder = tempDirectory();

function promtool(command: string): string {
  const { code, stdout, stderr } = run(folder, 'sh', '-c', `promtool ${command}`);
  return code === 0 ? '' : `${stdout}${stderr}`;
}

it('finds nothing to say against the metrics page', () => {
  const stats = new IoStats();
  stats.note(REQ_OP.READ, 8, 2, 0);
  const io = reportOf(stats);
  const resync = { doneBytes: 1, totalBytes: 4, bytesPerSecond: 1, etaSeconds: 3, paused: false };
  const regions = { sizeBytes: 4096, total: 9, dirty: 1, outOfSync: 1 };
  const page = metricsPage(
    [device({ resync, regions, scrub: FOUND })],
    [{ name: 'data', io, legs: [{ index: 0, leg: '/srv/a.img', io }] }],
  );
  writeFileSync(join(folder, 'page'), page);
  expect(promtool('check metrics < page')).toBe('');
});

it('tells each alert when it should, with the command to type', () => {
  expect(promtool(`check rules '${join(ROOT, 'systemd/prometheus-alerts.yml')}'`)).toBe('');
  const tests = join(ROOT, 'test/unit/system/prometheus-alerts.test.yml');
  expect(promtool(`test rules '${tests}'`)).toBe('');
});
