// Fuzzes the NBD client (core/nbd and core/remote). One run negotiates with several fake servers,
// whose handshakes may be malformed, and then sends bios to each usable export.
//
// The run also has a control device: a client whose server always follows the protocol. It shares a
// completion queue with the fuzzed clients, which must not disturb it.
import { Prng } from '../util/prng.ts';
import { ClientHandshake, type ServerInfo } from '../../../core/nbd/client-handshake.ts';
import { OPTION, REPLY, SIZE } from '../../../core/nbd/proto.ts';
import { validateRemoteExport } from '../../../core/remote/capabilities.ts';
import { concatBytes } from '../util/hex.ts';
import { createManualLoop } from '../fakes/manual-loop.ts';
import { mutateBytes, randomBytes } from './mutate.ts';
import { RemoteHarness } from './remote-harness.ts';
import { assertThat, type FuzzStats } from './finding.ts';
import {
  encodeOptionReply,
  genValidServerHandshake,
  genFuzzedServerHandshake,
  type ExportOffer,
} from './server-generator.ts';

/**
 * The maximum number of fuzzed handshakes in one run. There are several because many fail early.
 */
const MAX_HANDSHAKES = 6;
/**
 * The export of the control device. The flags 0x16d are HAS_FLAGS, SEND_FLUSH, SEND_FUA, SEND_TRIM,
 * SEND_WRITE_ZEROES and CAN_MULTI_CONN.
 */
const CONFORMING_EXPORT: ExportOffer = {
  sizeBytes: 2 ** 24,
  flags: 0x16d,
  isStructured: true,
  minBlockBytes: 1,
  isOversized: false,
};

/** Runs one seed, and throws if the client misbehaves. */
export function fuzzClient(seed: number, stats: FuzzStats): void {
  const prng = new Prng(seed);
  const loop = createManualLoop();
  const conformingInfo = negotiate(prng, stats, genValidServerHandshake(prng, CONFORMING_EXPORT));
  assertThat(conformingInfo !== undefined, 'a conforming server was rejected');
  const control = new RemoteHarness(loop, prng, stats, conformingInfo, true);
  const harnesses: RemoteHarness[] = [];
  for (let i = prng.between(1, MAX_HANDSHAKES); i > 0; i -= 1) {
    const serverInfo = negotiate(prng, stats, genServerHandshake(prng));
    if (serverInfo === undefined) continue;
    assertThat(
      Number.isSafeInteger(serverInfo.sizeBytes),
      `a size of ${serverInfo.sizeBytes} was accepted`,
    );
    if (
      validateRemoteExport(serverInfo, false) !== undefined ||
      serverInfo.sizeBytes < RemoteHarness.MIN_EXPORT_BYTES
    )
      continue;
    stats.count(`transmission, ${serverInfo.isStructured ? 'structured' : 'simple'}`);
    harnesses.push(new RemoteHarness(loop, prng, stats, serverInfo, false));
  }
  for (let i = prng.between(50, 600); i > 0; i -= 1) prng.pick([control, ...harnesses]).step();
  control.checkAllServed();
  for (const harness of [...harnesses, control]) harness.checkTeardown();
}

/**
 * Returns a server's handshake for a random export. Most are well-formed, and the others are
 * malformed, corrupted or only random bytes.
 */
function genServerHandshake(prng: Prng): Uint8Array {
  const offer: ExportOffer = {
    sizeBytes: prng.pick([2 ** 24, 2 ** 24, 2 ** 40]),
    flags: prng.ratio(2, 3) ? 0x16d : (prng.below(4096) & ~2) | 1,
    isStructured: prng.ratio(2, 3),
    minBlockBytes: prng.pick([1, 512, 4096, 65_536]),
    isOversized: prng.ratio(1, 20),
  };
  if (prng.ratio(1, 20)) return randomBytes(prng, prng.between(1, 300));
  if (prng.ratio(2, 3)) return genValidServerHandshake(prng, offer);
  const bytes = prng.ratio(1, 3)
    ? genValidServerHandshake(prng, offer)
    : genFuzzedServerHandshake(prng, offer);
  return prng.ratio(1, 2) ? mutateBytes(prng, bytes) : bytes;
}

function isFinished({ state }: ClientHandshake): boolean {
  return state === 'TRANSMISSION' || state === 'CLOSED';
}

/**
 * Returns the server's handshake with an acknowledgment of STARTTLS inserted after the greeting.
 */
function withTls(bytes: Uint8Array): Uint8Array {
  const ack = encodeOptionReply(OPTION.STARTTLS, REPLY.ACK);
  return concatBytes(bytes.subarray(0, SIZE.GREETING), ack, bytes.subarray(SIZE.GREETING));
}

/**
 * Feeds `serverBytes` to a client handshake in random pieces. Returns the export's properties, or
 * undefined if the handshake did not succeed. In one call of five, the client asks for TLS and an
 * acknowledgment is inserted into the bytes. Throws if the client leaves bytes unconsumed during
 * negotiation, or refuses the server without giving a reason.
 */
function negotiate(prng: Prng, stats: FuzzStats, serverBytes: Uint8Array): ServerInfo | undefined {
  const wantsTls = prng.ratio(1, 5);
  const bytes = wantsTls ? withTls(serverBytes) : serverBytes;
  const handshake = new ClientHandshake('far', { write: () => undefined }, wantsTls);
  stats.streams += 1;
  const maxChunkBytes = prng.pick([1, 20, 500, 100_000]);
  for (let position = 0; position < bytes.length && !isFinished(handshake);) {
    const end = Math.min(bytes.length, position + prng.between(1, maxChunkBytes));
    const consumed = handshake.consume(bytes, position, end);
    stats.bytes += consumed;
    const state: string = handshake.state;
    assertThat(
      ['TRANSMISSION', 'TLS'].includes(state) || consumed === end - position,
      `bytes were left in ${state}`,
    );
    // If the handshake asks for TLS, report TLS as established without encrypting anything. The
    // remaining bytes stand for the decrypted stream.
    position += consumed;
    if (state === 'TLS') {
      stats.count('TLS');
      handshake.onTlsEstablished();
    } else if (state === 'TRANSMISSION') break;
  }
  if (handshake.state === 'CLOSED') {
    assertThat(handshake.failure !== '', 'a server was refused without a reason');
    stats.count(`refused: ${handshake.failure.replace(/".*|\d+.*/s, '...')}`);
  }
  return handshake.serverInfo;
}
