/** Reports as lines for people. Pure, so that every line is tested. */
import { bytesOfSectors, formatBytes } from '../../core/base/units.ts';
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
import { differenceText, scrubText } from './scrub-resync.ts';
import { safetyLines } from './health.ts';
import {
  byNumber,
  columns,
  columnStart,
  markState,
  plural,
  progressParts,
  type Line,
} from './text.ts';

/** What programs are told is null. */
const UNKNOWN = 'unknown';
const INDENT = '  ';

export function listLines(report: ListReport): Line[] {
  if (report.devices.length === 0) return ['no devices'];
  const rows = [
    ['NAME', 'SIZE', 'TARGET', 'STATE', 'URI'],
    ...report.devices.map(({ name, sizeBytes, target, state, uri }) => [
      name,
      sizeOf(sizeBytes),
      target ?? UNKNOWN,
      state,
      uri ?? '-',
    ]),
  ];
  const stateStart = columnStart(rows, 3);
  return columns(rows).map((text, i) => {
    const device = report.devices[i - 1];
    return device === undefined ? text : markState(text, stateStart, device.state);
  });
}

/** `isVerbose`: also regions, their map, and the event number. */
export function statusLines(devices: readonly DeviceStatus[], isVerbose: boolean): Line[] {
  if (devices.length === 0) return ['no devices'];
  return [
    ...safetyLines(devices),
    ...devices.flatMap((device) => ['', ...deviceLines(device, isVerbose)]),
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
function deviceLines(device: DeviceStatus, isVerbose: boolean): Line[] {
  const { name, target, sizeBytes, state, regions, resync, scrub, reason } = device;
  const legs = byNumber(device.legs);
  const what = target ?? UNKNOWN;
  const picture = legs.length === 0 ? what : `${what} ${legPicture(legs)}`;
  const facts: string[][] = [];
  if (reason !== null) facts.push(['reason', reason]);
  const firstLegRow = facts.length;
  for (const [i, text] of columns(legs.map((leg) => legRow(leg, legs))).entries()) {
    facts.push([`leg ${legs[i]?.index ?? i}`, text]);
  }
  if (resync !== null) facts.push(['resync', resyncText(resync, legs)]);
  if (scrub !== null) facts.push(['scrub', scrubText(scrub)]);
  if (device.uri !== null) facts.push(['export', exportText(device, device.uri)]);
  else if (device.attached.length > 0) facts.push(['export', exportText(device, 'no URI')]);
  if (isVerbose) {
    if (regions !== null) facts.push(['regions', regionsText(regions)]);
    if (device.regionMap !== null) facts.push(...mapRows(device.regionMap, regions?.total ?? 0));
    facts.push(['event', String(device.eventNr)]);
  }
  const head = `${name}  ${picture}  ${sizeOf(sizeBytes)}  `;
  const valueStart = INDENT.length + columnStart(facts, 1);
  const rows = columns(facts, INDENT).map((text, i) => {
    const leg = legs[i - firstLegRow];
    return leg === undefined ? text : markState(text, valueStart, leg.state);
  });
  return [markState(head + state, head.length, state), ...rows];
}

function regionsText({ total, sizeBytes, dirty, outOfSync }: RegionsStatus): string {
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
function legPicture(legs: readonly LegStatus[]): string {
  return `[${legs.map(({ state }) => LEG_LETTERS[state]).join('')}]`;
}

function exportText({ connections, attached, mounts }: DeviceStatus, uri: string): string {
  const clients = connections === 0 ? '' : `, ${plural(connections, 'connection')}`;
  const places = attached.map((device) => {
    const points = mounts.filter((mount) => mount.device === device).map(({ path }) => path);
    return `, attached as ${device}${points.length === 0 ? '' : ` on ${points.join(', ')}`}`;
  });
  return `${uri}${clients}${places.join('')}`;
}

export function attachedLines({ attached }: AttachedReport): string[] {
  if (attached.length === 0) return ['no devices are attached'];
  return columns([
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

function legRow(leg: LegStatus, legs: readonly LegStatus[]): string[] {
  const next = legs.find(({ replaces }) => replaces === leg.leg);
  const note = next === undefined ? leg.note : `will be removed when ${next.leg} is in sync`;
  return [leg.state, leg.leg, legTrouble({ ...leg, note })];
}

function legTrouble({ outOfSyncBytes, errors, reason, ...leg }: LegStatus): string {
  const parts = errorParts(errors);
  if (leg.healedBlocks > 0) parts.push(`${plural(leg.healedBlocks, 'block')} repaired`);
  if (leg.replaces !== null) parts.unshift(`replaces ${leg.replaces}`);
  if (leg.writeMostly) parts.unshift('write-mostly');
  if (outOfSyncBytes !== null && outOfSyncBytes > 0) {
    parts.unshift(`${formatBytes(outOfSyncBytes)} out of sync`);
  }
  const counts = parts.length === 0 ? null : parts.join(', ');
  return [counts, reason, leg.note].filter((part) => part !== null).join('; ');
}

function errorParts({ read, write, flush, resync, timeout = 0 }: LegErrors): string[] {
  const kinds: [number, string][] = [
    [read, 'read error'],
    [write, 'write error'],
    [flush, 'flush error'],
    [resync, 'resync error'],
    [timeout, 'timeout'],
  ];
  return kinds.filter(([count]) => count > 0).map(([count, what]) => plural(count, what));
}

const MAP_LEGEND: Readonly<Record<string, string>> = {
  '.': 'clean',
  _: 'never written',
  d: 'being written',
  '?': 'needs resync',
  x: 'out of sync on at least one leg',
};

function mapRows(map: string, regions: number): string[][] {
  const letters = Object.entries(MAP_LEGEND).filter(([letter]) => map.includes(letter));
  const legend = letters.map(([letter, meaning]) => `${letter} ${meaning}`).join(', ');
  const each = Math.ceil(regions / Math.max(1, map.length));
  return [
    ['map', map],
    ['', `${legend}; each character is ${plural(each, 'region')}`],
  ];
}

function resyncText({ paused, ...progress }: ResyncStatus, legs: readonly LegStatus[]): string {
  const parts = progressParts(progress);
  if (legs.every(({ state }) => state === 'in-sync')) {
    parts.push('(all legs are active)');
  }
  if (paused) parts.push('paused');
  return parts.join('  ');
}

/** dmsetup: bare lines for one device, `name: ` before each line of many. */
export function dmLines(report: LinesReport, isOne: boolean): string[] {
  return report.devices.flatMap(({ name, lines }) =>
    lines.map((line) => (isOne ? line : `${name}: ${line}`)),
  );
}

export function infoLines(devices: readonly DeviceInfo[]): string[] {
  if (devices.length === 0) return ['no devices'];
  return devices.flatMap((device, i) => {
    const rows = [
      ['Name:', device.name],
      ['State:', device.state + (device.readOnly ? ' (READ-ONLY)' : '')],
      ['Tables present:', device.tables.map((table) => table.toUpperCase()).join(' & ') || 'None'],
      ['Open count:', String(device.openCount)],
      ['Event number:', String(device.eventNr)],
      ['Number of targets:', String(device.targets)],
      ['Size:', sizeWithSectors(device.sizeBytes)],
      ['URI:', device.uri ?? '-'],
      ['Source:', device.source],
    ];
    return (i === 0 ? [] : ['']).concat(columns(rows));
  });
}

function sizeWithSectors(sizeBytes: number | null): string {
  if (sizeBytes === null) return UNKNOWN;
  return `${formatBytes(sizeBytes)} (${sizeBytes / bytesOfSectors(1)} sectors)`;
}

/** `status --check`, a line each. */
export function checkLines(devices: readonly DeviceStatus[]): string[] {
  return devices.map(({ name, state, scrub, legs }) => {
    const difference = differenceText(name, scrub, legs);
    return `${name}: ${state}${difference === null ? '' : `; ${difference}`}`;
  });
}

/** `status --check`: the worst device decides; the worst comes first. */
const CHECK_EXITS: readonly (readonly [DeviceState, number])[] = [
  ['failed', 12],
  ['suspended', 10],
  ['degraded', 10],
  ['resyncing', 11],
  ['in-sync', 0],
];

export function checkExit(devices: readonly DeviceStatus[]): number {
  const worst = CHECK_EXITS.find(([state]) => devices.some((device) => device.state === state));
  const code = worst?.[1] ?? EXIT.DONE;
  const differs = devices.some(({ scrub }) => scrub !== null && scrub.mismatchedBytes > 0);
  return code === EXIT.DONE && differs ? EXIT.DIFFER : code;
}

function sizeOf(bytes: number | null): string {
  return bytes === null ? 'unknown size' : formatBytes(bytes);
}
