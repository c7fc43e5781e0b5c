/*
 * A simulated socket connection between an NBD client and the daemon. It consists of two pipes with
 * limited buffers.
 */

import type { Prng } from '../../support/util/prng.ts';
import type { SimClock } from '../harness/clock.ts';
import { Pipe, type Receiver } from './pipe.ts';

/** One end of a connection. */
export interface Peer extends Receiver {
  /** Called when the connection has been reset or has timed out. */
  onLost(): void;
}

const NULL_PEER: Peer = {
  onData: (bytes) => bytes.length,
  onEnd: () => undefined,
  onLost: () => undefined,
};

/** The possible buffer sizes of each direction, in bytes. */
const CAPACITIES = [600, 5000, 70_000] as const;
/** The possible delays until one side notices that its peer is gone. */
const DETECTION_DELAYS_MS = [1, 50, 1000, 8000] as const;

/** Both directions of a connection, with the faults that a network can cause. */
export class SimWire {
  readonly toServer: Pipe;
  readonly toClient: Pipe;
  isLost = false;
  private client: Peer = NULL_PEER;
  private server: Peer = NULL_PEER;
  private readonly clock: SimClock;
  private readonly prng: Prng;

  constructor(clock: SimClock, prng: Prng) {
    this.clock = clock;
    this.prng = prng;
    this.toServer = new Pipe(clock, prng, prng.pick(CAPACITIES));
    this.toClient = new Pipe(clock, prng, prng.pick(CAPACITIES));
    for (const pipe of [this.toServer, this.toClient]) {
      pipe.onCut = (): void => {
        // Stop the pipe explicitly, because `reset` does nothing if one side has already dropped
        // the connection.
        pipe.stop();
        this.reset();
      };
    }
  }

  set clientEnd(peer: Peer) {
    this.client = peer;
    this.toClient.receiver = peer;
  }

  set serverEnd(peer: Peer) {
    this.server = peer;
    this.toServer.receiver = peer;
  }

  /**
   * Resets the connection. Bytes in transit are lost, and both sides are notified shortly
   * afterward. Does nothing if the connection is already lost.
   */
  reset(): void {
    if (this.isLost) return;
    this.isLost = true;
    this.toServer.stop();
    this.toClient.stop();
    const { client, server, clock, prng } = this;
    clock.schedule(prng.below(50), () => server.onLost());
    clock.schedule(prng.below(50), () => client.onLost());
  }

  /**
   * Resets the connection after `bytes` more bytes have been delivered in the given direction,
   * possibly in the middle of a message.
   */
  resetAfter(direction: 'to the server' | 'to the client', bytes: number): void {
    (direction === 'to the server' ? this.toServer : this.toClient).cutAfter(bytes);
  }

  /**
   * Makes the client abandon the connection without notifying the server. Requests already sent may
   * still arrive, late, and replies fill the server's socket. Returns the milliseconds until the
   * server notices. Does nothing and returns 0 if the connection is already lost.
   */
  dropClientSide(): number {
    if (this.isLost) return 0;
    this.isLost = true;
    const { client, server, clock, prng } = this;
    this.client = NULL_PEER;
    this.toClient.receiver = { ...NULL_PEER, onData: () => 0 };
    const ms = prng.pick(DETECTION_DELAYS_MS);
    this.toServer.stall(1000 * prng.below(ms + 1));
    clock.schedule(1, () => client.onLost());
    clock.schedule(1000 * ms, () => {
      this.toServer.stop();
      this.toClient.stop();
      server.onLost();
    });
    return ms;
  }

  /**
   * Drops the server's end at once while the client keeps waiting. Returns the milliseconds until
   * the client notices. Does nothing and returns 0 if the connection is already lost.
   */
  dropServerSide(): number {
    if (this.isLost) return 0;
    this.isLost = true;
    const { client, server, clock, prng } = this;
    this.server = NULL_PEER;
    this.toServer.stop();
    this.toClient.stop();
    const ms = prng.pick(DETECTION_DELAYS_MS);
    clock.schedule(1, () => server.onLost());
    clock.schedule(1000 * ms, () => client.onLost());
    return ms;
  }

  /** Suspends delivery in both directions for `us` microseconds. */
  stall(us: number): void {
    this.toServer.stall(us);
    this.toClient.stall(us);
  }
}
