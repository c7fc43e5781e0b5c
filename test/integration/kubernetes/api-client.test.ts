// Tests the driver's client against an HTTPS server that answers as an API server does in rare situations.
import { once } from 'node:events';
import { copyFileSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import type { RequestListener } from 'node:http';
import { createServer } from 'node:https';
import type { AddressInfo } from 'node:net';
import { join } from 'node:path';
import { CoreV1Api, Watch } from '@kubernetes/client-node';

import { Api } from '../../../kubernetes/api/client.ts';
import { ClusterConfig } from '../../../kubernetes/api/cluster-config.ts';
import { explainError } from '../../../kubernetes/runtime.ts';
import { createCertificate } from '../../support/process/etcd.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const dir = createTempDir();
const accountDir = join(dir, 'var/run/secrets/kubernetes.io/serviceaccount');
let respond: RequestListener;
const server = createServer((request, reply) =>
  respond(request, reply.setHeader('content-type', 'application/json')),
);

/** Gives the server this certificate, and makes it the pod's CA bundle. */
function useCertificate(name: string): void {
  const read = (suffix: string): Buffer => readFileSync(join(dir, name + suffix));
  server.setSecureContext({ cert: read('.crt'), key: read('.key') });
  copyFileSync(join(dir, `${name}.crt`), join(accountDir, 'ca.crt'));
}

function loadPodConfig(): ClusterConfig {
  const config = new ClusterConfig();
  config.loadFromCluster(dir);
  return config;
}

beforeAll(async () => {
  mkdirSync(accountDir, { recursive: true });
  for (const name of ['old', 'new']) await createCertificate(dir, name, '127.0.0.1');
  useCertificate('old');
  writeFileSync(join(accountDir, 'token'), 'first');
  await once(server.listen(0, '127.0.0.1'), 'listening');
  process.env['KUBERNETES_SERVICE_HOST'] = '127.0.0.1';
  process.env['KUBERNETES_SERVICE_PORT'] = String((server.address() as AddressInfo).port);
  process.env['KUBECONFIG'] = join(dir, 'kubeconfig');
  writeFileSync(join(dir, 'kubeconfig'), loadPodConfig().exportConfig());
});
afterAll(() => server.close().closeAllConnections());

describe.each<[string, (config: ClusterConfig) => Promise<unknown>]>([
  ['a request', (config) => config.makeApiClient(CoreV1Api).listNode()],
  [
    'a watch',
    async (config) => {
      const ended = Promise.withResolvers<Error | null>();
      await new Watch(config).watch('/api/v1/nodes', {}, () => undefined, ended.resolve);
      const error = await ended.promise;
      if (error !== null) throw error;
    },
  ],
])('%s', (_, send) => {
  it('uses the token and the CA bundle that the kubelet has written last', async () => {
    const tokens: unknown[] = [];
    respond = (request, reply) => {
      tokens.push(request.headers.authorization);
      reply.end('{"items":[]}');
    };
    const config = loadPodConfig();
    for (const name of ['old', 'new']) {
      useCertificate(name);
      writeFileSync(join(accountDir, 'token'), name);
      await send(config);
    }
    expect(tokens).toEqual(['Bearer old', 'Bearer new']);
  });

  it('fails after a redirect, and names its origin', async () => {
    respond = (request, reply) => {
      if (request.url === '/SECRET') reply.end('{"items":[]}');
      else reply.writeHead(302, { location: '/SECRET' }).end();
    };
    const message = await send(loadPodConfig()).catch(explainError);
    expect(message).toMatch(/status 302 redirects to another path at https:\/\/127.0.0.1:\d+, /);
  });
});

describe('a list', () => {
  const toNames = (length: number): string[] => Array.from({ length }, (_, i) => `v${i}`);
  const spec = { sizeBytes: 1, legCount: 1, legs: [], failover: 'manual', verifyReads: false };

  /** Serves 1001 objects, and returns the `limit` of each request. An expiry removes the last object. */
  function servePages({ expires = false } = {}): (string | null)[] {
    const limits: (string | null)[] = [];
    let names = toNames(1001);
    respond = (request, reply) => {
      const query = new URL(request.url ?? '', 'https://api').searchParams;
      limits.push(query.get('limit'));
      if (expires && query.has('continue')) {
        names = toNames(1000);
        reply.writeHead(410).end(JSON.stringify({ kind: 'Status', reason: 'Expired', code: 410 }));
        return;
      }
      const start = Number(query.get('continue'));
      const end = start + Number(query.get('limit') ?? Infinity);
      const items = names
        .slice(start, end)
        .map((name) => ({ metadata: { name, resourceVersion: '1' }, spec }));
      reply.end(
        JSON.stringify({ items, metadata: end < names.length ? { continue: String(end) } : {} }),
      );
    };
    return limits;
  }

  describe.each<[string, (api: Api) => Promise<{ metadata?: { name?: string } }[]>]>([
    ['volumes', (api) => api.listVolumes()],
    ['pods', (api) => api.listPods({})],
    ['Leases', (api) => api.listLeases()],
  ])('of %s', (_, list) => {
    const listNames = async () => (await list(new Api())).map(({ metadata }) => metadata?.name);

    it('is read in pages', async () => {
      const limits = servePages();
      expect(await listNames()).toEqual(toNames(1001));
      expect(limits).toEqual(['500', '500', '500']);
    });

    it('is read again after its snapshot has expired', async () => {
      servePages({ expires: true });
      expect(await listNames()).toEqual(toNames(1000));
    });
  });
});
