/** The screen of `dmio top`: what was seen, and what was pressed, as lines. Pure. */
import type {
  DeviceCounts,
  DeviceState,
  DeviceStatus,
  IoCounts,
  LegStatus,
} from '../../core/control/status.ts';
import { statusLines } from './status.ts';
import { scrubProgress } from './scrub-resync.ts';
import { legWord, quantileUs, timeText } from './stats.ts';
import { safetyLines } from './health.ts';
import type { Size } from '../terminal/screen.ts';
import { cutTo, wrapped } from '../terminal/screen.ts';
import {
  byNumber,
  columns,
  durationText,
  plural,
  progressText,
  sparkline,
  markState,
  type Line,
  type ShownState,
} from './text.ts';

export interface Seen {
  readonly devices: readonly DeviceStatus[];
  /** Of the last interval; empty before the first one has passed. */
  readonly counts: readonly DeviceCounts[];
  readonly seconds: number;
  /** Bytes a second in each interval, the latest last, by `keyOf`. */
  readonly history: ReadonlyMap<string, readonly number[]>;
}

const SORTS = ['name', 'throughput', 'latency', 'state'] as const;

export interface View {
  readonly sort: (typeof SORTS)[number];
  /** The device with the mark; null: the first. */
  readonly chosen: string | null;
  /** Only that one, with everything. */
  readonly isAlone: boolean;
}

export const FIRST_VIEW: View = { sort: 'name', chosen: null, isAlone: false };

/** As many columns as the widest terminal has. */
const REMEMBERED = 1000;

const keyOf = (device: string, leg = ''): string => `${device}\n${leg}`;

/** The history with one more interval; devices and legs that are gone are forgotten. */
export function remembered(
  history: Seen['history'],
  counts: readonly DeviceCounts[],
  seconds: number,
): Seen['history'] {
  const next = new Map<string, readonly number[]>();
  const add = (key: string, io: IoCounts): void => {
    const before = history.get(key)?.slice(1 - REMEMBERED) ?? [];
    next.set(key, [...before, bytesOf(io) / seconds]);
  };
  for (const { name, io, legs } of counts) {
    add(keyOf(name), io);
    for (const { leg, io: legIo } of legs) add(keyOf(name, leg), legIo);
  }
  return next;
}

const bytesOf = ({ read, write }: IoCounts): number => read.bytes + write.bytes;

/** This share of reads and writes took no longer. Flushes are left out: they take as long as what they flush. */
function latencyOf({ read, write }: IoCounts, ratio: number): number | null {
  return quantileUs([...(read.latencies ?? []), ...(write.latencies ?? [])], ratio);
}

/** What a key does. */
export function pressed(view: View, key: string, seen: Seen): View {
  const names = sorted(seen, view).map(({ name }) => name);
  const at = Math.max(0, names.indexOf(view.chosen ?? ''));
  const choose = (i: number): string | null => names[i] ?? names[at] ?? null;
  if (key === 'escape') return { ...view, isAlone: false };
  if (key === 'enter') return { ...view, chosen: choose(at), isAlone: true };
  if (key === 'up' || key === 'k') return { ...view, chosen: choose(at - 1) };
  if (key === 'down' || key === 'j') return { ...view, chosen: choose(at + 1) };
  if (key === 's') {
    const next = SORTS[(SORTS.indexOf(view.sort) + 1) % SORTS.length] ?? 'name';
    return { ...view, sort: next };
  }
  const name = /^[1-9]$/.test(key) ? names[Number(key) - 1] : undefined;
  return name === undefined ? view : { ...view, chosen: name, isAlone: true };
}

/** The worst first. */
const STATES: readonly DeviceState[] = ['failed', 'suspended', 'degraded', 'resyncing', 'in-sync'];

function sorted({ devices, counts }: Seen, { sort }: View): readonly DeviceStatus[] {
  const ioOf = (name: string): IoCounts | undefined =>
    counts.find((each) => each.name === name)?.io;
  const weight = ({ name, state, legs }: DeviceStatus): number => {
    const io = ioOf(name);
    if (sort === 'state') {
      const isSlow = legs.some(({ slow }) => slow);
      return STATES.length - STATES.indexOf(state) + (isSlow ? 0.5 : 0);
    }
    if (io === undefined || sort === 'name') return 0;
    return sort === 'throughput' ? bytesOf(io) : (latencyOf(io, 0.99) ?? 0);
  };
  return devices.toSorted((a, b) => weight(b) - weight(a) || (a.name < b.name ? -1 : 1));
}

interface Terminal extends Size {
  /** The letters of a sparkline. */
  readonly ramp: string;
}

export function topFrame(seen: Seen, view: View, terminal: Terminal): readonly Line[] {
  const devices = sorted(seen, view);
  const at = Math.max(
    0,
    devices.findIndex(({ name }) => name === view.chosen),
  );
  const chosen = devices[at];
  if (chosen === undefined) return ['no devices', '', 'q quit'];
  const { rows, columns } = terminal;
  if (view.isAlone && chosen.name === view.chosen) {
    const lines = oneDevice(chosen, seen, terminal);
    return filled(rows, columns, lines, 'q quit   Esc back   up, down: select device');
  }
  const layout = layoutOf(devices, terminal);
  const head = [...sentences(seen.devices, columns), '', tableHead(layout, seen.seconds)];
  const blocks = devices.map((device, i) => deviceLines(device, i, i === at, seen, layout));
  // Devices at the top go until the chosen one is seen, with a line to spare for how many are hidden below.
  const room = rows - head.length - 3;
  let above = 0;
  while (above < at && blocks.slice(above, at + 1).flat().length > room) above += 1;
  const body = blocks.slice(above).flat();
  const keys = `q quit   s sort: ${view.sort}   up, down, Enter or 1-9: details`;
  if (above > 0) head.push(`   (${plural(above, 'device')} above)`);
  return [...head, ...filled(rows - head.length, columns, body, keys)];
}

/** As many lines as there are rows, the last one for the keys. */
function filled(rows: number, columns: number, body: readonly Line[], keys: string): Line[] {
  const shown = cutTo({ rows: Math.max(1, rows - 1), columns }, body);
  return [...shown, ...Array<string>(Math.max(0, rows - 1 - shown.length)).fill(''), keys];
}

function sentences(devices: readonly DeviceStatus[], columns: number): readonly Line[] {
  const [first = '', ...more] = safetyLines(devices);
  const others =
    more.length === 0
      ? []
      : [
          `${more.length} more ${more.length === 1 ? 'device needs' : 'devices need'} attention. Press s to sort by state.`,
        ];
  return [...wrapped(columns, first), ...others];
}

/** Widths, of 80 columns and more. */
interface Layout {
  readonly label: number;
  readonly history: number;
  readonly hasPaths: boolean;
  readonly terminal: Terminal;
}

const HEAD = ['state    ', 'read/s', 'write/s', 'ops/s', '   p50', '   p99'];
const GAP = '  ';
const NUMBERS_WIDTH = HEAD.join(GAP).length + 2 * GAP.length;
const MIN_HISTORY = 8;
const MAX_LABEL = 40;
/** Here is room for the paths of legs. */
const WIDE = 120;

function layoutOf(devices: readonly DeviceStatus[], terminal: Terminal): Layout {
  const hasPaths = terminal.columns >= WIDE;
  const labels = devices.flatMap(({ name, legs }) => [
    name.length,
    ...legs.map((leg) => legLabel(leg, hasPaths).length),
  ]);
  const room = terminal.columns - NUMBERS_WIDTH;
  const widest = Math.min(MAX_LABEL, room - MIN_HISTORY);
  const label = Math.max(0, Math.min(widest, MARK_WIDTH + Math.max(...labels)));
  return { label, history: Math.max(MIN_HISTORY, room - label), hasPaths, terminal };
}

const MARK_WIDTH = 3;

function legLabel({ index, leg }: LegStatus, hasPath: boolean): string {
  return hasPath ? `leg ${index} ${leg}` : `leg ${index}`;
}

function tableHead({ label, history }: Layout, seconds: number): string {
  const past = seconds > 0 ? `last ${durationText(Math.round(history * seconds))}` : '';
  const isShort = past.length <= history;
  return [' '.repeat(label), ...HEAD, isShort ? past.padStart(history) : ''].join(GAP).trimEnd();
}

/** A device, its legs, and what runs on it. */
function deviceLines(
  device: DeviceStatus,
  place: number,
  isChosen: boolean,
  { counts, seconds, history }: Seen,
  layout: Layout,
): readonly Line[] {
  const { name, state, legs, resync, scrub, reason } = device;
  const { label, hasPaths, terminal } = layout;
  const found = counts.find((each) => each.name === name);
  const highest = highestOf(device, history, layout.history);
  const row = (mark: string, what: string, word: ShownState, rest: string): Line => {
    const head = shortened(mark + what, label).padEnd(label) + GAP;
    const text = head + word.padEnd(HEAD[0]?.length ?? 0) + GAP + rest;
    return markState(text.trimEnd(), head.length, word);
  };
  const numbers = (io: IoCounts | undefined, key: string): string => {
    const line = sparkline(history.get(key) ?? [], {
      width: layout.history,
      highest,
      ramp: terminal.ramp,
    });
    return io === undefined ? '' : [...rateCells(io, seconds), line].join(GAP);
  };
  const mark = `${isChosen ? '>' : ' '}${place < 9 ? place + 1 : ' '} `;
  const lines = [row(mark, name, state, reason ?? numbers(found?.io, keyOf(name)))];
  for (const leg of byNumber(legs)) {
    const isOut = ['failed', 'missing', 'stale'].includes(leg.state);
    const io = found?.legs.find(({ index }) => index === leg.index)?.io;
    const rest = isOut ? whyOut(leg, hasPaths) : numbers(io, keyOf(name, leg.leg));
    lines.push(row(isOut || leg.slow ? ' ! ' : '   ', legLabel(leg, hasPaths), legWord(leg), rest));
  }
  const room = terminal.columns - PROGRESS_INDENT.length;
  if (resync !== null) lines.push(`   resync  ${progressText(resync, room)}`);
  if (scrub?.state === 'running') lines.push(`   scrub   ${scrubProgress(scrub, room)}`);
  return lines;
}

/** The ends of names and paths tell them apart. */
function shortened(text: string, width: number): string {
  if (text.length <= width) return text;
  const end = Math.floor((width - 1) / 2);
  return `${text.slice(0, width - 1 - end)}~${text.slice(text.length - end)}`;
}

const PROGRESS_INDENT = '   resync  ';

function whyOut({ leg, reason, note }: LegStatus, hasPath: boolean): string {
  const why = reason ?? note ?? '';
  return hasPath ? why : `${leg}  ${why}`.trimEnd();
}

/** Of a device and its legs, so that their lines can be compared; at least 1. */
function highestOf({ name, legs }: DeviceStatus, history: Seen['history'], width: number): number {
  const keys = [keyOf(name), ...legs.map(({ leg }) => keyOf(name, leg))];
  return Math.max(1, ...keys.flatMap((key) => history.get(key)?.slice(-width) ?? []));
}

function rateCells(io: IoCounts, seconds: number): string[] {
  const requests = Object.values(io).reduce((sum, op) => sum + op.requests, 0);
  const cells = [
    shortBytes(io.read.bytes / seconds),
    shortBytes(io.write.bytes / seconds),
    shortCount(requests / seconds),
    ...[latencyOf(io, 0.5), latencyOf(io, 0.99)].map((us) => timeText(us).replace(' ', '')),
  ];
  return cells.map((cell, i) => cell.padStart(HEAD[i + 1]?.length ?? 0));
}

/** Everything of one device: `status`, its past, and each operation. */
function oneDevice(device: DeviceStatus, seen: Seen, terminal: Terminal): readonly Line[] {
  const { name, legs } = device;
  const { counts, seconds, history } = seen;
  const state = statusLines([device], false).flatMap((line) => wrapped(terminal.columns, line));
  const found = counts.find((each) => each.name === name);
  if (found === undefined) return state;
  const width = terminal.columns - WHO_WIDTH;
  const highest = highestOf(device, history, width);
  const past = (who: string, key: string): string => {
    const line = sparkline(history.get(key) ?? [], { width, highest, ramp: terminal.ramp });
    return `  ${who.padEnd(WHO_WIDTH - 2)}${line}`;
  };
  const rows = [OP_HEAD, ...opRows('clients', found.io, seconds)];
  for (const { index, io } of byNumber(found.legs))
    rows.push(...opRows(`leg ${index}`, io, seconds));
  return [
    ...state,
    '',
    `throughput, last ${durationText(Math.round(width * seconds))}, peak ${shortBytes(highest)}/s`,
    past('clients', keyOf(name)),
    ...byNumber(legs).map(({ index, leg }) => past(`leg ${index}`, keyOf(name, leg))),
    '',
    ...columns(rows, '  '),
  ];
}

const WHO_WIDTH = 11;
const OP_HEAD = ['', 'op', 'per second', 'bytes/s', 'errors', 'p50', 'p99', 'max'];

function opRows(who: string, io: IoCounts, seconds: number): string[][] {
  const used = Object.entries(io).filter(([, { requests }]) => requests > 0);
  if (used.length === 0) return [[who, '-']];
  return used.map(([op, { requests, bytes, errors, p50Us, p99Us, maxUs }], i) => [
    i === 0 ? who : '',
    op,
    shortCount(requests / seconds),
    shortBytes(bytes / seconds),
    String(errors),
    ...[p50Us, p99Us, maxUs].map(timeText),
  ]);
}

/** Three digits: `1.2M`. */
const shortBytes = (value: number): string => short(value, 1024, 'BKMGTP');
const shortCount = (value: number): string => short(value, 1000, ' kMG').trim();

function short(value: number, step: number, units: string): string {
  let unit = 0;
  let left = value;
  while (Math.round(left) >= 1000 && unit < units.length - 1) {
    left /= step;
    unit += 1;
  }
  const digits = unit > 0 && left < 9.95 ? 1 : 0;
  return `${left.toFixed(digits)}${units.charAt(unit)}`;
}
