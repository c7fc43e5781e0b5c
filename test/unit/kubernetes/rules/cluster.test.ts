// The controller's decisions that the tests with three real nodes cannot reach.
import { nodeStatusSchema, volumeSchema } from '../../../../kubernetes/api/resources.ts';
import type { NodeInfo, Volume } from '../../../../kubernetes/api/resources.ts';
import * as rules from '../../../../kubernetes/rules/cluster.ts';
import { needsRecord } from '../../../../kubernetes/rules/protocol.ts';

const GIB = 2 ** 30;

function createNode(name: string, fields: Partial<NodeInfo> = {}, capacityGib = 10): NodeInfo {
  const conditions = [{ type: 'Ready', status: 'True', message: '' }];
  const status = nodeStatusSchema.parse({ usableBytes: capacityGib * GIB, conditions });
  const health = {
    isReady: true,
    isReachable: true,
    kubelet: 'True' as const,
    isCordoned: false,
    taints: [],
  };
  return { name, ...health, labels: {}, evacuate: false, status, ...fields };
}

/** Returns a volume of 4 GiB with the legs A on node a and B on node b. */
function createVolume(inSync = ['A', 'B']): Volume {
  const legs = ['a', 'b'].map((node) => ({ id: node.toUpperCase(), node }));
  return volumeSchema.parse({
    metadata: { name: 'data' },
    spec: { sizeBytes: 4 * GIB, legCount: 2, legs, failover: 'automatic', verifyReads: false },
    status: { inSync, legs: { A: 'member', B: 'member' }, primary: 'a', provisioned: true },
  });
}

function createCluster(...nodes: readonly NodeInfo[]): rules.Cluster {
  const volumes = [createVolume()];
  const byName = new Map(nodes.map((node) => [node.name, node]));
  return { nodes: byName, volumes, selector: {}, hasLeft: (name) => !byName.has(name) };
}

const inZone = (zone: string) => ({ labels: { 'topology.kubernetes.io/zone': zone } });
const [a, b, c] = [createNode('a'), createNode('b'), createNode('c')];
const deadA = createNode('a', { isReady: false });

describe('placement', () => {
  it('prefers another zone to more space', () => {
    const nodes = [createNode('a', inZone('x')), createNode('b', inZone('x'), 100)];
    const cluster = createCluster(...nodes, createNode('c', inZone('y')));
    expect(rules.chooseNode(cluster, GIB, ['a'], () => 0)).toBe('c');
  });

  it('counts the legs of other volumes against the capacity', () => {
    const cluster = createCluster(a, b, c);
    expect(rules.chooseNode(cluster, GIB, [], () => 0)).toBe('c');
    expect(rules.findObstacle(cluster, a, 7 * GIB)).toBe('has only 6Gi left');
  });

  it('counts the store of a volume with snapshots, also for a new leg', () => {
    const volume = createVolume();
    volume.spec.snapshots = ['monday'];
    volume.spec.legCount = 3;
    const cluster = { ...createCluster(a, b, createNode('c', {}, 4.25)), volumes: [volume] };
    expect(rules.findObstacle(cluster, a, 6 * GIB)).toBe('has only 5.6Gi left');
    expect(rules.planSpecLegs(cluster, volume, () => false, 'C')).toHaveLength(2);
  });

  it('avoids cordoned and tainted nodes, unless the selector names a dedicated node', () => {
    const labels = { disk: 'ssd' };
    const find = (fields: Partial<NodeInfo>, selector = {}) =>
      rules.findObstacle({ ...createCluster(), selector }, { ...c, labels, ...fields }, GIB);
    expect(find({ isCordoned: true })).toBe('is cordoned');
    expect(find({ taints: ['storage'] })).toBe('has the taint storage');
    expect(find({ taints: ['storage'] }, labels)).toBeUndefined();
    expect(find({ taints: ['node.kubernetes.io/disk-pressure'] }, labels)).toMatch(/pressure/);
  });

  it('uses only nodes that match the selector', () => {
    const labels = { disk: 'ssd' };
    const cluster = { ...createCluster(a, createNode('b', { labels }), c), selector: labels };
    expect(rules.chooseNode(cluster, GIB, [], (name) => Number(name === 'a'))).toBe('b');
  });
});

describe('a snapshot store', () => {
  const volume = createVolume();
  volume.spec.snapshots = ['monday'];

  it('fits beside a volume that has more than half of the usable space', () => {
    expect(rules.findShortage(createCluster(createNode('a', {}, 5), b), volume)).toBeUndefined();
  });

  it.each([
    [1, { storeBytes: 4 * GIB }],
    [3, { storeBytes: 3 * GIB }],
    [4, undefined],
    [5, undefined],
  ])('grows only into the space that another volume of %d GiB leaves', (gib, change) => {
    const status = { ...volume.status, storeBytes: 2 * GIB, wantedStoreBytes: 4 * GIB };
    const spec = { ...createVolume().spec, sizeBytes: gib * GIB, legs: [{ id: 'O', node: 'b' }] };
    const other = { ...createVolume(), metadata: { name: 'other' }, spec };
    const cluster = { ...createCluster(a, b), volumes: [other] };
    expect(rules.planStoreGrowth(cluster, { ...volume, status })).toEqual(change);
  });
});

describe('the replacement of legs', () => {
  const plan = (cluster: rules.Cluster, volume = createVolume()) =>
    rules.planSpecLegs(cluster, volume, () => false, 'NEW');

  it('starts at once if the Node has been deleted', () => {
    expect(plan(createCluster(b, c))).toEqual([
      { id: 'A', node: 'a', retiring: true },
      { id: 'B', node: 'b' },
      { id: 'NEW', node: 'c' },
    ]);
  });

  it('waits for a node that is not Ready, unless the volume is still being created', () => {
    const cluster = createCluster(deadA, b, c);
    const volume = createVolume();
    expect(plan(cluster, volume)).toEqual(volume.spec.legs);
    const status = { ...volume.status, inSync: [], legs: {}, provisioned: false };
    expect(plan(cluster, { ...volume, status })).toEqual([
      { id: 'A', node: 'a', retiring: true },
      { id: 'B', node: 'b' },
      { id: 'NEW', node: 'c' },
    ]);
  });

  it.each([
    [undefined, false],
    ['retired', false],
    ['member', true],
    ['removed', true],
  ] as const)(
    'with a replaced leg in state %s, lets the next leg become overdue: %s',
    (state, isAwaited) => {
      const volume = createVolume(['A']);
      volume.spec.legs.push({ id: 'OLD', node: 'c', retiring: true });
      if (state !== undefined) volume.status.legs['OLD'] = state;
      const awaited = rules.listAwaitedLegs(volume, createCluster(a, b, c).nodes);
      expect(awaited.some(({ id }) => id === 'B')).toBe(isAwaited);
    },
  );

  it('retires the stale leg if legCount is lowered', () => {
    const volume = createVolume(['B']);
    volume.spec.legCount = 1;
    expect(plan(createCluster(a, b), volume).filter((leg) => leg.retiring)).toMatchObject([
      { id: 'A' },
    ]);
  });

  it('moves the only leg off a cordoned node, and says how to drain without another node', () => {
    const volume = createVolume(['A']);
    Object.assign(volume.spec, { legCount: 1, legs: [{ id: 'A', node: 'a' }] });
    const cordoned = { ...a, isCordoned: true };
    expect(plan(createCluster(cordoned, b), volume)).toContainEqual({ id: 'NEW', node: 'b' });
    expect(rules.summarize(volume, createCluster(cordoned).nodes).message).toMatch(
      /drain of a waits.*--pod-selector/,
    );
  });

  it('waits for a node that can take the leg', () => {
    expect(plan(createCluster(b))).toEqual(createVolume().spec.legs);
  });

  it('waits while no up-to-date leg is available', () => {
    expect(plan(createCluster(b, c), createVolume(['A']))).toEqual(createVolume().spec.legs);
  });

  it('waits while no leg is known to be up to date', () => {
    expect(plan(createCluster(b, c), createVolume([]))).toEqual(createVolume().spec.legs);
  });
});

describe('failover', () => {
  const pod = { hasController: true, hasForeignVolume: false };
  const { nodes } = createCluster(deadA, b, c);

  it('deletes the pod of a dead node', () => {
    expect(rules.findFailoverObstacle(createVolume(), nodes, pod)).toBeUndefined();
  });

  it.each([
    ['has no controller', { ...pod, hasController: false }, /no controller/],
    ["uses another driver's volume", { ...pod, hasForeignVolume: true }, /another driver/],
  ])('leaves a pod that %s', (_, other, reason) => {
    expect(rules.findFailoverObstacle(createVolume(), nodes, other)).toMatch(reason);
  });

  it('leaves a pod that could not start elsewhere', () => {
    expect(rules.findFailoverObstacle(createVolume(['A']), nodes, pod)).toMatch(/no up-to-date/);
  });

  it('leaves all pods if most nodes are not ready', () => {
    const cluster = createCluster(deadA, b, createNode('c', { isReady: false }));
    expect(rules.findFailoverObstacle(createVolume(), cluster.nodes, pod)).toMatch(/most nodes/);
  });

  it('accepts no data loss while an up-to-date leg is available', () => {
    const cluster = createCluster(a, b, c);
    expect(rules.acceptDataLoss(createVolume(['A']), cluster.nodes, 'B')).toBeUndefined();
  });
});

describe('the record', () => {
  const [first, second] = ['aaaaaaaa', 'bbbbbbbb'];
  const mirror = { epoch: 0, waitsFor: [], legStatesToken: '' };
  const leg = { leg: `data.${first}?`, state: 'resyncing' } as const;

  it('keeps a leg that is only being repaired', () => {
    const legs = [
      { ...leg, repairing: true },
      { leg: `data.${second}?`, state: 'in-sync' },
    ] as const;
    expect(needsRecord(createVolume([first, second]), { ...mirror, legs })).toBe(false);
  });

  it('is never emptied', () => {
    expect(needsRecord(createVolume([first]), { ...mirror, legs: [leg] })).toBe(false);
  });
});

it('deletes a staged volume only if its node is not ready or gone', () => {
  const volume = createVolume();
  const staged = { ...volume, status: { ...volume.status, staged: true } };
  expect(rules.mayDelete(volume, createCluster(a, b).nodes)).toBe(true);
  expect(rules.mayDelete(staged, createCluster(a, b).nodes)).toBe(false);
  expect(rules.mayDelete(staged, createCluster(deadA, b).nodes)).toBe(true);
  expect(rules.mayDelete(staged, createCluster(b).nodes)).toBe(true);
});
