// Tests that remote legs are opened in parallel, so that the timeouts of unresponsive servers
// overlap.
import { createServer, type Socket } from 'node:net';
import { join } from 'node:path';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { NODE_CLOCK, createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { OpenLegs } from '../../../daemon/legs/open-legs.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const path = join(createTempDir(), 'dead.sock');
const LEGS = ['a', 'b', 'c'].map((name) => `nbd+unix:///${name}?socket=${path}`);

it('connects to all servers before the first connection times out', async () => {
  const clients: Socket[] = [];
  let timedOut = 0;
  /**
   * How many connections had timed out when each one arrived. Sequential opens would give 0, 1, 2.
   */
  const timedOutAtConnect: number[] = [];
  const server = createServer((client) => {
    client.once('end', () => (timedOut += 1)).resume();
    clients.push(client);
    timedOutAtConnect.push(timedOut);
    // Fail the connections only after all have arrived.
    if (clients.length === LEGS.length) clients.forEach((socket) => socket.destroy());
  });
  await new Promise<void>((listening) => server.listen(path, listening));
  const legs = await OpenLegs.open(LEGS, {
    ...{ device: 'data', loop: createNodeLoop(), clock: NODE_CLOCK, log: SILENT_LOG },
    ...{ readOnly: false, cache: [] },
    purpose: { kind: 'restart', inactiveLegs: [], survivesTakeover: false },
  });
  expect(timedOutAtConnect).toEqual([0, 0, 0]);
  expect([...legs.missing.keys()]).toEqual(LEGS);
  await legs.close();
  server.close();
});
