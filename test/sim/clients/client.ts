/*
 * A simulated NBD client. It queues the simulator's requests and distributes them over its
 * connections (`ClientLink`). An attempt is one transmission of a request on one connection.
 */

import type { NbdFrontend } from './frontend.ts';
import { ClientLink, type ClientRequest } from './link.ts';
import type { NegotiationOptions } from './negotiation.ts';

/** The connection and negotiation settings of one client. */
export interface ClientConfig extends NegotiationOptions {
  readonly connections: number;
  /** The maximum number of requests in flight on one connection. */
  readonly queueDepth: number;
}

const RECONNECT_DELAYS_MS = [1, 1, 20, 300] as const;

/**
 * A client with several connections to the same export. It resends an unanswered request on any of
 * its connections, as the Linux nbd driver and nbdkit's retry filter do.
 */
export class SimClient {
  readonly frontend: NbdFrontend;
  readonly index: number;
  readonly config: ClientConfig;
  readonly links: readonly ClientLink[];
  readonly queue: ClientRequest[] = [];

  constructor(frontend: NbdFrontend, index: number, config: ClientConfig) {
    this.frontend = frontend;
    this.index = index;
    this.config = config;
    this.links = Array.from({ length: config.connections }, (_, i) => new ClientLink(this, i));
  }

  /** Queues the request, and sends it at once if a connection can take it. */
  enqueue(request: ClientRequest): void {
    this.queue.push(request);
    this.dispatch();
  }

  /**
   * Queues a new attempt for a request that got no reply, or that the server rejected without
   * executing it. The simulator tracks the new attempt as a separate request. With `avoidFastZero`,
   * the attempt does not use NBD_CMD_FLAG_FAST_ZERO.
   */
  retry({ op }: ClientRequest, avoidFastZero: boolean): void {
    const next = this.frontend.sim.createRetry(op);
    this.enqueue({ ...next, avoidFastZero });
  }

  /**
   * Sends queued requests on random connections that are ready and below their queue depth. Sends
   * nothing while the daemon is shutting down.
   */
  dispatch(): void {
    const { frontend, config } = this;
    while (this.queue.length > 0) {
      const available = this.links.filter(
        ({ state, inFlightCount }) => state === 'ready' && inFlightCount < config.queueDepth,
      );
      if (available.length === 0 || frontend.isShuttingDown) return;
      const request = this.queue.shift();
      if (request !== undefined) frontend.prng.pick(available).submit(request);
    }
  }

  /**
   * Schedules a connection attempt after a random delay, unless the daemon is down or shutting
   * down.
   */
  reconnect(link: ClientLink): void {
    const { clock, prng, host, isShuttingDown } = this.frontend;
    if (host === null || isShuttingDown) return;
    const delayMs = prng.pick(RECONNECT_DELAYS_MS);
    clock.schedule(1000 * delayMs, () => link.connect());
  }
}
