// The network between the hosts, with one relay for each direction of each link.
import { once } from 'node:events';
import { connect, createServer, type Server, type Socket } from 'node:net';

import { getPeerAddress } from '../process/peers.ts';

/** Data or a close on a connection that the host `client` has opened to the host `server`. */
export interface Packet {
  readonly client: string;
  readonly server: string;
  readonly sender: string;
  readonly lengthBytes: number;
}

type Cut = (packet: Packet) => boolean;

/** The packets that wait in one direction of a connection, each with the action that delivers it. */
type Queue = (readonly [Packet, () => void])[];

/** A link that is cut holds back all data, and all closes too, so that the other host falls silent. */
export class Network {
  /** The port at which the daemons listen. The relays use the next few. */
  readonly peerPort: number;
  private readonly servers: Server[] = [];
  private readonly sockets = new Set<Socket>();
  private readonly cuts = new Set<Cut>();
  private readonly held = new Set<Queue>();

  constructor(peerPort = 10810) {
    this.peerPort = peerPort;
  }

  /** Starts a relay, and returns the address at which `from` reaches `to`. */
  async addLink(from: string, to: string): Promise<string> {
    const [host, port] = [getPeerAddress(to), this.peerPort + 2 + this.servers.length];
    const server = createServer({ allowHalfOpen: true, noDelay: true }, (client) => {
      const target = connect({ host, port: this.peerPort, allowHalfOpen: true, noDelay: true });
      const link = { client: from, server: to, lengthBytes: 0 };
      this.relay({ ...link, sender: from }, client, target);
      this.relay({ ...link, sender: to }, target, client);
    });
    this.servers.push(server);
    await once(server.listen(port, host), 'listening');
    return `${host}:${port}`;
  }

  /**
   * Cuts all links of one host, or the link between two hosts. The returned function repairs them, and
   * delivers everything that was held back, even if its sender has lost power since.
   */
  cut(...hosts: readonly string[]): () => void {
    return this.cutIf(({ client, server }) =>
      hosts.every((host) => host === client || host === server),
    );
  }

  /** Like `cut`, for some packets. As with TCP, such a packet also holds up the later ones of its sender. */
  cutIf(cut: Cut): () => void {
    this.cuts.add(cut);
    return () => {
      this.cuts.delete(cut);
      for (const queue of this.held) this.deliver(queue);
    };
  }

  close(): void {
    for (const server of this.servers) server.close();
    for (const socket of this.sockets) socket.destroy();
  }

  private relay(empty: Packet, from: Socket, to: Socket): void {
    const queue: Queue = [];
    const send = (lengthBytes: number, action: () => void): void => {
      queue.push([{ ...empty, lengthBytes }, action]);
      this.deliver(queue);
    };
    this.sockets.add(from.on('close', () => this.sockets.delete(from)));
    from.on('data', (data: Buffer) => send(data.length, () => to.write(data)));
    from.on('end', () => send(0, () => to.end()));
    from.on('error', () => send(0, () => to.destroy()));
  }

  private deliver(queue: Queue): void {
    const blocked = queue.findIndex(([packet]) => [...this.cuts].some((cut) => cut(packet)));
    for (const [, action] of queue.splice(0, blocked < 0 ? queue.length : blocked)) action();
    if (queue.length > 0) this.held.add(queue);
    else this.held.delete(queue);
  }
}
