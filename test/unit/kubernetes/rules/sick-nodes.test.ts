// The rules for nodes that run but are sick, and for legs that move.
import type { DeviceStatus } from '../../../../core/control/status.ts';
import { nodeStatusSchema, volumeSchema } from '../../../../kubernetes/api/resources.ts';
import type { DmiodNode, NodeInfo, Volume } from '../../../../kubernetes/api/resources.ts';
import {
  findObstacle,
  isLegDown,
  planSpecLegs,
  summarize,
} from '../../../../kubernetes/rules/cluster.ts';
import type { Cluster } from '../../../../kubernetes/rules/cluster.ts';
import * as moves from '../../../../kubernetes/rules/moves.ts';
import {
  chooseStartLegs,
  hasOnlySickLegs,
  planResize,
  planRole,
  reportMirror,
} from '../../../../kubernetes/rules/node.ts';
import * as health from '../../../../kubernetes/rules/nodes.ts';
import { markDiverged } from '../../../../kubernetes/rules/protocol.ts';
import { dependsOnNode, isDisposable } from '../../../../kubernetes/rules/volume.ts';

const GIB = 2 ** 30;
const [A, B] = ['aaaaaaaa', 'bbbbbbbb'];
const READY = { type: 'Ready', status: 'True', message: '' } as const;
const NO_DISK = { conditions: [READY, { type: 'CanStore', status: 'False', message: 'EROFS' }] };

function createStatus(fields: object = {}): DmiodNode['status'] {
  return nodeStatusSchema.parse({ usableBytes: 10 * GIB, conditions: [READY], ...fields });
}

function createNode(name: string, fields: Partial<NodeInfo> = {}, status = {}): NodeInfo {
  const state = { kubelet: 'True', isReady: true, isReachable: true, isCordoned: false } as const;
  const settings = { taints: [], labels: {}, evacuate: false };
  return { name, ...state, ...settings, status: createStatus(status), ...fields };
}

/** Returns a volume with in-sync legs on a and b, which a runs. */
function createVolume(status: object = {}, spec: object = {}): Volume {
  const legs = [A, B].map((id) => ({ id, node: id[0] }));
  const members = { [A]: 'member', [B]: 'member' };
  return volumeSchema.parse({
    metadata: { name: 'data', uid: 'uid' },
    spec: { sizeBytes: GIB, legCount: 2, legs, failover: 'automatic', verifyReads: false, ...spec },
    status: { inSync: [A, B], legs: members, primary: 'a', provisioned: true, ...status },
  });
}

function createCluster(...nodes: readonly NodeInfo[]): Cluster {
  const byName = new Map(nodes.map((node) => [node.name, node]));
  return { nodes: byName, volumes: [createVolume()], selector: {}, hasLeft: () => false };
}

const [a, b, c] = [createNode('a'), createNode('b'), createNode('c')];
const listNodes = (legs: Volume['spec']['legs'] = []) =>
  legs.flatMap(({ node, retiring }) => (retiring === true ? [] : [node]));

function planRoles(volume: Volume, { nodes }: Cluster) {
  const idle = { nodes, volume, mirror: undefined, isAttached: false, isStaging: false };
  return [...nodes.keys()].map((node) => planRole({ ...idle, node }));
}

describe.each([
  ['a failed disk', createNode('a', {}, NO_DISK), /EROFS/],
  ['a blocked port', createNode('a', { isReachable: false }), /cannot connect to a/],
])('a node with %s', (_, sick, reason) => {
  const cluster = createCluster(sick, b, c);

  it('degrades its volumes, holds the drain of the other leg, and gets no legs', () => {
    const { state, message } = summarize(createVolume(), cluster.nodes);
    expect(state).toBe('Degraded');
    expect(message).toMatch(reason);
    expect(dependsOnNode(createVolume(), cluster.nodes, 'b')).toBe(true);
    expect(findObstacle(cluster, sick, GIB)).toMatch(/cannot/);
  });

  it('leaves an unstaged volume to the node with the other leg', () => {
    expect(planRoles(createVolume(), cluster)[0]).toBe('release');
    const released = createVolume({ primary: '' });
    expect(planRoles(released, cluster)).toEqual([undefined, 'take-over', undefined]);
  });

  it('loses the leg of a new volume at once', () => {
    const volume = createVolume({ provisioned: false, inSync: [], legs: {} });
    expect(listNodes(planSpecLegs(cluster, volume, () => false, 'new'))).toEqual(['b', 'c']);
  });
});

it('does not count an in-sync leg on a full disk as healthy', () => {
  const { nodes } = createCluster(createNode('a', {}, { full: true }), b);
  const volume = createVolume();
  expect(summarize(volume, nodes)).toMatchObject({ state: 'Degraded', inSync: '1/2' });
  expect(summarize(volume, nodes).message).toMatch(/those on a are not healthy\. .* on a is full/);
  expect(volume.spec.legs.map((leg) => isLegDown(volume, nodes, leg))).toEqual([true, false]);
  expect(dependsOnNode(volume, nodes, 'b')).toBe(true);
});

it('leaves a leg on a failed disk out of an assembly', () => {
  const { nodes } = createCluster(createNode('a', {}, NO_DISK), b);
  expect(listNodes(chooseStartLegs(createVolume(), nodes))).toEqual(['b']);
});

it.each([
  [A, true],
  [B, false],
])(
  'with only leg %s in sync and the disk of a failed, keeps the other leg listed: %s',
  (id, isKept) => {
    const { nodes } = createCluster(createNode('a', {}, NO_DISK), b, c);
    const legs = [{ leg: `nbds://host/data.${id}?key`, state: 'in-sync' }];
    const mirror = { legs } as unknown as DeviceStatus;
    const view = { node: 'c', nodes, volume: createVolume(), mirror };
    expect(hasOnlySickLegs({ ...view, isAttached: true, isStaging: false }, mirror)).toBe(isKept);
  },
);

it('runs an unstaged volume on an unreachable node that has the only listed leg', () => {
  const cluster = createCluster(a, createNode('b', { isReachable: false }));
  expect(planRoles(createVolume({ inSync: [B] }), cluster)[0]).toBe('release');
  expect(planRoles(createVolume({ inSync: [B], primary: '' }), cluster)[1]).toBe('take-over');
});

it('keeps the legs of a node whose objects are missing, until that node has left', () => {
  const cluster = createCluster(b, c);
  expect(listNodes(planSpecLegs(cluster, createVolume(), () => false, 'new'))).toEqual(['a', 'b']);
});

it.each([
  ['False', 3, 0, false],
  ['False', 3, 2, false],
  ['False', 30, 1, true],
  ['False', 297, 0, false],
  ['False', 300, 0, true],
  ['Unknown', 120, 0.9, false],
  ['Unknown', 0, 1, true],
  ['Absent', 120, 0.2, false],
  ['Absent', 30, 1, true],
  ['True', 0, 9, false],
  ['True', 0, 10, true],
] as const)(
  'with a Node that is %s for %d s and %d silent Leases, fails over: %s',
  (kubelet, notReadySeconds, silentLeases, isLost) => {
    expect(health.isNodeLost({ kubelet, notReadySeconds, silentLeases })).toBe(isLost);
  },
);

describe('reachability', () => {
  /** Lets each of six agents probe its targets. */
  function findUnreachable(isBlocked: (from: string, to: string) => boolean, runId = 'run') {
    const names = ['a', 'b', 'c', 'd', 'e', 'f'];
    const statuses = new Map(names.map((name) => [name, createStatus({ runId: 'run' })]));
    for (const [name, status] of statuses) {
      const failed = health.listProbeTargets(statuses, name).filter((to) => isBlocked(name, to));
      status.unreachableNodes = Object.fromEntries(failed.map((to) => [to, runId]));
    }
    return [...health.findUnreachableNodes(statuses)];
  }

  it('blames only the node that is isolated', () => {
    expect(findUnreachable((from, to) => from === 'b' || to === 'b')).toEqual(['b']);
  });

  it('ignores the reports about an earlier run of a node', () => {
    expect(findUnreachable((_, to) => to === 'b', 'earlier')).toEqual([]);
  });
});

describe('a leg file on another node', () => {
  const file = `data.${A}`;
  const holder = createNode('c', {}, { legFiles: [file] });
  const original = createNode('a', {}, { legFiles: [file] });

  it.each([
    ['is gone', []],
    ['is not ready', [{ ...original, isReady: false }]],
    ['has no disk', [createNode('a', {}, NO_DISK)]],
    ['has lost it', [createNode('a', {}, { lostLegs: [A] })]],
  ])('is adopted if its node %s', (_, old) => {
    const { nodes } = createCluster(...old, b, holder);
    expect(listNodes(moves.planAdoption(nodes, createVolume()))).toEqual(['c', 'b']);
  });

  it('is not adopted while its node still has it', () => {
    const { nodes } = createCluster(original, b, holder);
    expect(moves.planAdoption(nodes, createVolume())).toBeUndefined();
  });

  it('is obsolete only with a record of its removal', () => {
    const replaced = createVolume({ legs: { [A]: 'removed' } }, { legs: [] });
    expect(moves.isObsoleteFile(new Map([['data', replaced]]), file, [])).toBe(true);
    expect(moves.isObsoleteFile(new Map(), file, [file])).toBe(true);
    expect(moves.isObsoleteFile(new Map(), file, [])).toBe(false);
    expect(moves.isObsoleteFile(new Map([['data', createVolume()]]), file, [file])).toBe(false);
  });

  it('is never obsolete if its leg has diverged', () => {
    const change = markDiverged(createVolume({ inSync: [B] }), A);
    const volume = createVolume({ ...change, legs: { [A]: 'deleted' } }, { legs: [] });
    expect(moves.isObsoleteFile(new Map([['data', volume]]), file, [file])).toBe(false);
  });
});

it('lets a stuck creation try the other nodes, a limited number of times', () => {
  const volume = createVolume({ provisioned: false, inSync: [], legs: {} });
  const attempts: string[] = [];
  for (;;) {
    const legs = moves.planStuckCreation(createCluster(a, b, c), volume, `new${attempts.length}`);
    if (legs === undefined) break;
    volume.spec.legs = legs;
    attempts.push(listNodes(legs).join(''));
  }
  expect(attempts).toEqual(['bc', 'ca', 'ab', 'bc']);
});

describe('a volume that stays on a node without a leg', () => {
  const staged = { primary: 'c', staged: true };
  const inZone = (zone: string) => ({ labels: { 'topology.kubernetes.io/zone': zone } });

  it('gives up the leg in the same zone', () => {
    const nodes = ['x', 'y', 'y'].map((zone, i) => createNode('abc'.charAt(i), inZone(zone)));
    const legs = moves.planLocalLeg(createCluster(...nodes), createVolume(staged), 'new');
    expect(listNodes(legs)).toEqual(['a', 'c']);
  });

  it('keeps its legs if it is degraded, or if that node cannot take one', () => {
    const degraded = createVolume({ ...staged, inSync: [A] });
    expect(moves.planLocalLeg(createCluster(a, b, c), degraded, 'new')).toBeUndefined();
    const cluster = createCluster(a, b, { ...c, evacuate: true });
    expect(moves.planLocalLeg(cluster, createVolume(staged), 'new')).toBeUndefined();
  });
});

it.each([
  [
    'has lost its leg',
    { lostLegs: [A] },
    /recover\.sh, because the leg is gone from these nodes: a\./,
  ],
  ['has a failed disk', NO_DISK, /Repair the disk of one of these nodes: a\./],
])('does not advise bringing back a node that is up, but %s', (_, status, advice) => {
  const { nodes } = createCluster(createNode('a', {}, status), createNode('b', { isReady: false }));
  const { message } = summarize(createVolume(), nodes);
  expect(message).toMatch(advice);
  expect(message).toMatch(/Bring back one of these nodes: b(\.|$)/);
});

describe('the snapshots of a volume with a lost node', () => {
  const mirror = {
    sizeBytes: GIB / 2,
    resync: null,
    legs: [
      { leg: A, state: 'in-sync', recovery: null },
      { leg: B, state: 'failed', recovery: null },
    ],
    snapshots: { storeBytes: GIB / 4, held: ['mon'] },
  } as unknown as DeviceStatus;

  it('get a larger store, while an expansion waits', () => {
    const volume = createVolume({ storeBytes: GIB / 2 }, { snapshots: ['mon'] });
    expect(planResize(volume, mirror)).toBe('grow-store');
  });

  it('keep the volume from being deleted while one is held', () => {
    const status = reportMirror(createVolume(), mirror);
    expect(isDisposable(createVolume({ hasHolds: status.hasHolds }, { deleted: true }))).toBe(
      false,
    );
  });
});
