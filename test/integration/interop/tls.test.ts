// Tests an in-process NBD server that requires TLS, with libnbd (GnuTLS) and with a raw client that
// acts as an attacker. table.test.ts covers other clients, and unit/net/tls-clients.test.ts covers
// the error messages.
import { join } from 'node:path';

import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { TLS_MODE } from '../../../core/nbd/directory.ts';
import { OPTION, REPLY } from '../../../core/nbd/proto.ts';
import { AccessPolicy } from '../../../daemon/nbd/server/access.ts';
import type { ListenAddress } from '../../../daemon/nbd/server/address.ts';
import { DEFAULT_SERVER_LIMITS } from '../../../daemon/nbd/server/limits.ts';
import { NbdServer } from '../../../daemon/nbd/server/server.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { loadTlsCredentials } from '../../../daemon/nbd/tls/credentials.ts';
import { TlsTerminator } from '../../../daemon/nbd/tls/terminator.ts';
import { TestCa } from '../../support/nbd/certificates.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { encodeClientFlags, encodeInfoData, encodeOption } from '../../support/nbd/messages.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import { runAsync } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { NO_STORES } from '../../support/nbd/no-stores.ts';

const dir = createTempDir();
const ca = new TestCa(join(dir, 'pki'));
const certificates = ca.issue('server', 'server', '/CN=localhost');
const alice = ca.issue('alice', 'client', '/CN=alice');

const loop = createNodeLoop();
const exports = new ExportTable();
exports.add(new Export({ name: 'disk', device: new MemoryDevice({ loop, sectors: 2 ** 15 }) }));
const tls = new TlsTerminator(
  loadTlsCredentials({ certificates, pskFile: undefined, verifyClients: true }),
);
const server = new NbdServer({
  ...NO_STORES,
  exports,
  loop,
  tls,
  policy: new AccessPolicy(TLS_MODE.FORCED),
});
let address: ListenAddress;

beforeAll(async () => {
  address = await server.listen({ kind: 'tcp', host: '127.0.0.1', port: 0 });
});
afterAll(async () => {
  await server.close();
  expect(server.arenaUsedBytes).toBe(0);
});

/**
 * Writes and reads back 3 MB with nbdsh. `scheme` is `nbd` or `nbds`, and `extraArgs` is appended
 * to the URI. Returns `True` or `False` for whether the data matches, or `refused` if nbdsh fails
 * for any reason.
 */
async function runLibnbd(scheme: string, extraArgs = ''): Promise<string> {
  const port = address.kind === 'tcp' ? address.port : 0;
  const code = `h.set_uri_allow_local_file(True)
h.connect_uri("${scheme}://localhost:${port}/disk${extraArgs}")
h.pwrite(b"x" * 3000000, 5)
print(h.pread(3000000, 5) == b"x" * 3000000)`;
  const { code: exit, stdout } = await runAsync(dir, 'nbdsh', '-c', code);
  return exit === 0 ? stdout.trim() : 'refused';
}

it('refuses libnbd in plaintext and serves it over TLS', async () => {
  expect(await runLibnbd('nbd')).toBe('refused');
  expect(await runLibnbd('nbds', `?tls-certificates=${alice}`)).toBe('True');
});

describe('a network attacker', () => {
  it('cannot inject plaintext options after STARTTLS', async () => {
    const client = await RawClient.connect(address);
    const options = [
      encodeOption(OPTION.STARTTLS),
      encodeOption(OPTION.GO, encodeInfoData('disk')),
    ];
    client.send(Buffer.concat([encodeClientFlags(3), ...options]));
    await client.closed;
    // At most the greeting (18 bytes) and the ACK of STARTTLS (20 bytes) may have arrived. One more
    // byte would be the start of a reply to GO.
    await expect(client.read(18 + 21)).rejects.toThrow('closed');
  });

  it('is disconnected if it never completes the TLS handshake', async () => {
    server.setLimits({ ...DEFAULT_SERVER_LIMITS, handshakeTimeoutMs: 2000 });
    const client = await RawClient.connect(address);
    client.send(Buffer.concat([encodeClientFlags(3), encodeOption(OPTION.STARTTLS)]));
    await client.closed;
    // The greeting has 18 bytes, and the reply type is at offset 12 of the 20-byte STARTTLS reply.
    expect((await client.read(18 + 20)).readUInt32BE(18 + 12)).toBe(REPLY.ACK);
  });
});
