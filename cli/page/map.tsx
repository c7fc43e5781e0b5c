/** The regions of a device as a picture: core/mirror/status-map.ts has the letters. */
const ROWS = 8;

const KINDS: readonly (readonly [letter: string, kind: string, words: string])[] = [
  ['.', 'clean', 'in sync'],
  ['d', 'dirty', 'dirty (being written)'],
  ['?', 'doubt', 'possibly inconsistent'],
  ['x', 'lacking', 'out of sync'],
  ['_', 'never', 'never written'],
];

export function RegionMap({ map }: { readonly map: string }) {
  const columns = Math.ceil(map.length / ROWS);
  const found = KINDS.map(([letter, kind, words]) => {
    return {
      kind,
      words,
      path: buildSvgPath(map, letter, columns),
      count: map.split(letter).length - 1,
    };
  }).filter(({ count }) => count > 0);
  const summary = found
    .map(({ words, count }) => `${formatPercent(count, map.length)} ${words}`)
    .join(', ');
  return (
    <figure>
      <svg
        role="img"
        aria-label={`Regions: ${summary}`}
        class="map"
        data-map={map}
        viewBox={`0 0 ${columns} ${Math.ceil(map.length / columns)}`}
        preserveAspectRatio="none"
      >
        {found.map(({ kind, path }) => (
          <path key={kind} class={kind} d={path} />
        ))}
      </svg>
      <figcaption>
        {found.map(({ kind, words, count }) => (
          <span key={kind}>
            <i class={kind} /> {formatPercent(count, map.length)} {words}
          </span>
        ))}
      </figcaption>
    </figure>
  );
}

/** All cells of a letter, row by row, with a gap between them. */
function buildSvgPath(map: string, letter: string, columns: number): string {
  let path = '';
  for (let i = map.indexOf(letter); i >= 0; i = map.indexOf(letter, i + 1)) {
    path += `M${i % columns} ${Math.floor(i / columns)}h.9v.85h-.9z`;
  }
  return path;
}

function formatPercent(count: number, total: number): string {
  const percent = (100 * count) / total;
  return percent > 0 && percent < 1 ? '<1 %' : `${Math.round(percent)} %`;
}
