// The libnbd column of the interoperability table: tests each NBD feature with nbdinfo, nbdsh or
// nbdcopy against one shared dmiod. The embedded Python runs in nbdsh, where `h` is the libnbd
// handle.
//
// The default export, `disk`, is a 64 MiB mirror of a.img and b.img. The exports `ro` (read-only),
// `secret` (requires TLS), `grow` and UNICODE_NAME have 1 MiB. `server.writeStripes` leaves `disk`
// as a hole, except for 1 MiB of "1" at offset 1 MiB and 1 MiB of "3" at offset 3 MiB. `server.sh`
// runs a program and throws if it fails.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../../../cli/client/connection.ts';
import { isReady } from '../../../support/process/programs.ts';
import { TestProcess, DMIO, DMIOD } from '../../../support/process/test-process.ts';
import type { Column } from './cell.ts';
import { LISTED_EXPORTS, MIB, UNICODE_NAME, SIZE, type InteropServer } from './server.ts';

/**
 * Defines the Python function `name(f, *args)`, which calls `f` and returns "ok" or the errno's
 * name.
 */
const ERRNO_HELPER = `import errno
def name(f, *args):
  try: f(*args); return "ok"
  except nbd.Error as e: return errno.errorcode[e.errnum]
`;

/**
 * Runs Python code in nbdsh and returns the trimmed output. `h` is connected to `uri` with the
 * base:allocation context, and ERRNO_HELPER is defined. Throws if the code raises an exception.
 */
async function nbdsh(server: InteropServer, uri: string, code: string): Promise<string> {
  const connect = `h.set_uri_allow_local_file(True)\nh.add_meta_context("base:allocation")\nh.connect_uri("${uri}")\n`;
  return (await server.sh('nbdsh', '-c', ERRNO_HELPER + connect + code)).trim();
}

/** Returns the properties of the export at `uri`, as `nbdinfo --json` reports them. */
async function exportInfo(server: InteropServer, uri: string): Promise<Record<string, unknown>> {
  const text = await server.sh('nbdinfo', '--json', uri);
  return (JSON.parse(text) as { exports: Record<string, unknown>[] }).exports[0] ?? {};
}

/**
 * Returns "OFFSET LENGTH FLAGS" for each line of `nbdinfo --map`. In base:allocation, 0 is data and
 * 3 is a zero hole.
 */
const parseMap = (text: string): string[] =>
  text
    .trim()
    .split('\n')
    .map((line) => line.trim().split(/\s+/).slice(0, 3).join(' '));

export const LIBNBD: Column = {
  'GO with INFO_EXPORT': async (server) => {
    expect(await exportInfo(server, server.uri())).toMatchObject({
      'export-name': 'disk',
      'export-size': SIZE,
      is_read_only: false,
      can_flush: true,
      can_fua: true,
    });
  },
  /** Without the FIXED_NEWSTYLE handshake flag, libnbd uses EXPORT_NAME. Flag 2 is NO_ZEROES. */
  EXPORT_NAME: async (server) => {
    const sizes = `def size(flags):
  h = nbd.NBD(); h.set_handshake_flags(flags); h.set_export_name("disk"); h.connect_unix("${server.socket}")
  return (h.get_size(), len(h.pread(7, 5)))
print(size(0), size(2))`;
    expect((await server.sh('nbdsh', '-c', sizes)).trim()).toBe(`(${SIZE}, 7) (${SIZE}, 7)`);
  },
  LIST: async (server) => {
    const { exports } = JSON.parse(
      await server.sh('nbdinfo', '--list', '--json', server.uri()),
    ) as {
      exports: { 'export-name': string }[];
    };
    const names = exports.map((entry) => entry['export-name']).sort();
    expect(names).toEqual(LISTED_EXPORTS);
  },
  'INFO, ABORT': async (server) => {
    const code = `h.set_opt_mode(True); h.connect_uri("${server.uri()}")
h.opt_info(); size = h.get_size(); h.opt_abort()
print(size, h.aio_is_closed())`;
    expect((await server.sh('nbdsh', '-c', code)).trim()).toBe(`${SIZE} True`);
  },
  'NAME, DESCRIPTION': async (server) => {
    const code = `h.set_full_info(True); h.connect_uri("${server.uri('tracked@mon')}")
print(h.get_canonical_export_name(), h.get_export_description())`;
    expect(await server.sh('nbdsh', '-c', code)).toMatch(/^tracked@mon snapshot id=/);
  },
  LIST_META_CONTEXT: async (server) => {
    expect(await exportInfo(server, server.uri('tracked'))).toMatchObject({
      contexts: ['base:allocation', 'x-dmiod:mirror', 'qemu:dirty-bitmap:mon'],
    });
  },
  'Unicode export name with spaces': async (server) => {
    expect(await exportInfo(server, server.uri(UNICODE_NAME))).toMatchObject({
      'export-name': UNICODE_NAME,
      'export-size': MIB,
    });
  },
  'unknown export name, up to 4096 bytes': async (server) => {
    const code = `def go(n):
  h = nbd.NBD(); h.set_opt_mode(True); h.connect_unix("${server.socket}")
  h.set_export_name(n)
  result = name(h.opt_info)
  h.set_export_name("disk"); h.opt_go()
  return (result, h.get_size())
print(go("unknown"), go("é" * 2048), go("a/b c"))`;
    expect((await server.sh('nbdsh', '-c', ERRNO_HELPER + code)).trim()).toBe(
      `('ENOENT', ${SIZE}) ('ENOENT', ${SIZE}) ('ENOENT', ${SIZE})`,
    );
  },
  'Unix socket and TCP': async (server) => {
    for (const uri of [server.uri(), server.tcpUri()]) {
      expect((await server.sh('nbdinfo', '--size', uri)).trim()).toBe(String(SIZE));
    }
  },
  BLOCK_SIZE: async (server) => {
    expect(await exportInfo(server, server.uri())).toMatchObject({
      block_size_minimum: 1,
      block_size_preferred: 4096,
      block_size_maximum: 32 * MIB,
    });
  },
  'unaligned single-byte I/O': async (server) => {
    const code = `for i in range(300): h.pwrite(bytes([i % 251 + 1]), 5000 + 3 * i)
got = h.pread(900, 5000)
print(all(got[3 * i] == i % 251 + 1 for i in range(300)), set(got[1::3]) | set(got[2::3]))`;
    await server.clear();
    expect(await nbdsh(server, server.uri(), code)).toBe('True {0}');
  },
  '32 MiB in one request': async (server) => {
    const code = 'h.pwrite(b"x" * 2**25, 1)\nprint(h.pread(2**25, 1) == b"x" * 2**25)';
    expect(await nbdsh(server, server.uri(), code)).toBe('True');
  },
  'many requests in flight': async (server) => {
    await server.writeStripes();
    await server.sh('nbdcopy', '--requests=256', server.uri(), 'copy');
    expect(await server.sh('cmp', '-n', String(SIZE), 'copy', 'a.img')).toBe('');
  },
  'several connections (CAN_MULTI_CONN)': async (server) => {
    await server.sh('dd', 'if=/dev/urandom', 'of=random', 'bs=1M', 'count=64', 'status=none');
    await server.sh('nbdcopy', '--connections=8', '--flush', 'random', server.uri());
    expect(await exportInfo(server, server.uri())).toMatchObject({ can_multi_conn: true });
    for (const leg of ['a.img', 'b.img'])
      expect(await server.sh('cmp', '-n', String(SIZE), 'random', leg)).toBe('');
    const code = `a, b, c = nbd.NBD(), nbd.NBD(), nbd.NBD()
for x in (a, b, c): x.connect_uri("${server.uri()}")
for i in range(32):
  a.pwrite(bytes([i + 1]) * 3000, i * 3000); b.flush()
  assert c.pread(3000, i * 3000) == bytes([i + 1]) * 3000
print("consistent")`;
    expect(await nbdsh(server, server.uri(), code)).toBe('consistent');
  },
  FLUSH: async (server) => {
    const before = await server.requestCount('flush');
    expect(await nbdsh(server, server.uri(), 'h.pwrite(b"x", 0); h.flush(); print("ok")')).toBe(
      'ok',
    );
    expect(await server.requestCount('flush')).toBe(before + 1);
  },
  FUA: async (server) => {
    const code = `h.set_strict_mode(0)
f = nbd.CMD_FLAG_FUA
print(name(h.pwrite, b"x" * 512, 0, f), name(h.zero, 512, 0, f), name(h.trim, 512, 0, f),
  name(h.pread, 512, 0, f), name(h.cache, 512, 0, f), name(h.flush, f))`;
    expect(await nbdsh(server, server.uri(), code)).toBe('ok ok ok ok ok ok');
  },
  TRIM: async (server) => {
    await server.writeStripes();
    const code = `h.trim(${MIB}, ${MIB}); print(h.pread(${MIB}, ${MIB}) == bytes(${MIB}))`;
    expect(await nbdsh(server, server.uri(), code)).toBe('True');
    const map = parseMap(await server.sh('nbdinfo', '--map', server.uri()));
    expect(map[0]).toBe(`0 ${3 * MIB} 3`);
  },
  'WRITE_ZEROES, NO_HOLE': async (server) => {
    await server.writeStripes();
    const code = `h.zero(${MIB}, ${MIB}); h.zero(${MIB}, ${3 * MIB}, nbd.CMD_FLAG_NO_HOLE)
print(h.pread(${4 * MIB}, 0) == bytes(${4 * MIB}))`;
    expect(await nbdsh(server, server.uri(), code)).toBe('True');
    const map = parseMap(await server.sh('nbdinfo', '--map', server.uri()));
    expect(map[0]?.startsWith('0 ') && map[0].endsWith(' 3')).toBe(true);
    // The 1 MiB zeroed with NO_HOLE is still allocated, and the other 1 MiB is not.
    expect(await server.diskUsageKib('a.img')).toBeGreaterThanOrEqual(1024);
    expect(await server.diskUsageKib('a.img')).toBeLessThan(2048);
  },
  FAST_ZERO: async (server) => {
    await server.writeStripes();
    const code = `fast = nbd.CMD_FLAG_FAST_ZERO
print(h.can_fast_zero(), name(h.zero, ${MIB}, ${MIB}, fast), name(h.zero, 100, ${3 * MIB + 7}, fast))
print(h.pread(${MIB}, ${MIB}) == bytes(${MIB}), h.pread(200, ${3 * MIB}) == b"3" * 200)`;
    // The aligned request succeeds. The unaligned one cannot be fast, so it fails and changes
    // nothing.
    expect(await nbdsh(server, server.uri(), code)).toBe('True ok ENOTSUP\nTrue True');
  },
  CACHE: async (server) => {
    const code = `print(h.can_cache(), name(h.cache, ${SIZE}, 0), name(h.cache, 3, 5))`;
    expect(await nbdsh(server, server.uri(), code)).toBe('True ok ok');
  },
  'simple replies': async (server) => {
    const code = `h.set_request_structured_replies(False)
if hasattr(h, "set_request_extended_headers"): h.set_request_extended_headers(False)
h.connect_uri("${server.uri()}")
h.pwrite(b"simple", 7)
print(h.get_structured_replies_negotiated(), h.pread(6, 7).decode())`;
    expect((await server.sh('nbdsh', '-c', code)).trim()).toBe('False simple');
  },
  'structured replies, holes in READ': async (server) => {
    await server.writeStripes();
    const code = `seen = []
h.pread_structured(${4 * MIB}, 0, lambda data, at, status, err: seen.append((at >> 20, len(data) >> 20, status)) or 0)
print(h.get_structured_replies_negotiated(), sorted(seen))`;
    // Each chunk is (offset in MiB, length in MiB, status), where status 1 is data and 2 is a hole.
    expect(await nbdsh(server, server.uri(), code)).toBe(
      'True [(0, 1, 2), (1, 1, 1), (2, 1, 2), (3, 1, 1)]',
    );
  },
  DF: async (server) => {
    await server.writeStripes();
    const code = `seen = []
h.pread_structured(${4 * MIB}, 0, lambda data, at, status, err: seen.append(len(data)) or 0, nbd.CMD_FLAG_DF)
print(h.can_df(), seen)`;
    expect(await nbdsh(server, server.uri(), code)).toBe(`True [${4 * MIB}]`);
  },
  'error messages': async (server) => {
    const code = `h.set_debug(True); h.set_strict_mode(0)
messages = []
h.set_debug_callback(lambda context, text: messages.append(text) or 0)
print(name(h.pread, 512, ${SIZE}), name(h.pwrite, b"x", ${SIZE}))
print(any("beyond the end" in text for text in messages))`;
    expect(await nbdsh(server, server.uri(), code)).toBe('EINVAL ENOSPC\nTrue');
  },
  'base:allocation': async (server) => {
    await server.writeStripes();
    expect(parseMap(await server.sh('nbdinfo', '--map', server.uri()))).toEqual([
      `0 ${MIB} 3`,
      `${MIB} ${MIB} 0`,
      `${2 * MIB} ${MIB} 3`,
      `${3 * MIB} ${MIB} 0`,
      `${4 * MIB} ${SIZE - 4 * MIB} 3`,
    ]);
  },
  'x-dmiod:mirror': async (server) => {
    /**
     * Returns the byte ranges that are out of sync. x-dmiod:mirror, dmiod's own metadata context,
     * marks them with bit 1.
     */
    const outOfSyncRanges = async (): Promise<readonly (readonly [from: number, to: number])[]> =>
      parseMap(await server.sh('nbdinfo', '--map=x-dmiod:mirror', server.uri()))
        .map((line) => line.split(' ').map(Number) as [number, number, number])
        .filter(([, , flags]) => (flags & 2) !== 0)
        .map(([from, length]) => [from, from + length] as const);
    await nbdsh(server, server.uri(), 'h.flush()');
    server.dmio('leg', 'fail', 'disk', '1');
    await nbdsh(server, server.uri(), `h.pwrite(b"x", ${2 * MIB})`);
    const ranges = await outOfSyncRanges();
    server.dmio('leg', 're-add', 'disk', '1');
    server.dmio('wait', 'disk', '--in-sync', '--timeout', '60');
    expect(ranges.some(([from, to]) => from <= 2 * MIB && 2 * MIB < to)).toBe(true);
    expect(await outOfSyncRanges()).toEqual([]);
  },
  'qemu:dirty-bitmap': async (server) => {
    const map = await server.sh('nbdinfo', '--map=qemu:dirty-bitmap:mon', server.uri('tracked'));
    expect(parseMap(map)).toEqual([
      `0 ${MIB} 0`,
      `${MIB} ${MIB} 1`,
      `${2 * MIB} ${SIZE - 2 * MIB} 0`,
    ]);
  },
  'read-only': async (server) => {
    await server.sh('nbdinfo', '--is', 'readonly', server.uri('ro'));
    const code = `h.set_strict_mode(0)
print(name(h.pwrite, b"x", 0), name(h.zero, 1, 0), name(h.trim, 1, 0), name(h.pread, 1, 0), name(h.flush))`;
    expect(await nbdsh(server, server.uri('ro'), code)).toBe('EPERM EPERM EPERM ok ok');
  },
  'TLS with a certificate': async (server) => {
    const uri = `nbds://localhost:${server.port}/secret?tls-certificates=${server.certificates}`;
    expect(await nbdsh(server, uri, 'h.pwrite(b"s", 9); print(h.pread(1, 9))')).toBe(
      "bytearray(b's')",
    );
    const unix = `nbds+unix://localhost/secret?socket=${server.socket}&tls-certificates=${server.certificates}`;
    const code = `h.set_tls_verify_peer(False); h.set_uri_allow_local_file(True)
h.connect_uri("${unix}")
print(h.get_size())`;
    expect((await server.sh('nbdsh', '-c', code)).trim()).toBe(String(MIB));
  },
  'TLS with a pre-shared key': async (server) => {
    const uri = `nbds://carol@localhost:${server.port}/secret?tls-psk-file=${server.keys}`;
    expect(await nbdsh(server, uri, 'print(h.get_size())')).toBe(String(MIB));
  },
  'TLS is enforced': async (server) => {
    expect(await server.combinedOutput('nbdinfo', server.tcpUri('secret'))).toMatch(/TLS/);
    expect(await server.combinedOutput('nbdinfo', server.uri('secret'))).toMatch(/TLS/);
  },
  'resized device': async (server) => {
    expect((await server.sh('nbdinfo', '--size', server.growExport())).trim()).toBe(
      String(2 * MIB),
    );
  },
  'socket activation': async (server) => {
    server.createFile('own', MIB);
    const serve = [process.execPath, DMIO, 'serve', '--linear', join(server.dir, 'own')];
    const command = JSON.stringify(serve);
    const code = `h.connect_systemd_socket_activation(${command})
h.pwrite(b"xyz" * ${MIB / 4}, 5); h.flush()
print(h.get_size(), h.pread(${MIB / 2}, 5) == (b"xyz" * ${MIB / 4})[:${MIB / 2}])`;
    expect((await server.sh('nbdsh', '-c', code)).trim()).toBe(`${MIB} True`);
    // With socket activation, nbdinfo starts the daemon and passes it the listening socket.
    server.createFile('other', MIB);
    const daemon = [process.execPath, DMIOD, '--config', 'act.toml', '--log-level', 'silent'];
    writeFileSync(server.path('act.toml'), 'control = "act.sock"\nstate-dir = "act"\n');
    const first = new TestProcess(server.path('.'), [
      DMIOD,
      '--config',
      'act.toml',
      '--listen',
      'unix:first.sock',
    ]);
    await first.waitUntil(() => isReady(first));
    await call(server.path('act.sock'), 'create', { name: 'l', linear: server.path('other') });
    await first.stop();
    const map = await server.sh('nbdinfo', '--map', '--', '[', ...daemon, ']');
    expect(parseMap(map)).toEqual([`0 ${MIB} 3`]);
  },
};
