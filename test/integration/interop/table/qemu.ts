// The qemu column of the interoperability table: tests each NBD feature with qemu-img, qemu-io or
// `qemu-nbd --list` against one shared dmiod. A string in place of a test explains why the feature
// is not tested.
//
// The default export, `disk`, is a 64 MiB mirror of a.img and b.img. The exports `ro` (read-only),
// `secret` (requires TLS), `grow` and UNICODE_NAME have 1 MiB. `server.writeStripes` leaves `disk`
// as a hole, except for 1 MiB of data at each of the offsets 1 MiB and 3 MiB. `server.sh` runs a
// program and throws if it fails.
import { randomBytes } from 'node:crypto';
import { writeFileSync } from 'node:fs';

import type { Column } from './cell.ts';
import { LISTED_EXPORTS, MIB, UNICODE_NAME, SIZE, type InteropServer } from './server.ts';

interface Extent {
  readonly start: number;
  readonly length: number;
  readonly zero: boolean;
  readonly data: boolean;
}

/**
 * Runs the qemu-io commands in order on `uri`, and returns their stdout and stderr, even if they
 * fail.
 */
async function runQemuIo(
  server: InteropServer,
  uri: string,
  ...commands: readonly string[]
): Promise<string> {
  const args = commands.flatMap((command) => ['-c', command]);
  return server.combinedOutput('qemu-io', '-f', 'raw', ...args, uri);
}

/** Runs the qemu-io commands on `disk`, and asserts that the output reports no error. */
async function expectIoSuccess(
  server: InteropServer,
  ...commands: readonly string[]
): Promise<void> {
  const text = await runQemuIo(server, server.uri(), ...commands);
  expect(text).not.toMatch(/fail|error|invalid/i);
}

/**
 * Returns the extents that `qemu-img map` reports. `extraArgs` are image options, such as the
 * export.
 */
async function readMap(
  server: InteropServer,
  ...extraArgs: readonly string[]
): Promise<readonly Extent[]> {
  const options = ['driver=nbd', 'server.type=unix', `server.path=${server.socket}`, ...extraArgs];
  const args = ['map', '--output=json', '--image-opts', options.join(',')];
  return JSON.parse(await server.sh('qemu-img', ...args)) as Extent[];
}

const readSize = async (server: InteropServer, uri: string): Promise<number> => {
  const text = await server.sh('qemu-img', 'info', '--output=json', '-f', 'raw', uri);
  return (JSON.parse(text) as { 'virtual-size': number })['virtual-size'];
};

const listExports = (server: InteropServer): Promise<string> =>
  server.sh('qemu-nbd', '--list', '-k', server.socket);

/** Returns the part of the `qemu-nbd --list` output that describes one export. */
async function describeExport(server: InteropServer, name = 'disk'): Promise<string> {
  const part = (await listExports(server))
    .split("export: '")
    .find((text) => text.startsWith(`${name}'`));
  return part ?? '';
}

/**
 * Returns the output of `qemu-img info` for the export `secret`. `object` is a qemu --object
 * definition of TLS credentials, and must have the ID `t`.
 */
function infoOverTls(server: InteropServer, object: string): Promise<string> {
  const imageOptions = `driver=nbd,host=localhost,port=${server.port},export=secret,tls-creds=t`;
  return server.combinedOutput(
    'qemu-img',
    'info',
    '--object',
    object,
    '--image-opts',
    imageOptions,
  );
}

export const QEMU: Column = {
  'GO with INFO_EXPORT': async (server) => {
    expect(await readSize(server, server.uri())).toBe(SIZE);
  },
  EXPORT_NAME: 'qemu always uses GO if the server supports it',
  LIST: async (server) => {
    const names = (await listExports(server)).match(/export: '.*'/g)?.sort();
    expect(names).toEqual(LISTED_EXPORTS.map((name) => `export: '${name}'`).sort());
  },
  'INFO, ABORT': async (server) => {
    expect(await describeExport(server)).toMatch(new RegExp(`size: +${SIZE}\n`));
  },
  'NAME, DESCRIPTION': async (server) => {
    expect(await describeExport(server, 'tracked@mon')).toContain('description: snapshot id=');
  },
  LIST_META_CONTEXT: async (server) => {
    expect(await describeExport(server, 'tracked')).toMatch(
      /contexts: 3\n +base:allocation\n +x-dmiod:mirror\n +qemu:dirty-bitmap:mon/,
    );
  },
  'Unicode export name with spaces': async (server) => {
    expect(await readSize(server, server.uri(UNICODE_NAME))).toBe(MIB);
  },
  'unknown export name, up to 4096 bytes': async (server) => {
    for (const name of ['unknown', 'x'.repeat(4096)]) {
      expect(await server.combinedOutput('qemu-img', 'info', server.uri(name))).toMatch(
        /no export named "/,
      );
    }
  },
  'Unix socket and TCP': async (server) => {
    expect(await readSize(server, server.uri())).toBe(SIZE);
    expect(await readSize(server, server.tcpUri())).toBe(SIZE);
  },
  BLOCK_SIZE: async (server) => {
    expect(await describeExport(server)).toMatch(
      /min block: 1\n +opt block: 4096\n +max block: 33554432/,
    );
  },
  'unaligned single-byte I/O': async (server) => {
    await server.clear();
    const bytes = ['write -P 7 4095 2', 'write -P 9 70001 1', 'read -P 7 4095 2'];
    await expectIoSuccess(
      server,
      ...bytes,
      'read -P 9 70001 1',
      'read -P 0 4097 65904',
      'read -P 0 0 4095',
    );
  },
  '32 MiB in one request': async (server) => {
    await expectIoSuccess(server, 'write -P 5 1M 32M', 'read -P 5 1M 32M');
  },
  'many requests in flight': async (server) => {
    const args = ['bench', '-f', 'raw', '-c', '5000', '-d', '128', '-s', '4096'];
    expect(await server.sh('qemu-img', ...args, server.uri())).toContain('Run completed');
    expect(await server.sh('qemu-img', ...args, '-w', '--pattern=3', server.uri())).toContain(
      'Run completed',
    );
    await expectIoSuccess(server, 'read -P 3 0 16M');
  },
  'several connections (CAN_MULTI_CONN)': 'qemu opens one connection',
  FLUSH: async (server) => {
    const before = await server.requestCount('flush');
    await expectIoSuccess(server, 'write -P 1 0 4k', 'flush');
    expect(await server.requestCount('flush')).toBeGreaterThan(before);
  },
  FUA: async (server) => {
    await expectIoSuccess(
      server,
      'write -f -P 8 1000 3000',
      'write -z -f 8k 4k',
      'read -P 8 1000 3000',
    );
  },
  TRIM: async (server) => {
    await server.writeStripes();
    const before = await server.requestCount('discard');
    await expectIoSuccess(server, 'discard 1M 1M', 'read -P 0 1M 1M');
    expect(await server.requestCount('discard')).toBe(before + 1);
    expect((await readMap(server, 'export=disk'))[0]).toMatchObject({
      start: 0,
      length: 3 * MIB,
      zero: true,
    });
  },
  'WRITE_ZEROES, NO_HOLE': async (server) => {
    await server.writeStripes();
    const before = await server.requestCount('zeroes');
    // Zero one MiB with -u (may unmap) and another without. qemu sets NO_HOLE on the second
    // request, so only that MiB stays allocated.
    await expectIoSuccess(server, 'write -z -u 1M 1M', 'write -z 3M 1M', 'read -P 0 0 8M');
    expect(await server.requestCount('zeroes')).toBe(before + 2);
    expect(await server.diskUsageKib('a.img')).toBeGreaterThanOrEqual(1024);
    expect(await server.diskUsageKib('a.img')).toBeLessThan(2048);
  },
  FAST_ZERO: async (server) => {
    expect(await describeExport(server)).toMatch(/flags: .*fast-zero/);
    const data = randomBytes(2 * MIB);
    writeFileSync(server.path('image'), Buffer.concat([Buffer.alloc(9 * MIB), data], SIZE));
    // qemu-img first zeroes the whole target if the server can do that quickly.
    await server.sh('qemu-img', 'convert', '-n', '-f', 'raw', '-O', 'raw', 'image', server.uri());
    await server.sh('qemu-img', 'compare', '-f', 'raw', '-F', 'raw', 'image', server.uri());
  },
  CACHE: 'qemu does not send it',
  'simple replies': 'qemu always asks for structured replies',
  'structured replies, holes in READ': async (server) => {
    await server.writeStripes();
    await server.sh('qemu-img', 'convert', '-f', 'raw', '-O', 'raw', server.uri(), 'sparse');
    await server.sh('cmp', '-n', String(SIZE), 'sparse', 'a.img');
    expect(await server.diskUsageKib('sparse')).toBeLessThan(3072);
  },
  DF: 'qemu does not send it',
  'error messages': async (server) => {
    expect(await server.combinedOutput('qemu-img', 'info', server.uri('unknown'))).toContain(
      'there is no export named "unknown"',
    );
  },
  'base:allocation': async (server) => {
    await server.writeStripes();
    const extents = (await readMap(server, 'export=disk')).map(
      ({ start, length, zero }) => `${start / MIB} ${length / MIB} ${zero}`,
    );
    expect(extents).toEqual(['0 1 true', '1 1 false', '2 1 true', '3 1 false', '4 60 true']);
  },
  'x-dmiod:mirror': async (server) => {
    // x-dmiod:mirror is dmiod's own metadata context. qemu reports its bit 0 (writes in flight) as
    // "no data". This test checks only that the extents cover the whole export.
    const extents = await readMap(server, 'export=disk', 'x-dirty-bitmap=x-dmiod:mirror');
    expect(extents.reduce((sum, { length }) => sum + length, 0)).toBe(SIZE);
  },
  'qemu:dirty-bitmap': async (server) => {
    // qemu reports a changed range as "no data".
    const extents = await readMap(server, 'export=tracked', 'x-dirty-bitmap=qemu:dirty-bitmap:mon');
    expect(extents.filter(({ data }) => !data)).toMatchObject([{ start: MIB, length: MIB }]);
  },
  'read-only': async (server) => {
    expect(await runQemuIo(server, server.uri('ro'), 'write 0 512')).toMatch(
      /read.only|not permitted|permission denied/i,
    );
    // Without -r, qemu-io cannot open the export at all. `sh` throws if the pattern does not match,
    // because qemu-io then exits with code 1.
    expect(
      await server.sh('qemu-io', '-r', '-f', 'raw', '-c', 'read -P 0 0 1M', server.uri('ro')),
    ).toContain('read 1048576/1048576');
  },
  'TLS with a certificate': async (server) => {
    const object = `tls-creds-x509,id=t,dir=${server.certificates},endpoint=client`;
    expect(await infoOverTls(server, object)).toContain('virtual size: 1 MiB');
  },
  'TLS with a pre-shared key': async (server) => {
    const dir = await server.createPskDir();
    const object = `tls-creds-psk,id=t,dir=${dir},username=carol,endpoint=client`;
    expect(await infoOverTls(server, object)).toContain('virtual size: 1 MiB');
  },
  'TLS is enforced': async (server) => {
    expect(await server.combinedOutput('qemu-img', 'info', server.tcpUri('secret'))).toMatch(/TLS/);
  },
  'resized device': async (server) => {
    expect(await readSize(server, server.growExport())).toBe(2 * MIB);
  },
  'socket activation': 'qemu cannot start a server',
};
