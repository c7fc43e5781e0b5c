/*
 * `dmio scrub` compares the legs of a RAID 1 mirror (the copies of its data) and optionally repairs
 * mismatches. The scrub runs in the daemon. This command starts or stops the scrub, polls until the
 * scrub ends, and prints the result.
 */

import { setTimeout as sleep } from 'node:timers/promises';
import type { Command } from 'commander';
import { ControlError } from '../../core/control/error.ts';
import { getHealthyLegs } from '../../core/control/redundancy.ts';
import type { ScrubReport } from '../../core/control/status.ts';
import { reflow } from '../../core/control/reflow.ts';
import { resolveLegPath, CommandContext, withExample } from '../client/context.ts';
import { formatAdvice } from '../../core/control/device-text.ts';
import { formatScrubReport, formatScrubProgress } from '../format/scrub-resync.ts';
import { shouldShowProgress } from '../terminal/progress.ts';
import { ProgressLine } from '../terminal/screen.ts';

interface ScrubOptions {
  repair?: boolean;
  /** The path, URI or index of the leg to copy from in a repair. */
  from?: string;
  /** Copies from the leg `from` even where the checksums show that another leg is correct. */
  force?: boolean;
  stop?: boolean;
  /** Starts from the beginning instead of continuing a stopped scrub. */
  restart?: boolean;
  background?: boolean;
}

const POLL_INTERVAL_MS = 250;

/**
 * Registers `dmio scrub`. Without a name, the command scrubs, one after another, all mirrors that
 * have checksums or two in-sync legs. If a completed scrub leaves mismatches on any mirror, the
 * command fails after the last scrub with exit code 13 (error code `legs-differ`).
 */
export function addScrub(program: Command): void {
  const command = program
    .command('scrub')
    .summary('check that the legs of a mirror match, and optionally repair them')
    .description(
      reflow(`
        Read all in-sync legs of a mirror, compare them with each other and with their checksums, and
        report mismatches. This corresponds to the check and repair actions of md, or to zpool scrub.
        The mirror stays online. The command waits for the result; if you interrupt it, the scrub
        continues in the background.

        With --repair, the copy that matches the checksum overwrites the other copies. Data without a
        checksum is repaired by majority vote. A leg that was resynced from another leg is not an
        independent copy, so it does not count in the vote until a scrub has found all legs identical.
        If there is no majority, as in a mirror with two legs, choose the correct leg with --from.
        If the checksums show that the chosen leg is wrong for a block, that block is reported and
        left unchanged, unless you add --force.

        A block for which no leg matches the checksum cannot be repaired. Overwrite the block, or
        accept its contents with --repair --from LEG --force.

        Exit status: 0 if the legs match or were repaired, 13 if mismatches or corruption remain, 1 if
        the scrub failed or was stopped before the end.
      `),
    )
    .argument(
      '[NAME]',
      'name of the mirror (default: every mirror with the native log that has checksums or two in-sync legs)',
    )
    .option('--repair', 'repair the mismatches that are found')
    .option(
      '--from <LEG>',
      'with --repair, copy from this leg, except where the checksums show that another leg is correct',
    )
    .option('--force', 'with --from, also overwrite copies that match their checksums')
    .option('--stop', 'stop the running scrub; the next scrub continues from the same position')
    .option('--restart', 'start from the beginning instead of continuing a stopped scrub')
    .option(
      '--background',
      'return immediately; follow the scrub with "dmio status" or "dmio events"',
    );
  withExample(
    command,
    'dmio scrub data',
    'dmio scrub data --repair --from /srv/a.img',
    'dmio --json scrub data',
  );
  command.action(async (name: string | undefined, options: ScrubOptions) => {
    const { repair, from, force, stop, restart } = options;
    if (from !== undefined && repair !== true) command.error('error: --from requires --repair');
    if (force === true && from === undefined) command.error('error: --force requires --from');
    if (stop === true && (repair === true || restart === true)) {
      command.error('error: --stop cannot be combined with --repair or --restart');
    }
    const context = new CommandContext(command);
    const differing: string[] = [];
    for (const deviceName of name === undefined ? await listScrubbableDevices(context) : [name]) {
      const advice = await scrubDevice(deviceName, options, context).catch((error: unknown) => {
        const isUnsupported = error instanceof ControlError && error.code === 'needs-native-log';
        if (name === undefined && isUnsupported) return null;
        throw error;
      });
      if (advice !== null) differing.push(`${deviceName}: ${advice}`);
    }
    if (differing.length > 0) throw new ControlError('legs-differ', differing.join(' '));
  });
}

async function listScrubbableDevices(context: CommandContext): Promise<readonly string[]> {
  const { devices } = await context.call('status', { waitForStart: true });
  return devices
    .filter((device) => getHealthyLegs(device).length > (device.checksumCoverage === null ? 1 : 0))
    .map(({ name }) => name);
}

async function scrubDevice(
  name: string,
  { repair, from, force, stop, restart, background }: ScrubOptions,
  context: CommandContext,
): Promise<string | null> {
  const sourceLeg = from === undefined || /^\d+$/.test(from) ? from : resolveLegPath(from);
  let report = await context.call('scrub', {
    name,
    action: stop === true ? 'stop' : 'start',
    repair: repair !== true ? 'none' : sourceLeg === undefined ? 'majority' : 'from-leg',
    from: sourceLeg,
    force,
    anew: restart === true,
  });
  const waits = stop !== true && background !== true;
  if (waits) report = await waitForScrub(context, report);
  const { devices } = await context.call('status', { name });
  const legs = devices[0]?.legs ?? [];
  context.print(report, formatScrubReport(name, report.scrub, legs));
  if (waits ? report.scrub?.state !== 'done' : report.scrub?.state === 'failed')
    process.exitCode = 1;
  if (report.scrub?.state !== 'done' || report.scrub.mismatchedBytes === 0) return null;
  const condition = devices[0]?.conditions.find(({ health }) => health === 'INCONSISTENT');
  return condition === undefined ? 'the legs differ' : formatAdvice(condition);
}

async function waitForScrub(context: CommandContext, first: ScrubReport): Promise<ScrubReport> {
  const { name } = first;
  let report = first;
  const daemon = context.connect();
  const line = shouldShowProgress(context) ? new ProgressLine() : null;
  try {
    while (report.scrub?.state === 'running') {
      const { scrub } = report;
      line?.show((columns) => `${name}: ${formatScrubProgress(scrub, columns - name.length - 2)}`);
      await sleep(POLL_INTERVAL_MS);
      report = await daemon.call('scrub', { name, action: 'show' });
      // A mirror that has restarted after a crash may report the scrub before this one.
      if (report.scrub?.state === 'done' && (report.scrub.atMs ?? 0) <= (scrub.atMs ?? 0))
        throw new ControlError('io', `the scrub of ${name} was interrupted. Run it again`);
    }
    return report;
  } finally {
    line?.close();
    daemon.close();
  }
}
