/*
 * Keeps a damaged or removed image from counting as the newest copy of its device. The daemon never reads a backup
 * directory, which may hang or be unmounted, so each command that learns something about the images tells the daemon,
 * or writes to the daemon's transfer log if the daemon is stopped.
 */
import { dirname, resolve } from 'node:path';
import { isOperationalError } from '../../core/base/expected-errors.ts';
import type { CommandArgs } from '../../core/control/commands.ts';
import { getErrorMessage, isControlError } from '../../core/control/error.ts';
import type { TransferStatus } from '../../core/control/transfers.ts';
import { tryRealpath } from '../../daemon/host/os/try-read.ts';
import type { CommandContext } from '../client/context.ts';
import { REPORT_TIMEOUT_MS } from './jobs.ts';

type Listing = Extract<CommandArgs<'transfer-report'>['outcome'], { code: 'listed' }>;

/** The transfer log of the running or the stopped daemon. */
interface Log {
  readonly devices: readonly {
    name: string;
    transfers: readonly Pick<TransferStatus, 'kind' | 'peer'>[];
  }[];
  readonly record: (name: string, peer: string, outcome: Listing) => Promise<unknown>;
}

/**
 * Reports the newest usable image in a directory, if this host expects backups there. A failure
 * causes only a warning, because the result of the command matters more.
 * @param hasRemoved true if the command has removed images
 */
export async function reportNewestBackup(
  context: CommandContext,
  directory: string,
  hasRemoved = false,
): Promise<void> {
  try {
    const log = await openLog(context);
    const jobs = findJobs(log.devices, directory);
    if (jobs.length === 0) return;
    const { findNewestUsable } = await import('../local/transfer/catalog.ts');
    const { timeMs: dataTimeMs, hasDamage } = await findNewestUsable(directory);
    const loss = hasRemoved ? 'removed' : hasDamage ? 'damaged' : null;
    for (const { name, peer } of jobs)
      await log.record(name, peer, { code: 'listed', dataTimeMs, loss });
  } catch (error) {
    if (!isOperationalError(error)) throw error;
    // The backups of a later version are for that version to report.
    if (isControlError(error) && error.code === 'unsupported') return;
    const reason = getErrorMessage(error);
    context.printWarnings([`cannot update the status of the backups in ${directory}: ${reason}`]);
  }
}

/** Like `reportNewestBackup`, for the directory of an image or of a link to one. */
export function reportNewestBeside(context: CommandContext, image: string): Promise<void> {
  return reportNewestBackup(context, dirname(tryRealpath(image)));
}

async function openLog(context: CommandContext): Promise<Log> {
  try {
    const { devices } = await context.call('status', {}, REPORT_TIMEOUT_MS);
    return {
      devices: devices.filter(({ role }) => role !== 'forward'),
      record: (name, peer, outcome) =>
        context.call('transfer-report', { name, peer, kind: 'backup', outcome }, REPORT_TIMEOUT_MS),
    };
  } catch (error) {
    if (!isControlError(error) || error.code !== 'unreachable') throw error;
    const { StoredTransferLog } = await import('../local/transfer/stopped-daemon.ts');
    const stored = new StoredTransferLog();
    return { devices: stored.list(), record: (...args) => stored.recordListing(...args) };
  }
}

/** Returns the backup jobs that write to the directory. */
function findJobs(devices: Log['devices'], directory: string) {
  const jobs = devices.flatMap(({ name, transfers }) =>
    transfers.flatMap(({ kind, peer }) =>
      kind === 'backup' && peer !== null ? [{ name, peer }] : [],
    ),
  );
  const realPath = tryRealpath(directory);
  const named = jobs.filter(({ peer }) => peer === resolve(directory) || peer === realPath);
  // The other directories are touched only if necessary, because one of them may be on a server that is down.
  return named.length > 0 ? named : jobs.filter(({ peer }) => tryRealpath(peer) === realPath);
}
