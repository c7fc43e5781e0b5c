// The network between the hosts, with one relay for each direction of each link.
import { once } from 'node:events';
import { connect, createServer, type Server, type Socket } from 'node:net';

import { getPeerAddress } from '../../support/process/peers.ts';

const PEER_PORT = 10810;

type Link = readonly [from: string, to: string];

/** A link that is cut holds back all data, and all closes too, so that the other host falls silent. */
export class Network {
  private readonly servers: Server[] = [];
  private readonly sockets = new Set<Socket>();
  /** Each cut affects the links that have all of its hosts. */
  private readonly cuts = new Set<readonly string[]>();
  private readonly held: (readonly [Link, () => void])[] = [];

  /** Starts a relay, and returns the address at which `from` reaches `to`. */
  async addLink(from: string, to: string): Promise<string> {
    const [host, port] = [getPeerAddress(to), PEER_PORT + 2 + this.servers.length];
    const server = createServer({ allowHalfOpen: true, noDelay: true }, (client) => {
      const target = connect({ host, port: PEER_PORT, allowHalfOpen: true, noDelay: true });
      this.relay([from, to], client, target);
      this.relay([from, to], target, client);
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
    this.cuts.add(hosts);
    return () => {
      this.cuts.delete(hosts);
      for (const [link, action] of this.held.splice(0)) this.deliver(link, action);
    };
  }

  close(): void {
    for (const server of this.servers) server.close();
    for (const socket of this.sockets) socket.destroy();
  }

  private relay(link: Link, from: Socket, to: Socket): void {
    this.sockets.add(from.on('close', () => this.sockets.delete(from)));
    from.on('data', (data: Buffer) => this.deliver(link, () => to.write(data)));
    from.on('end', () => this.deliver(link, () => to.end()));
    from.on('error', () => this.deliver(link, () => to.destroy()));
  }

  private deliver(link: Link, action: () => void): void {
    const isCut = [...this.cuts].some((hosts) => hosts.every((host) => link.includes(host)));
    if (isCut) this.held.push([link, action]);
    else action();
  }
}
