// The NBD clients, which check every reply against the model.
import type { Prng } from '../support/util/prng.ts';
import { COMMAND, COMMAND_FLAG, NBD_ERROR } from '../../core/nbd/proto.ts';
import { encodeRequest, type RequestFields } from '../support/nbd/messages.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { CHUNK_SECTORS, encodeSectors, SECTOR_BYTES, ZERO, type Content } from './content.ts';
import type { Device } from './device.ts';
import type { Host } from './host.ts';
import { check, Violation } from './violation.ts';

let lastTag = 0;

/** Returns a tag that no write has used yet. */
export const createTag = (): number => (lastTag += 1);

/** A request was not served, because of an error reply or a lost connection. */
export class IoError extends Violation {
  /** True if the connection was refused or closed, or the daemon is shutting down. */
  readonly isDisconnect: boolean;

  /** The error in the reply, or 0 if there was no reply. */
  readonly nbdError: number;

  constructor(message: string, isDisconnect: boolean, nbdError = 0) {
    super(message);
    this.nbdError = nbdError;
    this.isDisconnect = isDisconnect;
  }
}

/** One connection with one request at a time. Each method throws an IoError if it is not served. */
export class Client {
  private readonly device: Device;
  private readonly host: Host;
  private readonly exportName: string;
  private readonly connection: RawClient;

  /** Runs `use` with a new connection to the device, or to one of its snapshots. */
  static async use<T>(
    device: Device,
    use: (client: Client) => Promise<T>,
    { snapshot, host = device.host }: { readonly snapshot?: string; readonly host?: Host } = {},
  ): Promise<T> {
    const name = snapshot === undefined ? device.name : `${device.name}@${snapshot}`;
    const address = { kind: 'unix', path: host.nbdSocket } as const;
    const connection = await RawClient.open(address, name).catch((error: unknown) => {
      throw new IoError(`cannot connect to ${name} on host ${host.name}: ${String(error)}`, true);
    });
    try {
      return await use(new Client(device, host, name, connection));
    } finally {
      connection.socket.end(encodeRequest({ type: COMMAND.DISC }));
      await connection.closed;
    }
  }

  private constructor(device: Device, host: Host, exportName: string, connection: RawClient) {
    this.device = device;
    this.host = host;
    this.exportName = exportName;
    this.connection = connection;
  }

  /** Reads and checks a range. Returns null if the read fails where the model allows that. */
  async read(content: Content, sector: number, count: number): Promise<Buffer | null> {
    const wasVerified = this.isVerified;
    const data = await this.send({ type: COMMAND.READ }, sector, count).catch((error: unknown) => {
      if (!(error as IoError).isDisconnect && content.mayFailRead(sector, count)) return null;
      throw error;
    });
    const problem = data && content.observe(data, sector, wasVerified && this.isVerified);
    check(problem === null, `${this.exportName} has wrong data: ${problem}`);
    return data;
  }

  /** Reads and checks the first `sectors`. */
  async readAll(content: Content, sectors: number): Promise<Buffer> {
    const step = content.damage.size === 0 ? sectors : CHUNK_SECTORS;
    const parts: Buffer[] = [];
    for (let sector = 0; sector < sectors; sector += step) {
      const count = Math.min(step, sectors - sector);
      parts.push((await this.read(content, sector, count)) ?? Buffer.alloc(count * SECTOR_BYTES));
    }
    return Buffer.concat(parts);
  }

  /** Sends a WRITE, WRITE_ZEROES or TRIM. */
  async write(
    sector: number,
    count: number,
    type: number = COMMAND.WRITE,
    isFua = false,
  ): Promise<void> {
    const { content } = this.device;
    const tag = type === COMMAND.WRITE ? createTag() : ZERO;
    const tags = [tag];
    for (let at = sector; at < sector + count; at += 1) content.allow(at, tags);
    const payload = tag === ZERO ? undefined : encodeSectors(tag, sector, count);
    await this.send({ type, flags: isFua ? COMMAND_FLAG.FUA : 0 }, sector, count, payload);
    // TRIM may leave the data as it is.
    if (type === COMMAND.TRIM) return;
    // A forwarder makes every write durable.
    const isDurable = isFua || !this.device.getValues('server').has(this.host.name);
    for (let at = sector; at < sector + count; at += 1) content.onAcknowledged(at, tags, isDurable);
  }

  async flush(): Promise<void> {
    const onFlushed = this.device.content.beginFlush();
    await this.send({ type: COMMAND.FLUSH }, 0, 0);
    // A flush on a forwarder does not cover the clients of the serving host.
    if (this.device.is('server', this.host.name)) onFlushed();
  }

  /** Sends one random request within the first `sectors`. */
  async sendRandom(prng: Prng, sectors: number): Promise<void> {
    const { content } = this.device;
    const { READ, WRITE, WRITE_ZEROES, TRIM, FLUSH } = COMMAND;
    const type = prng.pick([READ, READ, READ, WRITE, WRITE, WRITE, WRITE_ZEROES, TRIM, FLUSH]);
    if (type === FLUSH) return prng.ratio(1, 3) ? this.flush() : undefined;
    const count = prng.pick([1, 3, 8, 8, 16, 40, type === READ ? 300 : 130]);
    // Most writes go to the start of the device, so that the snapshot store does not fill at once.
    const limit = type === READ || prng.ratio(1, 4) ? sectors : 512;
    const sector = prng.below(limit - count + 1) & (prng.ratio(1, 2) ? ~7 : ~0);
    const isDamaged = [...content.damage].some(
      (damage) => damage.sector < sector + count && sector < damage.sector + 8,
    );
    const release = isDamaged && type !== READ ? null : content.reserve(sector, count);
    if (release === null) return;
    try {
      if (type === READ) await this.read(content, sector, count);
      else await this.write(sector, count, type, prng.ratio(1, 8));
    } catch (error) {
      const lacksSpace = type !== READ && (error as IoError).nbdError === NBD_ERROR.ENOSPC;
      if (!lacksSpace || !(await this.hasKeptSnapshot())) throw error;
    } finally {
      release();
    }
  }

  /** Returns true if the device has had a snapshot during this step for which writes may get ENOSPC. */
  private async hasKeptSnapshot(): Promise<boolean> {
    const { name, host, snapshots } = this.device;
    if (snapshots.some(({ droppableAs }) => droppableAs === undefined)) return true;
    const [status] = (await host.call('status', { name })).devices;
    return status?.snapshots?.kept !== undefined;
  }

  private get isVerified(): boolean {
    return this.exportName !== this.device.name || this.device.is('option verifyReads', 'true');
  }

  private async send(
    fields: RequestFields,
    sector: number,
    count: number,
    payload?: Uint8Array,
  ): Promise<Buffer> {
    const what = `command ${fields.type} for ${count} sectors at ${sector} of ${this.exportName} on host ${this.host.name}`;
    const onClosed = (): never => {
      throw new IoError(`the connection was closed during ${what}`, true);
    };
    const length = count * SECTOR_BYTES;
    const offset = sector * SECTOR_BYTES;
    this.connection.send(encodeRequest({ ...fields, offset, length }, payload));
    const { error } = await this.connection.readReply().catch(onClosed);
    if (error !== 0)
      throw new IoError(`${what} failed with error ${error}`, error === NBD_ERROR.ESHUTDOWN, error);
    return this.connection.read(fields.type === COMMAND.READ ? length : 0).catch(onClosed);
  }
}
