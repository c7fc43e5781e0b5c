/*
 * Disturbs the simulated NBD clients. A disturbance is a connection fault, a misbehaving ("rogue")
 * client, or a probe request that changes no data. proto.md is the NBD protocol specification. A
 * link is the client's end of one connection, and the trace is the event log of a simulation run.
 */

import type { Prng } from '../../support/util/prng.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { COMMAND, COMMAND_FLAG, CONTEXT, NBD_ERROR } from '../../../core/nbd/proto.ts';
import { concatBytes } from '../../support/util/hex.ts';
import { encodeExtendedRequest, encodeRequest, encodeUint32s } from '../../support/nbd/messages.ts';
import { failBadReply } from '../checkers/c1-answered-once.ts';
import { checkAllocation } from '../checkers/c5-allocation.ts';
import type { NbdFrontend } from './frontend.ts';
import type { ClientLink } from './link.ts';
import { createRoguePayload, RogueClient } from './rogue.ts';

const { EINVAL, EIO, ENOSPC, ESHUTDOWN } = NBD_ERROR;
/** The mask of the four status bits that the `x-dmiod:mirror` metadata context defines. */
const MIRROR_BITS = 15;

/**
 * Applies one random disturbance and returns a description for the trace. Returns "nothing" if the
 * daemon is down or shutting down, or if no connection is ready for the chosen disturbance.
 */
export function injectClientFault(frontend: NbdFrontend, prng: Prng): string {
  if (frontend.host === null || frontend.isShuttingDown) return 'nothing';
  if (prng.ratio(1, 8)) {
    const rogue = new RogueClient(frontend);
    frontend.rogues.add(rogue);
    return `rogue client: ${rogue.misbehavior}`;
  }
  const ready = frontend.links.filter(({ state }) => state === 'ready');
  if (ready.length === 0) return 'nothing';
  const link = prng.pick(ready);
  const description = prng.ratio(1, 2)
    ? new ProbeRequest(link, frontend, prng).sendRandom()
    : injectConnectionFault(link, prng);
  return `${link.name}: ${description}`;
}

/**
 * Injects one random fault into the link's connection, and returns a description for the trace. The
 * fault is a reset (at once or after some more bytes), a stall, a pause in reading replies, the
 * silent loss of either end, or an orderly close. Also marks the link, so that the resulting delay
 * or disconnect does not count as a bug.
 */
function injectConnectionFault(link: ClientLink, prng: Prng): string {
  const { wire } = link;
  if (wire === null) return 'nothing';
  const fault = prng.pick([
    'reset',
    'cut to the server',
    'cut to the client',
    'stall',
    'stop reading',
    'lose the client',
    'lose the server',
    'DISC',
    'close',
  ] as const);
  if (fault !== 'stall' && fault !== 'stop reading' && fault !== 'DISC' && fault !== 'close')
    link.isLossExpected = true;
  switch (fault) {
    case 'reset':
      wire.reset();
      return fault;
    case 'cut to the server':
      wire.resetAfter('to the server', prng.pick([0, prng.below(60), prng.below(5000)]));
      return fault;
    case 'cut to the client':
      wire.resetAfter('to the client', prng.pick([0, prng.below(60), prng.below(5000)]));
      return fault;
    case 'stall':
    case 'stop reading': {
      const ms = prng.pick([1, 20, 300, 3000, 20_000]);
      link.markFaulty(ms);
      if (fault === 'stop reading') link.pauseReading(ms);
      else wire.stall(1000 * ms);
      return `${fault} for ${ms} ms`;
    }
    case 'lose the client':
      return `${fault}, the server ${wire.dropClientSide()} ms later`;
    case 'lose the server': {
      const ms = wire.dropServerSide();
      link.markFaulty(ms);
      return `${fault}, the client ${ms} ms later`;
    }
    case 'DISC':
    case 'close':
      link.disconnect(fault === 'DISC');
      return fault;
  }
}

/**
 * Sends a request that changes no data, and checks the reply. The simulator's model of the sector
 * contents need not track such a request.
 */
class ProbeRequest {
  private readonly link: ClientLink;
  private readonly frontend: NbdFrontend;
  private readonly prng: Prng;

  constructor(link: ClientLink, frontend: NbdFrontend, prng: Prng) {
    this.link = link;
    this.frontend = frontend;
    this.prng = prng;
  }

  /** Sends a random probe and returns a description for the trace. */
  sendRandom(): string {
    const status = (): string => this.sendBlockStatus();
    const choices = [
      () => this.sendCache(),
      status,
      status,
      status,
      () => this.sendInvalid(),
      () => this.sendOutOfRange(),
      () => this.sendZeroLength(),
    ];
    return this.prng.pick(choices)();
  }

  private get isExtended(): boolean {
    return this.link.style === REPLY_STYLE.EXTENDED;
  }

  /**
   * Sends a request and fails the run unless the reply's error is in `allowedErrors`, where 0 means
   * success. ESHUTDOWN is also accepted during a shutdown.
   */
  private send(
    type: number,
    flags: number,
    [offset, bytes]: readonly [number, number],
    allowedErrors: readonly number[],
    body?: Uint8Array,
  ): void {
    const { frontend, link } = this;
    this.link.sendRequest(
      { type, flags, offset, lengthBytes: bytes },
      {
        data: type === COMMAND.READ && bytes <= frontend.sizeBytes ? new Uint8Array(bytes) : null,
        onDone: (error) => {
          const isAllowed =
            allowedErrors.includes(error) || (error === ESHUTDOWN && frontend.isShuttingDown);
          if (isAllowed) return;
          failBadReply(link.name, `error ${error} for command ${type} ${offset}+${bytes}`);
        },
      },
      body,
    );
  }

  /** Returns the byte offset and length of a random nonempty range within the export. */
  private pickRange(): readonly [number, number] {
    const { prng, frontend } = this;
    const offset = prng.below(frontend.sizeBytes);
    const bytes = prng.between(1, frontend.sizeBytes - offset);
    return [offset, bytes];
  }

  /** Sends NBD_CMD_CACHE, which may fail only in runs with leg faults. */
  private sendCache(): string {
    const { atlas } = this.frontend.sim.options;
    const isCalm = atlas === 'calm';
    this.send(COMMAND.CACHE, 0, this.pickRange(), isCalm ? [0] : [0, EIO]);
    return 'CACHE';
  }

  /**
   * Sends an invalid flag or an unknown command. According to proto.md, the server should reply
   * EINVAL and keep the connection.
   */
  private sendInvalid(): string {
    const { prng } = this;
    const flag = prng.pick([COMMAND_FLAG.NO_HOLE, COMMAND_FLAG.REQ_ONE, 1 << 9]);
    if (prng.ratio(1, 2)) this.send(COMMAND.READ, flag, [0, 512], [EINVAL]);
    else this.send(prng.pick([8, 9, 77]), 0, this.pickRange(), [EINVAL]);
    return 'invalid request';
  }

  /** Sends a READ, WRITE_ZEROES, TRIM or CACHE of length 0, which must succeed. */
  private sendZeroLength(): string {
    const type = this.prng.pick([COMMAND.READ, COMMAND.WRITE_ZEROES, COMMAND.TRIM, COMMAND.CACHE]);
    this.send(type, 0, [0, 0], [0]);
    return 'zero-length request';
  }

  /**
   * Sends a READ or WRITE that crosses the end of the export, and expects EINVAL or ENOSPC,
   * respectively. The WRITE's payload consists of valid requests, which the server would execute if
   * it failed to skip the payload.
   */
  private sendOutOfRange(): string {
    const { prng, frontend } = this;
    const description = 'past the end';
    if (prng.ratio(1, 2)) {
      this.send(COMMAND.READ, 0, [frontend.sizeBytes - 512, 1024], [EINVAL]);
      return description;
    }
    const flags = this.isExtended ? COMMAND_FLAG.PAYLOAD_LEN : 0;
    const encode = this.isExtended ? encodeExtendedRequest : encodeRequest;
    const embeddedRequest = encode({ type: COMMAND.WRITE, flags }, createRoguePayload(512));
    const body = concatBytes(...Array.from({ length: prng.between(1, 6) }, () => embeddedRequest));
    this.send(COMMAND.WRITE, flags, [frontend.sizeBytes - 512, body.length], [ENOSPC], body);
    return description;
  }

  /**
   * Sends NBD_CMD_BLOCK_STATUS and checks the extents. With extended headers, a payload sometimes
   * selects a single metadata context. If the connection has negotiated no context, the server must
   * reply EINVAL.
   */
  private sendBlockStatus(): string {
    const { link, prng, frontend, isExtended } = this;
    const { sim } = frontend;
    const { contexts } = link;
    const ids = [...contexts.keys()];
    const [offset, bytes] = this.pickRange();
    if (ids.length === 0) {
      const isStructured = link.style !== REPLY_STYLE.SIMPLE;
      this.send(COMMAND.BLOCK_STATUS, 0, [offset, bytes], [EINVAL]);
      return isStructured ? 'status without a context' : 'status without chunks';
    }
    const isReqOne = prng.ratio(1, 3);
    const selectedIds = isExtended && prng.ratio(1, 2) ? [prng.pick(ids)] : ids;
    const isSubset = isExtended && selectedIds.length < ids.length;
    const body = isSubset ? encodeUint32s(0, bytes, ...selectedIds) : undefined;
    const flags = (isReqOne ? COMMAND_FLAG.REQ_ONE : 0) | (isSubset ? COMMAND_FLAG.PAYLOAD_LEN : 0);
    const submitStep = sim.step;
    link.sendRequest(
      { type: COMMAND.BLOCK_STATUS, flags, offset, lengthBytes: body?.length ?? bytes },
      {
        contexts: selectedIds,
        effectBytes: bytes,
        onDone: (error) => {
          if (error === 0 || (error === ESHUTDOWN && frontend.isShuttingDown)) return;
          failBadReply(link.name, `error ${error} for a status of ${offset}+${bytes}`);
        },
        onExtent: (context, position, length, bits) => {
          if (contexts.get(context) === CONTEXT.ALLOCATION)
            checkAllocation(sim, submitStep, { offset: position, bytes: length, flags: bits });
          else if (bits > MIRROR_BITS) failBadReply(link.name, `invalid mirror state ${bits}`);
        },
      },
      body,
    );
    return 'status';
  }
}
