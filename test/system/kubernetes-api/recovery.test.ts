// Runs recover.sh after the loss of objects. restored-object.test.ts covers missing and stale legs.
import { existsSync, readFileSync, statSync, truncateSync } from 'node:fs';
import { basename, join } from 'node:path';

import { needs } from '../../support/capabilities.ts';
import { CUSTOM, expectFilled, fill, useCluster } from '../../support/kubernetes/fixture.ts';
import { runRecoverScript } from '../../support/kubernetes/recovery.ts';
import { describeWorkload, PODS } from '../../support/kubernetes/workload.ts';
import { ROOT } from '../../support/root.ts';

const PVS = '/api/v1/persistentvolumes';
const CLAIMS = '/api/v1/namespaces/default/persistentvolumeclaims';
const CRD = '/apis/apiextensions.k8s.io/v1/customresourcedefinitions/dmiodvolumes.dmiod.io';
const NO_FINALIZERS = { metadata: { finalizers: null } };

describe('recover.sh', () => {
  needs('mounts', 'loop devices', 'FUSE');

  const getCluster = useCluster();
  const recover = (...flags: string[]) =>
    runRecoverScript(getCluster(), getCluster().nodes, ...flags);

  async function forceDelete(...paths: string[]): Promise<void> {
    for (const path of paths) {
      await getCluster().send('DELETE', `${path}?gracePeriodSeconds=0`);
      await getCluster().send('PATCH', path, NO_FINALIZERS);
    }
  }

  function waitForLabels(name: string, text: string): Promise<void> {
    const paths = getCluster().nodes.flatMap((node) =>
      node.listLegFiles(name).map((leg) => join(node.dir, 'data/labels', `${basename(leg)}.json`)),
    );
    return getCluster().waitUntil(`the labels contain ${text}`, () =>
      paths.every((path) => existsSync(path) && readFileSync(path, 'utf8').includes(text)),
    );
  }

  async function bind(name: string): Promise<void> {
    await getCluster().send('PATCH', `${PVS}/${name}/status`, { status: { phase: 'Bound' } });
    await waitForLabels(name, `/${name}"`);
  }

  function deleteCrds(): Promise<string> {
    const names = ['dmiodvolumes.dmiod.io', 'dmiodnodes.dmiod.io'];
    return getCluster().api.kubectl('delete', 'crd', '--wait=false', ...names);
  }

  async function reinstallCrds(): Promise<void> {
    const { api } = getCluster();
    await api.kubectl('wait', '--for=delete', 'crd/dmiodvolumes.dmiod.io', '--timeout=150s');
    await api.helm('upgrade', 'dmiod', join(ROOT, 'kubernetes/chart'), '--reuse-values');
  }

  it('restores the latest labels and annotations, except for those of the binding', async () => {
    const cluster = getCluster();
    const namespace = '/api/v1/namespaces/shop';
    const claim = `${namespace}/persistentvolumeclaims/app`;
    const paths = [claim, `${PVS}/app`, namespace];
    const [pv, pvc] = describeWorkload('app', '');
    await cluster.createVolume('app');
    await cluster.send('POST', '/api/v1/namespaces', { metadata: { name: 'shop' } });
    await cluster.send('POST', PVS, pv);
    await cluster.send('PATCH', `${PVS}/app`, { spec: { claimRef: { namespace: 'shop' } } });
    await cluster.send('POST', `${namespace}/persistentvolumeclaims`, pvc);
    await bind('app');
    const kept = { labels: { app: 'db' }, annotations: { 'meta.helm.sh/release-name': 'db' } };
    const annotations = { ...kept.annotations, 'pv.kubernetes.io/bind-completed': 'yes' };
    for (const [index, path] of paths.entries()) {
      const labels = { ...kept.labels, step: `step${index}` };
      await cluster.send('PATCH', path, { metadata: { labels, annotations } });
      await waitForLabels('app', labels.step);
    }
    await forceDelete(`${CUSTOM}/dmiodvolumes/app`, ...paths);
    await cluster.send('PUT', `${namespace}/finalize`, { metadata: { name: 'shop' } });
    expect(await cluster.send('GET', namespace)).toBeUndefined();

    await recover();
    expect((await cluster.readVolume('app')).status.inSync).toHaveLength(2);
    const objects = await Promise.all(paths.map((path) => cluster.send('GET', path)));
    expect(objects).toMatchObject(paths.map(() => ({ metadata: kept })));
    expect(objects[0]).toMatchObject({ spec: { resources: { requests: { storage: '32Mi' } } } });
    expect(JSON.stringify(objects)).not.toContain('bind-completed');

    await cluster.send('PATCH', claim, { metadata: { labels: { app: 'newer' } } });
    await recover();
    expect(await cluster.send('GET', claim)).toHaveProperty('metadata.labels.app', 'newer');
    await forceDelete(claim, `${PVS}/app`);
    await cluster.deleteVolumes('app');
  });

  it('fails if a volume has all its legs, but does not start', async () => {
    const cluster = getCluster();
    await cluster.createVolume('blank', { legs: 1 });
    const [node] = await cluster.getNodesByLeg('blank');
    await waitForLabels('blank', 'inSync');
    await forceDelete(`${CUSTOM}/dmiodvolumes/blank`);
    await cluster.waitUntil('the mirror has stopped', async () =>
      (await node.daemon.call('status', {})).devices.every(
        ({ name, connections }) => name !== 'blank' && connections === 0,
      ),
    );
    const [file = ''] = node.listLegFiles('blank');
    const { size } = statSync(file);
    truncateSync(file, 0);
    truncateSync(file, size);

    await expect(recover('--timeout=1')).rejects.toThrow('blank has NOT STARTED');
    await cluster.deleteVolumes('blank');
  });

  it('follows a deletion of the CRDs that hangs, and does not disturb a running pod', async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    await cluster.createVolume('db', { node });
    const device = await node.use('db');
    await cluster.api.apply(...describeWorkload('db', node.name));
    await cluster.send('PATCH', `${PODS}/db/status`, { status: { phase: 'Running' } });
    await bind('db');

    await deleteCrds();
    await cluster.waitForVolume('db', ({ metadata }) => 'deletionTimestamp' in metadata);
    await expect(recover()).rejects.toThrow('The CRDs are missing or being deleted');
    await cluster.send('PATCH', `${CUSTOM}/dmiodvolumes/db`, NO_FINALIZERS);
    await reinstallCrds();
    await expect(recover()).rejects.toThrow(/db is IN USE.*default\/db/);
    await fill(device, 1);
    expect(await cluster.send('GET', `${PODS}/db`)).toHaveProperty('status.phase', 'Running');

    await node.release('db');
    await forceDelete(`${PODS}/db`);
    await recover();
    await expectFilled(await node.use('db'), 1);
    await node.release('db');
    await cluster.waitUntilHealthy('db');
    await forceDelete(`${CLAIMS}/db`, `${PVS}/db`);
    await cluster.deleteVolumes('db');
  });

  it("follows a deletion that was forced by removing the CRD's own finalizer", async () => {
    const cluster = getCluster();
    const [node] = cluster.nodes;
    await cluster.createVolume('forced', { node });
    const device = await node.use('forced');
    await waitForLabels('forced', 'inSync');

    await deleteCrds();
    await cluster.waitForVolume('forced', ({ metadata }) => 'deletionTimestamp' in metadata);
    await cluster.send('PATCH', CRD, NO_FINALIZERS);
    await fill(device, 2);
    await node.release('forced');
    await reinstallCrds();
    await recover();
    await expectFilled(await node.use('forced'), 2);
    await node.release('forced');
    await cluster.deleteVolumes('forced');
  });
});
