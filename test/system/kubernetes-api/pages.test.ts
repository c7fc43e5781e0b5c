// Reads pages from a real API server. test/integration/kubernetes/api-client.test.ts covers their expiry.
import { CoreV1Api, CustomObjectsApi } from '@kubernetes/client-node';

import { ClusterConfig } from '../../../kubernetes/api/cluster-config.ts';
import { listAll, type ListPage } from '../../../kubernetes/api/pages.ts';
import { ApiServer } from '../../support/kubernetes/api-server.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const config = new ClusterConfig();
let api: ApiServer;
beforeAll(async () => {
  api = await ApiServer.start(createTempDir());
  config.loadFromFile(api.kubeconfig);
});
afterAll(() => api.stop());

const ROLES = { group: 'rbac.authorization.k8s.io', version: 'v1', plural: 'clusterroles' };

it.each<[string, number, ListPage<object>]>([
  ['built-in', 1, (page) => config.makeApiClient(CoreV1Api).listNamespace(page)],
  [
    'custom',
    20,
    (page) => config.makeApiClient(CustomObjectsApi).listClusterCustomObject({ ...ROLES, ...page }),
  ],
])('joins the pages of the client for %s objects', async (_, limit, list) => {
  const { items } = await list({});
  expect(items.length).toBeGreaterThan(2 * limit);
  expect((await listAll((page) => list({ ...page, limit }))).items).toEqual(items);
});
