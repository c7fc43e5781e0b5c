// Formats the daemon's reports for `dmio snapshot`, and the snapshot line of `dmio status`.

import { formatBytes, pluralize } from '../../core/base/units.ts';
import type {
  CheckpointInfo,
  SnapshotCreateReport,
  SnapshotDiffReport,
  SnapshotListReport,
  SnapshotRemoveReport,
  SnapshotSummary,
  StoreUsage,
} from '../../core/control/snapshots.ts';
import { formatColumns, formatDuration } from './text.ts';

const DAY_SECONDS = 86_400;

/**
 * Returns true for a bookmark that a backup, a replication or a schedule has left behind, unless it
 * records a loss that has not been acknowledged.
 */
export function isInternalBookmark({ kind, label, dropCause }: CheckpointInfo): boolean {
  return kind === 'bookmark' && label !== null && dropCause === null;
}

/**
 * Returns the output of `dmio snapshot ls`: for each device, a table and the store's usage.
 * @param showsAll includes the internal bookmarks
 */
export function formatSnapshotList(
  { devices, warnings }: SnapshotListReport,
  nowMs: number,
  showsAll: boolean,
): string[] {
  if (devices.length === 0) return warnings === undefined ? ['no snapshots'] : [];
  return devices.flatMap((device, index) => {
    const shown = device.checkpoints.filter((entry) => showsAll || !isInternalBookmark(entry));
    const hidden = device.checkpoints.length - shown.length;
    const rows = shown.map((entry) => [
      `${device.name}@${entry.name}`,
      formatKind(entry),
      formatAge(Math.max(0, nowMs - entry.timeMs) / 1000),
      entry.kind === 'snapshot' ? formatBytes(entry.usedBytes) : '-',
      entry.label ?? '-',
    ]);
    const table = formatColumns([['NAME', 'TYPE', 'AGE', 'USED', 'LABEL'], ...rows]);
    return [
      ...(index > 0 ? [''] : []),
      ...(rows.length > 0 ? table : []),
      ...(hidden > 0 ? [`(${pluralize(hidden, 'internal bookmark')} not shown; use --all)`] : []),
      `${device.name}: ${formatUsage(device)}, in chunks of ${formatBytes(device.chunkBytes)}${formatPending(device)}`,
    ];
  });
}

export function formatKind({ kind, isHeld, dropCause }: CheckpointInfo): string {
  if (isHeld) return `${kind} (held)`;
  return dropCause === null ? kind : `${kind} (dropped: ${dropCause.replaceAll('-', ' ')})`;
}

export function formatAge(seconds: number): string {
  if (seconds < 2 * DAY_SECONDS) return formatDuration(seconds);
  return `${Math.floor(seconds / DAY_SECONDS)} days`;
}

export function formatUsage({ usedBytes, capacityBytes }: StoreUsage): string {
  return `${formatBytes(usedBytes)} of ${formatBytes(capacityBytes)} used`;
}

function formatPending({ pending }: StoreUsage): string {
  if (pending === null) return '';
  if (pending.kind === 'rollback')
    return '; a rollback has not finished, so clients cannot use the device';
  const remedy = 'If it was interrupted, repeat it, or roll back to the newest snapshot';
  return `; a restore or replication has not finished, so clients cannot use the device. ${remedy}`;
}

export function formatSnapshotSummary(summary: SnapshotSummary): string {
  const { count, bookmarks } = summary;
  return `${pluralize(count, 'snapshot')}, ${pluralize(bookmarks, 'bookmark')}, ${formatUsage(summary)}${formatPending(summary)}`;
}

/** Returns the output of `dmio snapshot create`. */
export function formatSnapshotCreated(report: SnapshotCreateReport): string[] {
  const { name, snapshot, addedStoreBytes, removed } = report;
  const subject = `${snapshot.kind} ${name}@${snapshot.name}`;
  const lines = [
    report.isUnchanged
      ? `${name} has not changed since ${subject}, so no new one was created`
      : `created ${subject}  ${snapshot.uri ?? ''}`.trim(),
  ];
  if (addedStoreBytes !== null) lines.unshift(formatAddedStore(name, addedStoreBytes));
  return [...lines, ...removed.map((old) => `removed snapshot ${name}@${old}`)];
}

export function formatSnapshotRemoved(report: SnapshotRemoveReport): string {
  const note = report.isBookmarkKept ? '; a bookmark remains' : '';
  return `removed ${report.kind} ${report.name}@${report.snapshot}${note}`;
}

export function formatAddedStore(name: string, storeBytes: number): string {
  return `${name}: added a snapshot store of ${formatBytes(storeBytes)} to each leg`;
}

/** Returns the changed ranges as a table in bytes, followed by their total. */
export function formatDiff({ ranges, sizeBytes }: SnapshotDiffReport): string[] {
  if (ranges.length === 0) return ['no changes'];
  const total = ranges.reduce((sum, { lengthBytes }) => sum + lengthBytes, 0);
  const rows = ranges.map(({ offsetBytes, lengthBytes }) => [`${offsetBytes}`, `${lengthBytes}`]);
  return [
    ...formatColumns([['OFFSET', 'LENGTH'], ...rows]),
    `${formatBytes(total)} of ${formatBytes(sizeBytes)} changed in ${pluralize(ranges.length, 'range')}`,
  ];
}

/** Returns a map for `borg create --map`, which must cover the whole device without gaps. */
export function formatBorgMap({ ranges, sizeBytes }: SnapshotDiffReport): string[] {
  const lines: string[] = [];
  let end = 0;
  for (const { offsetBytes, lengthBytes } of ranges) {
    if (offsetBytes > end) lines.push(`${end} ${offsetBytes - end} same`);
    lines.push(`${offsetBytes} ${lengthBytes} data`);
    end = offsetBytes + lengthBytes;
  }
  if (end < sizeBytes) lines.push(`${end} ${sizeBytes - end} same`);
  return lines;
}
