import type { Prng } from '../../../core/base/prng.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { COMMAND, COMMAND_FLAG, CONTEXT, NBD_ERROR } from '../../../core/nbd/proto.ts';
import { concat } from '../../support/util/hex.ts';
import { extendedRequest, request, words } from '../../support/nbd/messages.ts';
import { badAnswer } from '../checkers/c1-answered-once.ts';
import { checkAllocation } from '../checkers/c5-allocation.ts';
import type { Front } from './frontend.ts';
import type { ClientLink } from './link.ts';
import { payload, Rogue } from './rogue.ts';

const { EINVAL, EIO, ENOSPC, ESHUTDOWN } = NBD_ERROR;
/** x-dmiod:mirror has four bits. */
const MIRROR_BITS = 15;

/** Something happens to a connection, or a client asks what changes nothing. Returns what, for the trace. */
export function disturb(front: Front, prng: Prng): string {
  if (front.host === null || front.isShuttingDown) return 'nothing';
  if (prng.ratio(1, 8)) {
    const rogue = new Rogue(front);
    front.rogues.add(rogue);
    return `a rogue: ${rogue.deed}`;
  }
  const ready = front.links.filter(({ standing }) => standing === 'ready');
  if (ready.length === 0) return 'nothing';
  const link = prng.pick(ready);
  const what = prng.ratio(1, 2) ? new Probe(link, front, prng).ask() : harm(link, prng);
  return `${link.name}: ${what}`;
}

function harm(link: ClientLink, prng: Prng): string {
  const { wire } = link;
  if (wire === null) return 'nothing';
  const deed = prng.pick([
    'reset',
    'cut to the server',
    'cut to the client',
    'stall',
    'deaf',
    'lose the client',
    'lose the server',
    'DISC',
    'close',
  ] as const);
  if (deed !== 'stall' && deed !== 'deaf' && deed !== 'DISC' && deed !== 'close')
    link.isExpected = true;
  switch (deed) {
    case 'reset':
      wire.reset();
      return deed;
    case 'cut to the server':
      wire.resetAfter('to the server', prng.pick([0, prng.below(60), prng.below(5000)]));
      return deed;
    case 'cut to the client':
      wire.resetAfter('to the client', prng.pick([0, prng.below(60), prng.below(5000)]));
      return deed;
    case 'stall':
    case 'deaf': {
      const ms = prng.pick([1, 20, 300, 3000, 20_000]);
      link.trouble(ms);
      if (deed === 'deaf') link.beDeaf(ms);
      else wire.stall(1000 * ms);
      return `${deed} for ${ms} ms`;
    }
    case 'lose the client':
      return `${deed}, the server ${wire.loseClient()} ms later`;
    case 'lose the server': {
      const ms = wire.loseServer();
      link.trouble(ms);
      return `${deed}, the client ${ms} ms later`;
    }
    case 'DISC':
    case 'close':
      link.leave(deed === 'DISC');
      return deed;
  }
}

/** A request that no model has to know: what it is answered with is judged here. */
class Probe {
  private readonly link: ClientLink;
  private readonly front: Front;
  private readonly prng: Prng;

  constructor(link: ClientLink, front: Front, prng: Prng) {
    this.link = link;
    this.front = front;
    this.prng = prng;
  }

  /** Returns what, for the trace. */
  ask(): string {
    const status = (): string => this.status();
    const asks = [
      () => this.cache(),
      status,
      status,
      status,
      () => this.mistake(),
      () => this.pastTheEnd(),
      () => this.ofNothing(),
    ];
    return this.prng.pick(asks)();
  }

  private get isExtended(): boolean {
    return this.link.style === REPLY_STYLE.EXTENDED;
  }

  /** `wanted`: errors of which one is right; 0 among them: it may go well. */
  private send(
    type: number,
    flags: number,
    [offset, bytes]: readonly [number, number],
    wanted: readonly number[],
    body?: Uint8Array,
  ): void {
    const { front, link } = this;
    this.link.sendHead(
      { type, flags, offset, lengthBytes: bytes },
      {
        data: type === COMMAND.READ && bytes <= front.sizeBytes ? new Uint8Array(bytes) : null,
        done: (error) => {
          const isRight = wanted.includes(error) || (error === ESHUTDOWN && front.isShuttingDown);
          if (isRight) return;
          badAnswer(link.name, `error ${error} for command ${type} ${offset}+${bytes}`);
        },
      },
      body,
    );
  }

  private range(): readonly [number, number] {
    const { prng, front } = this;
    const offset = prng.below(front.sizeBytes);
    const bytes = prng.between(1, front.sizeBytes - offset);
    return [offset, bytes];
  }

  /** It may fail where legs fail, or the record of who has left. */
  private cache(): string {
    const { atlas, recorderFailureRate } = this.front.world.options;
    const isCalm = atlas === 'calm' && recorderFailureRate === 0;
    this.send(COMMAND.CACHE, 0, this.range(), isCalm ? [0] : [0, EIO]);
    return 'CACHE';
  }

  /** proto.md: SHOULD EINVAL, and the connection lives. */
  private mistake(): string {
    const { prng } = this;
    const flag = prng.pick([COMMAND_FLAG.NO_HOLE, COMMAND_FLAG.REQ_ONE, 1 << 9]);
    if (prng.ratio(1, 2)) this.send(COMMAND.READ, flag, [0, 512], [EINVAL]);
    else this.send(prng.pick([8, 9, 77]), 0, this.range(), [EINVAL]);
    return 'mistake';
  }

  private ofNothing(): string {
    const type = this.prng.pick([COMMAND.READ, COMMAND.WRITE_ZEROES, COMMAND.TRIM, COMMAND.CACHE]);
    this.send(type, 0, [0, 0], [0]);
    return 'of no bytes';
  }

  /** A WRITE that is refused has a payload all the same: here it looks like requests. */
  private pastTheEnd(): string {
    const { prng, front } = this;
    const what = 'past the end';
    if (prng.ratio(1, 2)) {
      this.send(COMMAND.READ, 0, [front.sizeBytes - 512, 1024], [EINVAL]);
      return what;
    }
    const flags = this.isExtended ? COMMAND_FLAG.PAYLOAD_LEN : 0;
    const write = this.isExtended ? extendedRequest : request;
    const one = write({ type: COMMAND.WRITE, flags }, payload(512));
    const body = concat(...Array.from({ length: prng.between(1, 6) }, () => one));
    this.send(COMMAND.WRITE, flags, [front.sizeBytes - 512, body.length], [ENOSPC], body);
    return what;
  }

  /** base:allocation and x-dmiod:mirror, of all contexts or, by payload, of one. */
  private status(): string {
    const { link, prng, front, isExtended } = this;
    const { world } = front;
    const { contexts } = link;
    const ids = [...contexts.keys()];
    const [offset, bytes] = this.range();
    if (ids.length === 0) {
      const isKnown = link.style !== REPLY_STYLE.SIMPLE;
      this.send(COMMAND.BLOCK_STATUS, 0, [offset, bytes], [EINVAL]);
      return isKnown ? 'status without a context' : 'status without chunks';
    }
    const isOne = prng.ratio(1, 3);
    const some = isExtended && prng.ratio(1, 2) ? [prng.pick(ids)] : ids;
    const isPart = isExtended && some.length < ids.length;
    const body = isPart ? words(0, bytes, ...some) : undefined;
    const flags = (isOne ? COMMAND_FLAG.REQ_ONE : 0) | (isPart ? COMMAND_FLAG.PAYLOAD_LEN : 0);
    const from = world.step;
    link.sendHead(
      { type: COMMAND.BLOCK_STATUS, flags, offset, lengthBytes: body?.length ?? bytes },
      {
        contexts: some,
        effectBytes: bytes,
        done: (error) => {
          if (error === 0 || (error === ESHUTDOWN && front.isShuttingDown)) return;
          badAnswer(link.name, `error ${error} for a status of ${offset}+${bytes}`);
        },
        extent: (context, at, length, bits) => {
          if (contexts.get(context) === CONTEXT.ALLOCATION)
            checkAllocation(world, from, { offset: at, bytes: length, flags: bits });
          else if (bits > MIRROR_BITS) badAnswer(link.name, `a mirror's state of ${bits}`);
        },
      },
      body,
    );
    return 'status';
  }
}
