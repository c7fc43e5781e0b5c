// Runs the backup and the restore of docs/tasks/kubernetes.md. The host's restic and kubectl replace their images.
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { ensureTool } from '../../support/kubernetes/tools.ts';
import { ROOT } from '../../support/root.ts';
import type { Cluster } from './cluster.ts';
import { withCluster } from './scenario.ts';
import { Writer } from './writer.ts';

const ONE_NODE = { nodeCount: 1, settings: ['controller.replicas=1,storageClass.legs=1'] };
const GUIDE = readFileSync(join(ROOT, 'docs/tasks/kubernetes.md'), 'utf8');

/** Applies the guide's manifest of this kind. The repository is in a directory outside the cluster. */
async function applyExample(cluster: Cluster, kind: string): Promise<void> {
  const example = GUIDE.split(/```\w*/).find((block) => block.includes(`\nkind: ${kind}\n`)) ?? '';
  const text = example
    .replace(/image: restic.*/, 'image: localhost/dmiod:loop')
    .replace(/(claimName:|PersistentVolumeClaim, name:|get pvc) data/g, '$&-0')
    .replace(
      'volumeMounts: [',
      '$&{name: restic, mountPath: /bin/restic}, {name: out, mountPath: /out}, ',
    )
    .replace(
      /volumes:(\n *- )/,
      '$&{name: restic, hostPath: {path: /usr/bin/restic}}$1{name: out, hostPath: {path: /run/acks}}$1',
    )
    .replace(
      /image: alpine.*(\n *)/,
      'image: localhost/dmiod:loop$1volumeMounts: [{name: kubectl, mountPath: /bin/kubectl}]$1',
    )
    .replace(
      /serviceAccountName: backup(\n *)/,
      `$&volumes: [{name: kubectl, hostPath: {path: ${ensureTool('kubectl')}}}]$1`,
    );
  writeFileSync(join(cluster.dir, 'example.yaml'), text);
  await cluster.kubectl('apply', '-f', join(cluster.dir, 'example.yaml'));
}

it('backs up a volume in use on a single node, and restores it after its deletion', () =>
  withCluster(async (cluster) => {
    const waitForJob = (name: string) =>
      cluster.kubectl('wait', '--for=condition=Complete', '--timeout=300s', `job/${name}`);
    const writer = new Writer(cluster, 'data', { size: '1Gi' });
    await writer.start();
    const checksum = await writer.run('head -c 3000000 /dev/urandom | tee /v0/file | md5sum');
    await cluster.runOnNode('n1', 'RESTIC_PASSWORD=test restic --no-cache -r /run/acks/repo init');
    const stringData = { RESTIC_REPOSITORY: '/out/repo', RESTIC_PASSWORD: 'test' };
    await cluster.apply({
      apiVersion: 'v1',
      kind: 'Secret',
      metadata: { name: 'restic' },
      stringData,
    });
    const [ackedBefore = 0] = writer.countEvents('acked');
    await applyExample(cluster, 'CronJob');
    await cluster.kubectl('create', 'job', 'first', '--from=cronjob/backup-data');
    await waitForJob('first');
    const list = ['get', 'jobs', '--selector=backup=data', '-o=jsonpath={.items[0].metadata.name}'];
    const backup = (await cluster.kubectl(...list)).trim();
    await waitForJob(backup);

    await cluster.kubectl('delete', 'statefulset/data', `job/${backup}`, 'pvc/data-0');
    await cluster.waitUntil(
      'no volume is left',
      async () => (await cluster.listVolumes()).length === 0,
    );
    // This creates the empty claim, whose writer cannot start yet.
    await cluster.scheduleOn();
    await writer.create();
    await applyExample(cluster, 'Job');
    await waitForJob('restore-data');
    await writer.restartBy(() => cluster.scheduleOn('n1'));
    expect(await writer.run('md5sum < /v0/file')).toBe(checksum);
    const found = writer.readJournals()[0]?.findLast(({ event }) => event === 'found');
    expect(found?.number).toBeGreaterThanOrEqual(ackedBefore);
  }, ONE_NODE));
