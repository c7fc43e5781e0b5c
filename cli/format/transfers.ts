// Formats the result of a transfer, and the state of recurring backups and replications.

import { formatBytes, pluralize } from '../../core/base/units.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { describeUnreadable } from '../../core/control/snapshots.ts';
import type {
  BackupInfo,
  BackupReport,
  ReplicationReport,
  RestoreReport,
  TransferStatus,
} from '../../core/control/transfers.ts';
import { formatAddedStore, formatAge } from './snapshots.ts';
import { formatColumns, formatDuration } from './text.ts';

/** Returns the output of `dmio backup`. */
export function formatBackup(report: BackupReport): string[] {
  const { name, image, addedStoreBytes, readBytes, writtenBytes, copiedBytes } = report;
  const kind = report.resumed ? 'resumed' : report.incremental ? 'incremental' : 'full';
  const copied =
    copiedBytes === 0 ? '' : `, copied ${formatBytes(copiedBytes)} from the previous image`;
  return [
    ...(addedStoreBytes === null ? [] : [formatAddedStore(name, addedStoreBytes)]),
    `created ${image}`,
    `${kind} backup: read ${formatBytes(readBytes)} of ${formatBytes(report.sizeBytes)}, ` +
      `wrote ${formatBytes(writtenBytes)}${copied}, in ${formatDuration(report.durationMs / 1000)}`,
    ...formatSkipped(report, 'The image is INCOMPLETE'),
    ...report.removed.map((path) => `removed ${path}`),
    ...formatForecast(report),
  ];
}

function formatForecast({ forecast }: BackupReport): string[] {
  if (forecast === null) return [];
  const { sharesBlocks, imageBytes, spareBytes } = forecast;
  if (sharesBlocks) return ['each further image takes only the space of the changes'];
  const limit =
    spareBytes === null || imageBytes === 0
      ? ''
      : ` There is space for ${pluralize(Math.floor(spareBytes / imageBytes), 'more image')}.`;
  return [
    `each further image takes another ${formatBytes(imageBytes)}, because the filesystem has no reflinks. ` +
      `Until images expire, each backup also has to copy that much.${limit} To avoid both, use XFS or Btrfs`,
  ];
}

function formatSkipped({ unreadable }: Pick<BackupReport, 'unreadable'>, result: string): string[] {
  return unreadable.totalBytes === 0 ? [] : [`${describeUnreadable(unreadable)}. ${result}`];
}

/** Returns the output of `dmio backup ls`. The times are local, like the periods of retention. */
export function formatBackupList(directory: string, backups: readonly BackupInfo[]): string[] {
  if (backups.length === 0) return [`${directory} contains no backups`];
  const rows = backups.map(({ snapshot, sizeBytes, allocatedBytes, image, ...state }) => [
    formatLocalTime(snapshot.timeMs),
    formatBytes(sizeBytes),
    formatBytes(allocatedBytes),
    [
      ...(state.isHeld ? ['held'] : []),
      ...(state.isDamaged ? ['damaged'] : []),
      ...(state.isModified ? ['modified'] : []),
      ...(state.missing.length > 0 ? ['incomplete'] : []),
    ].join(',') || '-',
    image,
  ]);
  return formatColumns([['CONTENT OF', 'SIZE', 'DATA', 'STATE', 'IMAGE'], ...rows]);
}

function formatLocalTime(timeMs: number): string {
  // The Swedish locale has the format of ISO 8601.
  return new Date(timeMs).toLocaleString('sv');
}

/** Returns the output of `dmio restore`. */
export function formatRestore(report: RestoreReport): string[] {
  const { name, snapshot, writtenBytes, zeroedBytes, sizeBytes } = report;
  const time = new Date(snapshot.timeMs).toISOString().replace(/\.\d+/, '');
  const amount = `${formatBytes(writtenBytes + zeroedBytes)} of ${formatBytes(sizeBytes)}`;
  const duration = formatDuration(report.durationMs / 1000);
  return formatReceived(
    report,
    `restored ${name} to its state of ${time}: wrote ${amount}, in ${duration}`,
  );
}

/** Returns the output of `dmio replicate`. */
export function formatReplication(report: ReplicationReport): string[] {
  const { name, snapshot, readBytes, sizeBytes, comparedBytes } = report;
  const state =
    report.newerBytes === 0 && report.sourceWriters === 0
      ? 'is up to date'
      : 'has no newer snapshot to receive';
  if (report.upToDate)
    return [
      `${name} ${state}: it holds ${snapshot.name}`,
      ...formatSkipped(report, 'That part was not compared'),
    ];
  const kind = report.resumed ? 'resumed' : report.incremental ? 'incremental' : 'full';
  const amount = `${formatBytes(readBytes)} of ${formatBytes(sizeBytes)}`;
  const duration = formatDuration(report.durationMs / 1000);
  const summary = `received ${name}@${snapshot.name}, ${kind}: read ${amount}, in ${duration}`;
  const reason = `all data was compared, because the source knows no state that ${name} held`;
  return [
    ...formatReceived(report, summary),
    ...(comparedBytes > 0 && !report.incremental ? [reason] : []),
    ...report.removed.map((old) => `removed snapshot ${name}@${old}`),
  ];
}

function formatReceived(report: Omit<RestoreReport, 'image'>, summary: string): string[] {
  const { name, created, previous, sizeBytes } = report;
  const rollback = `dmio snapshot rollback ${shellQuote(`${name}@${previous}`)}`;
  return [
    ...(created ? [`created device ${name} of ${formatBytes(sizeBytes)}`] : []),
    summary,
    ...formatSkipped(report, `${name} may have wrong content there`),
    ...(previous === null
      ? []
      : [`the earlier content is kept as a snapshot. To return to it, run: ${rollback}`]),
  ];
}

/** Returns the state of a transfer for `dmio status`, to be shown after the transfer's kind. */
export function formatTransferStatus(transfer: TransferStatus): string {
  return `${transfer.peer ?? 'before the device was started here'}: ${describeAge(transfer)}`;
}

function describeAge({ dataTimeMs, ageSeconds }: TransferStatus): string {
  const age = formatAge(ageSeconds);
  return dataTimeMs === null ? `no complete copy after ${age}` : `the newest copy is ${age} old`;
}
