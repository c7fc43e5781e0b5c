/** The last hour of a device and its legs. */
import { useEffect, useRef } from 'preact/hooks';
import uPlot from 'uplot';
import { formatBytes } from '../../core/base/units.ts';
import type { HistoryReport, IoHistory } from '../../core/control/status.ts';
import { timeText } from '../format/stats.ts';

/** Told apart also by who does not see colours: the order of the legend is that of the legs. */
const COLOURS = ['--line-0', '--line-1', '--line-2', '--line-3'];
const HEIGHT = 160;
const POWERS_OF_TWO = Array.from({ length: 45 }, (_, i) => 2 ** i);

interface ChartProps {
  readonly title: string;
  readonly history: HistoryReport;
  readonly of: (io: IoHistory) => readonly (number | null)[];
  readonly textOf: (value: number) => string;
  /** Between two lines of the grid; left out: 1, 2, 5, 10... */
  readonly steps?: number[] | undefined;
}

export function Charts({ history }: { readonly history: HistoryReport }) {
  return (
    <div class="charts">
      <Chart
        title="Throughput"
        history={history}
        of={({ bytesPerSecond }) => bytesPerSecond}
        textOf={(bytes) => `${formatBytes(Math.round(bytes))}/s`}
        steps={POWERS_OF_TWO}
      />
      <Chart
        title="Latency"
        history={history}
        of={({ latencyUs }) => latencyUs}
        textOf={timeText}
      />
    </div>
  );
}

function Chart({ title, history, of, textOf, steps }: ChartProps) {
  const place = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot | null>(null);
  const { timeMs, everyMs, io, legs } = history;
  const lines = [{ label: 'clients', io }, ...legs.map((leg) => ({ ...leg, label: leg.leg }))];
  const values = lines.map((line) => of(line.io));
  const points = values[0]?.length ?? 0;
  const times = Array.from({ length: points }, (_, i) => {
    return (timeMs - (points - 1 - i) * everyMs) / 1000;
  });
  const labels = lines.map(({ label }) => label);
  useEffect(() => {
    const element = place.current;
    if (element === null) return undefined;
    const made = new uPlot(optionsOf(labels, { textOf, steps }, element), [[]], element);
    plot.current = made;
    const fit = new ResizeObserver(() => {
      made.setSize({ width: element.clientWidth, height: HEIGHT });
    });
    fit.observe(element);
    return () => {
      fit.disconnect();
      made.destroy();
    };
    // A leg that comes or goes makes another picture.
  }, [labels.join('\n')]);
  useEffect(() => {
    plot.current?.setData([times, ...values.map((line) => [...line])]);
    // When it has drawn; who points at a moment goes on to see that.
    requestAnimationFrame(() => {
      const isPointedAt = (plot.current?.cursor.left ?? -1) >= 0;
      if (!isPointedAt) plot.current?.setLegend({ idx: points - 1 });
    });
  }, [timeMs, labels.join('\n')]);
  const last = values.map((line, i) => `${labels[i] ?? ''} ${textOf(line.at(-1) ?? 0)}`);
  return (
    <figure>
      <figcaption>{title}, last hour</figcaption>
      <div ref={place} role="img" aria-label={`${title} now: ${last.join(', ')}`} />
    </figure>
  );
}

function optionsOf(
  labels: readonly string[],
  { textOf, steps }: Pick<ChartProps, 'textOf' | 'steps'>,
  element: HTMLElement,
): uPlot.Options {
  const colour = (name: string): string => {
    // A canvas knows no variables.
    element.style.color = `var(${name})`;
    const { color } = getComputedStyle(element);
    element.style.color = '';
    return color;
  };
  const axis = { stroke: colour('--text'), grid: { stroke: colour('--grid') } };
  return {
    width: element.clientWidth,
    height: HEIGHT,
    scales: { y: { range: (_, __, most) => [0, Math.max(1, most * 1.1)] } },
    axes: [
      axis,
      {
        ...axis,
        size: 80,
        values: (_, ticks) => ticks.map(textOf),
        ...(steps !== undefined && { incrs: steps }),
      },
    ],
    series: [
      {},
      ...labels.map((label, i) => ({
        label,
        stroke: colour(COLOURS[i % COLOURS.length] ?? ''),
        width: i === 0 ? 2 : 1,
        value: (_: uPlot, value: number | null) => (value === null ? '-' : textOf(value)),
      })),
    ],
  };
}
