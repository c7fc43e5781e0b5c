// Tests the authorities of the TLS clients that are given none. witness-client.test.ts does so for the witness.
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:https';
import type { AddressInfo } from 'node:net';
import { join } from 'node:path';

import { TestCa } from '../support/nbd/certificates.ts';
import { findFreePort } from '../support/process/nbd-servers.ts';
import { runAsync } from '../support/process/run.ts';
import { DMIO } from '../support/process/test-process.ts';
import { ROOT } from '../support/root.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const dir = createTempDir();
const ca = new TestCa(join(dir, 'pki'));
const certificates = ca.issue('server', 'server', '/CN=localhost');

// Node.js reads the authorities only once, so each case needs a process of its own.
writeFileSync(
  join(dir, 'connect.mjs'),
  `import { parseNbdUri } from '${ROOT}/dist/core/nbd/uri.js';
  import { connectNbd } from '${ROOT}/dist/daemon/nbd/remote/connect.js';
  await connectNbd(parseNbdUri(process.argv[2]), 60_000).connected;
  process.exit();`,
);

/** SSL_CERT_FILE replaces the file of the system's authorities, and no program reads UNUSED. */
describe.each([
  ['SSL_CERT_FILE', true],
  ['NODE_EXTRA_CA_CERTS', true],
  ['UNUSED', false],
])('with the authority in %s', (variable, isTrusted) => {
  const node = ['env', `${variable}=${join(ca.dir, 'ca-cert.pem')}`, process.execPath] as const;
  const expected = isTrusted ? /^$/ : /UNABLE_TO_VERIFY|untrusted authority/;

  it(`a webhook is ${isTrusted ? 'trusted' : 'refused'}`, async () => {
    const read = (half: string): Buffer => readFileSync(join(certificates, `server-${half}.pem`));
    const server = createServer({ cert: read('cert'), key: read('key') }, (_, reply) =>
      reply.end(),
    );
    await once(server.listen(0, '127.0.0.1'), 'listening');
    const url = `https://localhost:${(server.address() as AddressInfo).port}/`;
    const { stderr } = await runAsync(dir, ...node, DMIO, 'monitor', '--test', '--webhook', url);
    server.close();
    expect(stderr).toMatch(expected);
  });

  it(`an NBD server is ${isTrusted ? 'trusted' : 'refused'}`, async () => {
    const port = await findFreePort();
    const client = [...node, 'connect.mjs', `nbds://localhost:${port}/`];
    const tls = [
      '--tls=require',
      `--tls-certificates=${certificates}`,
      '--ipaddr=127.0.0.1',
      `--port=${port}`,
    ];
    const command = `${client.join(' ')} > result 2>&1`;
    await runAsync(dir, 'nbdkit', ...tls, 'null', '1M', '--run', command);
    expect(readFileSync(join(dir, 'result'), 'utf8')).toMatch(expected);
  });
});
