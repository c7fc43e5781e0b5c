// Generates docs/reference/performance.svg: a grid of small bar charts that compare dmiod with md and LVM. Each
// bar starts at zero and carries its own name and value, so the chart needs no axes and does not
// depend on color. The background is opaque, because the theme of the page that embeds the chart can
// differ from the color scheme that the browser reports.
import { DISK_KINDS } from '../disk-models/disk-model.ts';
import { formatValue } from '../format.ts';
import type { Results } from './results.ts';
import { listDiskRows, listKernelPathRows, STACK_LABELS, type Row } from './rows.ts';

/** The rows of the tables that the chart shows. */
const DISK_PANELS = ['sequential-write', 'mixed', 'database', 'read-16', 'create', 'rebuild-25'];
const KERNEL_PANELS = ['read', 'read-1m', 'write', 'write-32', 'write-1m', 'commit'];

interface Column {
  readonly title: string;
  readonly method: string;
  readonly panels: readonly Row[];
}

// All lengths are in pixels.
const MARGIN = 24;
const HEADER_HEIGHT = 132;
const FOOTER_HEIGHT = 8;
const PANEL_WIDTH = 280;
const PANEL_HEIGHT = 114;
const LABEL_WIDTH = 98;
const MAX_BAR_WIDTH = 108;
const BAR_PITCH = 21;

const TITLE = 'dmiod compared with md and LVM';
const STYLE = `
  text { font: 13px -apple-system, 'Segoe UI', Helvetica, Arial, sans-serif; fill: #1f2328 }
  .title { font-size: 19px; font-weight: 600 }
  .heading { font-size: 14px; font-weight: 600 }
  .strong { font-weight: 600 }
  .note { font-size: 12px; fill: #59636e }
  .card { fill: #ffffff; stroke: #d1d9e0 }
  .dmiod { fill: #0969da }
  .md { fill: #e08a1e }
  .lvm { fill: #8c959f }
  @media (prefers-color-scheme: dark) {
    text { fill: #f0f6fc }
    .note { fill: #9198a1 }
    .card { fill: #0d1117; stroke: #3d444d }
    .dmiod { fill: #4493f8 }
  }
`;
const LEGEND = [
  { color: 'dmiod', text: 'dmiod, with checksums' },
  { color: 'md', text: 'md RAID 1, without checksums' },
  { color: 'lvm', text: 'LVM RAID 1, with dm-integrity' },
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

function formatUnit({ unit, isHigherBetter }: Row): string {
  return `${unit} (${isHigherBetter ? 'higher' : 'lower'} is better)`;
}

function listColumns({ diskModels, kernelPath }: Results): readonly Column[] {
  const pick = (rows: readonly Row[], ids: readonly string[]): readonly Row[] =>
    rows.filter(({ id }) => ids.includes(id));
  return [
    ...DISK_KINDS.map((kind) => ({
      title: kind.label,
      method: 'A model of two disks, not real hardware',
      panels: pick(Object.values(listDiskRows(diskModels, kind)).flat(), DISK_PANELS),
    })),
    {
      title: 'CPU cost per request',
      method: 'Counted in an emulator, including the kernel',
      panels: pick(listKernelPathRows(kernelPath, 'instructions'), KERNEL_PANELS),
    },
  ];
}

function drawPanel(x: number, y: number, row: Row): string[] {
  const highest = Math.max(...row.values.map(({ value }) => value));
  return [
    drawText(x, y + 16, row.title, 'heading'),
    drawText(x, y + 33, formatUnit(row), 'note'),
    ...row.values.flatMap(({ stack, value }, i) => {
      const top = y + 42 + i * BAR_PITCH;
      const width = Math.max(1, Math.round((MAX_BAR_WIDTH * value) / highest));
      const style = stack === 'dmiod' ? 'strong' : '';
      return [
        drawText(x, top + 12, STACK_LABELS[stack], style),
        drawBar(x + LABEL_WIDTH, top, width, stack),
        drawText(x + LABEL_WIDTH + width + 6, top + 12, formatValue(value), style),
      ];
    }),
  ];
}

function drawColumn({ title, method, panels }: Column, index: number): string[] {
  const x = MARGIN + index * PANEL_WIDTH;
  return [
    drawText(x, 104, title, 'title'),
    drawText(x, 121, method, 'note'),
    ...panels.flatMap((row, i) => drawPanel(x, HEADER_HEIGHT + i * PANEL_HEIGHT, row)),
  ];
}

/** Returns the values of a column as sentences, for screen readers. */
function describeColumn({ title, method, panels }: Column): string {
  const sentences = panels.map((row) => {
    const values = row.values.map(
      ({ stack, value }) => `${STACK_LABELS[stack]} ${formatValue(value)}`,
    );
    return `${row.title} in ${formatUnit(row)}: ${values.join('; ')}.`;
  });
  return [`${title}. ${method}.`, ...sentences].join('\n');
}

/** Returns the SVG document. */
export function renderChart(results: Results): string {
  const columns = listColumns(results);
  const width = 2 * MARGIN + columns.length * PANEL_WIDTH - 12;
  const height = HEADER_HEIGHT + DISK_PANELS.length * PANEL_HEIGHT + FOOTER_HEIGHT;
  return [
    `<svg xmlns="http://www.w3.org/2000/svg" width="${width}" height="${height}" viewBox="0 0 ${width} ${height}" role="img" aria-labelledby="title desc">`,
    `<title id="title">${TITLE}</title>`,
    `<desc id="desc">${escapeXml(columns.map(describeColumn).join('\n'))}</desc>`,
    `<style>${STYLE}</style>`,
    `<rect x="0.5" y="0.5" width="${width - 1}" height="${height - 1}" rx="8" class="card"/>`,
    drawText(MARGIN, 38, TITLE, 'title'),
    ...LEGEND.flatMap(({ color, text }, i) => [
      drawBar(MARGIN + i * PANEL_WIDTH, 54, 14, color),
      drawText(MARGIN + i * PANEL_WIDTH + 20, 65, text, 'note'),
    ]),
    ...columns.flatMap(drawColumn),
    '</svg>\n',
  ].join('\n');
}
