// A machine on the network path, which has no key and sees only ciphertext.
import { once } from 'node:events';
import { connect, createServer, type AddressInfo, type Socket } from 'node:net';

interface Flow {
  readonly client: Socket;
  readonly server: Socket;
  /** The client's data that the relay holds back, or null if it forwards everything. */
  held: Buffer[] | null;
}

/** Forwards TCP connections to `target`, and can hold them back or close them. */
export class Relay {
  /** The destination of new connections. */
  target: { readonly host: string; readonly port: number };
  private readonly flows = new Set<Flow>();
  private readonly listener = createServer((client) => this.forward(client));

  constructor(target: Relay['target']) {
    this.target = target;
  }

  /** Starts listening, and returns the address as HOST:PORT. */
  async listen(): Promise<string> {
    await once(this.listener.listen(0, '127.0.0.1'), 'listening');
    return `127.0.0.1:${(this.listener.address() as AddressInfo).port}`;
  }

  /** Holds back everything that the clients send on the present connections, including a close. */
  hold(): void {
    for (const flow of this.flows) flow.held = [];
  }

  get heldBytes(): number {
    return Buffer.concat([...this.flows].flatMap(({ held }) => held ?? [])).length;
  }

  /** Closes the held connections toward their clients only. */
  forgeClose(): void {
    for (const { client, held } of this.flows) if (held !== null) client.end();
  }

  /** Delivers the held data and a close. Resolves when the server has closed those connections. */
  async release(): Promise<void> {
    const flows = [...this.flows].filter(({ held, server }) => held !== null && !server.closed);
    const closed = flows.map(({ server }) => new Promise((done) => server.once('close', done)));
    for (const { server, held } of flows) server.end(Buffer.concat(held ?? []));
    await Promise.all(closed);
  }

  /** Closes all connections in both directions. */
  cut(): void {
    for (const { client, server } of this.flows) for (const end of [client, server]) end.destroy();
    this.flows.clear();
  }

  close(): void {
    this.listener.close();
    this.cut();
  }

  private forward(client: Socket): void {
    const server = connect(this.target);
    const flow: Flow = { client, server, held: null };
    this.flows.add(flow);
    const ignore = (): void => undefined;
    client.setNoDelay().on('error', ignore);
    server.setNoDelay().on('error', ignore);
    client.on('data', (bytes: Buffer) => flow.held?.push(bytes) ?? server.write(bytes));
    server.on('data', (bytes: Buffer) => flow.held === null && client.write(bytes));
    client.on('close', () => flow.held === null && server.end());
    server.on('close', () => client.end());
  }
}
