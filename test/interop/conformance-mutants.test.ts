// A check that cannot fail is none: before a server that keeps the rules stands a proxy that breaks
// them, one at a time, and every check finds one of its lies.
import { join } from 'node:path';

import type { NbdServer } from '../../daemon/net/server.ts';
import { PATIENCE, parseUri } from '../nbd-conformance/client.ts';
import { startHonest } from '../nbd-conformance/reference-server.ts';
import { Liar } from '../nbd-conformance/faulty-proxy.ts';
import { LIES } from '../nbd-conformance/protocol-faults.ts';
import { CHECKS, judge } from '../nbd-conformance/run.ts';
import { tempDirectory } from '../support/util/temp-dir.ts';

const dir = tempDirectory();
const [honestPath, liarPath] = [join(dir, 'honest'), join(dir, 'liar')];
const place = parseUri(`nbd+unix:///disk?socket=${liarPath}`);
const liar = new Liar(honestPath);
let honest: NbdServer;

beforeAll(async () => {
  // A liar that says nothing is not to be waited for long.
  PATIENCE.ms = 400;
  honest = await startHonest(honestPath);
  await liar.listen(liarPath);
});
afterAll(async () => {
  liar.close();
  await honest.close();
});

const names = CHECKS.map((check) => ({ name: `${check.section}: ${check.text}`, check }));

it.each(names)('$name: finds a lie', async ({ check }) => {
  const found: string[] = [];
  for (const [name, lie] of Object.entries(LIES)) {
    liar.tell(lie);
    if ((await judge(check, place)).result === 'no') found.push(name);
    if (found.length > 0) break;
  }
  expect(found).toHaveLength(1);
});
