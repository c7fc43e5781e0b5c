// Tests dmiod's OCF resource agent on two simulated hosts (Linux namespaces), which each hold one
// leg of a mirror. The agent first runs alone, and then under Pacemaker for two rounds. A round
// injects one fault while a client writes, waits for recovery, and checks the data (cluster.ts).
// Outage durations are not checked here, because the machine may be busy.
import { needs } from '../../support/capabilities.ts';
import { SEED } from '../../support/long-run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { Cluster } from './cluster.ts';
import type { ClusterHost } from './host.ts';
import { AGENT, LEGS, cibLoadCommand, HostPair, QUOTED_LEGS } from './pair.ts';
import { CLUSTER_FAULTS } from './faults.ts';

/** Corosync's token timeout: the time after which a silent host is declared lost. */
const TOKEN_MS = 5000;
/**
 * The time limit of one round. Each wait within a round has a shorter timeout (host.ts), whose
 * error names the missing event. This limit is long so that the more helpful error comes first.
 */
const ROUND_TIMEOUT_MS = 900_000;

const [NOT_RUNNING, FAILED, NOT_CONFIGURED] = [7, 1, 6];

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
    const runAgent = (action: string, extraArgs = ''): ReturnType<ClusterHost['run']> =>
      host.run(`OCF_RESKEY_name=data OCF_RESKEY_legs='${LEGS}' ${extraArgs} ${AGENT} ${action}`);

    it('passes ocf-tester', async () => {
      const output = await host.sh(`ocf-tester -n data -o name=data -o 'legs=${LEGS}' ${AGENT}`);
      expect(output).toContain('passed all tests');
    });

    it('reports invalid parameters', async () => {
      expect(await runAgent('validate-all', 'OCF_RESKEY_legs=nbd://node-a/disk')).toMatchObject({
        code: NOT_CONFIGURED,
        stderr: 'ocf-exit-reason:parameter legs must list two NBD URIs, one for each node\n',
      });
      const byAddress = "OCF_RESKEY_legs='nbd://192.0.2.1:10809/disk nbd://192.0.2.2/disk'";
      expect((await runAgent('validate-all', byAddress)).stderr).toContain(
        'set the parameter nodes',
      );
      const named = `${byAddress} OCF_RESKEY_nodes='node-a node-b'`;
      expect(await runAgent('validate-all', named)).toMatchObject({ code: 0, stderr: '' });
    });

    it('reports a manually assembled mirror as failed, and can stop it', async () => {
      await host.sh(`dmio assemble ${QUOTED_LEGS}`);
      expect(await runAgent('monitor')).toMatchObject({
        code: FAILED,
        stderr: 'ocf-exit-reason:data was not started by the cluster\n',
      });
      expect(await runAgent('stop')).toMatchObject({ code: 0 });
      expect(await runAgent('monitor')).toMatchObject({ code: NOT_RUNNING });
    });

    it.each([
      ['file-system.xml', 'files'],
      ['virtual-machine.xml', 'machine'],
    ])('%s is valid, and starts %s after the device', async (file, resource) => {
      const steps = [
        'export CIB_file=/run/trial.xml',
        'cibadmin --empty >$CIB_file',
        cibLoadCommand('cluster.xml'),
        cibLoadCommand(file),
        'crm_verify --verbose --xml-file $CIB_file',
        `cibadmin -C -o nodes -X '<node id="1" uname="node-a"/>'`,
        'crm_resource -r data --get-parameter attach',
        'crm_simulate --xml-file $CIB_file --node-up node-a --quorum true --simulate',
      ];
      const order = `^/dev/nbd0\n[^]*data +start on node-a[^]*${resource} +start on node-a`;
      expect(await host.sh(steps.join(' && '))).toMatch(new RegExp(order));
    });
  });

  describe(`under Pacemaker (seed ${SEED})`, () => {
    let cluster: Cluster;
    afterAll(() => cluster.client.close());
    beforeAll(async () => {
      cluster = new Cluster(pair, SEED);
      await cluster.start();
    }, ROUND_TIMEOUT_MS);

    it.each(['disk failing', 'stale host boots alone'] as const)(
      '%s: one host serves, no acknowledged write is lost, and a bitmap resync suffices',
      async (name) => {
        expect((await cluster.runRound(CLUSTER_FAULTS[name])).violations).toEqual([]);
      },
      ROUND_TIMEOUT_MS,
    );
  });
});
