/*
 * Keeps a damaged or removed image from counting as the newest copy of its device. The daemon never reads a backup
 * directory, which may hang or be unmounted, so each command that learns something about the images tells the daemon.
 */
import { dirname, resolve } from 'node:path';
import { isOperationalError } from '../../core/base/expected-errors.ts';
import { getErrorMessage, isControlError } from '../../core/control/error.ts';
import { tryRealpath } from '../../daemon/host/os/try-read.ts';
import type { CommandContext } from '../client/context.ts';
import { REPORT_TIMEOUT_MS } from './jobs.ts';

/**
 * Reports the newest usable image in a directory, if the daemon runs and expects backups there. A failure
 * causes only a warning, because the result of the command matters more.
 * @param hasRemoved true if the command has removed images
 */
export async function reportNewestBackup(
  context: CommandContext,
  directory: string,
  hasRemoved = false,
): Promise<void> {
  try {
    const jobs = await findJobs(context, directory);
    if (jobs.length === 0) return;
    const { findNewestUsable } = await import('../local/transfer/catalog.ts');
    const { timeMs: dataTimeMs, hasDamage } = await findNewestUsable(directory);
    const loss = hasRemoved ? 'removed' : hasDamage ? 'damaged' : null;
    const outcome = { code: 'listed', dataTimeMs, loss } as const;
    for (const job of jobs)
      await context.call('transfer-report', { ...job, kind: 'backup', outcome }, REPORT_TIMEOUT_MS);
  } catch (error) {
    if (!isOperationalError(error)) throw error;
    // The backups of a later version are for that version to report.
    if (isControlError(error) && ['unreachable', 'unsupported'].includes(error.code)) return;
    const reason = getErrorMessage(error);
    context.printWarnings([`cannot update the status of the backups in ${directory}: ${reason}`]);
  }
}

/** Like `reportNewestBackup`, for the directory of an image or of a link to one. */
export function reportNewestBeside(context: CommandContext, image: string): Promise<void> {
  return reportNewestBackup(context, dirname(tryRealpath(image)));
}

/** Returns the backup jobs that write to the directory. */
async function findJobs(context: CommandContext, directory: string) {
  const { devices } = await context.call('status', {}, REPORT_TIMEOUT_MS);
  const jobs = devices
    .filter(({ role }) => role !== 'forward')
    .flatMap(({ name, transfers }) =>
      transfers.flatMap(({ kind, peer }) =>
        kind === 'backup' && peer !== null ? [{ name, peer }] : [],
      ),
    );
  const realPath = tryRealpath(directory);
  const named = jobs.filter(({ peer }) => peer === resolve(directory) || peer === realPath);
  // The other directories are touched only if necessary, because one of them may be on a server that is down.
  return named.length > 0 ? named : jobs.filter(({ peer }) => tryRealpath(peer) === realPath);
}
