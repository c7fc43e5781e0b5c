/**
 * Renders the full-screen display of `dmio top`, which shows live throughput and latency for each
 * device and each leg.
 *
 * The screen is a pure function of a `TopModel` (data from the daemon), a `TopView` (the user's
 * choices) and the terminal size. There are two views: a list of all devices, and the details of
 * one device. cli/commands/top.ts polls the daemon and draws the lines. A sparkline is a one-line
 * graph of recent throughput, with one character per polling interval.
 */
import { pluralize } from '../../core/base/units.ts';
import type {
  DeviceCounts,
  DeviceState,
  DeviceStatus,
  IoCounts,
  LegStatus,
} from '../../core/control/status.ts';
import { formatStatus } from './status.ts';
import { formatScrubProgress } from './scrub-resync.ts';
import { formatLegState, computeQuantileUs, formatLatency } from './stats.ts';
import { formatHealthLines } from './health.ts';
import {
  sortByIndex,
  formatColumns,
  formatDuration,
  formatProgress,
  formatSparkline,
  markState,
  type Line,
  type ShownState,
  clipToSize,
  wrapLine,
  type TerminalSize,
} from './text.ts';

export interface TopModel {
  readonly devices: readonly DeviceStatus[];
  /** The I/O during the last interval. Empty until the first interval has passed. */
  readonly counts: readonly DeviceCounts[];
  /** Length of the last interval, or 0 until the first interval has passed. */
  readonly seconds: number;
  /**
   * The throughput of each past interval in bytes per second, latest last, keyed by
   * `makeHistoryKey`.
   */
  readonly history: ReadonlyMap<string, readonly number[]>;
}

const SORT_KEYS = ['name', 'throughput', 'latency', 'state'] as const;

export interface TopView {
  readonly sort: (typeof SORT_KEYS)[number];
  /** Name of the selected device. Null selects the first device. */
  readonly selected: string | null;
  readonly isDetailView: boolean;
}

export const INITIAL_VIEW: TopView = { sort: 'name', selected: null, isDetailView: false };

/** Enough samples to fill a sparkline on a very wide terminal. */
const MAX_HISTORY_SAMPLES = 1000;

const makeHistoryKey = (device: string, leg = ''): string => `${device}\n${leg}`;

/**
 * Returns a new history with the throughput of one more interval appended. Devices and legs that
 * are absent from `counts` are dropped.
 */
export function appendHistory(
  history: TopModel['history'],
  counts: readonly DeviceCounts[],
  seconds: number,
): TopModel['history'] {
  const next = new Map<string, readonly number[]>();
  const add = (key: string, io: IoCounts): void => {
    const before = history.get(key)?.slice(1 - MAX_HISTORY_SAMPLES) ?? [];
    next.set(key, [...before, sumTransferredBytes(io) / seconds]);
  };
  for (const { name, io, legs } of counts) {
    add(makeHistoryKey(name), io);
    for (const { leg, io: legIo } of legs) add(makeHistoryKey(name, leg), legIo);
  }
  return next;
}

/** Returns the bytes read and written. Discards and write-zeroes requests do not count. */
const sumTransferredBytes = ({ read, write }: IoCounts): number => read.bytes + write.bytes;

/**
 * Returns the latency that the fraction `ratio` of reads and writes did not exceed, or null if
 * there were none. Flushes are excluded, because their duration depends on the amount of data to
 * flush.
 */
function computeLatencyUs({ read, write }: IoCounts, ratio: number): number | null {
  return computeQuantileUs([...(read.latencies ?? []), ...(write.latencies ?? [])], ratio);
}

/**
 * Returns the view after a key press. `key` is a character or the name of a special key.
 * - `up` or `k`, and `down` or `j`, move the selection.
 * - `enter` shows the details of the selected device, and `escape` returns to the list.
 * - A digit from 1 to 9 shows the details of the device at that position in the list.
 * - `s` switches to the next sort order.
 *
 * Other keys leave the view unchanged.
 */
export function handleKey(view: TopView, key: string, model: TopModel): TopView {
  const names = sortDevices(model, view).map(({ name }) => name);
  const selectedIndex = Math.max(0, names.indexOf(view.selected ?? ''));
  const choose = (i: number): string | null => names[i] ?? names[selectedIndex] ?? null;
  if (key === 'escape') return { ...view, isDetailView: false };
  if (key === 'enter') return { ...view, selected: choose(selectedIndex), isDetailView: true };
  if (key === 'up' || key === 'k') return { ...view, selected: choose(selectedIndex - 1) };
  if (key === 'down' || key === 'j') return { ...view, selected: choose(selectedIndex + 1) };
  if (key === 's') {
    const next = SORT_KEYS[(SORT_KEYS.indexOf(view.sort) + 1) % SORT_KEYS.length] ?? 'name';
    return { ...view, sort: next };
  }
  const name = /^[1-9]$/.test(key) ? names[Number(key) - 1] : undefined;
  return name === undefined ? view : { ...view, selected: name, isDetailView: true };
}

/** Device states, worst first. */
const STATES_BY_SEVERITY: readonly DeviceState[] = [
  'failed',
  'suspended',
  'starting',
  'degraded',
  'resyncing',
  'in-sync',
];

function sortDevices({ devices, counts }: TopModel, { sort }: TopView): readonly DeviceStatus[] {
  const findIoCounts = (name: string): IoCounts | undefined =>
    counts.find((each) => each.name === name)?.io;
  const weight = ({ name, state, legs }: DeviceStatus): number => {
    const io = findIoCounts(name);
    if (sort === 'state') {
      const isSlow = legs.some(({ slow }) => slow);
      return STATES_BY_SEVERITY.length - STATES_BY_SEVERITY.indexOf(state) + (isSlow ? 0.5 : 0);
    }
    if (io === undefined || sort === 'name') return 0;
    return sort === 'throughput' ? sumTransferredBytes(io) : (computeLatencyUs(io, 0.99) ?? 0);
  };
  return devices.toSorted((a, b) => weight(b) - weight(a) || (a.name < b.name ? -1 : 1));
}

interface Terminal extends TerminalSize {
  /** The characters of a sparkline, from lowest to highest. */
  readonly ramp: string;
}

/**
 * Returns the lines of the whole screen: either the details of the selected device, or the health
 * summary and the list of devices. The list is scrolled so that the selected device is visible. The
 * last line lists the available keys.
 */
export function renderTopFrame(
  model: TopModel,
  view: TopView,
  terminal: Terminal,
): readonly Line[] {
  const devices = sortDevices(model, view);
  const selectedIndex = Math.max(
    0,
    devices.findIndex(({ name }) => name === view.selected),
  );
  const selected = devices[selectedIndex];
  if (selected === undefined) return ['no devices', '', 'q quit'];
  const { rows, columns } = terminal;
  if (view.isDetailView && selected.name === view.selected) {
    const lines = formatDeviceDetail(selected, model, terminal);
    return padFrame(rows, columns, lines, 'q quit   Esc back   up, down: select device');
  }
  const layout = computeLayout(devices, terminal);
  const head = [
    ...formatHealthSummary(model.devices, columns),
    '',
    formatTableHeader(layout, model.seconds),
  ];
  const blocks = devices.map((device, i) =>
    formatDeviceRows(device, i, i === selectedIndex, model, layout),
  );
  // Scroll by hiding devices at the top until the selected device fits. Three rows are reserved:
  // for the key help, and for the notes on what is hidden above and below.
  const available = rows - head.length - 3;
  let above = 0;
  while (above < selectedIndex && blocks.slice(above, selectedIndex + 1).flat().length > available)
    above += 1;
  const body = blocks.slice(above).flat();
  const keys = `q quit   s sort: ${view.sort}   up, down, Enter or 1-9: details`;
  if (above > 0) head.push(`   (${pluralize(above, 'device')} above)`);
  return [...head, ...padFrame(rows - head.length, columns, body, keys)];
}

function padFrame(rows: number, columns: number, body: readonly Line[], keys: string): Line[] {
  const shown = clipToSize({ rows: Math.max(1, rows - 1), columns }, body);
  return [...shown, ...Array<string>(Math.max(0, rows - 1 - shown.length)).fill(''), keys];
}

function formatHealthSummary(devices: readonly DeviceStatus[], columns: number): readonly Line[] {
  const [first = '', ...more] = formatHealthLines(devices);
  const others =
    more.length === 0
      ? []
      : [
          `${more.length} more ${more.length === 1 ? 'device needs' : 'devices need'} attention. Press s to sort by state.`,
        ];
  return [...wrapLine(columns, first), ...others];
}

/** The layout of the list view, which is designed for terminals of 80 columns or more. */
interface Layout {
  /** Width of the column with the device and leg names. */
  readonly label: number;
  /** Width of the sparkline column. */
  readonly history: number;
  /** True if the label of a leg includes the leg's path. */
  readonly hasPaths: boolean;
  readonly terminal: Terminal;
}

const COLUMN_HEADERS = ['state    ', 'read/s', 'write/s', 'ops/s', '   p50', '   p99'];
const GAP = '  ';
const NUMBERS_WIDTH = COLUMN_HEADERS.join(GAP).length + 2 * GAP.length;
const MIN_HISTORY = 8;
const MAX_LABEL = 40;
/** Minimum terminal width at which the labels of legs include their paths. */
const WIDE_LAYOUT_COLUMNS = 120;

function computeLayout(devices: readonly DeviceStatus[], terminal: Terminal): Layout {
  const hasPaths = terminal.columns >= WIDE_LAYOUT_COLUMNS;
  const labels = devices.flatMap(({ name, legs }) => [
    name.length,
    ...legs.map((leg) => formatLegLabel(leg, hasPaths).length),
  ]);
  const available = terminal.columns - NUMBERS_WIDTH;
  const widest = Math.min(MAX_LABEL, available - MIN_HISTORY);
  const label = Math.max(0, Math.min(widest, MARK_WIDTH + Math.max(...labels)));
  return { label, history: Math.max(MIN_HISTORY, available - label), hasPaths, terminal };
}

/**
 * Width of the prefix of a label. For a device, the prefix holds the selection mark (`>`) and the
 * digit that opens the device's details. For a leg with a problem, the prefix holds a `!`.
 */
const MARK_WIDTH = 3;

function formatLegLabel({ index, leg }: LegStatus, hasPath: boolean): string {
  return hasPath ? `leg ${index} ${leg}` : `leg ${index}`;
}

function formatTableHeader({ label, history }: Layout, seconds: number): string {
  const historyTitle = seconds > 0 ? `last ${formatDuration(Math.round(history * seconds))}` : '';
  const isShort = historyTitle.length <= history;
  return [' '.repeat(label), ...COLUMN_HEADERS, isShort ? historyTitle.padStart(history) : '']
    .join(GAP)
    .trimEnd();
}

function formatDeviceRows(
  device: DeviceStatus,
  position: number,
  isSelected: boolean,
  { counts, seconds, history }: TopModel,
  layout: Layout,
): readonly Line[] {
  const { name, state, legs, resync, scrub, reason } = device;
  const { label, hasPaths, terminal } = layout;
  const found = counts.find((each) => each.name === name);
  const highest = findPeakThroughput(device, history, layout.history);
  const row = (mark: string, what: string, word: ShownState, rest: string): Line => {
    const head = truncateMiddle(mark + what, label).padEnd(label) + GAP;
    const text = head + word.padEnd(COLUMN_HEADERS[0]?.length ?? 0) + GAP + rest;
    return markState(text.trimEnd(), head.length, word);
  };
  const numbers = (io: IoCounts | undefined, key: string): string => {
    const line = formatSparkline(history.get(key) ?? [], {
      width: layout.history,
      highest,
      ramp: terminal.ramp,
    });
    return io === undefined ? '' : [...formatRateCells(io, seconds), line].join(GAP);
  };
  const mark = `${isSelected ? '>' : ' '}${position < 9 ? position + 1 : ' '} `;
  const lines = [row(mark, name, state, reason ?? numbers(found?.io, makeHistoryKey(name)))];
  for (const leg of sortByIndex(legs)) {
    const isInactive = ['failed', 'missing', 'stale'].includes(leg.state);
    const io = found?.legs.find(({ index }) => index === leg.index)?.io;
    const rest = isInactive
      ? formatInactiveReason(leg, hasPaths)
      : numbers(io, makeHistoryKey(name, leg.leg));
    lines.push(
      row(
        isInactive || leg.slow ? ' ! ' : '   ',
        formatLegLabel(leg, hasPaths),
        formatLegState(leg, device.readOnly),
        rest,
      ),
    );
  }
  const available = terminal.columns - PROGRESS_INDENT.length;
  if (resync !== null) lines.push(`   resync  ${formatProgress(resync, available)}`);
  if (scrub?.state === 'running') lines.push(`   scrub   ${formatScrubProgress(scrub, available)}`);
  return lines;
}

/**
 * Shortens text to `width` by replacing the middle with `~`. The end is kept because names and
 * paths often differ only there.
 */
function truncateMiddle(text: string, width: number): string {
  if (text.length <= width) return text;
  const end = Math.floor((width - 1) / 2);
  return `${text.slice(0, width - 1 - end)}~${text.slice(text.length - end)}`;
}

const PROGRESS_INDENT = '   resync  ';

function formatInactiveReason({ leg, reason, note }: LegStatus, hasPath: boolean): string {
  const why = reason ?? note ?? '';
  return hasPath ? why : `${leg}  ${why}`.trimEnd();
}

/**
 * Returns the highest throughput of a device or any of its legs in the last `width` intervals, and
 * at least 1. All sparklines of the device use this value as their scale, so that they can be
 * compared.
 */
function findPeakThroughput(
  { name, legs }: DeviceStatus,
  history: TopModel['history'],
  width: number,
): number {
  const keys = [makeHistoryKey(name), ...legs.map(({ leg }) => makeHistoryKey(name, leg))];
  return Math.max(1, ...keys.flatMap((key) => history.get(key)?.slice(-width) ?? []));
}

function formatRateCells(io: IoCounts, seconds: number): string[] {
  const requests = Object.values(io).reduce((sum, op) => sum + op.requests, 0);
  const cells = [
    formatShortBytes(io.read.bytes / seconds),
    formatShortBytes(io.write.bytes / seconds),
    formatShortCount(requests / seconds),
    ...[computeLatencyUs(io, 0.5), computeLatencyUs(io, 0.99)].map((us) =>
      formatLatency(us).replace(' ', ''),
    ),
  ];
  return cells.map((cell, i) => cell.padStart(COLUMN_HEADERS[i + 1]?.length ?? 0));
}

function formatDeviceDetail(
  device: DeviceStatus,
  model: TopModel,
  terminal: Terminal,
): readonly Line[] {
  const { name, legs } = device;
  const { counts, seconds, history } = model;
  const state = formatStatus([device], false, terminal.columns).flatMap((line) =>
    wrapLine(terminal.columns, line),
  );
  const found = counts.find((each) => each.name === name);
  if (found === undefined) return state;
  const width = terminal.columns - LABEL_WIDTH;
  const highest = findPeakThroughput(device, history, width);
  const formatHistoryRow = (label: string, key: string): string => {
    const line = formatSparkline(history.get(key) ?? [], { width, highest, ramp: terminal.ramp });
    return `  ${label.padEnd(LABEL_WIDTH - 2)}${line}`;
  };
  const rows = [OP_HEADER, ...formatOpRows('clients', found.io, seconds)];
  for (const { index, io } of sortByIndex(found.legs))
    rows.push(...formatOpRows(`leg ${index}`, io, seconds));
  return [
    ...state,
    '',
    `throughput, last ${formatDuration(Math.round(width * seconds))}, peak ${formatShortBytes(highest)}/s`,
    formatHistoryRow('clients', makeHistoryKey(name)),
    ...sortByIndex(legs).map(({ index, leg }) =>
      formatHistoryRow(`leg ${index}`, makeHistoryKey(name, leg)),
    ),
    '',
    ...formatColumns(rows, '  '),
  ];
}

const LABEL_WIDTH = 11;
const OP_HEADER = ['', 'op', 'per second', 'bytes/s', 'errors', 'p50', 'p99', 'max'];

function formatOpRows(label: string, io: IoCounts, seconds: number): string[][] {
  const used = Object.entries(io).filter(([, { requests }]) => requests > 0);
  if (used.length === 0) return [[label, '-']];
  return used.map(([op, { requests, bytes, errors, p50Us, p99Us, maxUs }], i) => [
    i === 0 ? label : '',
    op,
    formatShortCount(requests / seconds),
    formatShortBytes(bytes / seconds),
    String(errors),
    ...[p50Us, p99Us, maxUs].map(formatLatency),
  ]);
}

/** Formats a byte count with at most three digits and a binary unit, for example `1.2M`. */
const formatShortBytes = (value: number): string => formatScaled(value, 1024, 'BKMGTP');
/** Formats a count with at most three digits and a decimal unit, for example `1.2k`. */
const formatShortCount = (value: number): string => formatScaled(value, 1000, ' kMG').trim();

/**
 * Divides `value` by `step` until at most three digits remain before the decimal point, and appends
 * the character of `units` whose index is the number of divisions. A divided value below 10 gets
 * one decimal place.
 */
function formatScaled(value: number, step: number, units: string): string {
  let unit = 0;
  let left = value;
  while (Math.round(left) >= 1000 && unit < units.length - 1) {
    left /= step;
    unit += 1;
  }
  const digits = unit > 0 && left < 9.95 ? 1 : 0;
  return `${left.toFixed(digits)}${units.charAt(unit)}`;
}
