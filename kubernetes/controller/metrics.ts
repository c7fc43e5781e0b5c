/**
 * Serves the state of all volumes and nodes as Prometheus metrics. Every replica of the controller
 * serves the same series, so the rules in chart/alerts.yml aggregate over the replicas.
 */
import { once } from 'node:events';
import { createServer } from 'node:http';

import { volumeStatusSchema, type NodeInfo, type Volume } from '../api/resources.ts';
import { summarize, wantsLargerStore, type Cluster } from '../rules/cluster.ts';
import { computePromisedBytes, getHealthyLegs, sumProvisionedBytes } from '../rules/volume.ts';

const STATES = volumeStatusSchema.shape.summary.unwrap().shape.state.options;
const MAX_CONNECTIONS = 32;
const IDLE_MS = 5000;

type Labels = Readonly<Record<string, string>>;
type Sample = readonly [labels: Labels, value: number | boolean];
type Gauge<T> = readonly [
  name: string,
  help: string,
  measure: (object: T, cluster: Cluster) => number | boolean | Sample[],
];

const VOLUME_GAUGES: readonly Gauge<Volume>[] = [
  [
    'state',
    '1 for the current state of the volume.',
    (volume, { nodes }) => {
      const current = summarize(volume, nodes).state;
      return STATES.map((state) => [{ state }, state === current]);
    },
  ],
  ['wanted_legs', 'The number of legs that the volume should have.', (v) => v.spec.legCount],
  [
    'healthy_legs',
    'The number of legs that could each serve the volume alone.',
    (volume, { nodes }) => getHealthyLegs(volume, nodes).length,
  ],
  ['size_bytes', 'The size of the volume.', ({ spec }) => spec.sizeBytes],
  ['promised_bytes', 'The space promised to each leg, with snapshots.', computePromisedBytes],
  ['corrupt_bytes', 'What the last scrub could not repair.', (v) => v.status.corruptBytes],
  [
    'error',
    "1 if an operation of the volume's primary keeps failing.",
    (v) => v.status.error !== '',
  ],
  [
    'store_starved',
    '1 if the snapshot store is nearly full and waits for space.',
    wantsLargerStore,
  ],
  [
    'lost_snapshots',
    'The number of snapshots that dmiod had to drop.',
    ({ status }) => Object.values(status.snapshots).filter(({ lost }) => lost).length,
  ],
];

const NODE_GAUGES: readonly Gauge<NodeInfo>[] = [
  [
    'condition',
    '1 if the condition of the DmiodNode is True, and 0 if it is False or Unknown.',
    ({ status }) => status.conditions.map((c) => [{ condition: c.type }, c.status === 'True']),
  ],
  ['reachable', "1 if the other nodes can connect to the node's port.", (node) => node.isReachable],
  ['full', '1 if the data directory has no free space.', ({ status }) => status.full],
  ['legs', 'The number of legs on the node.', ({ status }) => status.legs],
  ['usable_bytes', 'The space that can be promised in total.', ({ status }) => status.usableBytes],
  [
    'promised_bytes',
    'The space that has been promised.',
    ({ name }, { volumes }) => sumProvisionedBytes(volumes, name),
  ],
];

/** Returns the page. `cluster` is undefined if the cache may be outdated, which must not look healthy. */
export function formatMetrics(cluster: Cluster | undefined): string {
  const help = '1 if the controller reaches the API server. Otherwise it omits the other metrics.';
  const up = formatGauge('up', help, [[{}, cluster !== undefined]]);
  if (cluster === undefined) return up;
  const format = <T>(
    kind: string,
    gauges: readonly Gauge<T>[],
    objects: readonly T[],
    identify: (object: T) => Labels,
  ) =>
    gauges.map(([name, text, measure]) => {
      const samples = objects.flatMap((object): Sample[] => {
        const result = measure(object, cluster);
        if (!Array.isArray(result)) return [[identify(object), result]];
        return result.map(([labels, value]) => [{ ...identify(object), ...labels }, value]);
      });
      return formatGauge(`${kind}_${name}`, text, samples);
    });
  return [
    up,
    ...format('volume', VOLUME_GAUGES, cluster.volumes, ({ metadata, spec }) => ({
      volume: metadata.name,
      claim: spec.claim ?? '',
    })),
    ...format('node', NODE_GAUGES, [...cluster.nodes.values()], ({ name }) => ({ node: name })),
  ].join('');
}

function formatGauge(suffix: string, help: string, samples: readonly Sample[]): string {
  const name = `dmiod_csi_${suffix}`;
  const escape = (text: string) => text.replace(/["\\]/g, '\\$&').replaceAll('\n', '\\n');
  const lines = samples.map(([labels, value]) => {
    const pairs = Object.entries(labels).map(([key, text]) => `${key}="${escape(text)}"`);
    return `${name}${pairs.length > 0 ? `{${pairs.join(',')}}` : ''} ${Number(value)}\n`;
  });
  return `# HELP ${name} ${help}\n# TYPE ${name} gauge\n${lines.join('')}`;
}

/** Serves /metrics on all addresses of the pod. Rejects if the port is in use. */
export async function serveMetrics(port: number, getCluster: () => Cluster | undefined) {
  const server = createServer(({ url = '' }, response) => {
    const isFound = url.split('?')[0] === '/metrics';
    response.writeHead(isFound ? 200 : 404, { 'content-type': 'text/plain; version=0.0.4' });
    response.end(isFound ? formatMetrics(getCluster()) : 'the metrics are at /metrics\n');
  });
  server.maxConnections = MAX_CONNECTIONS;
  await once(server.setTimeout(IDLE_MS).listen(port), 'listening');
}
