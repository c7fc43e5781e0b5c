/*
 * Counts the connections on the listeners for peers, apart from those of clients. A peer that cannot
 * connect suspends the guests of its host, so neither clients nor strangers may be able to prevent that.
 *
 * Anyone who can reach the port can open a connection, so such a connection takes a peer's place only
 * after it has proven the key. Until then it is *unauthenticated*. A new connection is never refused for
 * lack of space among those, but evicts an older one.
 */
import type { ServerLimits } from './limits.ts';
import type { NodeConnection } from './node-connection.ts';

const MAX_KNOWN_ADDRESSES = 256;

/** The connections of one server's listeners for peers. */
export class PeerConnections {
  /** The unauthenticated connections from addresses that are not in `knownAddresses`, oldest first. */
  private readonly strangers = new Set<NodeConnection>();
  /** The other unauthenticated connections, oldest first. */
  private readonly returning = new Set<NodeConnection>();
  private readonly authenticated = new Set<NodeConnection>();
  /** The addresses from which peers have authenticated, the most recent last. */
  private readonly knownAddresses = new Set<string | null>();
  private readonly getLimits: () => ServerLimits;

  constructor(getLimits: () => ServerLimits) {
    this.getLimits = getLimits;
  }

  /** The number of peers' connections beyond their own limit. These count as clients. */
  get excess(): number {
    return Math.max(0, this.authenticated.size - this.getLimits().peerConnections);
  }

  /**
   * Registers a new connection. If too many are unauthenticated, drops the oldest stranger. A flood from
   * other addresses therefore cannot interrupt the handshake of a peer that has connected before.
   */
  add(connection: NodeConnection): void {
    const { strangers, returning } = this;
    if (strangers.size + returning.size >= this.getLimits().peerHandshakes) {
      const [oldest] = strangers.size > 0 ? strangers : returning;
      oldest?.drop('too many connections to the port of [peers] have not presented the key');
    }
    (this.knownAddresses.has(connection.identity.address) ? returning : strangers).add(connection);
  }

  /** Gives a connection a peer's place. */
  promote(connection: NodeConnection): void {
    this.delete(connection);
    this.authenticated.add(connection);
    const { knownAddresses } = this;
    knownAddresses.delete(connection.identity.address);
    knownAddresses.add(connection.identity.address);
    const [oldest = null] = knownAddresses;
    if (knownAddresses.size > MAX_KNOWN_ADDRESSES) knownAddresses.delete(oldest);
  }

  delete(connection: NodeConnection): void {
    this.strangers.delete(connection);
    this.returning.delete(connection);
    this.authenticated.delete(connection);
  }
}
