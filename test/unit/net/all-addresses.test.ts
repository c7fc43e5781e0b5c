// Tests listening on a host name with several addresses, such as localhost. The tests use
// 127.0.0.0/8, all of which is local on Linux.
import { once } from 'node:events';
import { writeFileSync } from 'node:fs';
import { connect, createServer } from 'node:net';
import { join } from 'node:path';

import { listenOnAddresses, getBoundPort } from '../../../daemon/nbd/server/all-addresses.ts';
import { needs } from '../../support/capabilities.ts';
import { runSync } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const ADDRESSES = ['127.0.0.1', '127.0.0.2'];
/** Returns a server, not yet listening, that closes each connection at once. */
const createTestServer = () => createServer((socket) => socket.destroy());

it('listens on all available addresses with the same port', async () => {
  // No machine has the first address. It stands for a localhost that resolves to ::1 on a host
  // without IPv6.
  const servers = await listenOnAddresses(['192.0.2.1', ...ADDRESSES], 0, createTestServer);
  const port = getBoundPort(servers[0]);
  expect(servers.map(getBoundPort)).toEqual([port, port]);
  for (const address of ADDRESSES) await once(connect(port, address).resume(), 'close');
  for (const server of servers) server.close();
});

it('fails and closes its other listeners if one address is in use', async () => {
  const busy = createServer().listen(0, '127.0.0.2');
  await once(busy, 'listening');
  const port = getBoundPort(busy);
  const expectedError = { code: 'EADDRINUSE', address: '127.0.0.2' };
  await expect(listenOnAddresses(ADDRESSES, port, createTestServer)).rejects.toMatchObject(
    expectedError,
  );
  const [free] = await listenOnAddresses(['127.0.0.1'], port, createTestServer);
  free.close();
  busy.close();
});

it('fails if none of the addresses is available', async () => {
  const expectedError = { code: 'EADDRNOTAVAIL' };
  await expect(listenOnAddresses(['192.0.2.1'], 0, createTestServer)).rejects.toMatchObject(
    expectedError,
  );
});

describe('a name that /etc/hosts gives two addresses', () => {
  needs('mount namespaces');

  it('is listened on at both addresses', () => {
    const dir = createTempDir();
    writeFileSync(join(dir, 'hosts'), ADDRESSES.map((address) => `${address} both\n`).join(''));
    const program = `
      import { createServer } from 'node:net';
      import { listenOnHost } from '${new URL('../../../daemon/nbd/server/all-addresses.js', import.meta.url).href}';
      for (const server of await listenOnHost('both', 0, () => createServer())) {
        console.log(server.address().address);
        server.close();
      }`;
    // A private mount namespace hides this hosts file from other processes.
    const command = 'mount --bind hosts /etc/hosts && exec "$0" --input-type=module --eval "$1"';
    const args = ['--mount', 'sh', '-c', command, process.execPath, program];
    const result = runSync(dir, 'unshare', ...args);
    expect(result).toEqual({ code: 0, stdout: `${ADDRESSES.join('\n')}\n`, stderr: '' });
  });
});
