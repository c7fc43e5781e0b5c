// Applies the documentation rules of support/repository/convention-rules.ts to the whole
// repository. Each rule is also tested on a deliberate violation, because a broken rule would
// otherwise pass unnoticed.
import { readSourceFiles } from '../../support/repository/sources.ts';
import {
  findBrokenLinks,
  checkLayerReadmes,
  checkSingleTitle,
} from '../../support/repository/convention-rules.ts';

const sources = [...readSourceFiles('.ts'), ...readSourceFiles('.tsx')];
const markdownFiles = readSourceFiles('.md');

describe('the repository', () => {
  it('is scanned for sources and Markdown pages, but not in generated directories', () => {
    expect(sources.map(({ path }) => path)).toContain('test/unit/repository/conventions.test.ts');
    expect(markdownFiles.map(({ path }) => path)).toContain('README.md');
    expect(sources.filter(({ path }) => /node_modules|dist/.test(path))).toEqual([]);
  });

  it('has exactly one title on every Markdown page', () => {
    expect(markdownFiles.flatMap(checkSingleTitle)).toEqual([]);
  });

  it('has no broken links between pages', () => {
    expect(markdownFiles.flatMap(findBrokenLinks)).toEqual([]);
  });

  it('has a README in every directory directly below core/', () => {
    expect(checkLayerReadmes(sources, markdownFiles)).toEqual([]);
  });
});

const markdownFile = (text: string) => ({ path: 'core/base/README.md', text });

describe('checkSingleTitle', () => {
  it('reports a missing or second title, and ignores code blocks', () => {
    expect(checkSingleTitle(markdownFile('## Owns\n'))).toHaveLength(1);
    expect(checkSingleTitle(markdownFile('# a\n\n# b\n'))).toHaveLength(1);
    expect(checkSingleTitle(markdownFile('# a\n```\n# a comment\n```\n'))).toEqual([]);
  });
});

describe('checkLayerReadmes', () => {
  const source = { path: 'core/base/bits.ts', text: '' };

  it('reports a missing README once', () => {
    expect(checkLayerReadmes([source, source], [])).toEqual(['core/base/README.md: missing']);
  });

  it('accepts a README of any length', () => {
    expect(checkLayerReadmes([source], [markdownFile('word '.repeat(10_000))])).toEqual([]);
  });
});

describe('findBrokenLinks', () => {
  const page = (text: string) => ({ path: 'docs/tasks/troubleshooting.md', text });

  it('reports a missing file and a missing heading', () => {
    expect(
      findBrokenLinks(page('[a](absent.md) [b](../../README.md#absent) [c](#absent)')),
    ).toEqual([
      'docs/tasks/troubleshooting.md: broken link (absent.md)',
      'docs/tasks/troubleshooting.md: broken link (../../README.md#absent)',
      'docs/tasks/troubleshooting.md: broken link (#absent)',
    ]);
  });

  it('accepts existing targets and ignores URLs', () => {
    const text = '[a](../../README.md#dmiod) [b](#io-hangs) [c](https://example.org/absent.md)';
    expect(findBrokenLinks(page(text))).toEqual([]);
  });
});
