// Tests dmiod's OCF resource agent on two simulated hosts (Linux namespaces), which each hold one
// leg of a volume. The agent first runs alone, and then under Pacemaker for two rounds. A round
// injects one fault while a client writes, waits for recovery, and checks the data (cluster.ts).
// Outage durations are not checked here, because the machine may be busy.
import { needs } from '../../support/capabilities.ts';
import { SEED } from '../../support/long-run.ts';
import { ROOT } from '../../support/root.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { findDocumented } from '../qemu/documented.ts';
import { Cluster } from './cluster.ts';
import type { ClusterHost } from './host.ts';
import { AGENT, cibLoadCommand, DMIOD_TOML, HostPair } from './pair.ts';
import { bootStaleHostAlone, CLUSTER_FAULTS } from './faults.ts';

/** Corosync's token timeout: the time after which a silent host is declared lost. */
const TOKEN_MS = 5000;
/**
 * The time limit of one round. Each wait within a round has a shorter timeout (host.ts), whose
 * error names the missing event. This limit is long so that the more helpful error comes first.
 */
const ROUND_TIMEOUT_MS = 900_000;

/** The daemon's configuration and the resource that 1.0.0-rc.1 has shipped. */
const RC1_TOML = `listen = ["unix:/run/dmiod/nbd.sock", "tcp:0.0.0.0:10809"]
allow = ["uid:0", "psk:pair"]
[tls]
mode = "required"
psk-file = "/etc/dmiod/keys"
plain-unix = true`;
const RC1_RESOURCE = `<primitive id="data" class="ocf" provider="dmiod" type="device">
  <instance_attributes id="data-parameters">
    <nvpair id="data-name" name="name" value="data"/>
    <nvpair id="data-legs" name="legs" value="nbds://pair@node-a/disk nbds://pair@node-b/disk"/>
  </instance_attributes>
  <meta_attributes id="data-meta"><nvpair id="data-role" name="target-role" value="Stopped"/></meta_attributes>
  <operations><op id="data-monitor" name="monitor" interval="2s" timeout="60s"/></operations>
</primitive>`;

/** Starts a shell script that works on an empty configuration of Pacemaker in a file. */
const USE_TRIAL_CIB = 'set -e; export CIB_file=/run/trial.xml; cibadmin --empty >$CIB_file';

describe('two hosts', () => {
  needs('network namespaces', 'mount namespaces', 'PID namespaces', 'mounts', 'FUSE');

  let pair: HostPair;
  let host: ClusterHost;
  // Power off the hosts before their directory is removed.
  afterAll(() => pair.close());
  const dir = createTempDir();

  beforeAll(async () => {
    pair = await HostPair.create(dir);
    [host] = pair.hosts;
    await pair.setUp(TOKEN_MS);
  });

  describe('the resource agent without Pacemaker', () => {
    it('passes ocf-tester', async () => {
      const output = await host.sh(`ocf-tester -n data -o name=data ${AGENT}`);
      expect(output).toContain('passed all tests');
    });

    /** Loads a shipped configuration, starts its resources on node-a, and returns the output of `steps`. */
    const simulate = (file: string, ...steps: string[]): Promise<string> => {
      const setUp = [
        USE_TRIAL_CIB,
        cibLoadCommand('cluster.xml'),
        cibLoadCommand(file),
        'crm_verify --verbose --xml-file $CIB_file',
        `cibadmin -C -o nodes -X '<node id="1" uname="node-a"/>'`,
        'crm_simulate --xml-file $CIB_file --node-up node-a --quorum true --simulate --save-output $CIB_file',
      ];
      return host.sh([...setUp, ...steps].join('\n'));
    };

    it.each([
      ['file-system.xml', 'files', 'data'],
      ['virtual-machine.xml', 'vm1', 'vm1-disk'],
    ])('%s is valid, and starts %s after the device', async (file, service, device) => {
      const order = `${device} +start on node-a[^]*${service} +start on node-a`;
      expect(await simulate(file)).toMatch(new RegExp(order));
    });

    it('lets Pacemaker migrate a guest instead of restarting it', async () => {
      const output = await simulate(
        'virtual-machine.xml',
        `cibadmin -C -o nodes -X '<node id="2" uname="node-b"/>'`,
        'crm_resource -r vm1-disk --move --node node-b',
        'crm_simulate --xml-file $CIB_file --node-up node-b --simulate',
      );
      expect(output).toMatch(/Migrate +vm1-disk .*\n.*Migrate +vm1 /);
    });

    it('converts a pair from 1.0.0-rc.1 with the documented commands, and copies no data', async () => {
      const restartWith = (toml: string): Promise<unknown> =>
        Promise.all(
          pair.hosts.map(async (one) => {
            await one.powerOff();
            one.putFile('etc/dmiod/dmiod.toml', toml);
            one.putFile('etc/dmiod/keys', `pair:${'5a'.repeat(32)}\n`, 0o600);
            await pair.startDaemon(one);
          }),
        );
      await pair.peer(host).sh('dmio remove data');
      await host.sh('dmio remove data');
      await restartWith(RC1_TOML);
      const legs = `'nbd+unix:///disk?socket=/run/dmiod/nbd.sock' 'nbds://pair@node-b/disk?tls-psk-file=/etc/dmiod/keys'`;
      await host.sh(`dmio assemble ${legs} && dmio wait data --in-sync && dmio remove data`);
      await restartWith(DMIOD_TOML);
      const copiedBytes = pair.countCopiedBytes();

      await host.sh(`${USE_TRIAL_CIB}; cibadmin -C -o resources -X '${RC1_RESOURCE}'`);
      const section = findDocumented(/# Convert a pair[^]*/, ['tasks/pair.md']);
      for (const [, prompt, command = ''] of section.matchAll(/^(\S+)\$ +(.*)/gm)) {
        const script = command.replace('/usr/share/dmiod', `${ROOT}/systemd`);
        const target = prompt === host.name ? host : pair.peer(host);
        await target.sh(`export CIB_file=/run/trial.xml; ${script}`);
      }

      await host.sh('dmio wait data --in-sync');
      // An assembly reads a few blocks, whereas a full resync would read 8 MiB.
      expect(pair.countCopiedBytes() - copiedBytes).toBeLessThan(2 ** 20);
      expect((await pair.status(pair.peer(host)))?.role).toBe('forward');
      expect(await pair.status(host)).toMatchObject({
        onPeerLoss: 'wait-for-fence',
        options: { exclusive: true },
        legs: [{ leg: 'peer://node-a/disk' }, { leg: 'peer://node-b/disk' }],
      });
      const resource = await host.sh('CIB_file=/run/trial.xml cibadmin -Q -o resources');
      expect(resource).toContain('role="Stopped" interval');
      expect(resource).not.toMatch(/legs|target-role/);
    });
  });

  describe(`under Pacemaker (seed ${SEED})`, () => {
    let cluster: Cluster;
    afterAll(() => cluster.client.close());
    beforeAll(async () => {
      cluster = new Cluster(pair, SEED);
      await cluster.start();
    }, ROUND_TIMEOUT_MS);

    // The active host is the stale one, so that the round includes a takeover.
    it.each([
      ['disk failing', CLUSTER_FAULTS['disk failing']],
      ['stale host boots alone', () => bootStaleHostAlone(cluster, cluster.activeHost)],
    ])(
      '%s: one host serves, no acknowledged write is lost, and a bitmap resync suffices',
      async (_name, fault) => {
        expect((await cluster.runRound(fault)).violations).toEqual([]);
      },
      ROUND_TIMEOUT_MS,
    );
  });
});
