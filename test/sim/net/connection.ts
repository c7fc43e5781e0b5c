import type { Prng } from '../../../core/base/prng.ts';
import type { SimClock } from '../harness/clock.ts';

/** How an end is learnt of: the other side closed or reset it, or the network gave up. */
export type ConnectionEnd = 'by the other side' | 'out of sight';

/** One end of a connection. */
export interface Endpoint {
  onData(bytes: Uint8Array): void;
  onClose(cause: ConnectionEnd): void;
}

const NULL_ENDPOINT: Endpoint = { onData: () => undefined, onClose: () => undefined };

/** Longest way of a segment, in microseconds. */
const MAX_LATENCY_US = 200;

/** One direction: bytes arrive in order, in pieces, as late as the network likes. */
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

  send(bytes: Uint8Array): void {
    if (this.isClosed || bytes.length === 0) return;
    const { prng } = this;
    const isSplit = bytes.length > 1 && prng.ratio(1, 4);
    const first = isSplit ? 1 + prng.below(bytes.length - 1) : bytes.length;
    this.scheduleDelivery(() => this.receiver.onData(bytes.subarray(0, first)));
    if (first < bytes.length)
      this.scheduleDelivery(() => this.receiver.onData(bytes.subarray(first)));
  }

  /** Behind all that was sent. */
  end(cause: ConnectionEnd): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.scheduleDelivery(() => this.receiver.onClose(cause));
  }

  /** Nothing arrives for so long; then all of it. */
  stall(us: number): void {
    this.stalledUntilUs = Math.max(this.stalledUntilUs, this.clock.nowMs() * 1000 + us);
  }

  private scheduleDelivery(deliver: () => void): void {
    const nowUs = this.clock.nowMs() * 1000;
    const deliveryUs = Math.max(
      nowUs + 1 + this.prng.below(MAX_LATENCY_US),
      this.stalledUntilUs,
      this.lastDeliveryUs,
    );
    this.lastDeliveryUs = deliveryUs;
    // In order whatever the clock rounds: each event brings what is first in line.
    this.deliveries.push(deliver);
    this.clock.schedule(deliveryUs - nowUs, () => this.deliveries.shift()?.());
  }
}

/** A connection of a client with a server, and what a network can do to it. */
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

  /** Both directions wait. */
  stall(us: number): void {
    this.toServer.stall(us);
    this.toClient.stall(us);
  }

  /**
   * The client's machine gives the connection up; what is on its way to the server arrives all the
   * same, and the server learns of the end long after.
   */
  partition(): void {
    this.toClient.isClosed = true;
    const { receiver } = this.toClient;
    this.toClient.receiver = NULL_ENDPOINT;
    this.clock.schedule(1, () => receiver.onClose('out of sight'));
    this.toServer.stall(this.prng.below(5_000_000));
    this.toServer.end('out of sight');
  }

  /** The server's side is gone: what it had sent may arrive, what is on its way to it never does. */
  closeServerSide(): void {
    this.toServer.receiver = NULL_ENDPOINT;
    this.toServer.isClosed = true;
    this.toClient.end('by the other side');
  }
}
