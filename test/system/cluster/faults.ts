// The fault scenarios of the cluster test (README.md). Two hosts under Pacemaker each hold one leg
// of the volume `data`, while a client writes continuously. The active host is the one that runs
// the service, and the other host is the standby. To fence a host means that Pacemaker powers it
// off.
//
// `measureOutage` runs an action, waits until writes succeed again, and verifies the data. A
// violation is a failed check, which fails the test. A scenario may leave hosts powered off,
// because Cluster.runRound boots them afterward.
import type { Cluster, FaultScenario } from './cluster.ts';
import { waitUntil, type ClusterHost } from './host.ts';

/** Returns the active host with a probability of 2/3, and otherwise the standby. */
function pickHost({ pair, prng, activeHost }: Cluster): ClusterHost {
  return prng.ratio(2, 3) ? activeHost : pair.peer(activeHost);
}

/**
 * Powers off a host, measures the outage, and waits until the other host has acknowledged 40 more
 * writes, which make the leg of the dead host stale.
 */
async function killHost(cluster: Cluster, host: ClusterHost): Promise<void> {
  await cluster.measureOutage(() => host.powerOff(), cluster.pair.peer(host));
  await cluster.waitForWrites(40);
}

/** Runs `fault` and records a violation if a host was fenced meanwhile. */
async function expectNoFencing(cluster: Cluster, fault: () => Promise<void>): Promise<void> {
  const before = cluster.pair.fencings.length;
  await fault();
  cluster.check(cluster.pair.fencings.length === before, 'a host was fenced');
}

/** Runs `action` and records a violation if a write sent meanwhile was acknowledged. */
async function expectNoService(cluster: Cluster, action: () => Promise<void>): Promise<void> {
  const fromMs = Date.now();
  await action();
  const write = cluster.client.ackedWrites.find(({ sentMs }) => sentMs > fromMs);
  cluster.check(
    write === undefined,
    `${write?.host ?? ''} acknowledged a write while no host was allowed to serve`,
  );
}

/** Stops Pacemaker and Corosync cleanly. dmiod keeps running. */
async function leaveCluster(host: ClusterHost): Promise<void> {
  await host.sh('pacemakerd --shutdown && while pgrep -x pacemakerd; do sleep 0.2; done');
  await host.sh('corosync-cfgtool -H && while pgrep -x corosync; do sleep 0.2; done');
}

function confirmFencing(host: ClusterHost, lost: ClusterHost): Promise<string> {
  return host.sh(`stonith_admin --confirm ${lost.name}`);
}

/** Waits until I/O is suspended, and records a violation if the next monitor calls change that. */
async function waitForAgentToWait(cluster: Cluster, host: ClusterHost): Promise<void> {
  const isSuspended = async (): Promise<boolean> =>
    (await cluster.pair.status(host))?.state === 'suspended';
  await waitUntil(`I/O on ${host.name} is suspended`, isSuspended, 1000);
  const countCalls = (): number => host.getFile('log/dmio.log').toString().split('\n').length;
  const goal = countCalls() + 3;
  await waitUntil(`the agent on ${host.name} has noticed`, () => countCalls() >= goal);
  cluster.check(await isSuspended(), `${host.name} continues although nothing was fenced`);
}

/**
 * One host fails, and the survivor accepts writes alone before it fails too. The first host then
 * boots with stale data and must not serve, even if Corosync is told to grant quorum without
 * waiting for the other host. Finally the survivor boots, and service must resume.
 */
export async function bootStaleHostAlone(
  cluster: Cluster,
  staleHost = pickHost(cluster),
): Promise<void> {
  const survivor = cluster.pair.peer(staleHost);
  await killHost(cluster, staleHost);
  await survivor.powerOff();
  await expectNoService(cluster, async () => {
    await cluster.pair.boot(staleHost);
    await cluster.waitForCrmStatus(
      staleHost,
      new RegExp(`WITHOUT quorum[^]*${survivor.name}: UNCLEAN`),
    );
    // An impatient administrator forces quorum, and Pacemaker fences the survivor. dmiod's resource
    // agent must still refuse to fail over.
    await staleHost.sh('corosync-cmapctl -s quorum.cancel_wait_for_all u8 1');
    await cluster.waitForCrmStatus(staleHost, /data is waiting: the other node may have newer/);
  });
  await cluster.measureOutage(() => cluster.pair.boot(survivor));
}

/**
 * The scenarios by name, as accepted by the `--only` option of main.ts.
 * - `node killed`: a host loses power, and the other host must continue alone.
 * - `link cut`: the hosts lose contact, and exactly one of them must be fenced.
 * - `disk failing`: one disk returns EIO for a while, and no host may be fenced.
 * - `planned move`: Pacemaker moves the mirror to the standby, and no host may be fenced.
 * - `both restarted`: both hosts lose power and boot again.
 * - `long shutdown`: a host shuts down cleanly, and no host may be fenced.
 * - `host lost outside the cluster`: the standby leaves the cluster and then loses its link, so that
 *   Pacemaker does not fence it. I/O must wait until the operator has confirmed that it is off.
 * - `daemon killed`: dmiod stays down on the active host, which Pacemaker must fence.
 * - `link cut without fencing`: the hosts lose contact while fencing is disabled. Neither may serve
 *   until the operator has powered off the standby and confirmed that to the active host.
 */
export const CLUSTER_FAULTS = {
  'node killed': (cluster) => killHost(cluster, pickHost(cluster)),

  'link cut': async (cluster) => {
    const host = pickHost(cluster);
    await cluster.measureOutage(() => host.disconnectNetwork());
    const alive = cluster.pair.hosts.filter(({ isOn }) => isOn);
    cluster.check(
      alive.length === 1,
      `${alive.length} hosts are running after the link was cut, expected 1`,
    );
    await cluster.waitForWrites(40);
    if (host.isOn) await host.reconnectNetwork();
  },

  'disk failing': (cluster) =>
    expectNoFencing(cluster, async () => {
      const host = pickHost(cluster);
      await cluster.measureOutage(() => host.failDisk());
      await cluster.waitForWrites(40);
      host.repairDisk();
    }),

  'planned move': (cluster) =>
    expectNoFencing(cluster, async () => {
      const target = cluster.pair.peer(cluster.activeHost);
      await cluster.measureOutage(
        () => target.sh(`crm_resource -r data --move --node ${target.name}`),
        target,
      );
      await target.sh('crm_resource -r data --clear');
    }),

  'both restarted': async (cluster) => {
    const { pair } = cluster;
    await Promise.all(pair.hosts.map((host) => host.powerOff()));
    await cluster.measureOutage(() => Promise.all(pair.hosts.map((host) => pair.boot(host))));
  },

  // A host shuts down cleanly and stays off for longer than any timeout.
  'long shutdown': (cluster) =>
    expectNoFencing(cluster, async () => {
      const host = pickHost(cluster);
      const other = cluster.pair.peer(host);
      await cluster.measureOutage(() => leaveCluster(host), other);
      await cluster.measureOutage(async () => {
        await host.sh('dmio leave-peers');
        await host.powerOff();
      }, other);
      await cluster.waitForWrites(400);
    }),

  'host lost outside the cluster': async (cluster) => {
    const { activeHost } = cluster;
    const standby = cluster.pair.peer(activeHost);
    await leaveCluster(standby);
    await standby.disconnectNetwork();
    await waitForAgentToWait(cluster, activeHost);
    await standby.powerOff();
    await cluster.measureOutage(() => confirmFencing(activeHost, standby), activeHost);
  },

  'daemon killed': async (cluster) => {
    const { activeHost } = cluster;
    await activeHost.sh('kill -KILL $(cat /run/dmiod.pid)');
    await cluster.waitForService(Date.now(), cluster.pair.peer(activeHost));
  },

  'stale host boots alone': bootStaleHostAlone,

  'link cut without fencing': async (cluster) => {
    const { activeHost, pair } = cluster;
    const standby = pair.peer(activeHost);
    await activeHost.sh('crm_attribute --name stonith-enabled --update false');
    const isPropagated = async (): Promise<boolean> =>
      (await standby.sh('crm_attribute --name stonith-enabled --query --quiet')).trim() === 'false';
    await waitUntil(`${standby.name} knows that fencing is off`, isPropagated);
    await standby.disconnectNetwork();
    await expectNoService(cluster, async () => {
      await waitForAgentToWait(cluster, activeHost);
      await cluster.waitForCrmStatus(standby, /data start on \S+ returned 'error'/);
    });
    await standby.powerOff();
    await activeHost.sh(`dmio failover ${standby.name}`);
    await cluster.waitForWrites(40);
    await pair.boot(standby);
    await cluster.waitForCrmStatus(activeHost, /Online: \[ node-a node-b \]/);
    await activeHost.sh('crm_attribute --name stonith-enabled --update true');
    await activeHost.sh('crm_resource -r data --refresh');
  },
} satisfies Record<string, FaultScenario>;

/** The scenarios that expect I/O to wait for an operator, which a witness would make unnecessary. */
export const WAITING_FAULTS = ['host lost outside the cluster', 'link cut without fencing'];
