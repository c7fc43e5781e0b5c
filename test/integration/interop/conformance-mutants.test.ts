// The checks in test/support/nbd-conformance verify a server against the NBD specification. This file tests
// that each of those checks is able to fail. A proxy in front of a conforming server injects one
// protocol fault at a time, and each check must detect at least one of the faults by returning the
// result `no`.
import { join } from 'node:path';

import type { NbdServer } from '../../../daemon/nbd/server/server.ts';
import { REPLY_TIMEOUT, parseUri } from '../../support/nbd-conformance/client.ts';
import { startReferenceServer } from '../../support/nbd-conformance/reference-server.ts';
import { FaultyProxy } from '../../support/nbd-conformance/faulty-proxy.ts';
import { PROTOCOL_FAULTS } from '../../support/nbd-conformance/protocol-faults.ts';
import { CHECKS, runCheck } from '../../support/nbd-conformance/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const dir = createTempDir();
const [serverPath, proxyPath] = [join(dir, 'server.sock'), join(dir, 'proxy.sock')];
const endpoint = parseUri(`nbd+unix:///disk?socket=${proxyPath}`);
const proxy = new FaultyProxy(serverPath);
let server: NbdServer;

beforeAll(async () => {
  // Some faults make the client wait for a reply that never comes, so use a short timeout.
  REPLY_TIMEOUT.ms = 400;
  server = await startReferenceServer(serverPath);
  await proxy.listen(proxyPath);
});
afterAll(async () => {
  proxy.close();
  await server.close();
});

const names = CHECKS.map((check) => ({ name: `${check.section}: ${check.text}`, check }));

it.each(names)('$name: detects an injected fault', async ({ check }) => {
  const detected: string[] = [];
  for (const [name, fault] of Object.entries(PROTOCOL_FAULTS)) {
    proxy.setFault(fault);
    if ((await runCheck(check, endpoint)).result === 'no') detected.push(name);
    if (detected.length > 0) break;
  }
  expect(detected).toHaveLength(1);
});
