// Runs each row of the table "When something fails" in docs/tasks/volumes.md, with the command that the page
// gives, as a step of the model in test/model/pair.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { runStep, type Step } from '../model/pair/events.ts';
import { Pair } from '../model/pair/pair.ts';
import { needs } from '../support/capabilities.ts';
import { TEST_ENGINE } from '../support/process/programs.ts';
import { ROOT } from '../support/root.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

interface RowTest {
  /** Matches the first cell of the row. */
  readonly failure: RegExp;
  readonly needsCommand: boolean;
  readonly steps: readonly Step[];
}

const TESTS: readonly RowTest[] = [
  {
    failure: /disk fails/,
    needsCommand: true,
    steps: [
      { guestOn: 'server', strikes: [['disk failure', 'second']] },
      { guestOn: 'second', strikes: [['disk failure', 'server']] },
    ],
  },
  {
    failure: /daemon crashes/,
    needsCommand: false,
    steps: [
      {
        guestOn: 'second',
        strikes: [
          ['move', 'second'],
          ['crash', 'server'],
        ],
      },
    ],
  },
  {
    failure: /network/,
    needsCommand: false,
    steps: [{ guestOn: 'server', strikes: [['partition', 'second']] }],
  },
  {
    failure: /shut down|shuts down/,
    needsCommand: false,
    steps: [{ guestOn: 'second', strikes: [['shutdown', 'server']] }],
  },
  {
    failure: /is lost/,
    needsCommand: true,
    steps: [
      { guestOn: 'second', strikes: [['death and failover', 'server']] },
      { guestOn: 'second', strikes: [['death and failover', 'second']] },
    ],
  },
];

const SECTIONS = readFileSync(join(ROOT, 'docs/tasks/volumes.md'), 'utf8').split(/^#+ /m);

function findSection(anchor: string): string {
  const found = SECTIONS.find((text) =>
    text.toLowerCase().replaceAll(' ', '-').startsWith(`${anchor}\n`),
  );
  if (found === undefined) throw new Error(`the page has no section #${anchor}`);
  return found;
}

/** Returns the distinct commands in a cell and in the code blocks of the sections to which it links. */
function listCommands(cell: string): string[] {
  const linked = [...cell.matchAll(/\]\(#(.*?)\)/g)].map(([, anchor = '']) => findSection(anchor));
  const lines = [...cell.matchAll(/`(.*?)`/g), ...linked.join('').matchAll(/^\S+\$ +(.*)/gm)];
  const commands = lines
    .flatMap(([, line = '']) => line.replace(/ +#.*/, '').split(/ *(?:&&|;) */))
    .map((command) => command.replaceAll('vm1', 'data').replaceAll(/node-\w/g, 'HOST'));
  return [...new Set(commands)];
}

const ROWS = findSection('when-something-fails')
  .split('\n')
  .filter((line) => line.startsWith('|'))
  .slice(2)
  .map((line) => line.split('|').map((cell) => cell.trim()))
  .map(([, failure = '', , remedy = '']) => ({ failure, commands: listCommands(remedy) }));

it('has one test for each row, and one row for each test', () => {
  const found = ROWS.map((row) => TESTS.find(({ failure }) => failure.test(row.failure)) ?? row);
  expect(found).toEqual(TESTS);
});

describe('with real daemons', () => {
  needs('mounts', 'loop devices');
  const dir = createTempDir();
  let pair: Pair;
  beforeAll(() => (pair = new Pair(dir, { seed: 1, engine: TEST_ENGINE })).open());
  afterAll(() => pair.close());

  it.each(ROWS)('recovers with at most one command: $failure', async ({ failure, commands }) => {
    const test = TESTS.find((one) => one.failure.test(failure));
    expect(commands).toHaveLength(test?.needsCommand === true ? 1 : 0);
    for (const step of test?.steps ?? []) await runStep(pair, { ...step, remedy: commands[0] });
  });
});
