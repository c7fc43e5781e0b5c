/**
 * Formats the daemon's reports for `dmio ls`, `status` and `attached`. These
 * functions do no I/O, so that unit tests can check every line.
 *
 * A `Line` is a line of text in which one word can be marked for coloring.
 */
import { formatBytes, pluralize } from '../../core/base/units.ts';
import { EXIT } from '../../core/control/error.ts';
import { HEALTH_EXIT_CODES, sortWorstFirst } from '../../core/control/conditions.ts';
import {
  classifyHealth,
  withoutLegDevices,
  needsAttention,
} from '../../core/control/redundancy.ts';
import type {
  AttachedReport,
  DeviceStatus,
  LegErrors,
  LegStatus,
  ListReport,
  RegionsStatus,
  ResyncStatus,
} from '../../core/control/status.ts';
import { formatAge, formatSnapshotSummary } from './snapshots.ts';
import { formatTransferStatus } from './transfers.ts';
import {
  wrapWords,
  sortByIndex,
  formatColumns,
  formatCoverage,
  formatDate,
  columnStart,
  markState,
  formatProgressParts,
  toShownState,
  type Line,
} from './text.ts';
import { formatScrubSummary } from './scrub-resync.ts';
import { formatAdviceLines, formatHealthBlock, formatHealthLines } from './health.ts';
import { formatOptionArgs } from '../../core/control/options.ts';

/** Shown in place of a value that is null in the JSON output. */
const UNKNOWN = 'unknown';
const INDENT = '  ';

/** Returns the table that `dmio ls` prints, with each device's health marked for coloring. */
export function formatDeviceList(report: ListReport): Line[] {
  if (report.devices.length === 0) return ['no devices'];
  const rows = [
    ['NAME', 'SIZE', 'TARGET', 'HEALTH', 'URI'],
    ...report.devices.map(({ name, sizeBytes, target, health, uri }) => [
      name,
      formatSize(sizeBytes),
      target ?? UNKNOWN,
      health,
      uri ?? '-',
    ]),
  ];
  const start = columnStart(rows, 3);
  return formatColumns(rows).map((text, i) => {
    const device = report.devices[i - 1];
    if (device === undefined) return text;
    const { health } = device;
    const color = health === 'FAILED' ? 'red' : health in HEALTH_EXIT_CODES ? 'yellow' : 'green';
    return { text, start, end: start + health.length, color };
  });
}

/**
 * Returns the output of `dmio status`: the health and the table of each device, those that need
 * attention first. Prose is wrapped to `columns`.
 * `isVerbose` adds the region counts, the region map (a one-line picture of the dirty and
 * out-of-sync regions), the options that are set, and the attempts to re-add a leg.
 */
export function formatStatus(
  all: readonly DeviceStatus[],
  isVerbose: boolean,
  columns: number,
): Line[] {
  const devices = withoutLegDevices(all);
  if (devices.length === 0) return ['no devices'];
  const troubled = devices.filter(needsAttention);
  const blocks = [...troubled, ...devices.filter((device) => !needsAttention(device))].map(
    (device) => [
      ...formatHealthBlock(device, columns),
      '',
      ...formatTable(device, isVerbose, columns),
      ...(device.labelAdvice ? ['', ...formatAdviceLines(device.labelAdvice, columns)] : []),
    ],
  );
  if (devices.length > 1 && troubled.length === 0) blocks.unshift(formatHealthLines(devices));
  return blocks.flatMap((block, i) => (i === 0 ? block : ['', ...block]));
}

/**
 * Returns the table for one device. The last four lines of this example appear only in verbose mode:
 *
 *       mirror   1 GiB
 *       leg 0    in-sync    /srv/a.img
 *       leg 1    resyncing  /srv/b.img  320 MiB out of sync, 1 write error
 *       resync   [=============>......]  68.7 %  704 MiB of 1 GiB  120 MiB/s  about 3 s left
 *       scrub    done, no mismatches: 1 GiB compared
 *                last finished on 2026-12-01 03:12 UTC
 *       data     checksums cover 100 % of the written data
 *       export   nbd+unix:///data?socket=/run/dmiod/nbd.sock
 *       clients  1 connection
 *       regions  2048 x 512 KiB: 0 dirty, 640 out of sync
 *       bitmap   24 MiB to resync after a crash, marked in areas of 2 MiB; 57 writes waited
 *       map      ............................................xxxxxxxxxxxxxxxxxxxx
 *                . clean, x out of sync on at least one leg; each character is 32 regions
 */
function formatTable(device: DeviceStatus, isVerbose: boolean, columns: number): Line[] {
  const { target, sizeBytes, regions, resync, forward, readOnly } = device;
  const legs = sortByIndex(device.legs);
  const fields = [[target ?? UNKNOWN, formatSize(sizeBytes)]];
  if (forward !== undefined)
    fields.push(['server', `${forward.host}, to which this host forwards its clients`]);
  if (device.leg !== undefined) fields.push(['leg', device.leg]);
  const firstLegRow = fields.length;
  const legRows = legs.map(({ state, leg }) => [toShownState(state, readOnly), leg]);
  for (const [i, text] of formatColumns(legRows).entries())
    fields.push([`leg ${legs[i]?.index ?? i}`, text]);
  if (resync !== null) fields.push(['resync', formatResync(resync, legs)]);
  if (device.zeroing !== undefined) fields.push(['zeroing', formatZeroing(device.zeroing)]);
  if (regions !== null) fields.push(...formatScrub(device));
  if (device.snapshots !== null)
    fields.push(['snapshots', formatSnapshotSummary(device.snapshots)]);
  if (device.snapshots?.ageSeconds !== undefined)
    fields.push(['', `the newest snapshot is ${formatAge(device.snapshots.ageSeconds)} old`]);
  for (const transfer of device.transfers)
    fields.push([
      transfer.kind === 'backup' ? 'backup' : 'replica',
      formatTransferStatus(transfer),
    ]);
  const { checksumCoverage } = device;
  if (checksumCoverage !== null)
    fields.push(['data', `checksums ${formatCoverage(checksumCoverage)}`]);
  if (device.uri !== null) fields.push(['export', device.uri]);
  const clients = listClients(device);
  if (clients.length > 0) fields.push(['clients', clients.join(', ')]);
  if (isVerbose) {
    if (regions !== null) fields.push(['regions', formatRegions(regions)]);
    if (device.bitmap !== null) fields.push(['bitmap', formatBitmap(device.bitmap)]);
    if (device.regionMap !== null)
      fields.push(...formatRegionMap(device.regionMap, regions?.total ?? 0));
    const options = formatOptionArgs(device.options, !device.readOnly);
    if (options.length > 0) fields.push(['options', options.join(' ')]);
  }
  const valueStart = INDENT.length + columnStart(fields, 1);
  const indent = ' '.repeat(valueStart);
  return formatColumns(fields, INDENT).flatMap((text, i) => {
    const leg = legs[i - firstLegRow];
    if (leg === undefined) {
      const value = text.slice(valueStart);
      // Two spaces separate the parts of a progress line, which stay whole.
      const [first = '', ...rest] = wrapWords(
        value,
        columns,
        indent,
        value.includes('  ') ? '  ' : ' ',
      );
      return [text.slice(0, valueStart) + first.trim(), ...rest];
    }
    const details = formatLegDetails(device, leg, isVerbose);
    const row = `${text}  ${details}`.trimEnd();
    const state = toShownState(leg.state, readOnly);
    if (details === '' || row.length <= columns) return [markState(row, valueStart, state)];
    return [markState(text, valueStart, state), ...wrapWords(details, columns, indent)];
  });
}

function formatScrub({ scrub }: DeviceStatus): string[][] {
  if (scrub === null) return [['scrub', 'never']];
  const rows = [['scrub', formatScrubSummary(scrub)]];
  if (scrub.atMs === null) return rows;
  return [...rows, ['', `last finished on ${formatDate(scrub.atMs)}`]];
}

function formatRegions({ total, sizeBytes, dirty, outOfSync }: RegionsStatus): string {
  return `${total} x ${formatBytes(sizeBytes)}: ${dirty} dirty, ${outOfSync} out of sync`;
}

function formatBitmap({
  dirtyBytes,
  areaBytes,
  misses,
}: NonNullable<DeviceStatus['bitmap']>): string {
  const exposure = `${formatBytes(dirtyBytes)} to resync after a crash`;
  return `${exposure}, marked in areas of ${formatBytes(areaBytes)}; ${pluralize(misses, 'write')} waited`;
}

function listClients({
  connections,
  expectedClients = 0,
  attached,
  mounts,
}: DeviceStatus): string[] {
  const counts = connections === 0 ? [] : [pluralize(connections, 'connection')];
  if (expectedClients > 0)
    counts.push(`${pluralize(expectedClients, 'client')} expected to reconnect`);
  const attachments = attached.map((device) => {
    const points = mounts
      .filter((mount) => mount.device === device)
      .map(({ path, source }) => (source === device ? path : `${path} (${source})`));
    return `attached as ${device}${points.length === 0 ? '' : ` on ${points.join(', ')}`}`;
  });
  return [...counts, ...attachments];
}

/** Returns the table that `dmio attached` prints, with a row for each /dev/nbdN. */
export function formatAttached({ attached }: AttachedReport): string[] {
  if (attached.length === 0) return ['no devices are attached'];
  return formatColumns([
    ['DEVICE', 'NAME', 'SIZE', 'CONNECTIONS', 'MOUNTED ON'],
    ...attached.map(({ device, name, sizeBytes, connections, mounts, byHand }) => [
      device,
      byHand ? `${name} (attached manually)` : name,
      formatBytes(sizeBytes),
      String(connections),
      mounts.length === 0 ? '-' : mounts.join(', '),
    ]),
  ]);
}

const NO_DISCARDS_TEXTS = {
  unsupported: 'gets no discards',
  'other-leg': 'gets no discards because of another leg',
} as const;

function formatLegDetails(
  { conditions, legs }: DeviceStatus,
  leg: LegStatus,
  isVerbose: boolean,
): string {
  const { outOfSyncBytes, errors, reason, note } = leg;
  const parts = formatErrorCounts(errors);
  if (leg.healedBlocks > 0) parts.push(`${pluralize(leg.healedBlocks, 'block')} repaired`);
  // Hard disks normally have no discards. Only a leg that could have them deserves a remark.
  const explainsDiscards = isVerbose || legs.some(({ noDiscards }) => noDiscards === 'other-leg');
  if (leg.noDiscards !== undefined && explainsDiscards)
    parts.push(NO_DISCARDS_TEXTS[leg.noDiscards]);
  if (leg.replaces !== null) parts.unshift(`replaces ${leg.replaces}`);
  if (leg.writeMostly) parts.unshift('write-mostly');
  if (outOfSyncBytes !== null && outOfSyncBytes > 0) {
    parts.unshift(`${formatBytes(outOfSyncBytes)} out of sync`);
  }
  const counts = parts.length === 0 ? null : parts.join(', ');
  const isExplained = leg.state === 'in-sync' || conditions.some((found) => found.leg === leg.leg);
  const notes = isVerbose ? [reason, note] : isExplained ? [] : [reason];
  return [counts, ...notes].filter((part) => part !== null).join('; ');
}

function formatErrorCounts({ read, write, flush, resync, timeout = 0 }: LegErrors): string[] {
  const kinds: [number, string][] = [
    [read, 'read error'],
    [write, 'write error'],
    [flush, 'flush error'],
    [resync, 'resync error'],
    [timeout, 'timeout'],
  ];
  return kinds.filter(([count]) => count > 0).map(([count, what]) => pluralize(count, what));
}

const MAP_LEGEND: Readonly<Record<string, string>> = {
  '.': 'clean',
  _: 'never written',
  d: 'dirty (recently written)',
  '?': 'needs resync',
  x: 'out of sync on at least one leg',
};

function formatRegionMap(map: string, regions: number): string[][] {
  const letters = Object.entries(MAP_LEGEND).filter(([letter]) => map.includes(letter));
  const legend = letters.map(([letter, meaning]) => `${letter} ${meaning}`).join(', ');
  const regionsPerCell = Math.ceil(regions / Math.max(1, map.length));
  return [
    ['map', map],
    ['', `${legend}; each character is ${pluralize(regionsPerCell, 'region')}`],
  ];
}

function formatResync({ paused, ...progress }: ResyncStatus, legs: readonly LegStatus[]): string {
  const parts = formatProgressParts(progress);
  if (legs.every(({ state }) => state === 'in-sync')) {
    parts.push('(all legs are active)');
  }
  if (paused) parts.push('paused');
  return parts.join('  ');
}

function formatZeroing({ paused, ...progress }: ResyncStatus): string {
  const note = paused ? 'waits until all legs are in sync and writable' : 'the mirror is usable';
  return [...formatProgressParts(progress), `(${note})`].join('  ');
}

/** Returns the output of `dmio status --check`: the health and the condition codes of each device. */
export function formatCheck(devices: readonly DeviceStatus[]): string[] {
  return devices.map((device) => {
    const codes = new Set(device.conditions.map(({ code }) => code));
    return `${device.name}: ${[classifyHealth(device), ...codes].join(', ')}`;
  });
}

/** Returns the exit code for the worst condition of all devices, or 0 if there is none. */
export function getCheckExitCode(devices: readonly DeviceStatus[]): number {
  const [worst] = sortWorstFirst(devices.flatMap(({ conditions }) => conditions));
  return worst === undefined ? EXIT.DONE : HEALTH_EXIT_CODES[worst.health];
}

function formatSize(bytes: number | null): string {
  return bytes === null ? 'unknown size' : formatBytes(bytes);
}
