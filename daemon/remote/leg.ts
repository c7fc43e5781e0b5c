/** A leg that another server serves: opened, held, closed here; its data moves here or in a thread. */
import { Socket } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';

import { assert } from '../../core/base/assert.ts';
import { SECTOR_SIZE } from '../../core/base/units.ts';
import type { Clock, Log } from '../../core/base/ports.ts';
import type { Bio } from '../../core/block/bio.ts';
import type { BlockDevice, DistantDevice } from '../../core/block/device.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';
import type { ZeroQuery } from '../../core/block/extent.ts';
import type { ServerFacts } from '../../core/nbd/client-handshake.ts';
import { COMMAND, REPLY, SIZE, TRANSMISSION_FLAG } from '../../core/nbd/proto.ts';
import { exportKey, parseNbdUri, type NbdUri } from '../../core/nbd/uri.ts';
import { RequestHeader, writeRequest } from '../../core/nbd/wire.ts';
import type { Owner, Writer } from '../../core/nbd/writer.ts';
import { RemoteDevice } from '../../core/remote/device.ts';
import { has, unfitness } from '../../core/remote/capabilities.ts';
import { RemoteLink } from '../../core/remote/link.ts';
import { renewLinks } from '../../core/remote/reconnect.ts';
import { RemoteReport } from '../../core/remote/logger.ts';
import type { Remembered } from '../../core/remote/fingerprints.ts';
import { OpenError, takenOver } from '../fsio/open-error.ts';
import { nextOpening } from '../fsio/open-id.ts';
import type { Fate } from '../tls/tunnel.ts';
import { connectAs, ConnectError, isServerThere, type Connected } from './connect.ts';
import { connectTimeoutMs, Dialer, type LinkUser } from './dialer.ts';
import { askGrown, type Grown } from './export-growth.ts';
import { drained, unfencedOf, type Remains, type SeenEnd } from './fence.ts';
import { waitedSinceMs, wasInUse } from './ledger.ts';
import { NodeLink } from './node-link.ts';
import { realPath, type RemoteSocket } from './socket.ts';

export interface OpenRemoteOptions {
  readonly loop: Loop;
  readonly clock: Clock;
  readonly log: Log;
  readonly readOnly: boolean;
  /** What an earlier opening of the export knew of it. */
  readonly remembered?: readonly Remembered[];
  /** It has been shown not to hold that. */
  readonly isOther?: boolean;
  /** Who we are to a server of ours. With a number the export is taken from an earlier writer at once. */
  readonly writer?: Writer | undefined;
}

/** A closed connection has this long to be acknowledged; what takes longer is seen to in the background. */
const CLOSE_MS = 2000;
/** How often a leg looks whether its own FLUSH has been answered. */
const SETTLE_MS = 5;

/** Exports that legs of this process hold: key -> the leg's name. There are no locks across NBD. */
const heldExports = new Map<string, string>();

/**
 * Connects to the export a URI names. What is refused leaves nothing behind.
 * @throws OpenError one sentence that names the URI
 */
export async function openRemoteLeg(text: string, options: OpenRemoteOptions): Promise<RemoteLeg> {
  const uri = parseNbdUri(text);
  if (typeof uri === 'string') throw new OpenError('uri', `${text}: ${uri}`);
  const key = keyOf(uri);
  await fencedInTime([key]);
  refuseInUse(text, [key]);
  const made = await connectTo(text, uri, options.writer);
  try {
    const why = unfitness(made.facts, options.readOnly);
    if (why !== undefined) {
      const isReadOnly = !options.readOnly && has(made.facts, TRANSMISSION_FLAG.READ_ONLY);
      throw new OpenError(isReadOnly ? 'read-only' : 'size', `${text} ${why}`);
    }
    const keys = [key, peerKey(made)].filter((each) => each !== undefined);
    // An earlier daemon may have known it by another name.
    await fencedInTime(keys);
    refuseInUse(text, keys);
    for (const each of keys) heldExports.set(each, text);
    const leg = new RemoteLeg(text, uri, keys, made, options);
    await leg.settled();
    if (!leg.isStale) return leg;
    // It is opened all the same, as one of which nothing is known.
    options.log.warn(
      { leg: text },
      'the contents of the remote leg changed while it was disconnected',
    );
    await leg.close();
    return await openRemoteLeg(text, { ...options, remembered: [], isOther: true });
  } catch (error) {
    made.socket.destroy();
    throw error;
  }
}

/**
 * Refuses two URIs of one export, as far as words can tell.
 * @throws OpenError naming both
 */
export function checkDistinctExports(names: readonly string[]): void {
  const seen = new Map<string, string>();
  for (const name of names) {
    const key = exportOf(name);
    if (key === undefined) continue;
    const twin = seen.get(key);
    if (twin !== undefined) {
      throw new OpenError('same-file', `${twin} and ${name} are the same export`);
    }
    seen.set(key, name);
  }
}

function keyOf(uri: NbdUri): string {
  const { address } = uri;
  if (address.kind !== 'unix') return exportKey(uri);
  return exportKey({ ...uri, address: { kind: 'unix', path: realPath(address.path) } });
}

/** What tells the export that a URI names from others, as far as words can; undefined: it is no URI. */
export function exportOf(text: string): string | undefined {
  const uri = parseNbdUri(text);
  return typeof uri === 'string' ? undefined : keyOf(uri);
}

/** The last daemon had connections to the export that a URI names. */
export function wasExportInUse(text: string): boolean {
  const key = exportOf(text);
  return key !== undefined && wasInUse([key]);
}

/** A server answers there now, and is done with what was sent to the export on earlier connections. */
export async function mayBeThere(text: string): Promise<boolean> {
  const uri = parseNbdUri(text);
  if (typeof uri === 'string' || unfencedOf([keyOf(uri)]) > 0) return false;
  return isServerThere(uri, connectTimeoutMs(uri));
}

/** By what the connection says: two names of one host, an export and the default that it is. */
function peerKey({ socket, facts }: Connected): string | undefined {
  const peer = socket.peer();
  return peer === undefined ? undefined : `peer:${peer}/${facts.canonicalName}`;
}

/**
 * Waits for earlier connections, which mostly are at their end soon; `refuseInUse` speaks of the others. Those of the
 * last daemon have so long since this one began: devices start one after the other.
 */
async function fencedInTime(keys: readonly string[]): Promise<void> {
  const sinceMs = waitedSinceMs(keys) ?? performance.now();
  const endMs = sinceMs + CLOSE_MS;
  while (unfencedOf(keys) > 0 && performance.now() < endMs) await sleep(SETTLE_MS);
}

/** By a leg, or by what was sent for one and may still take effect. */
function refuseInUse(text: string, keys: readonly string[]): void {
  for (const key of keys) {
    const holder = heldExports.get(key);
    if (holder === undefined) continue;
    const as = holder === text ? '' : ` as ${holder}`;
    throw new OpenError('busy', `${text} is already in use by this daemon${as}`);
  }
  const old = unfencedOf(keys);
  if (old === 0) return;
  const connections = `${old} earlier connection${old === 1 ? '' : 's'}`;
  throw new OpenError(
    'unfenced',
    `${text} is in use: its server has not closed ${connections}, on which writes may still be in flight`,
  );
}

async function connectTo(text: string, uri: NbdUri, writer?: Writer): Promise<Connected> {
  try {
    return await connectAs(uri, connectTimeoutMs(uri), writer);
  } catch (error) {
    if (!(error instanceof ConnectError)) throw error;
    if (error.refusal === REPLY.ERR_TAKEN_OVER) throw takenOver(text, error.message);
    if (error.refusal === REPLY.ERR_NOT_YET) {
      throw new OpenError('unfenced', `${text} is in use: ${error.message}`);
    }
    const code = error.isAbsence ? 'missing' : 'not-a-device';
    throw new OpenError(code, `${text} cannot be used: ${error.message}`);
  }
}

/** What a thread of its own needs to make the device there. */
export interface RemotePlan {
  /** Of this opening of the leg, in this process. */
  readonly id: number;
  readonly facts: ServerFacts;
  readonly timeoutMs: number;
  readonly links: number;
  readonly readOnly: boolean;
  readonly remembered: readonly Remembered[];
}

/** The thread that takes a leg's connections over. */
export interface LinkTaker {
  /**
   * `socket` is the taker's; it answers the descriptor that the thread uses from now on, which stays
   * ours to close. Undefined: the connection is closed already.
   */
  take(slot: number, socket: RemoteSocket, facts: ServerFacts): number | undefined;
  fenced(slot: number): void;
  refused(why: string, isCut: boolean): void;
  /** The export has so many now. */
  grown(sectors: number): void;
  /** New connections are to take the place of all. */
  renew(): void;
  /** The leg is closed: its connections are not the taker's any more. */
  closed(): void;
}

/** A connection in use in a thread: its descriptor, which is ours to close. */
interface Away {
  readonly fd: number;
  /** Behind TLS. */
  readonly fate: Promise<Fate> | null;
}

export class RemoteLeg implements BlockDevice {
  readonly name: string;
  readonly loop: Loop;
  private readonly clock: Clock;
  plan: RemotePlan;
  private readonly uri: NbdUri;
  private readonly keys: readonly string[];
  private readonly dialer: Dialer;
  private readonly device: RemoteDevice;
  /** By slot, of connections in use here. */
  private readonly local = new Map<number, NodeLink>();
  /** By slot, connections in use in a thread. */
  private readonly away = new Map<number, Away>();
  private taker: LinkTaker | null = null;
  private readonly isOther: boolean;

  constructor(
    name: string,
    uri: NbdUri,
    keys: readonly string[],
    made: Connected,
    options: OpenRemoteOptions,
  ) {
    const { facts } = made;
    const { loop, clock, log, readOnly } = options;
    const isMany = has(facts, TRANSMISSION_FLAG.CAN_MULTI_CONN);
    // While another mirror writes, a second connection would not find there what the first has seen.
    const isInUse = options.writer?.number === 0 && facts.owner?.isConnected === true;
    const links = isMany && !isInUse ? uri.connections : 1;
    this.name = name;
    this.uri = uri;
    this.keys = keys;
    this.loop = loop;
    this.clock = clock;
    const { remembered = [], isOther = false } = options;
    this.isOther = isOther;
    this.plan = { id: nextOpening(), facts, timeoutMs: uri.timeoutMs, links, readOnly, remembered };
    this.dialer = new Dialer({ uri, name, keys, facts, links, readOnly, log }, this.localUser());
    this.dialer.writer = options.writer;
    this.device = new RemoteDevice({
      ...this.plan,
      name,
      loop,
      clock,
      report: new RemoteReport(name, log),
      host: {
        connect: (slot) => this.dialer.connect(slot),
        fence: (link) => this.fenceLocal(link),
      },
    });
    this.dialer.begins(0, made.socket);
    this.connectedHere(0, made.socket, facts);
    for (let slot = 1; slot < links; slot += 1) this.dialer.connect(slot);
  }

  /** Who had the export when it was opened; null: no mirror. Undefined: its server does not know writers apart. */
  get owner(): Owner | null | undefined {
    return this.plan.facts.owner;
  }

  /**
   * The export is this writer's from now on, who has opened it to look. Nothing of an earlier one is under way then.
   * @throws OpenError taken-over: a later writer has it
   */
  async claim(writer: Writer): Promise<void> {
    if (this.owner !== undefined && this.dialer.writer?.number === 0) {
      (await connectTo(this.name, this.uri, writer)).socket.destroy();
    }
    this.dialer.writer = writer;
  }

  /** `tell` is called if the server gives the export to a later writer. */
  whenTakenOver(tell: (why: string) => void): void {
    this.dialer.onTakenOver = tell;
  }

  /** Where its export is, as `exportOf` has it. */
  get place(): string {
    return this.keys[0] ?? '';
  }

  /** Equal for two openings if, as far as NBD can tell, they are of one export; it may have grown. */
  get identity(): string {
    return `${this.place}:${this.plan.facts.canonicalName}`;
  }

  /** Its server may turn out to take less than it seemed to. */
  get limits(): QueueLimits {
    return this.device.limits;
  }

  /** As of its opening, or of the last `lookAgain`. */
  get sectors(): number {
    return this.device.sectors;
  }

  sectorsNow(): Promise<number> {
    return Promise.resolve(this.dialer.sizeBytes / SECTOR_SIZE);
  }

  /** An export whose server has come back with a longer one: its device is longer, too. */
  lookAgain(): void {
    const facts = this.dialer.lookAgain();
    this.plan = { ...this.plan, facts };
    this.device.sectors = facts.sizeBytes / SECTOR_SIZE;
    this.taker?.grown(this.device.sectors);
  }

  /** Null: it has not grown since the connections in use were made, or cannot be asked. */
  askGrown(): Promise<Grown | null> {
    return askGrown(this.name, this.dialer, () => {
      if (this.taker === null) renewLinks(this.device, this.clock);
      else this.taker.renew();
    });
  }

  /** Some connection is in use, here or in a thread; without one requests wait for the next, or for their end. */
  get isConnected(): boolean {
    return this.local.size + this.away.size > 0;
  }

  /** Why it cannot be connected, as far as the last try has shown; null: it is, or nobody has tried since. */
  get obstacle(): string | null {
    return this.isConnected ? null : this.dialer.obstacle;
  }

  /** It holds what it was remembered to, as far as anything was. */
  get isAsItWas(): boolean {
    return !this.isOther && !this.device.isStale;
  }

  /** For who opens it again; nothing is in flight. */
  remember(): readonly Remembered[] {
    return this.device.remember();
  }

  get distant(): DistantDevice {
    return this.device;
  }

  /** The device that moves its data in this thread. */
  get here(): RemoteDevice {
    return this.device;
  }

  get isStale(): boolean {
    return this.device.isStale;
  }

  get inFlight(): number {
    return this.device.inFlight;
  }

  submit(bio: Bio): void {
    assert(this.taker === null, 'submitted a bio to a leg that an I/O thread owns');
    this.device.submit(bio);
  }

  askZeroes(query: ZeroQuery): void {
    assert(this.taker === null, 'submitted a query to a leg that an I/O thread owns');
    this.device.askZeroes(query);
  }

  /** From now on a thread moves the data. Nothing may be in flight. */
  handTo(taker: LinkTaker): void {
    this.taker = taker;
    this.dialer.user = {
      connected: (slot, socket, facts) => {
        const fd = taker.take(slot, socket, facts);
        if (fd === undefined) this.dialer.connect(slot);
        else this.away.set(slot, { fd, fate: socket.fate });
      },
      refused: (why, isCut) => taker.refused(why, isCut),
    };
    void this.handOver();
  }

  /**
   * All connections at once: one that is idle may wait for what another is asked, and be asked itself then.
   * One that is lost before goes its way by `fenceLocal`.
   */
  private async handOver(): Promise<void> {
    // Without a wait, where there is nothing to wait for.
    while (this.isAsking) await sleep(SETTLE_MS);
    for (const node of this.letGo()) {
      this.dialer.user.connected(node.link.slot, node.take(), this.plan.facts);
    }
  }

  /** The device here is done with: it has no connections any more, and nothing that it could be late with. */
  private letGo(): readonly NodeLink[] {
    const nodes = [...this.local.values()];
    this.local.clear();
    this.device.close();
    return nodes;
  }

  /** The thread wants a connection. */
  connectAway(slot: number): void {
    this.dialer.connect(slot);
  }

  /**
   * The thread has let go of a connection; `fd` is ours again. `end`: what it has read there, which the socket does
   * not say a second time.
   */
  fenceAway(slot: number, end: SeenEnd | null): void {
    const away = this.away.get(slot);
    assert(away !== undefined, 'a connection was given back twice');
    this.away.delete(slot);
    const socket = new Socket({ fd: away.fd, allowHalfOpen: true });
    if (end !== null) socket.destroy();
    this.dialer.fence(slot, end ?? socket, away.fate, () => this.taker?.fenced(slot));
  }

  /**
   * Nothing that the device asks by itself is under way: a FLUSH when it has connected, or after a loss. Its
   * time-out ends it. With a thread the device there sees to that.
   */
  async settled(): Promise<void> {
    while (this.isAsking) await sleep(SETTLE_MS);
  }

  private get isAsking(): boolean {
    return [...this.local.values()].some(({ isBusy }) => isBusy);
  }

  /** Only while nothing of its owner is in flight. What the server holds unflushed is its owner's to flush. */
  async close(): Promise<void> {
    this.dialer.close();
    await this.settled();
    this.taker?.closed();
    for (const key of this.keys) heldExports.delete(key);
    const ends: Promise<void>[] = [];
    for (const node of this.letGo()) {
      ends.push(this.disconnect(node.link.slot, node.take().detach(), node.fate));
    }
    for (const [slot, { fd, fate }] of this.away) {
      ends.push(this.disconnect(slot, new Socket({ fd, allowHalfOpen: true }), fate));
    }
    this.away.clear();
    await Promise.all(ends);
  }

  /** Nothing was made that could be removed. */
  abandon(): Promise<void> {
    return this.close();
  }

  /** "NBD_CMD_DISC", then the end; a server that is slow about it is waited for elsewhere. */
  private async disconnect(
    slot: number,
    socket: Socket,
    fate: Promise<Fate> | null,
  ): Promise<void> {
    const header = new RequestHeader();
    header.type = COMMAND.DISC;
    const bytes = new Uint8Array(SIZE.REQUEST);
    writeRequest(new DataView(bytes.buffer), 0, header);
    socket.on('error', () => socket.destroy());
    socket.write(bytes);
    const gone = drained(socket);
    let timer: NodeJS.Timeout | undefined;
    const late = new Promise<'late'>((done) => {
      timer = setTimeout(() => done('late'), CLOSE_MS);
    });
    if ((await Promise.race([gone, late])) === 'late') {
      this.dialer.fence(slot, socket, fate, () => undefined);
    } else this.dialer.isOver(slot);
    clearTimeout(timer);
  }

  private localUser(): LinkUser {
    return {
      connected: (slot, socket, facts) => this.connectedHere(slot, socket, facts),
      refused: (why, isCut) => this.device.refused(why, isCut),
    };
  }

  private connectedHere(slot: number, socket: RemoteSocket, facts: ServerFacts): void {
    const { isStructured, allocationId = null } = facts;
    const link = new RemoteLink(slot, this.device, isStructured, allocationId);
    this.local.set(slot, new NodeLink(socket, link));
    this.device.connected(link);
  }

  private fenceLocal(link: RemoteLink): void {
    // `letGo` has taken them all.
    if (this.local.size === 0) return;
    const node = this.local.get(link.slot);
    assert(node?.link === link, 'lost an unknown connection');
    this.local.delete(link.slot);
    const remains: Remains = node.remains;
    this.dialer.fence(link.slot, remains, node.fate, () => {
      // Handed over meanwhile: the thread has never heard of this connection.
      if (this.taker === null) this.device.fenced(link.slot);
      else this.dialer.connect(link.slot);
    });
  }
}
