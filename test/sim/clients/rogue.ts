import { COMMAND, OPTION } from '../../../core/nbd/proto.ts';
import { concat } from '../../support/util/hex.ts';
import { clientFlags, infoData, option, request } from '../../support/nbd/messages.ts';
import type { Front } from './frontend.ts';
import { SimWire, type Peer } from './wire.ts';

/** What a rogue writes, if anybody lets him: the tag of no write. */
const ROGUE_TAG = 0x7badbad7;
const STAYS_MS = [1, 100, 5000, 90_000] as const;
const MANY = 300;
const HELLO = concat(clientFlags(3), option(OPTION.GO, infoData('sim')));

/** All that a client sends who misbehaves, or has died in the middle of it. */
const DEEDS: Readonly<Record<string, (front: Front) => Uint8Array>> = {
  garbage: noise,
  'half an option': (front) => cut(front, HELLO),
  'garbage for a request': (front) => concat(HELLO, Uint8Array.of(1, 2, 3, 4), noise(front)),
  'half a request': (front) => concat(HELLO, cut(front, ask(front, COMMAND.WRITE, 0, 512))),
  'half a payload': (front) => {
    const bytes = 512 * front.prng.between(1, front.sizeBytes / 512);
    return concat(HELLO, ask(front, COMMAND.WRITE, 0, bytes), cut(front, payload(bytes)));
  },
  'takes no replies': (front) => {
    const { prng, sizeBytes } = front;
    const reads = Array.from({ length: MANY }, () => {
      const bytes = prng.ratio(1, 4) ? sizeBytes : 512 * prng.between(1, 8);
      return ask(front, COMMAND.READ, 0, Math.min(bytes, sizeBytes));
    });
    return concat(HELLO, ...reads);
  },
  'asks small things without end': (front) =>
    concat(HELLO, ...Array.from({ length: 2 * MANY }, () => ask(front, COMMAND.READ, 0, 1))),
  'a WRITE nobody would read': (front) =>
    concat(HELLO, ask(front, COMMAND.WRITE, 0, 2 ** 28), payload(4096)),
  'a refused WRITE, in part': (front) =>
    concat(HELLO, ask(front, COMMAND.WRITE, front.sizeBytes, 8192), cut(front, payload(8192))),
};

/** A client that misbehaves. Nobody judges what it is answered. */
export class Rogue implements Peer {
  readonly deed: string;
  private readonly front: Front;
  private readonly wire: SimWire;
  private readonly bytes: Uint8Array;
  private at = 0;

  constructor(front: Front) {
    const { prng, clock, host } = front;
    this.front = front;
    const [deed, script] = prng.pick(Object.entries(DEEDS));
    this.deed = deed;
    this.wire = new SimWire(clock, prng);
    this.bytes = script(front);
    this.wire.clientEnd = this;
    this.wire.toServer.onRoom = (): void => this.pump();
    host?.accept(this.wire);
    this.pump();
    clock.in(1000 * prng.pick(STAYS_MS), () => this.leave());
  }

  leave(): void {
    if (this.front.prng.ratio(1, 2)) this.wire.toServer.end();
    this.front.clock.in(1000, () => this.wire.reset());
  }

  received(bytes: Uint8Array): number {
    return this.deed === 'takes no replies' ? 0 : bytes.length;
  }

  inputEnded(): void {
    this.wire.reset();
  }

  lost(): void {
    this.at = this.bytes.length;
  }

  private pump(): void {
    this.at += this.wire.toServer.write(this.bytes, this.at, this.bytes.length);
  }
}

function noise({ prng }: Front): Uint8Array {
  return Uint8Array.from({ length: prng.between(1, 400) }, () => prng.below(256));
}

function cut({ prng }: Front, bytes: Uint8Array): Uint8Array {
  return bytes.subarray(0, prng.below(bytes.length));
}

function ask({ prng }: Front, type: number, offset: number, length: number): Uint8Array {
  return request({ type, cookie: prng.u32(), offset, length });
}

/** Sectors of a WRITE that must not happen. */
export function payload(bytes: number): Uint8Array {
  return new Uint8Array(new Uint32Array(bytes / 4).fill(ROGUE_TAG).buffer);
}
