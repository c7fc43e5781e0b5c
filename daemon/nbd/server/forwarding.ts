/**
 * The NBD server's part in forwarding and moves (core/handover). On the serving host, it carries the
 * messages of the HANDOVER option and keeps track of the forwarders' connections. On a forwarding
 * host, it makes a new client wait until the serving host has admitted the forwarder.
 */
import type { WriterDecision } from '../../../core/nbd/directory.ts';
import type { WriterRequest } from '../../../core/nbd/writer.ts';
import type { ClientRegistry } from './client-registry.ts';
import { isInternalClient, type ForwarderIdentity } from './client.ts';
import type { NodeConnection } from './node-connection.ts';

/** The connection on which a HANDOVER message has arrived. */
export interface PeerSender {
  /** Marks the connection as that of a forwarder which is about to open the export. */
  admit(forwarder: ForwarderIdentity): void;
}

/** The device manager's side. `name` is always the name of an existing export. */
export interface HandoverService {
  /** Returns the serving host if the device forwards its clients, and otherwise undefined. */
  findServingHost(name: string): string | undefined;
  /** Returns true if the device forwards its clients, and the serving host lets them only read. */
  isReadOnly(name: string): boolean;
  /** Returns false while a new client's access is unknown, because of a move or a missing connection. */
  knowsAccess(name: string): boolean;
  /** Resolves when the serving host has decided the access of a new client. Never rejects. */
  prepareForClient(name: string, needsAdmission: boolean): Promise<void>;
  onClientLeft(name: string, couldWrite: boolean): void;
}

/** What this module knows about one connection. */
interface Visit {
  /** The export that the client has asked about, or that a forwarder was admitted to. */
  name?: string;
  delay?: Promise<void> | undefined;
  /** The answer to a HANDOVER message, until the handshake has fetched it. */
  answer?: Uint8Array | undefined;
}

/** Connects the handshakes of one server to a `HandoverService`. */
export class ForwardingHandshakes {
  service: HandoverService | null = null;
  /** Returns the answer to a peer's HANDOVER message, and never rejects. A server with peers needs this. */
  answerPeer?: (name: string, message: Uint8Array, sender: PeerSender) => Promise<Uint8Array>;
  private readonly connections: Iterable<NodeConnection>;
  private readonly clients: ClientRegistry;
  private readonly visits = new Map<NodeConnection, Visit>();

  /** @param connections a live view of the server's connections */
  constructor(connections: Iterable<NodeConnection>, clients: ClientRegistry) {
    this.connections = connections;
    this.clients = clients;
  }

  answer(connection: NodeConnection, name: string, message: Uint8Array): Uint8Array | undefined {
    const visit = this.getVisit(connection);
    const { answer } = visit;
    visit.answer = undefined;
    if (answer !== undefined) return answer;
    const admit = (forwarder: ForwarderIdentity): void => {
      if (connection.isClosing) return;
      // The forwarder resends the requests of its old connection, which must not start any more.
      this.dropForwarders(name, forwarder.id);
      connection.identity = { ...connection.identity, forwarder };
      visit.name = name;
    };
    visit.delay = this.answerPeer?.(name, message, { admit }).then((bytes) => {
      visit.answer = bytes;
      visit.delay = undefined;
    });
    return undefined;
  }

  /**
   * Notes that a client with access may open the export, and delays that client until its access is known.
   * Call this for each option, because a move or a lost connection can come between two of them.
   */
  onClientArrived(connection: NodeConnection, name: string): void {
    const { service } = this;
    const visit = this.getVisit(connection);
    const isNew = visit.name !== name;
    visit.name = name;
    if (service === null || isInternalClient(connection.identity)) return;
    // For a new client, a forwarder asks again whether the other writer is still there.
    const mustAsk = isNew && service.findServingHost(name) !== undefined;
    if (!mustAsk && service.knowsAccess(name)) return;
    const needsAdmission = mustAsk && this.clients.needsAdmission(name, connection.identity);
    visit.delay = service
      .prepareForClient(name, needsAdmission)
      .then(() => (visit.delay = undefined));
  }

  /** Returns a promise while the connection's handshake must wait for the service. */
  findDelay(connection: NodeConnection): Promise<void> | undefined {
    return this.visits.get(connection)?.delay;
  }

  isReadOnly(name: string): boolean {
    return this.service?.isReadOnly(name) === true;
  }

  /** Refuses a forwarder as the leg of a mirror, because its host could not fence the other clients. */
  refuseWriter(name: string, { intent }: WriterRequest): WriterDecision | undefined {
    const host = this.service?.findServingHost(name);
    if (host === undefined || intent === 'inspect' || intent === 'release') return undefined;
    return { kind: 'failed', reason: `the export forwards its clients to ${host}` };
  }

  /** Returns true if a client has opened the export, or has asked about it and may still open it. */
  hasClients(name: string): boolean {
    return [...this.connections].some((connection) => this.getExportName(connection) === name);
  }

  /** Aborts the connections of the forwarder with this ID, or of all. A forwarder reconnects by itself. */
  dropForwarders(name: string, id?: string): void {
    for (const connection of [...this.connections]) {
      const { forwarder } = connection.identity;
      if (forwarder === undefined || this.getExportName(connection) !== name) continue;
      if (id === undefined || forwarder.id === id) connection.abort('');
    }
  }

  /** Aborts the connections of a forwarder, whose right to write then lasts only until another writer comes. */
  onYield(name: string, id: string): void {
    this.dropForwarders(name, id);
    this.clients.onYield(name, id);
  }

  /** Aborts the connections of all forwarders of a host, and ends their right to write. */
  revoke(name: string, host: string): void {
    const connected = [...this.connections].flatMap(({ identity }) => identity.forwarder ?? []);
    for (const forwarder of [...connected, ...this.clients.listForwarders(name)])
      if (forwarder.host === host) this.forgetForwarders(name, forwarder.id);
  }

  /** Like `dropForwarders`, and ends the right to write of those forwarders. */
  forgetForwarders(name: string, id?: string): void {
    this.dropForwarders(name, id);
    this.clients.forgetForwarders(name, id);
  }

  onClosed(connection: NodeConnection): void {
    const name = this.getExportName(connection);
    this.visits.delete(connection);
    if (name !== undefined)
      this.service?.onClientLeft(name, connection.negotiated?.readOnly === false);
  }

  private getExportName(connection: NodeConnection): string | undefined {
    return connection.target?.name ?? this.visits.get(connection)?.name;
  }

  private getVisit(connection: NodeConnection): Visit {
    const visit = this.visits.get(connection) ?? {};
    this.visits.set(connection, visit);
    return visit;
  }
}
