// Checks that a system test takes every code block of docs/setup from the page. Those tests are slow,
// and select sections by their titles, so they would not notice a new section. Blocks of type `text`
// are diagrams or output.
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { type CodeBlock, listCodeBlocks } from '../../support/repository/console-blocks.ts';
import { ROOT } from '../../support/root.ts';

interface SetupPage {
  readonly name: string;
  /** The files in test/system that follow the page. */
  readonly tests: readonly string[];
  /** Returns whether those tests run the whole block when they follow its section. */
  readonly isScript: (block: CodeBlock) => boolean;
  /** The tests use the first block of each of these types as a file, or the first two if a type is listed twice. */
  readonly fileKinds: readonly string[];
  /** The lines that no test can run. */
  readonly untested: readonly unknown[];
}

const PAGES: readonly SetupPage[] = [
  {
    name: 'installation.md',
    tests: [],
    isScript: () => false,
    fileKinds: [],
    untested: [
      'curl -fsSL https://deb.nodesource.com/setup_26.x | bash -',
      'apt-get install nodejs',
      // .ci/debian-checks and vm-extra/install.test.ts run their own copies of these steps.
      'npm run package:deb && apt-get install ./var/dmiod_*.deb',
      'npm run install:system && systemctl enable --now dmiod',
    ],
  },
  {
    name: 'kubernetes.md',
    tests: ['kubelets/setup-page.test.ts'],
    isScript: ({ kind }) => kind === 'sh',
    fileKinds: ['yaml'],
    // Both need a registry. kubelets/build-images.sh builds the Containerfile's last stage instead.
    untested: [expect.stringMatching(/^docker build /), expect.stringMatching(/^docker push /)],
  },
  {
    name: 'one-host.md',
    tests: ['vm/tutorial.test.ts', 'vm/rescue.test.ts'],
    isScript: ({ kind }) => kind === '',
    fileKinds: [],
    untested: [],
  },
  {
    name: 'two-hosts.md',
    tests: ['qemu/move.test.ts', 'qemu/documented.ts'],
    isScript: ({ text }) => /^((node-[ab]|both|witness)\$ .*\n)+$/.test(text),
    fileKinds: ['toml', 'xml'],
    untested: [],
  },
];

const readText = (path: string): string => readFileSync(join(ROOT, path), 'utf8');

function listUntestedLines(page: SetupPage, markdown: string): readonly string[] {
  const source = page.tests.map((file) => readText(`test/system/${file}`)).join('');
  const blocks = listCodeBlocks(markdown).filter(({ kind }) => kind !== 'text');
  const files: (CodeBlock | undefined)[] = [];
  for (const kind of page.fileKinds)
    files.push(blocks.find((block) => block.kind === kind && !files.includes(block)));
  const isTaken = (block: CodeBlock): boolean =>
    files.includes(block) || (page.isScript(block) && source.includes(`'${block.title}'`));
  return blocks.filter((block) => !isTaken(block)).flatMap(({ text }) => text.trim().split('\n'));
}

it('knows every setup page', () => {
  expect(readdirSync(join(ROOT, 'docs/setup')).sort()).toEqual(PAGES.map(({ name }) => name));
});

describe.each(PAGES)('docs/setup/$name', (page) => {
  const markdown = readText(`docs/setup/${page.name}`);

  it('has no block that its test leaves out', () => {
    expect(listUntestedLines(page, markdown)).toEqual(page.untested);
  });

  it('has no indented block and no subsection, which a test could skip', () => {
    expect(markdown).not.toMatch(/^( +```|~~~|###)/m);
  });

  it.each(['', 'sh', 'yaml', 'toml'])('reports a new section with a block of type "%s"', (kind) => {
    const extended = [markdown, '## Added', '```' + kind, 'both$  true', '```'].join('\n');
    expect(listUntestedLines(page, extended)).toContain('both$  true');
  });
});
