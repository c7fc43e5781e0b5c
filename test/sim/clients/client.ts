import type { NbdFrontend } from './frontend.ts';
import { ClientLink, type ClientRequest } from './link.ts';
import type { NegotiationOptions } from './negotiation.ts';

/** How one client connects. */
export interface ClientConfig extends NegotiationOptions {
  readonly connections: number;
  /** Requests under way on one connection, at most. */
  readonly queueDepth: number;
}

const RECONNECT_DELAYS_MS = [1, 1, 20, 300] as const;

/**
 * One client: several connections, all to the same export. What it was asked to do it sees through: a
 * request without an answer is sent again, on any of its connections, as Linux's nbd and nbdkit's
 * retry filter do.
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

  enqueue(request: ClientRequest): void {
    this.queue.push(request);
    this.dispatch();
  }

  /** What was not answered, or was refused and changed nothing, is asked once more. */
  retry({ op }: ClientRequest, avoidFastZero: boolean): void {
    const next = this.frontend.sim.createRetry(op);
    this.enqueue({ ...next, avoidFastZero });
  }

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

  reconnect(link: ClientLink): void {
    const { clock, prng, host, isShuttingDown } = this.frontend;
    if (host === null || isShuttingDown) return;
    const delayMs = prng.pick(RECONNECT_DELAYS_MS);
    clock.schedule(1000 * delayMs, () => link.connect());
  }
}
