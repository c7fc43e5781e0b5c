// Follows docs/setup/kubernetes.md in a cluster without the driver. The cluster has no registry, so
// the images that images.ts has built replace those that the page names.
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { listCodeBlocks, sectionToScript } from '../../support/repository/console-blocks.ts';
import { ROOT } from '../../support/root.ts';
import type { Cluster } from './cluster.ts';
import { withCluster } from './scenario.ts';

const PAGE = readFileSync(join(ROOT, 'docs/setup/kubernetes.md'), 'utf8');

function followSection(cluster: Cluster, title: string): Promise<string> {
  const script = sectionToScript(PAGE, title)
    .replace(/image\.repository=\S+/, cluster.listChartValues().join(','))
    .replace('data.yaml', join(cluster.dir, 'data.yaml'));
  return cluster.runAsAdmin(`cd ${ROOT}\n${script}`);
}

it('the page leads from an empty cluster to a volume that follows its pod', () =>
  withCluster(
    async (cluster) => {
      await followSection(cluster, 'Install the driver');

      const manifest = listCodeBlocks(PAGE).find(({ kind }) => kind === 'yaml')?.text ?? '';
      writeFileSync(
        join(cluster.dir, 'data.yaml'),
        manifest.replace('image: busybox', 'image: localhost/busybox:test'),
      );
      expect(await followSection(cluster, 'Create a volume')).toContain('default/data');
      const [before] = await cluster.listVolumes();

      expect(await followSection(cluster, 'Move the pod to another node')).toMatch(/^monday$/m);
      await cluster.waitUntilHealthy();
      const [after] = await cluster.listVolumes();
      expect(after?.status.primary).not.toBe(before?.status.primary);
    },
    { hasChart: false },
  ));
