// Checks the Helm chart against a real API server. test/system/kubelets runs its pods.
import { join } from 'node:path';

import { VERSION } from '../../../core/control/version.ts';
import { DRIVER } from '../../../kubernetes/api/resources.ts';
import { ROOT } from '../../support/root.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { ApiServer } from '../../support/kubernetes/api-server.ts';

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

it('keeps the key across an upgrade, and the CRDs across an uninstallation', async () => {
  const readKey = (): Promise<string> =>
    api.kubectl('get', 'secret', 'dmiod-keys', '-o=go-template={{.data.keys | base64decode}}');
  await api.helm('install', 'dmiod', CHART, IMAGE);
  const key = await readKey();
  expect(key).toMatch(/^dmiod:[0-9a-f]{64}\n$/);
  await api.helm('upgrade', 'dmiod', CHART, IMAGE, '--set=storageNodeSelector.disk=ssd');
  expect(await readKey()).toBe(key);

  await api.helm('uninstall', 'dmiod');
  expect(await api.kubectl('get', 'crds', '-o=jsonpath={.items[*].spec.names.plural}')).toBe(
    'dmiodnodes dmiodvolumes',
  );
  await expect(api.helm('install', 'dmiod', CHART, IMAGE)).resolves.toContain('STATUS: deployed');
});
