// Freezes the keys and values of every JSON format (docs/reference/compatibility.md).
//
// A line that disappears is an incompatible change, unless a command has only moved to another file. Add a
// new line to the list if older versions can do without it: a new key of a stored or transmitted format
// must be optional.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { listShapes } from '../support/formats/shapes.ts';
import { ROOT } from '../support/root.ts';

it('keeps the JSON formats as test/support/formats/shapes.txt lists them', () => {
  const frozen = readFileSync(join(ROOT, 'test/support/formats/shapes.txt'), 'utf8')
    .trimEnd()
    .split('\n');
  const current = listShapes();
  expect({
    incompatible: frozen.filter((line) => !current.includes(line)),
    notYetListed: current.filter((line) => !frozen.includes(line)),
  }).toEqual({ incompatible: [], notYetListed: [] });
});
