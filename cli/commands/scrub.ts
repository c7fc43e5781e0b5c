/*
 * `dmio scrub` compares the legs of a RAID 1 mirror (the copies of its data) and repairs
 * mismatches. The scrub runs in the daemon. This command starts or stops the scrub, polls until the
 * scrub ends, and prints the result.
 */

import { setTimeout as sleep } from 'node:timers/promises';
import { Option, type Command } from 'commander';
import { ControlError } from '../../core/control/error.ts';
import { getHealthyLegs } from '../../core/control/redundancy.ts';
import type { DeviceStatus, ScrubReport, ScrubStatus } from '../../core/control/status.ts';
import { reflow } from '../../core/control/reflow.ts';
import { resolveLegPath, CommandContext, withExample } from '../client/context.ts';
import { formatAdvice } from '../../core/control/device-text.ts';
import { formatScrubReport, formatScrubProgress } from '../format/scrub-resync.ts';
import { shouldShowProgress } from '../terminal/progress.ts';
import { ProgressLine } from '../terminal/screen.ts';

interface ScrubOptions {
  dryRun?: boolean;
  repair?: boolean;
  /** The path, URI or index of the leg to copy from in a repair. */
  from?: string;
  /** Copies from the leg `from` also where no leg matches the checksum. */
  acceptDataLoss?: boolean;
  stop?: boolean;
  restart?: boolean;
  background?: boolean;
  due?: boolean;
}

const POLL_INTERVAL_MS = 250;
const SCRUB_INTERVAL_MS = 30 * 24 * 3600 * 1000;

/**
 * Registers `dmio scrub`. Without a name, the command scrubs, one after another, all mirrors that
 * have checksums or two in-sync legs.
 */
export function addScrub(program: Command): void {
  const command = program
    .command('scrub')
    .summary('check that the legs of a mirror match, and repair them')
    .description(
      reflow(`
        Read all in-sync legs of a mirror, compare them with each other and with their checksums, and
        repair each block for which the checksum identifies the correct copy, as zpool scrub does.
        The mirror stays online. The command waits for the result; if you interrupt it, the scrub
        continues in the background, and also after a restart of the daemon.

        With --repair, data without a checksum is also repaired, by
        majority vote. A leg that was resynced from another leg is not an
        independent copy, so it does not count in the vote until a scrub has found all legs identical.
        If there is no majority, as in a mirror with two legs, choose the correct leg with --from.
        If the checksums show that the chosen leg is wrong for a block, that block is reported and
        left unchanged. If the legs hold conflicting versions, each with its own checksum,
        --from chooses one. No other repair overwrites data that matches its checksum.

        A block for which no leg matches the checksum cannot be repaired. Overwrite the block, or
        accept its damaged contents with --repair --from LEG --accept-data-loss. LEG must be able to read the
        block, and must not have been resynced since the last scrub without mismatches.

        Exit status: 0 if the legs match or were repaired, 13 if mismatches, corruption or unreadable
        data remain, 1 if the scrub failed, was stopped or could not read every leg. A leg that was away from
        the start is no failure, if two others were compared.
      `),
    )
    .argument(
      '[NAME]',
      'name of the mirror (default: every mirror that has checksums or two in-sync legs)',
    )
    .addOption(new Option('--dry-run', 'only report, and repair nothing').conflicts('repair'))
    .option('--repair', 'also repair the mismatches that no checksum decides, by vote or --from')
    .option(
      '--from <LEG>',
      'with --repair, copy from this leg, except where the checksums show that another leg is correct',
    )
    .option(
      '--accept-data-loss',
      'with --from, accept the blocks that match their checksums on no leg',
    )
    .option('--due', 'without NAME, skip the mirrors that completed a scrub in the last 30 days')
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
    const { repair, from, acceptDataLoss, stop, restart } = options;
    if (from !== undefined && repair !== true) command.error('error: --from requires --repair');
    if (acceptDataLoss === true && from === undefined)
      command.error('error: --accept-data-loss requires --from');
    if (stop === true && (repair === true || restart === true)) {
      command.error('error: --stop cannot be combined with --repair or --restart');
    }
    if (options.due === true && name !== undefined)
      command.error('error: --due cannot be combined with the name of a mirror');
    const context = new CommandContext(command);
    await (name === undefined ? scrubAll(options, context) : scrubDevice(name, options, context));
  });
}

/**
 * Scrubs the mirrors one after another, because they may share disks.
 * @throws ControlError with all errors, after the last mirror has had its turn
 */
async function scrubAll(options: ScrubOptions, context: CommandContext): Promise<void> {
  const listDevices = async () =>
    (await context.call('status', { waitForStart: true })).devices.filter(
      ({ role }) => role !== 'forward',
    );
  if (options.due === true) {
    // Let a scrub that has continued after a reboot finish first.
    for (const { name, scrub } of await listDevices()) await waitForScrub(context, { name, scrub });
  }
  const errors: ControlError[] = [];
  for (const device of await listDevices()) {
    if (!canScrub(device) || (options.due === true && !isDue(device))) continue;
    await scrubDevice(device.name, options, context).catch((error: unknown) => {
      if (!(error instanceof ControlError) || error.code === 'unreachable') throw error;
      errors.push(error);
    });
  }
  const worst = errors.find(({ code }) => code !== 'legs-differ') ?? errors[0];
  if (worst !== undefined)
    throw new ControlError(worst.code, errors.map(({ message }) => message).join('. '));
}

function canScrub(device: DeviceStatus): boolean {
  return getHealthyLegs(device).length > (device.checksumCoverage === null ? 1 : 0);
}

function isDue(device: DeviceStatus): boolean {
  const { scrub, legs } = device;
  const healthyCount = getHealthyLegs(device).length;
  // A dry run must not postpone the repair of what it has found.
  if (scrub?.repair === 'none' && scrub.mismatchedBytes > 0) return true;
  const hasEndedIncomplete = scrub?.state === 'done' && scrub.incomplete === true;
  // The last disk of a degraded mirror must not be scrubbed every day just because the date is old.
  if (hasEndedIncomplete && healthyCount < Math.min(2, legs.length)) return false;
  // A restart turns an incomplete scrub into one that has stopped at the beginning.
  const hasMissedLeg = hasEndedIncomplete || (scrub?.state === 'stopped' && scrub.doneBytes === 0);
  if (hasMissedLeg && healthyCount === legs.length) return true;
  // A date far in the future comes from a wrong clock, and must not postpone the scrub.
  return Math.abs(Date.now() - (scrub?.atMs ?? 0)) >= SCRUB_INTERVAL_MS;
}

async function scrubDevice(
  name: string,
  options: ScrubOptions,
  context: CommandContext,
): Promise<void> {
  const { from, acceptDataLoss, stop, restart, background } = options;
  const sourceLeg = from === undefined || /^\d+$/.test(from) ? from : resolveLegPath(from);
  let report = await context.call('scrub', {
    name,
    action: stop === true ? 'stop' : 'start',
    repair: chooseRepair(options),
    from: sourceLeg,
    acceptDataLoss,
    anew: restart === true,
  });
  const waits = stop !== true && background !== true;
  if (waits) report = await waitForScrub(context, report);
  const { devices } = await context.call('status', { name });
  const legs = devices[0]?.legs ?? [];
  context.print(report, formatScrubReport(name, report.scrub, legs));
  if (waits ? report.scrub?.state !== 'done' : report.scrub?.state === 'failed')
    process.exitCode = 1;
  if (report.scrub?.state !== 'done') return;
  if (report.scrub.mismatchedBytes === 0 && (devices[0]?.badBlocks.length ?? 0) === 0) {
    const hasSetDate = report.scrub.incompleteAtMs === report.scrub.atMs;
    if (!waits || isComplete(report) || hasSetDate) return;
    throw new ControlError(
      'io',
      `the scrub of ${name} could not check all data on every leg. Run it again when all legs are in sync`,
    );
  }
  const condition = devices[0]?.conditions.find(({ health }) => health === 'INCONSISTENT');
  const advice = condition === undefined ? 'the legs differ' : formatAdvice(condition);
  throw new ControlError('legs-differ', `${name}: ${advice}`);
}

function chooseRepair({ dryRun, repair, from }: ScrubOptions): ScrubStatus['repair'] | undefined {
  if (dryRun === true) return 'none';
  if (repair !== true) return undefined;
  return from === undefined ? 'majority' : 'from-leg';
}

function isComplete({ scrub }: ScrubReport): boolean {
  if (scrub?.state !== 'done') return false;
  return scrub.incomplete !== true && scrub.doneBytes === scrub.totalBytes;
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
      if (isComplete(report) && (report.scrub?.atMs ?? 0) <= (scrub.atMs ?? 0))
        throw new ControlError('io', `the scrub of ${name} was interrupted. Run it again`);
    }
    return report;
  } finally {
    line?.close();
    daemon.close();
  }
}
