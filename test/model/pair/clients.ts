/**
 * The clients of the volume, and the checks of the single writer and of the data.
 *
 * Each running host has one client. A *rival* keeps trying to open the volume for writing. Once a write of
 * it has been acknowledged, it is a *guest*, which tolerates no error. A guest whose host has been declared
 * lost is *revoked*, and keeps trying to write. A rival may become a guest only if there is none, or once
 * for each `dmio clients --admit-one`. A step without rivals has a single client, whose place no other writer can take.
 *
 * Each client writes to its own range of sectors, so that no later write hides a wrong one. A new guest
 * reads the whole volume. Any write of its predecessor that arrives after that read is found by the audit.
 */
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { COMMAND, COMMAND_FLAG } from '../../../core/nbd/proto.ts';
import { encodeRequest, type RequestFields } from '../../support/nbd/messages.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import type { MoveHost } from '../../support/process/move-hosts.ts';
import { TestProcess } from '../../support/process/test-process.ts';
import { Prng } from '../../support/util/prng.ts';
import { createTag } from '../client.ts';
import { encodeSectors, LiveContent, SECTOR_BYTES } from '../content.ts';
import { check, Violation } from '../violation.ts';

const RANGE_SECTORS = 128;
/** More than the number of clients in one step. */
const RANGES = 16;
export const SECTORS = RANGES * RANGE_SECTORS;

/** The daemon knows a client by its PID, so each client connects through a process with this program. */
const PROXY = `
const { connect, createServer } = require('node:net');
createServer((client) => {
  const daemon = connect(process.argv[2]);
  for (const [from, to] of [[client, daemon], [daemon, client]])
    from.on('error', () => to.destroy()).pipe(to);
}).listen(process.argv[1]);`;

/** The daemon has answered with an error, or has given a guest only read access. */
class Rejection extends Violation {}

/** The clients of all hosts. */
export class Clients {
  readonly content = new LiveContent(SECTORS);
  readonly all = new Set<Client>();
  /** The number of unused admissions of a second writer. */
  admissions = 0;
  /** False in a step in which a new client starts only after the previous one has ended. */
  hasRivals = true;
  /** Makes all writes durable, for a step in which the caches of all legs can be lost. */
  usesFua = false;
  /** The first violation that a client has found. */
  failure: Error | undefined;
  readonly log: (line: string) => void;
  private readonly prng: Prng;
  private count = 0;

  constructor(seed: number, log: (line: string) => void) {
    this.prng = new Prng(seed);
    this.log = log;
  }

  get guests(): readonly Client[] {
    return [...this.all].filter(({ state }) => state === 'guest');
  }

  find(host: MoveHost): Client | undefined {
    return [...this.all].find((client) => client.host === host);
  }

  /** Starts a rival on the host, unless it has a client, or the step allows no further one. */
  start(host: MoveHost): void {
    if (this.hasRivals ? this.find(host) !== undefined : this.all.size > 0) return;
    this.count += 1;
    this.all.add(new Client(this, host, this.count, new Prng(this.prng.u32())));
  }

  /** Makes a rival a guest. @throws Violation if it is one writer too many */
  promote(rival: Client): void {
    const doubtful = this.guests.filter(({ mayBeRevoked }) => mayBeRevoked);
    if (this.admissions === 0 || this.guests.length > 1)
      for (const guest of doubtful) guest.revoke();
    const others = this.guests.filter((guest) => !doubtful.includes(guest));
    check(
      others.length <= Math.min(this.admissions, 1),
      `two writers: ${rival.name} has written beside ${others.map(({ name }) => name).join(' and ')}`,
    );
    this.admissions -= others.length;
    rival.state = 'guest';
    this.log(`${rival.name} is a guest`);
  }
}

/** Like QEMU, a client resends a request after a lost connection. */
export class Client {
  readonly name: string;
  readonly host: MoveHost;
  state: 'rival' | 'guest' | 'revoked' = 'rival';
  /** True while `dmio failover` may have declared the host lost, or the witness may have let a rival take its place. */
  mayBeRevoked = false;
  writes = 0;
  /** The number of attempts to write that have failed. */
  failures = 0;
  private readonly clients: Clients;
  private readonly prng: Prng;
  private readonly firstSector: number;
  private readonly socket: string;
  private readonly proxy: TestProcess;
  private readonly ended: Promise<void>;
  private connection: RawClient | undefined;
  private ending: 'stop' | 'kill' | undefined;

  constructor(clients: Clients, host: MoveHost, number: number, prng: Prng) {
    this.clients = clients;
    this.host = host;
    this.prng = prng;
    this.name = `client ${number} on host ${host.name}`;
    this.firstSector = (number % RANGES) * RANGE_SECTORS;
    this.socket = join(host.dir, `client${number}.sock`);
    const wrapper = ['setpriv', '--pdeathsig', 'KILL'];
    this.proxy = new TestProcess(host.dir, ['-e', PROXY, this.socket, host.socket], wrapper);
    this.ended = this.run().catch((error: unknown) => {
      if (this.ending !== 'kill')
        clients.failure ??= new Violation(`${this.name}: ${String(error)}`);
    });
  }

  /** Records that a guest has lost its right to write, and with it the guarantee for its unflushed writes. */
  revoke(): void {
    if (this.state !== 'guest') return;
    this.state = 'revoked';
    this.clients.content.cutPower();
    this.clients.log(`${this.name} is revoked`);
  }

  /** Ends the client. A guest flushes first. */
  async stop(): Promise<void> {
    this.ending ??= 'stop';
    if (this.state === 'guest') await this.ended;
    await this.kill();
  }

  async kill(): Promise<void> {
    this.ending = 'kill';
    if (this.state === 'guest') this.clients.content.cutPower();
    this.clients.all.delete(this);
    await this.proxy.stop('SIGKILL');
    await this.ended;
  }

  private async run(): Promise<void> {
    while (this.ending === undefined) {
      await this.work().catch((error: unknown) => this.onError(error));
      await sleep(this.state === 'guest' ? 20 : 100);
    }
    if (this.state === 'guest') await this.flush().catch((error: unknown) => this.onError(error));
  }

  private onError(error: unknown): void {
    const isExcused = this.mayBeRevoked || this.state === 'revoked';
    if (!(error instanceof Rejection && isExcused)) throw error;
    this.revoke();
    this.failures += 1;
    // Half of the further attempts use a new connection.
    if (this.state === 'rival' || this.prng.ratio(1, 2)) this.disconnect();
  }

  private async work(): Promise<void> {
    const { prng, clients } = this;
    const sector = this.firstSector + prng.below(RANGE_SECTORS - 16);
    const count = prng.between(1, 16);
    if (this.state === 'rival' && !(await this.connect().catch(() => false))) {
      this.failures += 1;
      this.disconnect();
      return;
    }
    if (this.state === 'guest') await this.read(sector, count);
    await this.write(sector, count);
    if (this.state === 'rival' && this.ending === undefined) {
      clients.promote(this);
      await this.readAll();
    }
    if (this.state === 'guest' && prng.ratio(1, 8)) await this.flush();
    this.writes += 1;
  }

  /** Checks all ranges, except for those that another guest is changing. */
  private async readAll(): Promise<void> {
    for (let sector = 0; sector < SECTORS; sector += RANGE_SECTORS) {
      const isBusy = this.clients.guests.some(({ firstSector }) => firstSector === sector);
      if (!isBusy && this.state === 'guest') await this.read(sector, RANGE_SECTORS);
    }
  }

  private async read(sector: number, count: number): Promise<void> {
    const data = await this.send({ type: COMMAND.READ, ...toRange(sector, count) });
    const problem =
      this.state === 'guest' ? this.clients.content.observe(data, sector, true) : null;
    check(problem === null, `a read has returned wrong data: ${problem}`);
  }

  private async write(sector: number, count: number): Promise<void> {
    const { content, usesFua } = this.clients;
    const [tag, isRevoked] = [createTag(), this.state === 'revoked'];
    const sectors = Array.from({ length: count }, (_, i) => sector + i);
    if (!isRevoked) for (const at of sectors) content.allow(at, [tag]);
    const flags = usesFua ? COMMAND_FLAG.FUA : 0;
    const request = { type: COMMAND.WRITE, flags, ...toRange(sector, count) };
    const earlierGuests = this.clients.guests;
    await this.send(request, encodeSectors(tag, sector, count));
    // A host can fall silent before it has passed on the reply to a rival's first write, and lose its right meanwhile.
    const hasSuccessor = this.clients.guests.some((guest) => !earlierGuests.includes(guest));
    const isOusted = this.mayBeRevoked && hasSuccessor && this.clients.admissions === 0;
    if (this.state === 'rival' && isOusted) this.state = 'revoked';
    check(!isRevoked, 'a write has succeeded after the host was declared lost');
    if (this.state !== 'revoked') {
      for (const at of sectors) content.onAcknowledged(at, [tag], usesFua);
      return;
    }
    // The reply may have been on its way during the failover. The next guest must then have seen the write.
    const isSeen = sectors.every((at) => content.get(at).includes(tag));
    check(isSeen, `write ${tag} was acknowledged after the failover, but the volume lacks it`);
  }

  private async flush(): Promise<void> {
    // Another guest may have a write in flight, which the flush does not cover.
    const onFlushed = this.clients.guests.length === 1 ? this.clients.content.beginFlush() : null;
    await this.send({ type: COMMAND.FLUSH });
    if (this.state === 'guest') onFlushed?.();
  }

  /** Returns true if the connection has write access. */
  private async connect(): Promise<boolean> {
    this.connection ??= await RawClient.open({ kind: 'unix', path: this.socket }, 'data');
    return !this.connection.isReadOnly;
  }

  private disconnect(): void {
    this.connection?.socket.end(encodeRequest({ type: COMMAND.DISC }));
    this.connection = undefined;
  }

  /** @throws Rejection */
  private async send(request: RequestFields, payload?: Uint8Array): Promise<Buffer> {
    const attempt = async (): Promise<Buffer> => {
      if (!(await this.connect())) throw new Rejection('the volume has become read-only');
      const client = this.connection as RawClient;
      client.send(encodeRequest(request, payload));
      const { error } = await client.readReply();
      if (error !== 0)
        throw new Rejection(`command ${request.type} has failed with error ${error}`);
      return client.read(request.type === COMMAND.READ ? (request.length ?? 0) : 0);
    };
    for (;;) {
      try {
        return await attempt();
      } catch (error) {
        if (error instanceof Rejection || this.ending === 'kill') throw error;
        this.connection = undefined;
        this.failures += 1;
        await sleep(100);
      }
    }
  }
}

function toRange(sector: number, count: number): { offset: number; length: number } {
  return { offset: sector * SECTOR_BYTES, length: count * SECTOR_BYTES };
}
