/*
 * What a remote leg remembers from the handshakes with its server, so that it needs to believe nothing
 * that a machine on the network path can forge. TLS protects the bytes of a connection, but not its
 * end or its destination:
 *
 * 1. A relay can hold back a write, close the connection toward the client only, and deliver the write
 *    after the client has resent and overwritten it. A connection to which a dmiod has given a session
 *    ID is therefore fenced only when that server confirms it, however the connection has ended.
 * 2. A relay can deliver a new connection to another server that has the same key and export name,
 *    such as the one with the mirror's other leg. Every later connection must therefore reach the server
 *    whose ID the leg has seen first. The confirmation of rule 1 needs this too, because any other server
 *    would confirm that it does not have the session.
 */
import type { ServerInfo } from '../nbd/client-handshake.ts';

/** The server of one opening of a remote leg. */
export class KnownServer {
  private readonly comparesIds: boolean;
  private serverId: string | undefined;
  private readonly sessionBySlot = new Map<number, string | undefined>();

  /**
   * @param comparesIds false for a leg without TLS, on which an ID proves nothing, and for a peer, which
   *   confirms its name on each connection instead (core/nbd/client-handshake.ts)
   */
  constructor(comparesIds: boolean) {
    this.comparesIds = comparesIds;
  }

  /** The server ID that a new connection must find, or undefined if there is none to compare. */
  get id(): string | undefined {
    return this.serverId;
  }

  onConnected(slot: number, { serverId, sessionId }: ServerInfo): void {
    if (this.comparesIds) this.serverId ??= serverId;
    this.sessionBySlot.set(slot, sessionId);
  }

  /**
   * Returns the session whose end the server must confirm before the slot's last connection is fenced.
   * Returns undefined if the server cannot give that confirmation, because it is not a dmiod.
   */
  findSession(slot: number): string | undefined {
    return this.sessionBySlot.get(slot);
  }
}
