// Validates the controller's metrics and the chart's alert rules with promtool.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { formatMetrics } from '../../../kubernetes/controller/metrics.ts';
import { runOrThrow } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';

const page = formatMetrics({ nodes: new Map(), volumes: [], selector: {}, hasLeft: () => false });

it('fires each alert at the right time', async () => {
  const tests = join(ROOT, 'test/integration/kubernetes/alerts.test.yml');
  expect(await runOrThrow('promtool', ['test', 'rules', tests])).toContain('SUCCESS');
});

it('serves every metric that an alert uses', () => {
  const rules = readFileSync(join(ROOT, 'kubernetes/chart/alerts.yml'), 'utf8');
  for (const name of rules.match(/dmiod_csi_\w+/g) ?? []) expect(page).toContain(`TYPE ${name} `);
});

it('reports nothing as healthy while the API server does not answer', () => {
  expect(formatMetrics(undefined).match(/^dmiod.*/gm)).toEqual(['dmiod_csi_up 0']);
});
