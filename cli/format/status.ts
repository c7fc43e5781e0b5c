/** Reports as lines for people. Pure, so that every line is tested. */
import { sectorsToBytes, formatBytes } from '../../core/base/units.ts';
import { EXIT } from '../../core/control/error.ts';
import type {
  AttachedReport,
  DeviceInfo,
  DeviceState,
  DeviceStatus,
  LegErrors,
  LegState,
  LegStatus,
  LinesReport,
  ListReport,
  RegionsStatus,
  ResyncStatus,
} from '../../core/control/status.ts';
import { formatMismatchAdvice, formatScrubSummary } from './scrub-resync.ts';
import { formatHealthLines } from './health.ts';
import {
  sortByIndex,
  formatColumns,
  columnStart,
  markState,
  pluralize,
  formatProgressParts,
  type Line,
} from './text.ts';

/** What programs are told is null. */
const UNKNOWN = 'unknown';
const INDENT = '  ';

export function formatDeviceList(report: ListReport): Line[] {
  if (report.devices.length === 0) return ['no devices'];
  const rows = [
    ['NAME', 'SIZE', 'TARGET', 'STATE', 'URI'],
    ...report.devices.map(({ name, sizeBytes, target, state, uri }) => [
      name,
      formatSize(sizeBytes),
      target ?? UNKNOWN,
      state,
      uri ?? '-',
    ]),
  ];
  const stateStart = columnStart(rows, 3);
  return formatColumns(rows).map((text, i) => {
    const device = report.devices[i - 1];
    return device === undefined ? text : markState(text, stateStart, device.state);
  });
}

/** `isVerbose`: also regions, their map, and the event number. */
export function formatStatus(devices: readonly DeviceStatus[], isVerbose: boolean): Line[] {
  if (devices.length === 0) return ['no devices'];
  return [
    ...formatHealthLines(devices),
    ...devices.flatMap((device) => ['', ...formatDeviceStatus(device, isVerbose)]),
  ];
}

/**
 * One device:
 *
 *   data  mirror [UU_]  1 GiB  resyncing
 *     leg 0    in-sync    /srv/a.img
 *     leg 1    in-sync    /srv/b.img
 *     leg 2    resyncing  /srv/c.img  320 MiB out of sync, 1 write error
 *     resync   [=============>......]  68.8 %  704 MiB of 1 GiB  120 MiB/s  about 3 s left
 *     scrub    done, no mismatches: 1 GiB compared
 *     export   nbd+unix:///data?socket=/run/dmiod/nbd.sock, 1 connection
 *     regions  2048 x 512 KiB: 1 dirty, 640 out of sync
 *     map      ......................d..............................xxxxxxxxxxxxxxxxxxxxxxxxx
 *              . clean, d being written, x out of sync on at least one leg; a letter is 27 regions
 *     event    12
 */
function formatDeviceStatus(device: DeviceStatus, isVerbose: boolean): Line[] {
  const { name, target, sizeBytes, state, regions, resync, scrub, reason } = device;
  const legs = sortByIndex(device.legs);
  const what = target ?? UNKNOWN;
  const targetSummary = legs.length === 0 ? what : `${what} ${formatLegLetters(legs)}`;
  const facts: string[][] = [];
  if (reason !== null) facts.push(['reason', reason]);
  const firstLegRow = facts.length;
  for (const [i, text] of formatColumns(legs.map((leg) => formatLegRow(leg, legs))).entries()) {
    facts.push([`leg ${legs[i]?.index ?? i}`, text]);
  }
  if (resync !== null) facts.push(['resync', formatResync(resync, legs)]);
  if (scrub !== null) facts.push(['scrub', formatScrubSummary(scrub)]);
  if (device.uri !== null) facts.push(['export', formatExport(device, device.uri)]);
  else if (device.attached.length > 0) facts.push(['export', formatExport(device, 'no URI')]);
  if (isVerbose) {
    if (regions !== null) facts.push(['regions', formatRegions(regions)]);
    if (device.regionMap !== null)
      facts.push(...formatRegionMap(device.regionMap, regions?.total ?? 0));
    facts.push(['event', String(device.eventNr)]);
  }
  const head = `${name}  ${targetSummary}  ${formatSize(sizeBytes)}  `;
  const valueStart = INDENT.length + columnStart(facts, 1);
  const rows = formatColumns(facts, INDENT).map((text, i) => {
    const leg = legs[i - firstLegRow];
    return leg === undefined ? text : markState(text, valueStart, leg.state);
  });
  return [markState(head + state, head.length, state), ...rows];
}

function formatRegions({ total, sizeBytes, dirty, outOfSync }: RegionsStatus): string {
  return `${total} x ${formatBytes(sizeBytes)}: ${dirty} dirty, ${outOfSync} out of sync`;
}

const LEG_LETTERS: Readonly<Record<LegState, string>> = {
  'in-sync': 'U',
  resyncing: 'r',
  failed: 'F',
  missing: '_',
  stale: 's',
};

/** After /proc/mdstat: `[UU_]`. */
function formatLegLetters(legs: readonly LegStatus[]): string {
  return `[${legs.map(({ state }) => LEG_LETTERS[state]).join('')}]`;
}

function formatExport({ connections, attached, mounts }: DeviceStatus, uri: string): string {
  const clients = connections === 0 ? '' : `, ${pluralize(connections, 'connection')}`;
  const attachments = attached.map((device) => {
    const points = mounts.filter((mount) => mount.device === device).map(({ path }) => path);
    return `, attached as ${device}${points.length === 0 ? '' : ` on ${points.join(', ')}`}`;
  });
  return `${uri}${clients}${attachments.join('')}`;
}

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

function formatLegRow(leg: LegStatus, legs: readonly LegStatus[]): string[] {
  const next = legs.find(({ replaces }) => replaces === leg.leg);
  const note = next === undefined ? leg.note : `will be removed when ${next.leg} is in sync`;
  return [leg.state, leg.leg, formatLegDetails({ ...leg, note })];
}

function formatLegDetails({ outOfSyncBytes, errors, reason, ...leg }: LegStatus): string {
  const parts = formatErrorCounts(errors);
  if (leg.healedBlocks > 0) parts.push(`${pluralize(leg.healedBlocks, 'block')} repaired`);
  if (leg.replaces !== null) parts.unshift(`replaces ${leg.replaces}`);
  if (leg.writeMostly) parts.unshift('write-mostly');
  if (outOfSyncBytes !== null && outOfSyncBytes > 0) {
    parts.unshift(`${formatBytes(outOfSyncBytes)} out of sync`);
  }
  const counts = parts.length === 0 ? null : parts.join(', ');
  return [counts, reason, leg.note].filter((part) => part !== null).join('; ');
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
  d: 'being written',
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

/** dmsetup: bare lines for one device, `name: ` before each line of many. */
export function formatDmLines(report: LinesReport, isSingleDevice: boolean): string[] {
  return report.devices.flatMap(({ name, lines }) =>
    lines.map((line) => (isSingleDevice ? line : `${name}: ${line}`)),
  );
}

export function formatInfo(devices: readonly DeviceInfo[]): string[] {
  if (devices.length === 0) return ['no devices'];
  return devices.flatMap((device, i) => {
    const rows = [
      ['Name:', device.name],
      ['State:', device.state + (device.readOnly ? ' (READ-ONLY)' : '')],
      ['Tables present:', device.tables.map((table) => table.toUpperCase()).join(' & ') || 'None'],
      ['Open count:', String(device.openCount)],
      ['Event number:', String(device.eventNr)],
      ['Number of targets:', String(device.targets)],
      ['Size:', formatSizeWithSectors(device.sizeBytes)],
      ['URI:', device.uri ?? '-'],
      ['Source:', device.source],
    ];
    return (i === 0 ? [] : ['']).concat(formatColumns(rows));
  });
}

function formatSizeWithSectors(sizeBytes: number | null): string {
  if (sizeBytes === null) return UNKNOWN;
  return `${formatBytes(sizeBytes)} (${sizeBytes / sectorsToBytes(1)} sectors)`;
}

/** `status --check`, a line each. */
export function formatCheck(devices: readonly DeviceStatus[]): string[] {
  return devices.map(({ name, state, scrub, legs }) => {
    const mismatchAdvice = formatMismatchAdvice(name, scrub, legs);
    return `${name}: ${state}${mismatchAdvice === null ? '' : `; ${mismatchAdvice}`}`;
  });
}

/** `status --check`: the worst device decides; the worst comes first. */
const CHECK_EXIT_CODES: readonly (readonly [DeviceState, number])[] = [
  ['failed', 12],
  ['suspended', 10],
  ['degraded', 10],
  ['resyncing', 11],
  ['in-sync', 0],
];

export function getCheckExitCode(devices: readonly DeviceStatus[]): number {
  const worst = CHECK_EXIT_CODES.find(([state]) =>
    devices.some((device) => device.state === state),
  );
  const code = worst?.[1] ?? EXIT.DONE;
  const differs = devices.some(({ scrub }) => scrub !== null && scrub.mismatchedBytes > 0);
  return code === EXIT.DONE && differs ? EXIT.DIFFER : code;
}

function formatSize(bytes: number | null): string {
  return bytes === null ? 'unknown size' : formatBytes(bytes);
}
