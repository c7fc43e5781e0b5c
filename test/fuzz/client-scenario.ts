// One story of the client's end: a handshake with a server of any kind, then bios to it, beside another.
import { Prng } from '../../core/base/prng.ts';
import { ClientHandshake, type ServerFacts } from '../../core/nbd/client-handshake.ts';
import { OPTION, REPLY, SIZE } from '../../core/nbd/proto.ts';
import { unfitness } from '../../core/remote/capabilities.ts';
import { concat } from '../support/util/hex.ts';
import { createManualLoop } from '../support/fakes/manual-loop.ts';
import { damaged, randomBytes } from './mutate.ts';
import { FarSide } from './remote-harness.ts';
import { expectThat, type Tally } from './finding.ts';
import { optionReply, straightServer, wildServer, type Offered } from './server-generator.ts';

/** Handshakes of a story: most end early. */
const HANDSHAKES = 6;
const HONEST: Offered = {
  sizeBytes: 2 ** 24,
  flags: 0x16d,
  isStructured: true,
  minimum: 1,
  isBeyond: false,
};

/** Plays the story of a seed. Throws what it finds. */
export function playClient(seed: number, tally: Tally): void {
  const prng = new Prng(seed);
  const loop = createManualLoop();
  const honest = negotiate(prng, tally, straightServer(prng, HONEST));
  expectThat(honest !== undefined, 'a server that keeps the rules was refused');
  const witness = new FarSide(loop, prng, tally, honest, true);
  const sides: FarSide[] = [];
  for (let i = prng.between(1, HANDSHAKES); i > 0; i -= 1) {
    const facts = negotiate(prng, tally, someServer(prng));
    if (facts === undefined) continue;
    expectThat(Number.isSafeInteger(facts.sizeBytes), `a size of ${facts.sizeBytes} was believed`);
    if (unfitness(facts, false) !== undefined || facts.sizeBytes < FarSide.LEAST_BYTES) continue;
    tally.count(`transmission, ${facts.isStructured ? 'structured' : 'simple'}`);
    sides.push(new FarSide(loop, prng, tally, facts, false));
  }
  for (let i = prng.between(50, 600); i > 0; i -= 1) prng.pick([witness, ...sides]).step();
  witness.expectServed();
  for (const side of [...sides, witness]) side.expectOver();
}

function someServer(prng: Prng): Uint8Array {
  const offered: Offered = {
    sizeBytes: prng.pick([2 ** 24, 2 ** 24, 2 ** 40]),
    flags: prng.ratio(2, 3) ? 0x16d : (prng.below(4096) & ~2) | 1,
    isStructured: prng.ratio(2, 3),
    minimum: prng.pick([1, 512, 4096, 65_536]),
    isBeyond: prng.ratio(1, 20),
  };
  if (prng.ratio(1, 20)) return randomBytes(prng, prng.between(1, 300));
  if (prng.ratio(2, 3)) return straightServer(prng, offered);
  const bytes = prng.ratio(1, 3) ? straightServer(prng, offered) : wildServer(prng, offered);
  return prng.ratio(1, 2) ? damaged(prng, bytes) : bytes;
}

function isOver({ state }: ClientHandshake): boolean {
  return state === 'TRANSMISSION' || state === 'CLOSED';
}

/** The same server behind an ACK of STARTTLS. */
function withTls(bytes: Uint8Array): Uint8Array {
  const ack = optionReply(OPTION.STARTTLS, REPLY.ACK);
  return concat(bytes.subarray(0, SIZE.GREETING), ack, bytes.subarray(SIZE.GREETING));
}

/** Undefined: it came to nothing. */
function negotiate(prng: Prng, tally: Tally, said: Uint8Array): ServerFacts | undefined {
  const wantsTls = prng.ratio(1, 5);
  const bytes = wantsTls ? withTls(said) : said;
  const handshake = new ClientHandshake('far', { write: () => undefined }, wantsTls);
  tally.streams += 1;
  const most = prng.pick([1, 20, 500, 100_000]);
  for (let at = 0; at < bytes.length && !isOver(handshake);) {
    const end = Math.min(bytes.length, at + prng.between(1, most));
    const taken = handshake.consume(bytes, at, end);
    tally.bytes += taken;
    const state: string = handshake.state;
    expectThat(
      ['TRANSMISSION', 'TLS'].includes(state) || taken === end - at,
      `bytes were left in ${state}`,
    );
    // The rest of the piece is taken for what comes over TLS.
    at += taken;
    if (state === 'TLS') {
      tally.count('TLS');
      handshake.secured();
    } else if (state === 'TRANSMISSION') break;
  }
  if (handshake.state === 'CLOSED') {
    expectThat(handshake.failure !== '', 'a server was refused without a reason');
    tally.count(`refused: ${handshake.failure.replace(/".*|\d+.*/s, '...')}`);
  }
  return handshake.facts;
}
