import { once } from 'node:events';
import { createServer, type AddressInfo } from 'node:net';

import { isListening } from '../../../kubernetes/agent/reachability.ts';

/** Probes a server that greets, and answers only if `isDelivered` accepts the size of the request. */
async function probe(greeting: string, isDelivered: (bytes: number) => boolean): Promise<boolean> {
  const server = createServer((socket) => {
    socket.on('error', () => undefined);
    socket.on('data', () => socket.end(isDelivered(socket.bytesRead) ? 'reply' : ''));
    socket.write(greeting);
  }).listen(0, '127.0.0.1');
  await once(server, 'listening');
  try {
    return await isListening(`127.0.0.1:${(server.address() as AddressInfo).port}`);
  } finally {
    server.close();
  }
}

describe('the probe of a port', () => {
  it('accepts an NBD server that answers', async () => {
    expect(await probe('NBDMAGIC', () => true)).toBe(true);
  });

  it('rejects another kind of server', async () => {
    expect(await probe('SSH-2.0', () => true)).toBe(false);
  });

  it('fails on a link that drops jumbo frames', async () => {
    expect(await probe('NBDMAGIC', (bytes) => bytes < 9000)).toBe(false);
  });
});
