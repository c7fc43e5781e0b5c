/** Scrub, resync and events as lines for people. Pure. */
import { bytesOfSectors, formatBytes } from '../../core/base/units.ts';
import { shellWord } from '../../core/control/shell-quote.ts';
import type {
  EventStatus,
  LegStatus,
  ResyncReport,
  ScrubMismatch,
  ScrubStatus,
} from '../../core/control/status.ts';
import { plural, progressParts, progressText } from './text.ts';

/** Positions printed; `--json` has up to a thousand. */
const SHOWN = 20;

/** One line: how far, or how it ended, and what was found. */
export function scrubText(scrub: ScrubStatus): string {
  const { state, reason } = scrub;
  const found = foundText(scrub);
  switch (state) {
    case 'running':
      return [...progressParts(scrub), found].join('  ');
    case 'stopped':
      return `stopped after ${formatBytes(scrub.doneBytes)} of ${formatBytes(scrub.totalBytes)}, ${found}`;
    case 'failed':
      return `failed: ${reason ?? 'unknown'}; ${found}`;
    case 'done':
      return `done, ${found}: ${comparedText(scrub)}`;
  }
}

/** While it runs, in so many columns: what was found comes first, if anything was. */
export function scrubProgress(scrub: ScrubStatus, columns: number): string {
  const isClean = scrub.mismatchedSectors === 0 && scrub.unreadableSectors === 0;
  const found = isClean ? '' : `${foundText(scrub)}  `;
  return found + progressText(scrub, columns - found.length);
}

function comparedText({ doneBytes, outOfSyncSectors, holeSectors }: ScrubStatus): string {
  const leftBytes = bytesOfSectors(outOfSyncSectors);
  const holeBytes = bytesOfSectors(holeSectors);
  const parts = [`${formatBytes(doneBytes - leftBytes - holeBytes)} compared`];
  if (leftBytes > 0) parts.push(`${formatBytes(leftBytes)} skipped (out of sync)`);
  if (holeBytes > 0) parts.push(`${formatBytes(holeBytes)} skipped (unallocated on all legs)`);
  return parts.join(', ');
}

/** That legs are known to differ, and what to do about it; null: they are not. */
export function differenceText(
  name: string,
  scrub: ScrubStatus | null,
  legs: readonly LegStatus[],
): string | null {
  if (scrub === null || scrub.mismatchedBytes === 0) return null;
  const what = `the legs differ in ${formatBytes(scrub.mismatchedBytes)}`;
  const command = `dmio scrub ${shellWord(name)} --repair`;
  const isProved = scrub.mismatches.some(({ right }) => right !== undefined);
  if (isProved && scrub.repair === 'none') {
    return `${what}, and the checksums identify the correct copy. To repair the mirror, run: ${command}`;
  }
  const good = legs.filter(({ state }) => state === 'in-sync');
  const mayOutvote = good.length > 2 && scrub.voters.length > 1;
  if (mayOutvote && scrub.repair !== 'majority') {
    return `${what}. To repair the mirror by majority vote, run: ${command}`;
  }
  const mute = good.filter(({ index }) => !scrub.voters.includes(index)).map(({ leg }) => leg);
  const why =
    good.length > 2 && mute.length > 0
      ? ` (${mute.join(', ')} cannot vote until a scrub finds all legs identical)`
      : '';
  const ways = good.map(({ leg }) => `--from ${shellWord(leg)}`).join(' or ');
  return `${what}, and dmiod cannot tell which copy is correct${why}. To overwrite the other legs from the one you trust, run: ${command} ${ways}`;
}

function foundText(scrub: ScrubStatus): string {
  const { mismatchedSectors, mismatchedRanges, repairedSectors, unreadableSectors } = scrub;
  const parts: string[] = [];
  if (mismatchedSectors > 0) {
    const ranges = `${mismatchedRanges} ${mismatchedRanges === 1 ? 'mismatch' : 'mismatches'}`;
    parts.push(`${ranges} in ${plural(mismatchedSectors, 'sector')}`);
  } else parts.push('no mismatches');
  if (scrub.repair !== 'none' && mismatchedSectors > 0) {
    const left = mismatchedSectors - repairedSectors;
    parts.push(left === 0 ? 'all repaired' : `${plural(left, 'sector')} not repaired`);
  }
  if (unreadableSectors > 0)
    parts.push(`${plural(unreadableSectors, 'unreadable sector')} rewritten`);
  return parts.join(', ');
}

/** The whole result: the line of `scrubText`, then where. */
export function scrubLines(
  name: string,
  scrub: ScrubStatus | null,
  legs: readonly LegStatus[],
): string[] {
  if (scrub === null) return [`${name}: no scrub has run since the device was started`];
  const nameOf = (index: number): string =>
    legs.find((leg) => leg.index === index)?.leg ?? `leg ${index}`;
  const lines = [`${name}: scrub ${scrubText(scrub)}`];
  for (const found of scrub.mismatches.slice(0, SHOWN)) {
    lines.push(`  ${mismatchText(found, nameOf)}`);
  }
  for (const { sector, sectors, leg } of scrub.unreadable.slice(0, SHOWN)) {
    lines.push(`  ${sectorsText(sector, sectors)}: unreadable on ${nameOf(leg)}`);
  }
  const hidden =
    Math.max(0, scrub.mismatchedRanges - SHOWN) + Math.max(0, scrub.unreadable.length - SHOWN);
  if (hidden > 0) lines.push(`  and ${hidden} more (--json lists up to 1000)`);
  return lines;
}

function mismatchText(found: ScrubMismatch, nameOf: (leg: number) => string): string {
  const sides = found.groups.map((legs) => legs.map(nameOf).join(' = '));
  const [most, others] = found.groups;
  const isTied = most?.length === others?.length;
  const guess = isTied && !found.repaired ? '; correct copy unknown' : '';
  const verdict = found.right === undefined ? guess : `; ${nameOf(found.right)} is correct`;
  const end = found.repaired ? ', repaired' : '';
  return `${sectorsText(found.sector, found.sectors)}: ${sides.join(' differs from ')}${verdict}${end}`;
}

function sectorsText(sector: number, sectors: number): string {
  const range = sectors === 1 ? `sector ${sector}` : `sectors ${sector}-${sector + sectors - 1}`;
  return `${range} (byte ${bytesOfSectors(sector)}, ${formatBytes(bytesOfSectors(sectors))})`;
}

export function resyncLines(report: ResyncReport): string[] {
  const { name, state, resync, minBytesPerSecond, maxBytesPerSecond } = report;
  const highest = maxBytesPerSecond === null ? 'no limit' : `${formatBytes(maxBytesPerSecond)}/s`;
  const limits = `at least ${formatBytes(minBytesPerSecond)}/s, at most ${highest}`;
  if (resync === null) return [`${name}: ${state}, no resync is running (${limits})`];
  const pause = resync.paused ? '  paused' : '';
  return [`${name}: ${progressParts(resync).join('  ')}${pause} (${limits})`];
}

export function eventLine({ time, device, eventNr, message }: EventStatus): string {
  return `${time}  ${device}  ${eventNr}  ${message}`;
}
