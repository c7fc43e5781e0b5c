/*
 * Simulated NBD clients that violate the protocol or try to exhaust the server. They must neither
 * change any data nor disturb the well-behaved clients.
 */

import { COMMAND, OPTION } from '../../../core/nbd/proto.ts';
import { concatBytes } from '../../support/util/hex.ts';
import {
  encodeClientFlags,
  encodeInfoData,
  encodeOption,
  encodeRequest,
} from '../../support/nbd/messages.ts';
import type { NbdFrontend } from './frontend.ts';
import { SimWire, type Peer } from './wire.ts';

/**
 * The content of rogue write payloads. No legitimate write uses this value, so the checkers detect
 * it on a disk.
 */
const ROGUE_TAG = 0x7badbad7;
const LIFETIMES_MS = [1, 100, 5000, 90_000] as const;
const FLOOD_REQUESTS = 300;
const HANDSHAKE = concatBytes(encodeClientFlags(3), encodeOption(OPTION.GO, encodeInfoData('sim')));

/** For each kind of misbehavior, a generator of the client's entire byte stream. */
const MISBEHAVIORS: Readonly<Record<string, (frontend: NbdFrontend) => Uint8Array>> = {
  garbage: genGarbage,
  'half an option': (frontend) => truncateRandomly(frontend, HANDSHAKE),
  'garbage for a request': (frontend) =>
    concatBytes(HANDSHAKE, Uint8Array.of(1, 2, 3, 4), genGarbage(frontend)),
  'half a request': (frontend) =>
    concatBytes(
      HANDSHAKE,
      truncateRandomly(frontend, buildRequest(frontend, COMMAND.WRITE, 0, 512)),
    ),
  'half a payload': (frontend) => {
    const bytes = 512 * frontend.prng.between(1, frontend.sizeBytes / 512);
    return concatBytes(
      HANDSHAKE,
      buildRequest(frontend, COMMAND.WRITE, 0, bytes),
      truncateRandomly(frontend, createRoguePayload(bytes)),
    );
  },
  'never reads replies': (frontend) => {
    const { prng, sizeBytes } = frontend;
    const reads = Array.from({ length: FLOOD_REQUESTS }, () => {
      const bytes = prng.ratio(1, 4) ? sizeBytes : 512 * prng.between(1, 8);
      return buildRequest(frontend, COMMAND.READ, 0, Math.min(bytes, sizeBytes));
    });
    return concatBytes(HANDSHAKE, ...reads);
  },
  'a flood of small reads': (frontend) =>
    concatBytes(
      HANDSHAKE,
      ...Array.from({ length: 2 * FLOOD_REQUESTS }, () =>
        buildRequest(frontend, COMMAND.READ, 0, 1),
      ),
    ),
  'an oversized WRITE': (frontend) =>
    concatBytes(
      HANDSHAKE,
      buildRequest(frontend, COMMAND.WRITE, 0, 2 ** 28),
      createRoguePayload(4096),
    ),
  'half an out-of-range WRITE': (frontend) =>
    concatBytes(
      HANDSHAKE,
      buildRequest(frontend, COMMAND.WRITE, frontend.sizeBytes, 8192),
      truncateRandomly(frontend, createRoguePayload(8192)),
    ),
};

/**
 * A client that sends one random misbehavior and disconnects after a random time. Its replies are
 * not checked.
 */
export class RogueClient implements Peer {
  readonly misbehavior: string;
  private readonly frontend: NbdFrontend;
  private readonly wire: SimWire;
  private readonly bytes: Uint8Array;
  private sentBytes = 0;

  constructor(frontend: NbdFrontend) {
    const { prng, clock, host } = frontend;
    this.frontend = frontend;
    const [misbehavior, generate] = prng.pick(Object.entries(MISBEHAVIORS));
    this.misbehavior = misbehavior;
    this.wire = new SimWire(clock, prng);
    this.bytes = generate(frontend);
    this.wire.clientEnd = this;
    this.wire.toServer.onWritable = (): void => this.writeOutput();
    host?.accept(this.wire);
    this.writeOutput();
    clock.schedule(1000 * prng.pick(LIFETIMES_MS), () => this.disconnect());
  }

  /**
   * Resets the connection after one millisecond. In half of the cases, half-closes the connection
   * first.
   */
  disconnect(): void {
    if (this.frontend.prng.ratio(1, 2)) this.wire.toServer.end();
    this.frontend.clock.schedule(1000, () => this.wire.reset());
  }

  /**
   * Discards the server's output. The client that never reads replies consumes nothing, so that the
   * server's socket fills up.
   */
  onData(bytes: Uint8Array): number {
    return this.misbehavior === 'never reads replies' ? 0 : bytes.length;
  }

  onEnd(): void {
    this.wire.reset();
  }

  /** Stops sending. */
  onLost(): void {
    this.sentBytes = this.bytes.length;
  }

  private writeOutput(): void {
    this.sentBytes += this.wire.toServer.write(this.bytes, this.sentBytes, this.bytes.length);
  }
}

function genGarbage({ prng }: NbdFrontend): Uint8Array {
  return Uint8Array.from({ length: prng.between(1, 400) }, () => prng.below(256));
}

/** Returns a random prefix of `bytes`, which is never the whole and may be empty. */
function truncateRandomly({ prng }: NbdFrontend, bytes: Uint8Array): Uint8Array {
  return bytes.subarray(0, prng.below(bytes.length));
}

/** Encodes a request header with a random cookie and no payload. */
function buildRequest(
  { prng }: NbdFrontend,
  type: number,
  offset: number,
  length: number,
): Uint8Array {
  return encodeRequest({ type, cookie: prng.u32(), offset, length });
}

/** Returns the payload for a WRITE that the server must never execute. */
export function createRoguePayload(bytes: number): Uint8Array {
  return new Uint8Array(new Uint32Array(bytes / 4).fill(ROGUE_TAG).buffer);
}
