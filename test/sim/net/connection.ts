/*
 * A simulated TCP connection between the mirror host and the NBD server of a remote leg. Buffers
 * are unlimited, latency is random, and the connection can stall, close or be partitioned.
 */

import type { Prng } from '../../support/util/prng.ts';
import type { SimClock } from '../harness/clock.ts';

/**
 * How an endpoint learns that the connection has ended: the peer closed or reset it, or the peer
 * became unreachable.
 */
export type ConnectionEnd = 'closed by peer' | 'timed out';

/** One end of a connection. */
export interface Endpoint {
  onData(bytes: Uint8Array): void;
  onClose(cause: ConnectionEnd): void;
}

const NULL_ENDPOINT: Endpoint = { onData: () => undefined, onClose: () => undefined };

/** The maximum latency of a segment. */
const MAX_LATENCY_US = 200;

/**
 * One direction of a connection. Bytes arrive in order, after a random delay, and sometimes split
 * in two.
 */
class Channel {
  receiver: Endpoint = NULL_ENDPOINT;
  isClosed = false;
  private readonly clock: SimClock;
  private readonly prng: Prng;
  private readonly deliveries: (() => void)[] = [];
  private lastDeliveryUs = 0;
  private stalledUntilUs = 0;

  constructor(clock: SimClock, prng: Prng) {
    this.clock = clock;
    this.prng = prng;
  }

  /**
   * Schedules the delivery of `bytes`, without copying them. A closed channel silently discards
   * them.
   */
  send(bytes: Uint8Array): void {
    if (this.isClosed || bytes.length === 0) return;
    const { prng } = this;
    const isSplit = bytes.length > 1 && prng.ratio(1, 4);
    const first = isSplit ? 1 + prng.below(bytes.length - 1) : bytes.length;
    this.scheduleDelivery(() => this.receiver.onData(bytes.subarray(0, first)));
    if (first < bytes.length)
      this.scheduleDelivery(() => this.receiver.onData(bytes.subarray(first)));
  }

  /** Closes the channel. The receiver is notified after all data that was sent earlier. */
  end(cause: ConnectionEnd): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.scheduleDelivery(() => this.receiver.onClose(cause));
  }

  /** Delays all data sent from now on until at least `us` microseconds have passed. */
  stall(us: number): void {
    this.stalledUntilUs = Math.max(this.stalledUntilUs, this.clock.nowMs() * 1000 + us);
  }

  /**
   * Schedules `deliver` after a random latency, but not before the end of a stall or before an
   * earlier delivery.
   */
  private scheduleDelivery(deliver: () => void): void {
    const nowUs = this.clock.nowMs() * 1000;
    const deliveryUs = Math.max(
      nowUs + 1 + this.prng.below(MAX_LATENCY_US),
      this.stalledUntilUs,
      this.lastDeliveryUs,
    );
    this.lastDeliveryUs = deliveryUs;
    // Each event delivers the head of the queue, so that rounding of the due times cannot reorder
    // the data.
    this.deliveries.push(deliver);
    this.clock.schedule(deliveryUs - nowUs, () => this.deliveries.shift()?.());
  }
}

/** Both directions of a connection, with the faults that a network can cause. */
export class SimConnection {
  readonly toServer: Channel;
  readonly toClient: Channel;
  private readonly clock: SimClock;
  private readonly prng: Prng;

  constructor(clock: SimClock, prng: Prng) {
    this.clock = clock;
    this.prng = prng;
    this.toServer = new Channel(clock, prng);
    this.toClient = new Channel(clock, prng);
  }

  /** Stalls both directions. */
  stall(us: number): void {
    this.toServer.stall(us);
    this.toClient.stall(us);
  }

  /**
   * Simulates a network partition. The client sees the connection time out at once. Data already
   * sent still reaches the server, which notices the end up to five seconds later.
   */
  partition(): void {
    this.toClient.isClosed = true;
    const { receiver } = this.toClient;
    this.toClient.receiver = NULL_ENDPOINT;
    this.clock.schedule(1, () => receiver.onClose('timed out'));
    this.toServer.stall(this.prng.below(5_000_000));
    this.toServer.end('timed out');
  }

  /**
   * Simulates a relay that holds back the client's data for `holdUs`, and closes the connection toward the
   * client after `closeUs`. The server notices nothing, and still receives the data.
   */
  forgeClose(closeUs: number, holdUs: number): void {
    this.toServer.stall(holdUs);
    this.clock.schedule(closeUs, () => this.toClient.end('closed by peer'));
  }

  /**
   * Closes the server's socket. Data already sent to the client still arrives, but data sent to the
   * server is lost.
   */
  closeServerSide(): void {
    this.toServer.receiver = NULL_ENDPOINT;
    this.toServer.isClosed = true;
    this.toClient.end('closed by peer');
  }
}
