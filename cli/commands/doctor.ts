// `dmio doctor` checks whether this host meets the requirements of the dmiod daemon.

import type { Command } from 'commander';
import { CommandContext, DEFAULT_CONTROL_SOCKET, withExample } from '../client/context.ts';
import { SENDMAIL } from '../monitor/channels.ts';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { reflow } from '../../core/control/reflow.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { formatColumns } from '../format/text.ts';

/**
 * Registers `dmio doctor`. The command prints one row per check, with a verdict, the finding and
 * any suggested fix. The verdicts affect the exit code only with `--check`, as in `dmio status`,
 * because a host can lack a feature, such as the nbd module, that its user does not need.
 */
export function addDoctor(program: Command): void {
  const command = program
    .command('doctor')
    .summary('check this host for problems that affect dmiod')
    .description(
      reflow(`
        Check the requirements of dmiod on this host, including the nbd kernel module, nbd-client,
        io_uring, privileges, resource limits, udev and LVM, vm.watermark_boost_factor, the
        destinations of the running monitor, access rules that have no effect,
        the error recovery control (smartctl -l scterc) and kernel timeout of the disks below the legs,
        legs that share a disk, certificates that expire soon, the witness, and
        whether the daemon is reachable and protected against a shortage of memory. Each problem is
        printed with a suggested fix. This command also works when the daemon is not running.
      `),
    )
    .option('--check', 'exit with status 1 if any verdict is BAD (default: exit with 0)')
    .option(
      '--install-lvm-filter',
      "first add the patterns that hide legs and snapshots to LVM's global_filter",
    );
  withExample(command, 'dmio doctor', 'dmio doctor --json');
  command.action(async (options: { check?: boolean; installLvmFilter?: boolean }) => {
    const context = new CommandContext(command);
    // Run the daemon's host checks in this process, so that they work when no daemon is running.
    // The import is dynamic to keep the other commands fast to start.
    const { runHostChecks, checkMemoryProtection } = await import('../local/tools/doctor.ts');
    const { checkErrorRecovery } = await import('../local/tools/error-recovery.ts');
    const { checkMonitor } = await import('../local/monitor/check.ts');
    const daemon = await checkDaemon(context);
    const devices = await listDevices(context);
    const checks = [
      ...(await runHostChecks(options.installLvmFilter === true)),
      await checkMonitor(SENDMAIL),
      ...(await checkAccessRules(context, devices)),
      checkMemoryProtection(daemon.memory),
      ...(await checkErrorRecovery(devices && listLocalLegs(devices))),
      ...(await checkSeparateDisks(devices ?? [])),
      daemon.check,
      ...checkCertificates(devices ?? []),
      ...(await checkWitness(context)),
    ];
    const rows = checks.map(({ name, verdict, finding, remedy }) => [
      VERDICT_LABELS[verdict],
      name,
      remedy === null ? finding : `${finding} -> ${remedy}`,
    ]);
    context.print({ checks }, formatColumns(rows));
    const failed = checks.filter(({ verdict }) => verdict === 'bad').map(({ name }) => name);
    if (options.check === true && failed.length > 0) {
      throw new ControlError('unsupported', `these checks failed: ${failed.join(', ')}`);
    }
  });
}

/** Returns null if the daemon does not answer. */
async function listDevices(context: CommandContext): Promise<readonly DeviceStatus[] | null> {
  try {
    return (await context.call('status', {})).devices;
  } catch (error) {
    if (error instanceof ControlError) return null;
    throw error;
  }
}

/** The default config file says nothing about a daemon with another socket. */
async function checkAccessRules(context: CommandContext, devices: readonly DeviceStatus[] | null) {
  if (devices === null || context.control !== DEFAULT_CONTROL_SOCKET) return [];
  const { checkDefaultAccessRules } = await import('../local/tools/doctor.ts');
  return checkDefaultAccessRules(devices.map(({ name }) => name));
}

/** Returns the paths of the legs on this host. */
function listLocalLegs(devices: readonly DeviceStatus[]): string[] {
  return devices
    .filter(({ role }) => role !== 'forward')
    .flatMap(({ legs }) => legs)
    .flatMap(({ leg, state }) => (state === 'missing' || isLegUri(leg) ? [] : [leg]));
}

async function checkSeparateDisks(devices: readonly DeviceStatus[]) {
  const { describeSharedDisks } = await import('../local/tools/disks.ts');
  return devices.flatMap((device) => {
    const remedy = `to move a leg to another disk, run: dmio leg replace ${shellQuote(device.name)} LEG NEW`;
    return describeSharedDisks(listLocalLegs([device])).map(
      (finding) => ({ name: 'separate disks', verdict: 'warn', finding, remedy }) as const,
    );
  });
}

/** Every device reports the certificates of its host, but one check for each is enough. */
function checkCertificates(devices: readonly DeviceStatus[]) {
  const found = devices
    .flatMap(({ conditions }) => conditions)
    .filter(({ code }) => code === 'certificate-expiry');
  return [...new Map(found.map((condition) => [condition.message, condition])).values()].map(
    ({ severity, message, action, command }) =>
      ({
        name: 'certificate',
        verdict: severity === 'critical' ? 'bad' : 'warn',
        finding: message,
        remedy: command && `${action}, run: ${command}`,
      }) as const,
  );
}

const WITNESS_VERDICTS = { ok: 'ok', insecure: 'warn', down: 'bad', misconfigured: 'bad' } as const;

/** Prefers the daemon's own attempt, which uses its configuration, its environment and its sandbox. */
async function checkWitness(context: CommandContext) {
  const { checks } = await context.call('check-witness', {}).catch(async (error: unknown) => {
    if (!(error instanceof ControlError)) throw error;
    const { checkDefaultWitness } = await import('../local/tools/doctor.ts');
    return { checks: await checkDefaultWitness() };
  });
  return checks.map(
    ({ result, message }) =>
      ({
        name: 'witness',
        verdict: WITNESS_VERDICTS[result],
        finding: message,
        remedy: null,
      }) as const,
  );
}

const VERDICT_LABELS = { ok: 'ok', warn: 'warn', bad: 'BAD' } as const;

/** Returns the check of the daemon, and the daemon's report on its memory if it has answered. */
async function checkDaemon(context: CommandContext) {
  const name = 'daemon';
  try {
    const { version, engine, pid, memory } = await context.call('version', {});
    const finding = `dmiod ${version} on ${context.control}, engine ${engine}, pid ${pid}`;
    return { check: { name, verdict: 'ok', finding, remedy: null }, memory } as const;
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    const remedy = 'if the daemon uses a different control socket, specify it with --control';
    return { check: { name, verdict: 'warn', finding: error.message, remedy } } as const;
  }
}
