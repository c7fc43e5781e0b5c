// A TCP relay in front of a node's daemon, with which a test blocks that port without a firewall.
import { once } from 'node:events';
import { connect, createServer, type AddressInfo, type Socket } from 'node:net';

/** As in a firewall, `drop` makes connections hang, and `reject` resets them. */
export type PortRule = 'accept' | 'drop' | 'reject';

export class TcpRelay {
  rule: PortRule = 'accept';
  readonly targetPort: number;
  /** Maps each open socket to the socket that receives its data. */
  private readonly peers = new Map<Socket, Socket>();
  private readonly server = createServer({ noDelay: true }, (client) => this.accept(client));

  constructor(targetPort: number) {
    this.targetPort = targetPort;
  }

  /** Returns the relay's own port on the loopback address. */
  async listen(): Promise<number> {
    await once(this.server.listen(0, '127.0.0.1'), 'listening');
    return (this.server.address() as AddressInfo).port;
  }

  /** Applies to new and existing connections. Data that `drop` has delayed arrives after `accept`. */
  setRule(rule: PortRule): void {
    this.rule = rule;
    for (const [socket, peer] of this.peers) this.applyRule(socket, peer);
  }

  close(): void {
    this.setRule('reject');
    this.server.close();
  }

  private accept(client: Socket): void {
    const target = connect({ host: '127.0.0.1', port: this.targetPort, noDelay: true });
    this.forward(client, target);
    this.forward(target, client);
  }

  private forward(socket: Socket, peer: Socket): void {
    this.peers.set(socket, peer);
    socket.on('error', () => peer.destroy());
    socket.on('close', () => {
      this.peers.delete(socket);
      peer.destroySoon();
    });
    this.applyRule(socket, peer);
  }

  private applyRule(socket: Socket, peer: Socket): void {
    socket.unpipe(peer);
    if (this.rule === 'accept') socket.pipe(peer);
    if (this.rule === 'reject') socket.destroy();
  }
}
