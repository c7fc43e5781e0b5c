// What happens to a pair. A trouble leaves hosts off, and the judge boots them (cluster.ts).
import type { Cluster, Trouble } from './cluster.ts';
import { until, type Host } from './host.ts';

/** Two times of three the one that serves. */
function drawHost({ pair, prng, serving }: Cluster): Host {
  return prng.ratio(2, 3) ? serving : pair.other(serving);
}

async function kill(cluster: Cluster, host: Host): Promise<void> {
  await cluster.outage(() => host.powerOff(), cluster.pair.other(host));
  await cluster.write(40);
}

/** For troubles that are no reason to fence anybody. */
async function unfenced(cluster: Cluster, trouble: () => Promise<void>): Promise<void> {
  const before = cluster.pair.fencings.length;
  await trouble();
  cluster.complainUnless(cluster.pair.fencings.length === before, 'a host was fenced');
}

/** Nothing may be acknowledged meanwhile. */
async function staysDown(cluster: Cluster, meanwhile: () => Promise<void>): Promise<void> {
  const fromMs = Date.now();
  await meanwhile();
  const write = cluster.client.log.find(({ sentMs }) => sentMs > fromMs);
  cluster.complainUnless(write === undefined, `${write?.host ?? ''} has served, and must not`);
}

/** The survivor has written alone and dies. The other one comes back, with old data. */
async function oldOneAlone(cluster: Cluster): Promise<void> {
  const old = drawHost(cluster);
  const survivor = cluster.pair.other(old);
  await kill(cluster, old);
  await survivor.powerOff();
  await staysDown(cluster, async () => {
    await cluster.pair.boot(old);
    await cluster.shown(old, new RegExp(`WITHOUT quorum[^]*${survivor.name}: UNCLEAN`));
    const said = await old.sh('dmio pair');
    cluster.complainUnless(said.includes(`Waiting for ${survivor.name},`), `dmio pair: ${said}`);
    // Somebody loses patience. Now only the agent is in the way.
    await old.sh('corosync-cmapctl -s quorum.cancel_wait_for_all u8 1');
    await cluster.shown(
      old,
      new RegExp(`data is waiting for ${survivor.name}, which may have newer`),
    );
  });
  await cluster.outage(() => cluster.pair.boot(survivor));
}

export const TROUBLES = {
  'node killed': (cluster) => kill(cluster, drawHost(cluster)),

  'link cut': async (cluster) => {
    const host = drawHost(cluster);
    await cluster.outage(() => host.pullCable());
    const alive = cluster.pair.hosts.filter(({ isOn }) => isOn);
    cluster.complainUnless(alive.length === 1, `${alive.length} hosts live after the cut`);
    await cluster.write(40);
    if (host.isOn) await host.plugIn();
  },

  'disk failing': (cluster) =>
    unfenced(cluster, async () => {
      const host = drawHost(cluster);
      await cluster.outage(() => host.breakDisk());
      await cluster.write(40);
      host.mendDisk();
    }),

  'planned move': (cluster) =>
    unfenced(cluster, async () => {
      const to = cluster.pair.other(cluster.serving);
      await cluster.outage(() => to.sh(`crm_resource -r data --move --node ${to.name}`), to);
      await to.sh('crm_resource -r data --clear');
    }),

  'both restarted': async (cluster) => {
    const { pair } = cluster;
    await Promise.all(pair.hosts.map((host) => host.powerOff()));
    await cluster.outage(() => Promise.all(pair.hosts.map((host) => pair.boot(host))));
  },

  // Shut down in good order, and away for longer than any time-out.
  'one away for long': (cluster) =>
    unfenced(cluster, async () => {
      const host = drawHost(cluster);
      const other = cluster.pair.other(host);
      const stop = 'pacemakerd --shutdown && while pgrep -x pacemakerd; do sleep 0.2; done';
      await cluster.outage(() => host.sh(stop), other);
      await host.sh('corosync-cfgtool -H && while pgrep -x corosync; do sleep 0.2; done');
      await cluster.outage(() => host.powerOff(), other);
      await cluster.write(400);
    }),

  'the old one comes back alone': oldOneAlone,

  'link cut without fencing': async (cluster) => {
    const { serving, pair } = cluster;
    const idle = pair.other(serving);
    await serving.sh('crm_attribute --name stonith-enabled --update false');
    const isKnown = async (): Promise<boolean> =>
      (await idle.sh('crm_attribute --name stonith-enabled --query --quiet')).trim() === 'false';
    await until(`${idle.name} knows that fencing is off`, isKnown);
    await idle.pullCable();
    await staysDown(cluster, async () => {
      await cluster.shown(
        serving,
        new RegExp(`waiting for ${idle.name}: fencing is not configured`),
      );
      await cluster.shown(
        idle,
        new RegExp(`waiting for ${serving.name}: fencing is not configured`),
      );
    });
    // The way out that the refusal names.
    await idle.powerOff();
    await serving.sh('dmio confirm-fenced data');
    await cluster.write(40);
    await pair.boot(idle);
    await cluster.shown(serving, /Online: \[ node-a node-b \]/);
    await serving.sh('crm_attribute --name stonith-enabled --update true');
    await serving.sh('crm_resource -r data --refresh');
  },
} satisfies Record<string, Trouble>;
