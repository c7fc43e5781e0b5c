// Tests a mirror leg on another host that loses its network link or its power, so that the daemon
// receives neither a FIN nor a RST. Two network namespaces act as the hosts, and nbdkit serves the
// leg. A `TaggedWriter` client records its writes in a `WriteOracle`, against which the leg is
// checked.
//
// The daemon must re-add the failed leg by itself when the host returns.
import { spawn } from 'node:child_process';
import { writeFileSync } from 'node:fs';

import { call } from '../../cli/client/connection.ts';
import { pollUntil } from '../support/util/poll.ts';
import { Prng } from '../support/util/prng.ts';
import type { StatsReport } from '../../core/control/status.ts';
import { needs } from '../support/capabilities.ts';
import { createRemoteHost, type RemoteHost } from '../support/process/network-namespaces.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { DAEMON_ARGS, isReady } from '../support/process/programs.ts';
import { createSparseFile } from '../support/process/nbd-servers.ts';
import { CHILD_ENV, runSync } from '../support/process/run.ts';
import { TestProcess } from '../support/process/test-process.ts';
import { WriteOracle, TaggedWriter } from '../support/nbd/tagged-writer.ts';

const MIB = 2 ** 20;
/** Size of the mirror. The writer uses only the first MiB. */
const SIZE_MIB = 32;
const PORT = 10809;
const sandbox = new Sandbox();
let host: RemoteHost;
let daemon: TestProcess;
let server: TestProcess | null = null;

/**
 * Starts nbdkit for the file `image` on the remote host, and stores the process in `server`. Waits
 * until the export is reachable from the local host.
 */
async function serve(image: string): Promise<void> {
  const { address, localExec, remoteExec } = host;
  const nbdkit = ['nbdkit', '-f', '-p', String(PORT), '-i', address, 'file', image];
  const [command = '', ...args] = [...remoteExec, ...nbdkit];
  server = new TestProcess(sandbox.dir, [], [], spawn(command, args, { env: CHILD_ENV }));
  const [ip, ...probeArgs] = [...localExec, 'nbdinfo', '--size', `nbd://${address}:${PORT}`];
  await server.waitUntil(() => runSync(sandbox.dir, ip, ...probeArgs).code === 0);
}

/**
 * Returns the total number of bytes that clients and resyncs have read from the local leg. That leg
 * is the source of every resync, so the increase shows how much was copied.
 */
function sourceBytesRead(): number {
  const { devices } = JSON.parse(sandbox.ok('stats', 'data', '--json')) as StatsReport;
  return devices[0]?.legs[0]?.io.read.bytes ?? NaN;
}

describe('a mirror across hosts', () => {
  needs('network namespaces', 'mounts');

  beforeEach(async () => {
    host = createRemoteHost();
    writeFileSync(sandbox.path('dmiod.toml'), 're-add-delay = 0.1\n');
    daemon = new TestProcess(
      sandbox.dir,
      [...DAEMON_ARGS, '--config', 'dmiod.toml'],
      host.localExec,
    );
    await daemon.waitUntil(() => isReady(daemon));
  });

  afterEach(async () => {
    await daemon.stop('SIGKILL');
    await server?.stop('SIGKILL');
    host.close();
  });

  it.each([
    ['that loses its link', false],
    ['that loses power', true],
  ])(
    'continues without a host %s, and later resyncs only the missed writes',
    async (_, isPowerCut) => {
      const image = sandbox.path('far.img');
      createSparseFile(image, (SIZE_MIB + 1) * MIB);
      await serve(image);
      // The leg's timeout of 3 seconds must be long enough not to expire on a busy machine.
      const leg = `nbd://${host.address}:${PORT}/?timeout=3`;
      sandbox.ok('create', 'data', '--mirror', 'here.img', leg, '--size', `${SIZE_MIB}M`);
      const fill = ['-f', 'raw', '-c', `write -P 1 1M ${SIZE_MIB - 1}M`, sandbox.exportUri('data')];
      expect(runSync(sandbox.dir, 'qemu-io', ...fill).code).toBe(0);
      sandbox.ok('wait', 'data', '--in-sync', '--timeout', '60');
      const initialBytesRead = sourceBytesRead();
      const oracle = new WriteOracle(MIB);
      const writer = await TaggedWriter.start(
        sandbox.path('nbd.sock'),
        'data',
        oracle,
        new Prng(1),
      );

      host.linkDown();
      if (isPowerCut) await server?.stop('SIGKILL');
      const readStatus = () => call(sandbox.path('control.sock'), 'status', { name: 'data' });
      await pollUntil(async () => (await readStatus()).devices[0]?.state === 'degraded', {
        intervalMs: 100,
      });
      const { acknowledged } = writer;
      await daemon.waitUntil(() => writer.acknowledged > acknowledged + 100);
      host.linkUp();
      if (isPowerCut) await serve(image);
      sandbox.ok('wait', 'data', '--in-sync', '--timeout', '200');
      await writer.stop();
      expect(writer.errors).toEqual(new Map());
      // The resync may read up to half the mirror. That is well above the 1 MiB that changed,
      // because regions that are being written may be copied more than once.
      expect(sourceBytesRead() - initialBytesRead).toBeLessThan((SIZE_MIB / 2) * MIB);

      expect(await daemon.stop()).toBe(0);
      expect(oracle.findViolations(sandbox.readLegData('far.img', MIB))).toEqual([]);
      expect(
        runSync(sandbox.dir, 'cmp', '-n', String(SIZE_MIB * MIB), 'here.img', 'far.img').code,
      ).toBe(0);
    },
  );
});
