/*
 * Runs the first JavaScript block of README.md and compares its output with the text block after
 * it.
 */

import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../../support/root.ts';
import { runSync } from '../../support/process/run.ts';

it('the dm-io example in README.md prints the documented output', () => {
  const readme = readFileSync(join(ROOT, 'README.md'), 'utf8');
  const [, program = '', output] =
    /^```js\n([^]*?)^```$[^]*?^```text\n([^]*?)^```$/m.exec(readme) ?? [];
  expect(program).toContain("from 'dmiod/core'");
  // The program runs in the repository root, where Node resolves 'dmiod/core' through package.json.
  const result = runSync(ROOT, process.execPath, '--input-type=module', '--eval', program);
  expect(result).toEqual({ code: 0, stdout: output, stderr: '' });
});
