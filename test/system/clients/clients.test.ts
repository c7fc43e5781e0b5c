// Completes the table of test/integration/interop with the features that only the QEMU and libnbd of Debian 13
// and later support, and checks that the handshake offers nothing else. With older clients, these tests fail.
//
// The tests use `big`, a mirror of 6 GiB whose second leg is an export of qemu-storage-daemon, so that the large
// ranges also pass through dmiod's own client.
import { closeSync, mkdirSync, openSync, readSync } from 'node:fs';
import { join } from 'node:path';

import {
  getConstantName,
  HANDSHAKE_FLAG,
  INFO,
  OPTION,
  REPLY,
  TRANSMISSION_FLAG,
} from '../../../core/nbd/proto.ts';
import type { Feature } from '../../integration/interop/table/cell.ts';
import { LIBNBD } from '../../integration/interop/table/libnbd.ts';
import { InteropServer, MIB } from '../../integration/interop/table/server.ts';
import { closeAllClients, parseUri, ProbeClient } from '../../support/nbd-conformance/client.ts';
import { encodeMetaContextData } from '../../support/nbd/messages.ts';
import { ServerProcess } from '../../support/process/nbd-servers.ts';
import { describeOnEachEngine } from '../../support/process/programs.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const GIB = 2 ** 30;
const BIG_BYTES = 6 * GIB;
/** A length that does not fit in 32 bits. Truncated, it would be 2 MiB. */
const LONG_BYTES = 4 * GIB + 2 * MIB;
/** The offsets of the first and the last byte of a long range at 1 MiB, and of the bytes around it. */
const EDGES = [MIB - 1, MIB, MIB + LONG_BYTES - 1, MIB + LONG_BYTES];
const LEGS = ['big.0', 'big.1'];

let server: InteropServer;

/** Runs Python code in nbdsh, with `h` connected to the export `name`, and returns the output. */
async function nbdsh(code: string, { name = 'big', isExtended = true } = {}): Promise<string> {
  const negotiated = isExtended ? 'True' : 'False';
  const connect = `h.set_request_extended_headers(${negotiated})
h.add_meta_context("base:allocation"); h.add_meta_context("x-dmiod:mirror")
h.connect_uri("${server.uri(name)}")
assert h.get_extended_headers_negotiated() == ${negotiated}
assert h.get_structured_replies_negotiated()
`;
  return (await server.sh('nbdsh', '-c', connect + code)).trim();
}

/** Runs a program of QEMU, checks in its trace that it has negotiated extended headers, and returns its output. */
async function runQemu(program: string, ...args: readonly string[]): Promise<string> {
  const trace = ['--trace', 'enable=nbd_receive_option_reply,file=qemu.trace'];
  const output = await server.sh(program, ...trace, ...args);
  expect(await server.sh('cat', 'qemu.trace')).toContain('(extended headers), type 1 (ack)');
  await server.sh('rm', 'qemu.trace');
  return output;
}

/** Zeroes all of `big`, and then writes an "x" to each of `EDGES`. */
async function markEdges(): Promise<void> {
  await nbdsh(`h.zero(${BIG_BYTES}, 0)\nfor at in [${EDGES.join()}]: h.pwrite(b"x", at)`);
}

/** Checks the bytes at `EDGES` in the files of both legs. */
function expectEdges(expected: string): void {
  const contents = LEGS.map((leg) => {
    const bytes = Buffer.alloc(EDGES.length);
    const fd = openSync(server.path(leg), 'r');
    EDGES.forEach((offset, i) => readSync(fd, bytes, i, 1, offset));
    closeSync(fd);
    return bytes.toString();
  });
  expect(contents).toEqual([expected, expected]);
}

const TESTS = {
  'qemu: READ and WRITE with extended headers': async () => {
    await markEdges();
    const commands = ['write -P 113', 'read -P 113'].flatMap((command) =>
      EDGES.flatMap((offset) => ['-c', `${command} ${offset} 1`]),
    );
    await runQemu('qemu-io', '-f', 'raw', ...commands, server.uri('big'));
    expectEdges('qqqq');
  },
  'qemu: a map beyond 4 GiB': async () => {
    await nbdsh(`h.zero(${BIG_BYTES}, 0); h.pwrite(b"x" * ${MIB}, ${5 * GIB})`);
    const map = await runQemu('qemu-img', 'map', '-f', 'raw', '--output=json', server.uri('big'));
    expect(JSON.parse(map)).toMatchObject([
      { start: 0, length: 5 * GIB, zero: true },
      { start: 5 * GIB, length: MIB, zero: false },
      { start: 5 * GIB + MIB, length: GIB - MIB, zero: true },
    ]);
  },
  'libnbd: structured replies without extended headers': async () => {
    const code = `h.zero(${MIB}, 0); h.pwrite(b"s" * 65536, 0)
seen = {}
h.block_status(${MIB}, 0, lambda context, at, extents, error: seen.update({context: extents}) or 0)
print(h.pread(2, 65535), seen["base:allocation"][1])`;
    expect(await nbdsh(code, { isExtended: false })).toBe("bytearray(b's\\x00') 0");
  },
  'libnbd: TRIM of more than 4 GiB': async () => {
    await markEdges();
    await nbdsh(`h.trim(${LONG_BYTES}, ${MIB})`);
    expectEdges('x\0\0x');
  },
  'libnbd: WRITE_ZEROES of more than 4 GiB': async () => {
    await markEdges();
    await nbdsh(`h.zero(${LONG_BYTES}, ${MIB})`);
    expectEdges('x\0\0x');
  },
  'libnbd: CACHE with a 64-bit length': async () => {
    // Prefetching 4 GiB would be slow. This range ends beyond the export only with all 64 bits of its length.
    const code = `h.set_strict_mode(0)
try: h.cache(${LONG_BYTES}, ${2 * GIB})
except nbd.Error as error: print(error.errno)`;
    expect(await nbdsh(code)).toBe('EINVAL');
  },
  'libnbd: BLOCK_STATUS of more than 4 GiB': async () => {
    // For a mirror with a remote leg, one reply would cover only a part of the range.
    server.dmio('create', 'empty', '--linear', server.createFile('empty', BIG_BYTES));
    const code = `seen = {}
h.block_status_64(${LONG_BYTES}, 0, lambda context, at, extents, error: seen.update({context: extents}) or 0)
print(seen["base:allocation"])`;
    expect(await nbdsh(code, { name: 'empty' })).toBe(`[(${LONG_BYTES}, 3)]`);
  },
  'libnbd: BLOCK_STATUS_PAYLOAD': async () => {
    const code = `for name in ("base:allocation", "x-dmiod:mirror"):
  h.block_status_filter(${MIB}, 0, [name], lambda context, at, extents, error: print(context) or 0)`;
    expect(await nbdsh(code)).toBe('base:allocation\nx-dmiod:mirror');
  },
} satisfies Record<string, () => Promise<void>>;

/** Everything that the handshake offers, with the test or the row of the table in which a real client uses it. */
const OFFERS: Readonly<Record<string, keyof typeof TESTS | Feature>> = {
  'handshake FIXED_NEWSTYLE': 'GO with INFO_EXPORT',
  'handshake NO_ZEROES': 'EXPORT_NAME',
  'option EXPORT_NAME': 'EXPORT_NAME',
  'option ABORT': 'INFO, ABORT',
  'option LIST': 'LIST',
  'option STARTTLS': 'TLS with a certificate',
  'option INFO': 'INFO, ABORT',
  'option GO': 'GO with INFO_EXPORT',
  'option STRUCTURED_REPLY': 'libnbd: structured replies without extended headers',
  'option LIST_META_CONTEXT': 'LIST_META_CONTEXT',
  'option SET_META_CONTEXT': 'base:allocation',
  'option EXTENDED_HEADERS': 'qemu: READ and WRITE with extended headers',
  'info EXPORT': 'GO with INFO_EXPORT',
  'info NAME': 'NAME, DESCRIPTION',
  'info DESCRIPTION': 'NAME, DESCRIPTION',
  'info BLOCK_SIZE': 'BLOCK_SIZE',
  'context base:allocation': 'base:allocation',
  'context x-dmiod:mirror': 'x-dmiod:mirror',
  'context qemu:dirty-bitmap:mon': 'qemu:dirty-bitmap',
  'flag HAS_FLAGS': 'GO with INFO_EXPORT',
  'flag READ_ONLY': 'read-only',
  'flag SEND_FLUSH': 'FLUSH',
  'flag SEND_FUA': 'FUA',
  'flag SEND_TRIM': 'TRIM',
  'flag SEND_WRITE_ZEROES': 'WRITE_ZEROES, NO_HOLE',
  'flag SEND_DF': 'DF',
  'flag CAN_MULTI_CONN': 'several connections (CAN_MULTI_CONN)',
  'flag SEND_CACHE': 'CACHE',
  'flag SEND_FAST_ZERO': 'FAST_ZERO',
  'flag BLOCK_STATUS_PAYLOAD': 'libnbd: BLOCK_STATUS_PAYLOAD',
};

/** The options and information types to try. The extensions between dmiod peers have much higher numbers. */
const STANDARD_NUMBERS = Array.from({ length: 64 }, (_, i) => i);

/** Returns what the server offers to a client of the export `name`, in the form of the keys of `OFFERS`. */
async function probeOffers(name: string): Promise<readonly string[]> {
  const endpoint = parseUri(server.uri(name));
  const offers: string[] = [];
  const addFlags = (prefix: string, table: Record<string, number>, flags: number): void => {
    for (let bit = 1; bit <= flags; bit *= 2)
      if ((flags & bit) !== 0) offers.push(`${prefix} ${getConstantName(table, bit)}`);
  };
  addFlags(
    'handshake',
    HANDSHAKE_FLAG,
    (await (await ProbeClient.open(endpoint)).receiveGreeting()) ?? 0,
  );
  for (const option of STANDARD_NUMBERS) {
    const client = await ProbeClient.openAndGreet(endpoint);
    // EXPORT_NAME is mandatory, and has no reply that could refuse it.
    if (option === OPTION.EXPORT_NAME || (await client.optionResult(option)) !== REPLY.ERR_UNSUP)
      offers.push(`option ${getConstantName(OPTION, option)}`);
    client.close();
  }
  const client = await ProbeClient.openAndGreet(endpoint);
  await client.negotiateExtended();
  const contexts = await client.sendOption(OPTION.LIST_META_CONTEXT, encodeMetaContextData(name));
  for (const { data } of contexts.slice(0, -1)) offers.push(`context ${data.toString('utf8', 4)}`);
  await client.setMetaContexts('base:allocation');
  for (const { data } of (await client.go(STANDARD_NUMBERS)).slice(0, -1))
    offers.push(`info ${getConstantName(INFO, data.readUInt16BE(0))}`);
  addFlags('flag', TRANSMISSION_FLAG, client.transmissionFlags);
  closeAllClients();
  return offers;
}

const root = createTempDir();

describeOnEachEngine((engine) => {
  let storageDaemon: ServerProcess;
  beforeAll(async () => {
    mkdirSync(join(root, engine));
    server = await InteropServer.start(join(root, engine), '--engine', engine);
    const socket = server.path('qemu.sock');
    storageDaemon = await new ServerProcess(
      server.dir,
      socket,
      'qemu-storage-daemon',
      `--blockdev=file,node-name=leg,filename=${server.createFile('big.1', 7 * GIB)},discard=unmap`,
      `--nbd-server=addr.type=unix,addr.path=${socket}`,
      '--export=nbd,id=leg,node-name=leg,writable=on',
    ).start();
    const remoteLeg = `nbd+unix:///leg?socket=${socket}`;
    server.dmio('create', 'big', '--mirror', 'big.0', remoteLeg, '--size', String(BIG_BYTES));
    server.dmio('wait', 'big', '--in-sync');
  });
  afterAll(() => server.stop().finally(() => storageDaemon.kill()));

  it.each(Object.entries(TESTS))('%s', (_, expectWorks) => expectWorks());

  it('offers exactly the features that a real client exercises', async () => {
    const offers = new Set([
      ...(await probeOffers('tracked')),
      ...(await probeOffers('tracked@mon')),
    ]);
    expect([...offers].sort()).toEqual(Object.keys(OFFERS).sort());
    const tests: Readonly<Record<string, unknown>> = { ...LIBNBD, ...TESTS };
    expect(Object.values(OFFERS).filter((name) => typeof tests[name] !== 'function')).toEqual([]);
  });
});
