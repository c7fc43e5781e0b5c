/** A leg that another server serves: opened, held, closed here; its data moves here or in a thread. */
import { Socket } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';

import { assert } from '../../core/base/assert.ts';
import { SECTOR_SIZE } from '../../core/base/units.ts';
import type { Clock, Log } from '../../core/base/ports.ts';
import type { Bio } from '../../core/block/bio.ts';
import type { BlockDevice, RemoteControl } from '../../core/block/device.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';
import type { ZeroQuery } from '../../core/block/extent.ts';
import type { ServerInfo } from '../../core/nbd/client-handshake.ts';
import { COMMAND, REPLY, SIZE, TRANSMISSION_FLAG } from '../../core/nbd/proto.ts';
import { getExportKey, parseNbdUri, type NbdUri } from '../../core/nbd/uri.ts';
import { RequestHeader, writeRequest } from '../../core/nbd/wire.ts';
import type { Owner, Writer } from '../../core/nbd/writer.ts';
import { RemoteDevice } from '../../core/remote/device.ts';
import { hasTransmissionFlag, validateRemoteExport } from '../../core/remote/capabilities.ts';
import { RemoteLink } from '../../core/remote/link.ts';
import { reconnectWhenIdle } from '../../core/remote/reconnect.ts';
import { RemoteLegLogger } from '../../core/remote/logger.ts';
import type { SavedFingerprint } from '../../core/remote/fingerprints.ts';
import { OpenError, takenOverError } from '../fsio/open-error.ts';
import { nextOpenId } from '../fsio/open-id.ts';
import type { TlsCloseInfo } from '../tls/tunnel.ts';
import { connectAsWriter, ConnectError, isServerReachable, type NbdConnection } from './connect.ts';
import { getConnectTimeoutMs, Dialer, type DialerListener } from './dialer.ts';
import { probeExportGrowth, type GrownExport } from './export-growth.ts';
import {
  drainUntilClosed,
  countUnfenced,
  type ConnectionRemnant,
  type ObservedClose,
} from './fence.ts';
import { getFenceWaitStartMs, wasUsedByPreviousDaemon } from './ledger.ts';
import { NodeLink } from './node-link.ts';
import { tryRealpath, type RemoteSocket } from './socket.ts';

export interface OpenRemoteOptions {
  readonly loop: Loop;
  readonly clock: Clock;
  readonly log: Log;
  readonly readOnly: boolean;
  /** What an earlier opening of the export knew of it. */
  readonly remembered?: readonly SavedFingerprint[];
  /** It has been shown not to hold that. */
  readonly hasContentChanged?: boolean;
  /** Who we are to a server of ours. With a number the export is taken from an earlier writer at once. */
  readonly writer?: Writer | undefined;
}

/** A closed connection has this long to be acknowledged; what takes longer is seen to in the background. */
const CLOSE_TIMEOUT_MS = 2000;
/** How often a leg looks whether its own FLUSH has been answered. */
const POLL_MS = 5;

/** Exports that legs of this process hold: key -> the leg's name. There are no locks across NBD. */
const openExports = new Map<string, string>();

/**
 * Connects to the export a URI names. What is refused leaves nothing behind.
 * @throws OpenError one sentence that names the URI
 */
export async function openRemoteLeg(
  legUri: string,
  options: OpenRemoteOptions,
): Promise<RemoteLeg> {
  const uri = parseNbdUri(legUri);
  if (typeof uri === 'string') throw new OpenError('uri', `${legUri}: ${uri}`);
  const key = toExportKey(uri);
  await waitForFence([key]);
  rejectIfInUse(legUri, [key]);
  const connection = await connectOrThrow(legUri, uri, options.writer);
  try {
    const reason = validateRemoteExport(connection.serverInfo, options.readOnly);
    if (reason !== undefined) {
      const isReadOnly =
        !options.readOnly &&
        hasTransmissionFlag(connection.serverInfo, TRANSMISSION_FLAG.READ_ONLY);
      throw new OpenError(isReadOnly ? 'read-only' : 'size', `${legUri} ${reason}`);
    }
    const keys = [key, toPeerKey(connection)].filter((each) => each !== undefined);
    // An earlier daemon may have known it by another name.
    await waitForFence(keys);
    rejectIfInUse(legUri, keys);
    for (const each of keys) openExports.set(each, legUri);
    const leg = new RemoteLeg(legUri, uri, keys, connection, options);
    await leg.waitForIdle();
    if (!leg.isStale) return leg;
    // It is opened all the same, as one of which nothing is known.
    options.log.warn(
      { leg: legUri },
      'the contents of the remote leg changed while it was disconnected',
    );
    await leg.close();
    return await openRemoteLeg(legUri, { ...options, remembered: [], hasContentChanged: true });
  } catch (error) {
    connection.socket.destroy();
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
    const key = parseExportKey(name);
    if (key === undefined) continue;
    const duplicate = seen.get(key);
    if (duplicate !== undefined) {
      throw new OpenError('same-file', `${duplicate} and ${name} are the same export`);
    }
    seen.set(key, name);
  }
}

function toExportKey(uri: NbdUri): string {
  const { address } = uri;
  if (address.kind !== 'unix') return getExportKey(uri);
  return getExportKey({ ...uri, address: { kind: 'unix', path: tryRealpath(address.path) } });
}

/** What tells the export that a URI names from others, as far as words can; undefined: it is no URI. */
export function parseExportKey(legUri: string): string | undefined {
  const uri = parseNbdUri(legUri);
  return typeof uri === 'string' ? undefined : toExportKey(uri);
}

/** The last daemon had connections to the export that a URI names. */
export function wasExportInUse(legUri: string): boolean {
  const key = parseExportKey(legUri);
  return key !== undefined && wasUsedByPreviousDaemon([key]);
}

/** A server answers there now, and is done with what was sent to the export on earlier connections. */
export async function isExportAvailable(legUri: string): Promise<boolean> {
  const uri = parseNbdUri(legUri);
  if (typeof uri === 'string' || countUnfenced([toExportKey(uri)]) > 0) return false;
  return isServerReachable(uri, getConnectTimeoutMs(uri));
}

/** By what the connection says: two names of one host, an export and the default that it is. */
function toPeerKey({ socket, serverInfo }: NbdConnection): string | undefined {
  const peer = socket.peer();
  return peer === undefined ? undefined : `peer:${peer}/${serverInfo.canonicalName}`;
}

/**
 * Waits for earlier connections, which mostly are at their end soon; `refuseInUse` speaks of the others. Those of the
 * last daemon have so long since this one began: devices start one after the other.
 */
async function waitForFence(keys: readonly string[]): Promise<void> {
  const sinceMs = getFenceWaitStartMs(keys) ?? performance.now();
  const deadlineMs = sinceMs + CLOSE_TIMEOUT_MS;
  while (countUnfenced(keys) > 0 && performance.now() < deadlineMs) await sleep(POLL_MS);
}

/** By a leg, or by what was sent for one and may still take effect. */
function rejectIfInUse(legUri: string, keys: readonly string[]): void {
  for (const key of keys) {
    const holder = openExports.get(key);
    if (holder === undefined) continue;
    const as = holder === legUri ? '' : ` as ${holder}`;
    throw new OpenError('busy', `${legUri} is already in use by this daemon${as}`);
  }
  const unfencedCount = countUnfenced(keys);
  if (unfencedCount === 0) return;
  const connections = `${unfencedCount} earlier connection${unfencedCount === 1 ? '' : 's'}`;
  throw new OpenError(
    'unfenced',
    `${legUri} is in use: its server has not closed ${connections}, on which writes may still be in flight`,
  );
}

async function connectOrThrow(
  legUri: string,
  uri: NbdUri,
  writer?: Writer,
): Promise<NbdConnection> {
  try {
    return await connectAsWriter(uri, getConnectTimeoutMs(uri), writer);
  } catch (error) {
    if (!(error instanceof ConnectError)) throw error;
    if (error.replyCode === REPLY.ERR_TAKEN_OVER) throw takenOverError(legUri, error.message);
    if (error.replyCode === REPLY.ERR_NOT_YET) {
      throw new OpenError('unfenced', `${legUri} is in use: ${error.message}`);
    }
    const code = error.isUnreachable ? 'missing' : 'not-a-device';
    throw new OpenError(code, `${legUri} cannot be used: ${error.message}`);
  }
}

/** What a thread of its own needs to make the device there. */
export interface RemoteLegSpec {
  /** Of this opening of the leg, in this process. */
  readonly id: number;
  readonly serverInfo: ServerInfo;
  readonly timeoutMs: number;
  readonly links: number;
  readonly readOnly: boolean;
  readonly savedFingerprints: readonly SavedFingerprint[];
}

/** The thread that takes a leg's connections over. */
export interface LinkHandoffTarget {
  /**
   * `socket` is the taker's; it answers the descriptor that the thread uses from now on, which stays
   * ours to close. Undefined: the connection is closed already.
   */
  take(slot: number, socket: RemoteSocket, facts: ServerInfo): number | undefined;
  onFenced(slot: number): void;
  onRejected(reason: string, isTruncated: boolean): void;
  /** The export has so many now. */
  onGrown(sectors: number): void;
  /** New connections are to take the place of all. */
  reconnectAll(): void;
  /** The leg is closed: its connections are not the taker's any more. */
  onClosed(): void;
}

/** A connection in use in a thread: its descriptor, which is ours to close. */
interface WorkerLink {
  readonly fd: number;
  /** Behind TLS. */
  readonly tlsClose: Promise<TlsCloseInfo> | null;
}

export class RemoteLeg implements BlockDevice {
  readonly name: string;
  readonly loop: Loop;
  private readonly clock: Clock;
  spec: RemoteLegSpec;
  private readonly uri: NbdUri;
  private readonly keys: readonly string[];
  private readonly dialer: Dialer;
  private readonly device: RemoteDevice;
  /** By slot, of connections in use here. */
  private readonly localLinks = new Map<number, NodeLink>();
  /** By slot, connections in use in a thread. */
  private readonly workerLinks = new Map<number, WorkerLink>();
  private handoffTarget: LinkHandoffTarget | null = null;
  private readonly hasContentChanged: boolean;

  constructor(
    name: string,
    uri: NbdUri,
    keys: readonly string[],
    connection: NbdConnection,
    options: OpenRemoteOptions,
  ) {
    const { serverInfo } = connection;
    const { loop, clock, log, readOnly } = options;
    const canMultiConn = hasTransmissionFlag(serverInfo, TRANSMISSION_FLAG.CAN_MULTI_CONN);
    // While another mirror writes, a second connection would not find there what the first has seen.
    const isInUse = options.writer?.number === 0 && serverInfo.owner?.isConnected === true;
    const links = canMultiConn && !isInUse ? uri.connections : 1;
    this.name = name;
    this.uri = uri;
    this.keys = keys;
    this.loop = loop;
    this.clock = clock;
    const { remembered: savedFingerprints = [], hasContentChanged = false } = options;
    this.hasContentChanged = hasContentChanged;
    this.spec = {
      id: nextOpenId(),
      serverInfo,
      timeoutMs: uri.timeoutMs,
      links,
      readOnly,
      savedFingerprints,
    };
    this.dialer = new Dialer(
      { uri, name, keys, serverInfo, links, readOnly, log },
      this.createLocalListener(),
    );
    this.dialer.writer = options.writer;
    this.device = new RemoteDevice({
      ...this.spec,
      name,
      loop,
      clock,
      logger: new RemoteLegLogger(name, log),
      connector: {
        connect: (slot) => this.dialer.connect(slot),
        fence: (link) => this.fenceLocalLink(link),
      },
    });
    this.dialer.registerConnection(0, connection.socket);
    this.attachLocalLink(0, connection.socket, serverInfo);
    for (let slot = 1; slot < links; slot += 1) this.dialer.connect(slot);
  }

  /** Who had the export when it was opened; null: no mirror. Undefined: its server does not know writers apart. */
  get owner(): Owner | null | undefined {
    return this.spec.serverInfo.owner;
  }

  /**
   * The export is this writer's from now on, who has opened it to look. Nothing of an earlier one is under way then.
   * @throws OpenError taken-over: a later writer has it
   */
  async claim(writer: Writer): Promise<void> {
    if (this.owner !== undefined && this.dialer.writer?.number === 0) {
      (await connectOrThrow(this.name, this.uri, writer)).socket.destroy();
    }
    this.dialer.writer = writer;
  }

  /** `tell` is called if the server gives the export to a later writer. */
  onTakenOver(callback: (reason: string) => void): void {
    this.dialer.onTakenOver = callback;
  }

  /** Where its export is, as `parseExportKey` has it. */
  get exportKey(): string {
    return this.keys[0] ?? '';
  }

  /** Equal for two openings if, as far as NBD can tell, they are of one export; it may have grown. */
  get identity(): string {
    return `${this.exportKey}:${this.spec.serverInfo.canonicalName}`;
  }

  /** Its server may turn out to take less than it seemed to. */
  get limits(): QueueLimits {
    return this.device.limits;
  }

  /** As of its opening, or of the last `lookAgain`. */
  get sectors(): number {
    return this.device.sectors;
  }

  readCurrentSectors(): Promise<number> {
    return Promise.resolve(this.dialer.sizeBytes / SECTOR_SIZE);
  }

  /** An export whose server has come back with a longer one: its device is longer, too. */
  refreshSize(): void {
    const serverInfo = this.dialer.refreshSize();
    this.spec = { ...this.spec, serverInfo };
    this.device.sectors = serverInfo.sizeBytes / SECTOR_SIZE;
    this.handoffTarget?.onGrown(this.device.sectors);
  }

  /** Null: it has not grown since the connections in use were made, or cannot be asked. */
  probeGrowth(): Promise<GrownExport | null> {
    return probeExportGrowth(this.name, this.dialer, () => {
      if (this.handoffTarget === null) reconnectWhenIdle(this.device, this.clock);
      else this.handoffTarget.reconnectAll();
    });
  }

  /** Some connection is in use, here or in a thread; without one requests wait for the next, or for their end. */
  get isConnected(): boolean {
    return this.localLinks.size + this.workerLinks.size > 0;
  }

  /** Why it cannot be connected, as far as the last try has shown; null: it is, or nobody has tried since. */
  get lastConnectError(): string | null {
    return this.isConnected ? null : this.dialer.lastConnectError;
  }

  /** It holds what it was remembered to, as far as anything was. */
  get isContentUnchanged(): boolean {
    return !this.hasContentChanged && !this.device.isStale;
  }

  /** For who opens it again; nothing is in flight. */
  exportFingerprints(): readonly SavedFingerprint[] {
    return this.device.exportFingerprints();
  }

  get remote(): RemoteControl {
    return this.device;
  }

  /** The device that moves its data in this thread. */
  get localDevice(): RemoteDevice {
    return this.device;
  }

  get isStale(): boolean {
    return this.device.isStale;
  }

  get inFlight(): number {
    return this.device.inFlight;
  }

  submit(bio: Bio): void {
    assert(this.handoffTarget === null, 'submitted a bio to a leg that an I/O thread owns');
    this.device.submit(bio);
  }

  queryZeroes(query: ZeroQuery): void {
    assert(this.handoffTarget === null, 'submitted a query to a leg that an I/O thread owns');
    this.device.queryZeroes(query);
  }

  /** From now on a thread moves the data. Nothing may be in flight. */
  handOffTo(handoffTarget: LinkHandoffTarget): void {
    this.handoffTarget = handoffTarget;
    this.dialer.listener = {
      onConnected: (slot, socket, facts) => {
        const fd = handoffTarget.take(slot, socket, facts);
        if (fd === undefined) this.dialer.connect(slot);
        else this.workerLinks.set(slot, { fd, tlsClose: socket.tlsClose });
      },
      onRejected: (reason, isTruncated) => handoffTarget.onRejected(reason, isTruncated),
    };
    void this.transferLinks();
  }

  /**
   * All connections at once: one that is idle may wait for what another is asked, and be asked itself then.
   * One that is lost before goes its way by `fenceLocalLink`.
   */
  private async transferLinks(): Promise<void> {
    // Without a wait, where there is nothing to wait for.
    while (this.hasBusyLink) await sleep(POLL_MS);
    for (const nodeLink of this.releaseLocalLinks()) {
      this.dialer.listener.onConnected(
        nodeLink.link.slot,
        nodeLink.releaseSocket(),
        this.spec.serverInfo,
      );
    }
  }

  /** The device here is done with: it has no connections any more, and nothing that it could be late with. */
  private releaseLocalLinks(): readonly NodeLink[] {
    const nodeLinks = [...this.localLinks.values()];
    this.localLinks.clear();
    this.device.close();
    return nodeLinks;
  }

  /** The thread wants a connection. */
  connectForWorker(slot: number): void {
    this.dialer.connect(slot);
  }

  /**
   * The thread has let go of a connection; `fd` is ours again. `end`: what it has read there, which the socket does
   * not say a second time.
   */
  fenceWorkerLink(slot: number, end: ObservedClose | null): void {
    const workerLink = this.workerLinks.get(slot);
    assert(workerLink !== undefined, 'a connection was given back twice');
    this.workerLinks.delete(slot);
    const socket = new Socket({ fd: workerLink.fd, allowHalfOpen: true });
    if (end !== null) socket.destroy();
    this.dialer.fence(slot, end ?? socket, workerLink.tlsClose, () =>
      this.handoffTarget?.onFenced(slot),
    );
  }

  /**
   * Nothing that the device asks by itself is under way: a FLUSH when it has connected, or after a loss. Its
   * time-out ends it. With a thread the device there sees to that.
   */
  async waitForIdle(): Promise<void> {
    while (this.hasBusyLink) await sleep(POLL_MS);
  }

  private get hasBusyLink(): boolean {
    return [...this.localLinks.values()].some(({ isBusy }) => isBusy);
  }

  /** Only while nothing of its owner is in flight. What the server holds unflushed is its owner's to flush. */
  async close(): Promise<void> {
    this.dialer.close();
    await this.waitForIdle();
    this.handoffTarget?.onClosed();
    for (const key of this.keys) openExports.delete(key);
    const disconnects: Promise<void>[] = [];
    for (const nodeLink of this.releaseLocalLinks()) {
      disconnects.push(
        this.disconnect(nodeLink.link.slot, nodeLink.releaseSocket().detach(), nodeLink.tlsClose),
      );
    }
    for (const [slot, { fd, tlsClose }] of this.workerLinks) {
      disconnects.push(this.disconnect(slot, new Socket({ fd, allowHalfOpen: true }), tlsClose));
    }
    this.workerLinks.clear();
    await Promise.all(disconnects);
  }

  /** Nothing was made that could be removed. */
  abandon(): Promise<void> {
    return this.close();
  }

  /** "NBD_CMD_DISC", then the end; a server that is slow about it is waited for elsewhere. */
  private async disconnect(
    slot: number,
    socket: Socket,
    tlsClose: Promise<TlsCloseInfo> | null,
  ): Promise<void> {
    const header = new RequestHeader();
    header.type = COMMAND.DISC;
    const bytes = new Uint8Array(SIZE.REQUEST);
    writeRequest(new DataView(bytes.buffer), 0, header);
    socket.on('error', () => socket.destroy());
    socket.write(bytes);
    const drained = drainUntilClosed(socket);
    let timer: NodeJS.Timeout | undefined;
    const timeout = new Promise<'late'>((done) => {
      timer = setTimeout(() => done('late'), CLOSE_TIMEOUT_MS);
    });
    if ((await Promise.race([drained, timeout])) === 'late') {
      this.dialer.fence(slot, socket, tlsClose, () => undefined);
    } else this.dialer.unregisterConnection(slot);
    clearTimeout(timer);
  }

  private createLocalListener(): DialerListener {
    return {
      onConnected: (slot, socket, facts) => this.attachLocalLink(slot, socket, facts),
      onRejected: (reason, isTruncated) => this.device.rejectServer(reason, isTruncated),
    };
  }

  private attachLocalLink(slot: number, socket: RemoteSocket, facts: ServerInfo): void {
    const { isStructured, allocationId = null } = facts;
    const link = new RemoteLink(slot, this.device, isStructured, allocationId);
    this.localLinks.set(slot, new NodeLink(socket, link));
    this.device.onConnected(link);
  }

  private fenceLocalLink(link: RemoteLink): void {
    // `letGo` has taken them all.
    if (this.localLinks.size === 0) return;
    const nodeLink = this.localLinks.get(link.slot);
    assert(nodeLink?.link === link, 'lost an unknown connection');
    this.localLinks.delete(link.slot);
    const remnant: ConnectionRemnant = nodeLink.remnant;
    this.dialer.fence(link.slot, remnant, nodeLink.tlsClose, () => {
      // Handed over meanwhile: the thread has never heard of this connection.
      if (this.handoffTarget === null) this.device.onFenced(link.slot);
      else this.dialer.connect(link.slot);
    });
  }
}
