// Checks the Helm chart against a real API server. test/system/kubelets runs its pods.
import { cpSync, readFileSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { VERSION } from '../../../core/control/version.ts';
import { DRIVER } from '../../../kubernetes/api/resources.ts';
import { ROOT } from '../../support/root.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { ApiServer } from '../../support/kubernetes/api-server.ts';
import { ensureTool } from '../../support/kubernetes/tools.ts';
import { runOrThrow } from '../../support/process/run.ts';
import { pollUntil } from '../../support/util/poll.ts';

const CHART = join(ROOT, 'kubernetes/chart');
const IMAGE = '--set=image.repository=example.com/dmiod';
const SNAPSHOT_API = '--api-versions=snapshot.storage.k8s.io/v1/VolumeSnapshotClass';

let api: ApiServer;
beforeAll(async () => {
  api = await ApiServer.start(createTempDir());
});
afterAll(() => api.stop());

const render = (...args: string[]): Promise<string> =>
  api.helm('template', CHART, IMAGE, '--set=existingSecret=keys', ...args);

it('passes helm lint', async () => {
  const output = await api.helm('lint', '--strict', CHART, IMAGE, '--set=existingSecret=keys');
  expect(output).toContain('0 chart(s) failed');
});

it('uses the name and the version of the driver', async () => {
  const text = await render();
  expect(text).toContain(`provisioner: ${DRIVER}\n`);
  expect(text).toContain(`image: "example.com/dmiod:${VERSION}"`);
});

it('explains a missing image, and a key that cannot be kept', async () => {
  await expect(api.helm('install', 'dmiod', CHART)).rejects.toThrow('--set image.repository=');
  await expect(api.helm('template', CHART, IMAGE)).rejects.toThrow('set existingSecret');
});

it.each(['replaceLegAfter=30m', 'storageClass.legs=4', 'datadir=/srv'])(
  'refuses %s',
  async (value) => {
    await expect(render(`--set=${value}`)).rejects.toThrow('schema');
  },
);

it('runs the snapshotter only if the cluster has the snapshot CRDs', async () => {
  expect(await render()).not.toContain('csi-snapshotter');
  expect(await render(SNAPSHOT_API)).toContain('csi-snapshotter');
  expect(await render(SNAPSHOT_API, '--set=snapshots=false')).not.toContain('csi-snapshotter');
});

it('creates the objects of the Prometheus Operator only if the cluster has their CRDs', async () => {
  const apis = ['PodMonitor', 'PrometheusRule'].map(
    (kind) => `--api-versions=monitoring.coreos.com/v1/${kind}`,
  );
  expect(await render()).not.toContain('monitoring.coreos.com');
  expect(await render(...apis)).toMatch(/kind: PodMonitor.*alert: DmiodMetricsAbsent/s);
  expect(await render(...apis, '--set=controller.metricsPort=0')).not.toMatch(/metrics/i);
});

describe('an installed release', () => {
  let key: string;
  const readKey = (): Promise<string> =>
    api.kubectl('get', 'secret', 'dmiod-keys', '-o=go-template={{.data.keys | base64decode}}');
  const createSecret = (name: string, keys: string): Promise<string> =>
    api.kubectl('create', 'secret', 'generic', name, `--from-literal=keys=${keys}`);
  const upgrade = (secret: string): Promise<string> =>
    api.helm('upgrade', 'dmiod', CHART, IMAGE, `--set=existingSecret=${secret}`);

  beforeAll(async () => {
    // The Secret of 1.0.0-rc.2 has no resource policy.
    const earlier = createTempDir();
    cpSync(CHART, earlier, { recursive: true });
    const template = join(earlier, 'templates/key.yaml');
    writeFileSync(template, readFileSync(template, 'utf8').replace(/.*resource-policy.*/, ''));
    await api.helm('install', 'dmiod', earlier, IMAGE);
    key = await readKey();
  });

  it('keeps its generated key if existingSecret names that Secret', async () => {
    expect(key).toMatch(/^dmiod:[0-9a-f]{64}\n$/);
    await upgrade('dmiod-keys');
    expect(await readKey()).toBe(key);
  });

  it('refuses a Secret with another key, or one that does not exist', async () => {
    await createSecret('other', `dmiod:${'0'.repeat(64)}`);
    await expect(upgrade('other')).rejects.toThrow('cannot switch to the Secret other');
    await expect(upgrade('absent')).rejects.toThrow('cannot switch to the Secret absent');
  });

  it('switches to a copy of its key, and back', async () => {
    await createSecret('copy', key);
    await upgrade('copy');
    await api.kubectl('delete', 'secret', 'dmiod-keys');
    await upgrade('');
    expect(await readKey()).toBe(key);
  });

  it('keeps its key and the CRDs across an uninstallation', async () => {
    await api.helm('uninstall', 'dmiod');
    expect(await api.kubectl('get', 'crds', '-o=jsonpath={.items[*].spec.names.plural}')).toBe(
      'dmiodnodes dmiodvolumes',
    );
    await api.helm('install', 'dmiod', CHART, IMAGE);
    expect(await readKey()).toBe(key);
  });

  it('generates no new key in place of a deleted one', async () => {
    await api.kubectl('delete', 'secret', 'dmiod-keys');
    await expect(upgrade('')).rejects.toThrow('cannot keep the pre-shared key');
    await createSecret('dmiod-keys', key);
    await upgrade('');
    expect(await readKey()).toBe(key);
  });
});

it('has a budget that refuses every eviction without asking for more pods', async () => {
  await api.helm('upgrade', '--install', 'dmiod', CHART, IMAGE);
  const labels = { 'app.kubernetes.io/name': 'dmiod', 'app.kubernetes.io/component': 'guard' };
  const pods = { ready: 'True', unready: 'False' };
  for (const [name, ready] of Object.entries(pods)) {
    const spec = { containers: [{ name, image: 'x' }] };
    await api.apply({ apiVersion: 'v1', kind: 'Pod', metadata: { name, labels }, spec });
    const status = { phase: 'Running', conditions: [{ type: 'Ready', status: ready }] };
    await api.kubectl(
      'patch',
      'pod',
      name,
      '--subresource=status',
      '-p',
      JSON.stringify({ status }),
    );
  }
  const controller = api.startController('disruption');
  const read = (field: string) =>
    api.kubectl('get', 'pdb/dmiod-guard', `-o=jsonpath={.status.${field}}`);
  await pollUntil(async () => (await read('currentHealthy')) === '1', {
    description: 'the budget has a status',
  }).finally(() => controller.stop('SIGKILL'));
  // KubePdbNotEnoughHealthyPods fires if this exceeds currentHealthy.
  expect(await read('desiredHealthy')).toBe('0');
  for (const name of Object.keys(pods)) {
    const file = join(createTempDir(), 'eviction.json');
    const eviction = { apiVersion: 'policy/v1', kind: 'Eviction', metadata: { name } };
    writeFileSync(file, JSON.stringify(eviction));
    const path = `/api/v1/namespaces/default/pods/${name}/eviction`;
    await expect(api.kubectl('create', '--raw', path, '-f', file)).rejects.toThrow('budget');
  }
});

it("starts the guide's backup with the size of an expanded claim", async () => {
  const dir = createTempDir();
  const guide = readFileSync(join(ROOT, 'docs/tasks/kubernetes.md'), 'utf8');
  const example = guide.split(/```\w*/).find((block) => block.includes('\nkind: CronJob\n'));
  writeFileSync(join(dir, 'backup.yaml'), example ?? '');
  await api.kubectl('apply', '-f', join(dir, 'backup.yaml'));
  const spec = { accessModes: ['ReadWriteOnce'], resources: { requests: { storage: '2Gi' } } };
  await api.apply({
    apiVersion: 'v1',
    kind: 'PersistentVolumeClaim',
    metadata: { name: 'data' },
    spec,
  });
  const token = (await api.kubectl('create', 'token', 'backup')).trim();
  api.writeKubeconfig(join(dir, 'config'), { token });
  const script = await api.kubectl('get', 'cronjob/backup-data', '-o=jsonpath={..args[0]}');
  const path = `${dirname(ensureTool('kubectl'))}:/usr/bin:/bin`;
  const settings = [`HOME=${dir}`, `KUBECONFIG=${dir}/config`, `PATH=${path}`];
  await runOrThrow('env', [...settings, 'sh', '-ec', script]);
  expect(await api.kubectl('get', 'jobs', '-l=backup=data', '-o=jsonpath={..storage}')).toBe('2Gi');
});
