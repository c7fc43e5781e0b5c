// The command line of dmiod-csi, the CSI driver. README.md explains the design.
import { text as readText } from 'node:stream/consumers';
import { Command, InvalidArgumentError, Option } from 'commander';

import { VERSION } from '../core/control/version.ts';
import { Agent } from './agent/agent.ts';
import type { Attacher, Daemon } from './agent/host.ts';
import type { AgentOptions } from './agent/volume.ts';
import { formatCrds } from './api/crds.ts';
import { Controller, type ControllerOptions } from './controller/controller.ts';
import { recover, type RecoverOptions } from './controller/recover.ts';
import { explainError } from './runtime.ts';

const DEFAULT_REPLACE_LEG_AFTER_SECONDS = 1800;
const DEFAULT_RECOVER_TIMEOUT_SECONDS = 60;
const DEFAULT_PORT = 10810;

/** Runs the command that the process was started with. */
export async function runProgram(createAttacher: (daemon: Daemon) => Attacher): Promise<void> {
  // Neither mode has state to save. As the first process of a container, Node ignores the signal.
  process.on('SIGTERM', () => process.exit(0));
  const program = new Command('dmiod-csi').version(VERSION);
  program
    .command('controller')
    .description('serve the CSI Controller service, fail volumes over and replace legs')
    .option('--endpoint <PATH>', 'the socket for the sidecars', '/csi/csi.sock')
    .option(
      '--replace-leg-after <SECONDS>',
      'replace a leg that is down',
      parseCount,
      DEFAULT_REPLACE_LEG_AFTER_SECONDS,
    )
    .option('--storage-node-selector <LABELS>', 'KEY=VALUE,... of storage nodes', parseLabels, {})
    .addOption(
      new Option('--metrics-port <PORT>', 'serve Prometheus metrics')
        .env('METRICS_PORT')
        .argParser(parseCount),
    )
    .action((options: ControllerOptions) => new Controller(options).run());
  program
    .command('agent')
    .description("serve the CSI Node service, and manage this node's legs and mirrors")
    .requiredOption('--node-name <NAME>', 'the name of the Node')
    .requiredOption('--host <ADDRESS>', 'the address at which other nodes reach dmiod')
    .option('--port <PORT>', 'the TCP port of dmiod', parseCount, DEFAULT_PORT)
    .option('--data-dir <DIR>', 'the directory for the legs', '/var/lib/dmiod-csi')
    .option('--kubelet-dir <DIR>', "the kubelet's root directory", '/var/lib/kubelet')
    .option('--control <PATH>', 'the control socket of dmiod', '/run/dmiod/control.sock')
    .option('--nbd-socket <PATH>', 'the NBD socket of dmiod', '/run/dmiod/nbd.sock')
    .option('--psk-file <PATH>', 'the key of the identity "dmiod"', '/etc/dmiod/keys')
    .option('--ready-file <PATH>', 'created once the legs are in sync', '/tmp/ready')
    .option('--dmio <PROGRAM>', 'the dmio program', 'dmio')
    .action((options: AgentOptions) => new Agent(options, createAttacher).run());
  program
    .command('recover')
    .description('create volumes from the labels that recover.sh sends to stdin')
    .option('--accept-missing-legs', 'start without legs that may have newer data', false)
    .option(
      '--timeout <SECONDS>',
      'give up if no further volume starts',
      parseCount,
      DEFAULT_RECOVER_TIMEOUT_SECONDS,
    )
    .action(async (options: RecoverOptions) => {
      const isComplete = await recover(await readText(process.stdin), options);
      // The watches would keep the process alive.
      process.stdout.write('', () => process.exit(isComplete ? 0 : 1));
    });
  program
    .command('crds')
    .description('print the custom resource definitions')
    .action(() => void process.stdout.write(formatCrds()));
  await program.parseAsync().catch((error: unknown) => program.error(explainError(error)));
}

function parseCount(text: string): number {
  if (!/^\d+$/.test(text)) throw new InvalidArgumentError('Expected a whole number.');
  return Number(text);
}

function parseLabels(text: string): Record<string, string> {
  const labels: Record<string, string> = {};
  for (const pair of text.split(',').filter((item) => item !== '')) {
    const [key = '', value] = pair.split('=');
    if (value === undefined) throw new InvalidArgumentError('Expected KEY=VALUE.');
    labels[key] = value;
  }
  return labels;
}
