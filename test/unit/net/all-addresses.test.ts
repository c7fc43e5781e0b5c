// A name with several addresses, as localhost has: on this machine all of 127.0.0.0/8 is there.
import { once } from 'node:events';
import { writeFileSync } from 'node:fs';
import { connect, createServer } from 'node:net';
import { join } from 'node:path';

import { listenOnAddresses, getBoundPort } from '../../../daemon/net/all-addresses.ts';
import { describeAsRoot } from '../../support/process/root-only.ts';
import { runSync } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const ADDRESSES = ['127.0.0.1', '127.0.0.2'];
const createTestServer = () => createServer((socket) => socket.destroy());

it('is listened on at all of them, on one port', async () => {
  // No machine has the first; many have a localhost at ::1 and no IPv6.
  const servers = await listenOnAddresses(['192.0.2.1', ...ADDRESSES], 0, createTestServer);
  const port = getBoundPort(servers[0]);
  expect(servers.map(getBoundPort)).toEqual([port, port]);
  for (const address of ADDRESSES) await once(connect(port, address).resume(), 'close');
  for (const server of servers) server.close();
});

it('is refused as a whole where one address is busy, and nothing stays', async () => {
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

it('is refused where this machine has none of them', async () => {
  const expectedError = { code: 'EADDRNOTAVAIL' };
  await expect(listenOnAddresses(['192.0.2.1'], 0, createTestServer)).rejects.toMatchObject(
    expectedError,
  );
});

describeAsRoot('a name that /etc/hosts gives two addresses', () => {
  it('stands for both', () => {
    const dir = createTempDir();
    writeFileSync(join(dir, 'hosts'), ADDRESSES.map((address) => `${address} both\n`).join(''));
    const program = `
      import { createServer } from 'node:net';
      import { listenOnHost } from '${new URL('../../../daemon/net/all-addresses.js', import.meta.url).href}';
      for (const server of await listenOnHost('both', 0, () => createServer())) {
        console.log(server.address().address);
        server.close();
      }`;
    // Only this program sees these hosts.
    const command = 'mount --bind hosts /etc/hosts && exec "$0" --input-type=module --eval "$1"';
    const args = ['--mount', 'sh', '-c', command, process.execPath, program];
    const result = runSync(dir, 'unshare', ...args);
    expect(result).toEqual({ code: 0, stdout: `${ADDRESSES.join('\n')}\n`, stderr: '' });
  });
});
