// The nbd-client column of the interoperability table: tests each NBD feature against one shared
// dmiod. A string in place of a test explains why the feature is not tested here.
//
// Without the kernel's nbd driver, only the handshake can be tested: nbd-client negotiates, prints
// the export's size, and then fails to configure the device. The printed size therefore identifies
// the export: `disk` has 64 MiB, and `ro`, `secret` (requires TLS), `grow` and UNICODE_NAME have 1
// MiB. The option `-g` makes nbd-client use EXPORT_NAME instead of GO.
import type { Column } from './cell.ts';
import { LISTED_EXPORTS, UNICODE_NAME, type InteropServer } from './server.ts';

const TESTED_IN_VM = 'needs the kernel: see test/system/vm';
const NOT_IN_KERNEL = 'the Linux 6.1 driver does not send it';
const SIMPLE_REPLIES_ONLY = 'the kernel supports only simple replies';
/** The closing quote is absent because nbd-client 3.26 drops the last character of every server's message. */
const UNKNOWN_EXPORT = 'there is no export named "unknown';

/**
 * Runs nbd-client for at most 20 seconds, and returns its stdout and stderr regardless of the exit
 * code. An empty regular file stands in for /dev/nbdN, so the first ioctl after the handshake
 * fails.
 */
function runNbdClient(server: InteropServer, ...args: readonly string[]): Promise<string> {
  server.createFile('device', 0);
  const all = [...args, server.path('device'), '-nonetlink', '-nofork'];
  return server.combinedOutput('timeout', '20', 'nbd-client', ...all);
}

const connectUnix = (server: InteropServer, name: string): Promise<string> =>
  runNbdClient(server, '-unix', server.socket, '-name', name);
const connectTcp = (
  server: InteropServer,
  name: string,
  ...extraArgs: readonly string[]
): Promise<string> =>
  runNbdClient(server, '127.0.0.1', String(server.port), '-name', name, ...extraArgs);

/**
 * Returns the sorted export names in the output of `nbd-client -l`, which start on its second line.
 * A colon separates a name from its description.
 */
const parseExportNames = (text: string): string[] =>
  text
    .trim()
    .split('\n')
    .slice(1)
    .map((line) => line.replace(/: .*/, ''))
    .sort();

export const NBD_CLIENT: Column = {
  'GO with INFO_EXPORT': async (server) => {
    expect(await connectUnix(server, 'disk')).toContain('size = 64MB');
  },
  EXPORT_NAME: async (server) => {
    expect(await connectTcp(server, 'disk', '-g')).toContain('size = 64MB');
  },
  LIST: async (server) => {
    const overTcp = await server.combinedOutput(
      'nbd-client',
      '-l',
      '127.0.0.1',
      String(server.port),
    );
    expect(parseExportNames(overTcp)).toEqual(LISTED_EXPORTS);
    expect(
      parseExportNames(await server.combinedOutput('nbd-client', '-l', '-unix', server.socket)),
    ).toEqual(LISTED_EXPORTS);
  },
  'INFO, ABORT': 'nbd-client does not send INFO',
  'NAME, DESCRIPTION': 'nbd-client does not request them',
  LIST_META_CONTEXT: SIMPLE_REPLIES_ONLY,
  'Unicode export name with spaces': async (server) => {
    expect(await connectUnix(server, UNICODE_NAME)).toContain('size = 1MB');
  },
  'unknown export name, up to 4096 bytes': async (server) => {
    expect(await connectUnix(server, 'unknown')).toContain(UNKNOWN_EXPORT);
    // The name exceeds nbd-client's buffer, so check only that the handshake fails and no size is
    // printed.
    expect(await connectUnix(server, 'x'.repeat(4096))).not.toContain('size =');
    expect(await connectUnix(server, 'disk')).toContain('size = 64MB');
  },
  'Unix socket and TCP': async (server) => {
    expect(await connectUnix(server, 'ro')).toContain('size = 1MB');
    expect(await connectTcp(server, 'ro')).toContain('size = 1MB');
  },
  BLOCK_SIZE: 'nbd-client does not request it',
  'unaligned single-byte I/O': 'the kernel sends whole sectors',
  '32 MiB in one request': TESTED_IN_VM,
  'many requests in flight': TESTED_IN_VM,
  'several connections (CAN_MULTI_CONN)': TESTED_IN_VM,
  FLUSH: TESTED_IN_VM,
  FUA: TESTED_IN_VM,
  TRIM: TESTED_IN_VM,
  'WRITE_ZEROES, NO_HOLE': NOT_IN_KERNEL,
  FAST_ZERO: NOT_IN_KERNEL,
  CACHE: NOT_IN_KERNEL,
  'simple replies': TESTED_IN_VM,
  'structured replies, holes in READ': SIMPLE_REPLIES_ONLY,
  DF: SIMPLE_REPLIES_ONLY,
  'error messages': async (server) => {
    expect(await connectUnix(server, 'unknown')).toContain(`Server said: ${UNKNOWN_EXPORT}`);
  },
  'base:allocation': SIMPLE_REPLIES_ONLY,
  'x-dmiod:mirror': SIMPLE_REPLIES_ONLY,
  'qemu:dirty-bitmap': SIMPLE_REPLIES_ONLY,
  'read-only': TESTED_IN_VM,
  'TLS with a certificate': async (server) => {
    const pem = (name: string): string => `${server.certificates}/${name}.pem`;
    const files = ['-certfile', pem('client-cert'), '-keyfile', pem('client-key')];
    const extraArgs = [...files, '-cacertfile', pem('ca-cert'), '-tlshostname', 'localhost'];
    const output = await runNbdClient(
      server,
      'localhost',
      String(server.port),
      '-name',
      'secret',
      ...extraArgs,
    );
    expect(output).toContain('size = 1MB');
  },
  'TLS with a pre-shared key': 'nbd-client supports only certificates',
  'TLS is enforced': async (server) => {
    expect(await connectTcp(server, 'secret')).not.toContain('size =');
    // A server can refuse EXPORT_NAME only by disconnecting, after which nbd-client prints an
    // arbitrary size.
    expect(await connectTcp(server, 'secret', '-g')).not.toContain('size = 1MB');
  },
  'resized device': async (server) => {
    server.growExport();
    expect(await connectUnix(server, 'grow')).toContain('size = 2MB');
  },
  'socket activation': 'nbd-client cannot start a server',
};
