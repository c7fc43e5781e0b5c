/**
 * Formats scrub results, resync progress and entries of the daemon's event log for the output of
 * `dmio`. These functions do no I/O.
 */
import { sectorsToBytes, formatBytes, pluralize } from '../../core/base/units.ts';
import type {
  EventStatus,
  LegStatus,
  ResyncReport,
  ScrubMismatch,
  ScrubStatus,
} from '../../core/control/status.ts';
import { formatProgressParts, formatProgress } from './text.ts';

/**
 * Maximum number of mismatched ranges, and of unreadable ranges, to print. `--json` lists up to
 * 1000.
 */
const MAX_RANGES_SHOWN = 20;

/**
 * Returns one line with the progress or outcome of a scrub, and its findings (mismatches, repairs
 * and unreadable sectors).
 */
export function formatScrubSummary(scrub: ScrubStatus): string {
  const { state, reason } = scrub;
  const found = formatScrubFindings(scrub);
  switch (state) {
    case 'running':
      return [...formatProgressParts(scrub), found].join('  ');
    case 'stopped':
      return `stopped after ${formatBytes(scrub.doneBytes)} of ${formatBytes(scrub.totalBytes)}, ${found}`;
    case 'failed':
      return `failed: ${reason ?? 'unknown'}; ${found}`;
    case 'done':
      return scrub.incomplete === true
        ? `incomplete (not every leg was read), ${found} in what was read: ${formatComparedBytes(scrub)}`
        : `done, ${found}: ${formatComparedBytes(scrub)}`;
  }
}

export function formatScrubProgress(scrub: ScrubStatus, columns: number): string {
  const isClean = scrub.mismatchedSectors === 0 && scrub.unreadableSectors === 0;
  const found = isClean ? '' : `${formatScrubFindings(scrub)}  `;
  return found + formatProgress(scrub, columns - found.length);
}

function formatComparedBytes({ doneBytes, outOfSyncSectors, holeSectors }: ScrubStatus): string {
  const skippedBytes = sectorsToBytes(outOfSyncSectors);
  const holeBytes = sectorsToBytes(holeSectors);
  const parts = [`${formatBytes(doneBytes - skippedBytes - holeBytes)} compared`];
  if (skippedBytes > 0) parts.push(`${formatBytes(skippedBytes)} skipped (out of sync)`);
  if (holeBytes > 0) parts.push(`${formatBytes(holeBytes)} skipped (unallocated on all legs)`);
  return parts.join(', ');
}

function formatScrubFindings(scrub: ScrubStatus): string {
  const { mismatchedSectors, mismatchedRanges, repairedSectors, unreadableSectors } = scrub;
  const parts: string[] = [];
  if (mismatchedSectors > 0) {
    const ranges = pluralize(mismatchedRanges, 'mismatch', 'mismatches');
    parts.push(`${ranges} in ${pluralize(mismatchedSectors, 'sector')}`);
  } else parts.push('no mismatches');
  if (scrub.repair !== 'none' && mismatchedSectors > 0) {
    const left = mismatchedSectors - repairedSectors;
    const isAccepted = scrub.mismatches.some(({ noCorrectCopy }) => noCorrectCopy);
    const outcome = isAccepted ? 'damaged data accepted' : 'all repaired';
    parts.push(left === 0 ? outcome : `${pluralize(left, 'sector')} not repaired`);
  }
  if (unreadableSectors > 0) parts.push(pluralize(unreadableSectors, 'unreadable sector'));
  if (scrub.rewrittenSectors !== undefined)
    parts.push(`${scrub.rewrittenSectors} of them repaired`);
  return parts.join(', ');
}

/**
 * Returns the output of `dmio scrub`: the summary line, followed by up to `MAX_RANGES_SHOWN`
 * mismatched ranges and as many unreadable ranges. `legs` supplies the name for each leg index. If
 * `scrub` is null, the output says that no scrub has run.
 */
export function formatScrubReport(
  name: string,
  scrub: ScrubStatus | null,
  legs: readonly LegStatus[],
): string[] {
  if (scrub === null) return [`${name}: no scrub has run since the device was started`];
  const getLegName = (index: number): string =>
    legs.find((leg) => leg.index === index)?.leg ?? `leg ${index}`;
  const lines = [`${name}: scrub ${formatScrubSummary(scrub)}`];
  for (const found of scrub.mismatches.slice(0, MAX_RANGES_SHOWN)) {
    lines.push(`  ${formatMismatch(found, getLegName)}`);
  }
  for (const { sector, sectors, leg } of scrub.unreadable.slice(0, MAX_RANGES_SHOWN)) {
    lines.push(`  ${formatSectorRange(sector, sectors)}: unreadable on ${getLegName(leg)}`);
  }
  const hidden =
    Math.max(0, scrub.mismatchedRanges - MAX_RANGES_SHOWN) +
    Math.max(0, scrub.unreadable.length - MAX_RANGES_SHOWN);
  if (hidden > 0) lines.push(`  and ${hidden} more (--json lists up to 1000)`);
  return lines;
}

function formatMismatch(found: ScrubMismatch, getLegName: (leg: number) => string): string {
  if (found.groups.length === 0)
    return `${formatSectorRange(found.sector, found.sectors)}: no in-sync leg can read the data`;
  if (found.noCorrectCopy === true) {
    const end = found.repaired ? ', accepted because of --accept-data-loss' : '';
    return `${formatSectorRange(found.sector, found.sectors)}: no in-sync leg matches the checksums${end}`;
  }
  const sides = found.groups.map((legs) => legs.map(getLegName).join(' = '));
  const [largestGroup, secondGroup] = found.groups;
  const isTied = largestGroup?.length === secondGroup?.length;
  const unknown = isTied && !found.repaired ? '; correct copy unknown' : '';
  const guess = found.isConflict === true ? '; conflicting versions' : unknown;
  const summary = `${formatSectorRange(found.sector, found.sectors)}: ${sides.join(' differs from ')}`;
  const end = found.repaired ? ', repaired' : '';
  if (found.right === undefined) return `${summary}${guess}${end}`;
  return `${summary}; ${getLegName(found.right)} is correct${end}`;
}

function formatSectorRange(sector: number, sectors: number): string {
  const range = sectors === 1 ? `sector ${sector}` : `sectors ${sector}-${sector + sectors - 1}`;
  return `${range} (byte ${sectorsToBytes(sector)}, ${formatBytes(sectorsToBytes(sectors))})`;
}

/**
 * Returns the output of `dmio resync`: the progress, if a resync is running, and the rate limits.
 */
export function formatResyncReport(report: ResyncReport): string[] {
  const { name, state, resync, minBytesPerSecond, maxBytesPerSecond } = report;
  const maxRate = maxBytesPerSecond === null ? 'unlimited' : `${formatBytes(maxBytesPerSecond)}/s`;
  const limits = `minimum rate ${formatBytes(minBytesPerSecond)}/s, maximum rate ${maxRate}`;
  if (resync === null) return [`${name}: ${state}, no resync is running (${limits})`];
  const pause = resync.paused ? '  paused' : '';
  return [`${name}: ${formatProgressParts(resync).join('  ')}${pause} (${limits})`];
}

export function formatEvent({ time, device, message }: EventStatus): string {
  return `${time}  ${device}  ${message}`;
}
