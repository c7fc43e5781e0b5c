// Servers of remote legs that do not answer are waited for together.
import { createServer, type Socket } from 'node:net';
import { join } from 'node:path';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { NODE_CLOCK } from '../../../daemon/os/clock.ts';
import { OpenLegs } from '../../../daemon/legs/open-legs.ts';
import { createNodeLoop } from '../../../daemon/os/node-loop.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const path = join(createTempDir(), 'dead.sock');
const LEGS = ['a', 'b', 'c'].map((name) => `nbd+unix:///${name}?socket=${path}`);

it('all are asked before the first has failed to answer', async () => {
  const clients: Socket[] = [];
  let timedOut = 0;
  /** When each was asked: who asks one after the other gives up on the first before. */
  const timedOutAtConnect: number[] = [];
  const server = createServer((client) => {
    client.once('end', () => (timedOut += 1)).resume();
    clients.push(client);
    timedOutAtConnect.push(timedOut);
    // Only when all have come is there an end.
    if (clients.length === LEGS.length) clients.forEach((socket) => socket.destroy());
  });
  await new Promise<void>((listening) => server.listen(path, listening));
  const legs = await OpenLegs.open(LEGS, {
    ...{ upper: 'data', stack: null, loop: createNodeLoop(), clock: NODE_CLOCK, log: SILENT_LOG },
    ...{ readOnly: false, createBytes: null, createHint: '', mayBeMissing: true, cache: {} },
  });
  expect(timedOutAtConnect).toEqual([0, 0, 0]);
  expect([...legs.missing.keys()]).toEqual(LEGS);
  await legs.close();
  server.close();
});
