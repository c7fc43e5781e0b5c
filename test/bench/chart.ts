// Generates docs/reference/performance.svg: a grid of small bar charts that compare dmiod with quorum. Each
// bar starts at zero and carries its own name and value, so the chart needs no axes and does not
// depend on color. The background is opaque, because the theme of the page that embeds the chart can
// differ from the color scheme that the browser reports.
import { DEPLOYMENTS, MIRRORS } from './candidates.ts';
import { formatValue, UNITS } from './format.ts';
import { getValues, type Figure, type Results } from './results.ts';
import { median } from './stats.ts';
import * as workloads from './workloads.ts';
import { getFigure } from './workloads.ts';

/** One row per workload, and one column per configuration. */
const PANELS = [
  workloads.RANDOM_READ,
  workloads.RANDOM_WRITE,
  workloads.SEQUENTIAL_WRITE,
  workloads.WRITE_LATENCY,
  workloads.COMMIT,
].flatMap((workload) =>
  DEPLOYMENTS.map(({ layout, title }) => ({ ...getFigure(layout, workload), title })),
);

// All lengths are in pixels.
const COLUMNS = DEPLOYMENTS.length;
const MARGIN = 24;
const HEADER_HEIGHT = 116;
const FOOTER_HEIGHT = 28;
const PANEL_WIDTH = 280;
const PANEL_HEIGHT = 100;
const LABEL_WIDTH = 98;
const MAX_BAR_WIDTH = 108;
const BAR_PITCH = 21;

const TITLE = "dmiod compared with qemu's quorum driver";
const STYLE = `
  text { font: 13px -apple-system, 'Segoe UI', Helvetica, Arial, sans-serif; fill: #1f2328 }
  .title { font-size: 19px; font-weight: 600 }
  .heading { font-size: 14px; font-weight: 600 }
  .strong { font-weight: 600 }
  .note { font-size: 12px; fill: #59636e }
  .card { fill: #ffffff; stroke: #d1d9e0 }
  .ours { fill: #0969da }
  .mirror { fill: #e08a1e }
  @media (prefers-color-scheme: dark) {
    text { fill: #f0f6fc }
    .note { fill: #9198a1 }
    .card { fill: #0d1117; stroke: #3d444d }
    .ours { fill: #4493f8 }
  }
`;
const LEGEND = [
  { x: 0, color: 'ours', text: 'Two copies, with bitmap and checksums' },
  { x: PANEL_WIDTH, color: 'mirror', text: 'Two copies, no bitmap or checksums' },
];

function escapeXml(text: string): string {
  return text.replaceAll('&', '&amp;').replaceAll('<', '&lt;');
}

function drawText(x: number, y: number, text: string, style = ''): string {
  return `<text x="${x}" y="${y}"${style === '' ? '' : ` class="${style}"`}>${escapeXml(text)}</text>`;
}

function drawBar(x: number, y: number, width: number, color: string): string {
  return `<rect x="${x}" y="${y}" width="${width}" height="14" rx="2" class="${color}"/>`;
}

function formatUnit({ metric }: Figure): string {
  return `${UNITS[metric]} (${metric.endsWith('PerSecond') ? 'higher' : 'lower'} is better)`;
}

function listBars(results: Results, figure: Figure) {
  return MIRRORS.map((spec) => ({ spec, value: median(getValues(results, figure, spec.label)) }));
}

function drawPanel(results: Results, figure: Figure, index: number): string[] {
  const x = MARGIN + (index % COLUMNS) * PANEL_WIDTH;
  const y = HEADER_HEIGHT + Math.floor(index / COLUMNS) * PANEL_HEIGHT;
  const bars = listBars(results, figure);
  const highest = Math.max(...bars.map(({ value }) => value));
  return [
    drawText(x, y + 16, figure.workload.title, 'heading'),
    drawText(x, y + 33, formatUnit(figure), 'note'),
    ...bars.flatMap(({ spec, value }, i) => {
      const top = y + 44 + i * BAR_PITCH;
      const width = Math.max(1, Math.round((MAX_BAR_WIDTH * value) / highest));
      const style = spec.server.isDmiod ? 'strong' : '';
      return [
        drawText(x, top + 12, spec.label, style),
        drawBar(x + LABEL_WIDTH, top, width, spec.server.isDmiod ? 'ours' : 'mirror'),
        drawText(x + LABEL_WIDTH + width + 6, top + 12, formatValue(value), style),
      ];
    }),
  ];
}

/** Returns all values of the chart as sentences, for screen readers. */
function describeChart(results: Results): string {
  const sentences = PANELS.map((figure) => {
    const values = listBars(results, figure).map(
      ({ spec, value }) => `${spec.label} ${formatValue(value)}`,
    );
    return `${figure.title}: ${figure.workload.title} in ${formatUnit(figure)}: ${values.join('; ')}.`;
  });
  return sentences.join('\n');
}

/**
 * Returns the SVG document.
 * @throws Error if a figure is missing from the results.
 */
export function renderChart(results: Results): string {
  const width = 2 * MARGIN + COLUMNS * PANEL_WIDTH - 12;
  const height = HEADER_HEIGHT + Math.ceil(PANELS.length / COLUMNS) * PANEL_HEIGHT + FOOTER_HEIGHT;
  const { cpu, cpuCount } = results.environment;
  const setup = `Default options, loop devices and loopback TCP, ${cpuCount} CPUs (${cpu}).`;
  return [
    `<svg xmlns="http://www.w3.org/2000/svg" width="${width}" height="${height}" viewBox="0 0 ${width} ${height}" role="img" aria-labelledby="title desc">`,
    `<title id="title">${TITLE}</title>`,
    `<desc id="desc">${escapeXml(describeChart(results))}</desc>`,
    `<style>${STYLE}</style>`,
    `<rect x="0.5" y="0.5" width="${width - 1}" height="${height - 1}" rx="8" class="card"/>`,
    drawText(MARGIN, 38, TITLE, 'title'),
    ...LEGEND.flatMap(({ x, color, text }) => [
      drawBar(MARGIN + x, 54, 14, color),
      drawText(MARGIN + x + 20, 65, text, 'note'),
    ]),
    ...DEPLOYMENTS.map(({ title }, i) => drawText(MARGIN + i * PANEL_WIDTH, 104, title, 'title')),
    ...PANELS.flatMap((figure, index) => drawPanel(results, figure, index)),
    drawText(MARGIN, height - 18, `${setup} Random I/O is 4 KiB.`, 'note'),
    '</svg>\n',
  ].join('\n');
}
