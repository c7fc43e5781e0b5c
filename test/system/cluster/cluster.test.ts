// Tests dmiod's OCF resource agent on two simulated hosts (Linux namespaces), which each hold one
// leg of a volume. The agent first runs alone, and then under Pacemaker for two rounds. A round
// injects one fault while a client writes, waits for recovery, and checks the data (cluster.ts).
// Outage durations are not checked here, because the machine may be busy.
import { needs } from '../../support/capabilities.ts';
import { SEED } from '../../support/long-run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { Cluster } from './cluster.ts';
import type { ClusterHost } from './host.ts';
import { AGENT, cibLoadCommand, HostPair } from './pair.ts';
import { bootStaleHostAlone, CLUSTER_FAULTS } from './faults.ts';

/** Corosync's token timeout: the time after which a silent host is declared lost. */
const TOKEN_MS = 5000;
/**
 * The time limit of one round. Each wait within a round has a shorter timeout (host.ts), whose
 * error names the missing event. This limit is long so that the more helpful error comes first.
 */
const ROUND_TIMEOUT_MS = 900_000;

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
