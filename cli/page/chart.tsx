/**
 * The throughput and latency charts of dmiod's Cockpit web page, drawn with the uPlot library. Each
 * chart covers the last hour, with one line for the device's clients and one line for each leg (one
 * copy of a RAID 1 mirror's data).
 */
import { useEffect, useRef } from 'preact/hooks';
import uPlot from 'uplot';
import { formatBytes } from '../../core/base/units.ts';
import type { HistoryReport, IoHistory } from '../../core/control/status.ts';
import { formatLatency } from '../format/stats.ts';

/**
 * The CSS variables for the line colors, which are reused if there are more than four lines. The
 * legend lists the legs in order, so that values can be matched to legs without distinguishing the
 * colors.
 */
const LINE_COLORS = ['--line-0', '--line-1', '--line-2', '--line-3'];
const HEIGHT = 160;
/**
 * The grid steps of the throughput chart, so that its labels are round numbers of KiB/s or MiB/s.
 */
const POWERS_OF_TWO = Array.from({ length: 45 }, (_, i) => 2 ** i);

interface ChartProps {
  readonly title: string;
  readonly history: HistoryReport;
  /** Picks the values to plot from the history of the clients or of one leg. Null is a gap. */
  readonly selectSeries: (io: IoHistory) => readonly (number | null)[];
  readonly formatValue: (value: number) => string;
  /**
   * The allowed distances between grid lines on the y axis. If omitted, uPlot uses 1, 2, 5, 10 and
   * so on.
   */
  readonly steps?: number[] | undefined;
}

/** Renders the throughput chart and the latency chart of one device. */
export function Charts({ history }: { readonly history: HistoryReport }) {
  return (
    <div class="charts">
      <Chart
        title="Throughput"
        history={history}
        selectSeries={({ bytesPerSecond }) => bytesPerSecond}
        formatValue={(bytes) => `${formatBytes(Math.round(bytes))}/s`}
        steps={POWERS_OF_TWO}
      />
      <Chart
        title="Latency"
        history={history}
        selectSeries={({ latencyUs }) => latencyUs}
        formatValue={formatLatency}
      />
    </div>
  );
}

/**
 * Renders one chart. The plot follows the width of its container, and receives new data whenever
 * the history has a new sample.
 */
function Chart({ title, history, selectSeries, formatValue, steps }: ChartProps) {
  const container = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot | null>(null);
  const { timeMs, everyMs, io, legs } = history;
  const lines = [{ label: 'clients', io }, ...legs.map((leg) => ({ ...leg, label: leg.leg }))];
  const values = lines.map((line) => selectSeries(line.io));
  const points = values[0]?.length ?? 0;
  const times = Array.from({ length: points }, (_, i) => {
    return (timeMs - (points - 1 - i) * everyMs) / 1000;
  });
  const labels = lines.map(({ label }) => label);
  useEffect(() => {
    const element = container.current;
    if (element === null) return undefined;
    const instance = new uPlot(
      buildPlotOptions(labels, { formatValue, steps }, element),
      [[]],
      element,
    );
    plot.current = instance;
    const resizeObserver = new ResizeObserver(() => {
      instance.setSize({ width: element.clientWidth, height: HEIGHT });
    });
    resizeObserver.observe(element);
    return () => {
      resizeObserver.disconnect();
      instance.destroy();
    };
    // Recreate the plot when a leg is added or removed, because the list of series changes.
  }, [labels.join('\n')]);
  useEffect(() => {
    plot.current?.setData([times, ...values.map((line) => [...line])]);
    // After uPlot has drawn, show the latest values in the legend, unless the user is pointing at
    // another sample.
    requestAnimationFrame(() => {
      const isPointedAt = (plot.current?.cursor.left ?? -1) >= 0;
      if (!isPointedAt) plot.current?.setLegend({ idx: points - 1 });
    });
  }, [timeMs, labels.join('\n')]);
  const last = values.map((line, i) => `${labels[i] ?? ''} ${formatValue(line.at(-1) ?? 0)}`);
  return (
    <figure>
      <figcaption>{title}, last hour</figcaption>
      <div ref={container} role="img" aria-label={`${title} now: ${last.join(', ')}`} />
    </figure>
  );
}

/**
 * Returns the uPlot options for one line per label. The first line, for the clients, is thicker.
 * `element` supplies the width and the theme's colors.
 */
function buildPlotOptions(
  labels: readonly string[],
  { formatValue, steps }: Pick<ChartProps, 'formatValue' | 'steps'>,
  element: HTMLElement,
): uPlot.Options {
  const resolveColor = (name: string): string => {
    // A canvas cannot use CSS variables, so let the browser compute the color on the element.
    element.style.color = `var(${name})`;
    const { color } = getComputedStyle(element);
    element.style.color = '';
    return color;
  };
  const axis = { stroke: resolveColor('--text'), grid: { stroke: resolveColor('--grid') } };
  return {
    width: element.clientWidth,
    height: HEIGHT,
    scales: { y: { range: (_, __, max) => [0, Math.max(1, max * 1.1)] } },
    axes: [
      axis,
      {
        ...axis,
        size: 80,
        values: (_, ticks) => ticks.map(formatValue),
        ...(steps !== undefined && { incrs: steps }),
      },
    ],
    series: [
      {},
      ...labels.map((label, i) => ({
        label,
        stroke: resolveColor(LINE_COLORS[i % LINE_COLORS.length] ?? ''),
        width: i === 0 ? 2 : 1,
        value: (_: uPlot, value: number | null) => (value === null ? '-' : formatValue(value)),
      })),
    ],
  };
}
