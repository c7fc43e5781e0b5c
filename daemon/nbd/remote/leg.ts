/**
 * Opens, owns and closes remote legs: mirror legs that are exports of an NBD server.
 *
 * `RemoteLeg` lives in the daemon's main thread and manages the leg's connections. A `RemoteDevice`
 * (core/remote) turns bios into NBD requests. That device first runs in the main thread. After
 * `handOffTo`, an I/O thread (the worker) runs its own device on the same sockets, while the main
 * thread still makes and fences all connections.
 *
 * Terms:
 *
 * - A link is one connection to the server, and a slot is its index among the leg's connections. A
 *   local link is one that the main thread uses.
 * - A lost connection is fenced once no request that was sent on it can still take effect
 *   (fence.ts).
 * - A key is a string that identifies an export. Each leg has one key from its URI and usually one
 *   from the server's actual address, so that different URIs for the same export are recognized.
 * - A fingerprint is the digest of a few sectors. The device checks fingerprints on each new
 *   connection to detect an export whose contents have changed (core/remote/fingerprints.ts).
 * - A writer is the identity of a mirror, and its epoch (`number`) ranks it against other writers.
 *   A dmiod server lets only the writer with the highest epoch write to an export
 *   (core/nbd/writer.ts).
 */
import { Socket } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';

import { assert } from '../../../core/base/assert.ts';
import { SECTOR_SIZE, pluralize } from '../../../core/base/units.ts';
import type { Clock, Log } from '../../../core/base/ports.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice, RemoteControl } from '../../../core/block/device.ts';
import type { QueueLimits } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import type { ZeroQuery } from '../../../core/block/extent.ts';
import type { ServerInfo } from '../../../core/nbd/client-handshake.ts';
import { COMMAND, REPLY, SIZE, TRANSMISSION_FLAG } from '../../../core/nbd/proto.ts';
import { getExportKey, parseNbdUri, type NbdUri } from '../../../core/nbd/uri.ts';
import { RequestHeader, writeRequest } from '../../../core/nbd/wire.ts';
import { type Owner, type Writer, type WriterRequest } from '../../../core/nbd/writer.ts';
import { RemoteDevice } from '../../../core/remote/device.ts';
import { hasTransmissionFlag, validateRemoteExport } from '../../../core/remote/capabilities.ts';
import { RemoteLink } from '../../../core/remote/link.ts';
import { reconnectWhenIdle } from '../../../core/remote/reconnect.ts';
import { RemoteLegLogger } from '../../../core/remote/options.ts';
import type { SavedFingerprint } from '../../../core/remote/fingerprints.ts';
import { OpenError, takenOverError } from '../../host/files/open-error.ts';
import { nextOpenId } from '../../host/files/open-id.ts';
import { closeTls } from '../tls/channel.ts';
import type { TlsSession } from '../tls/session.ts';
import {
  connectAsWriter,
  ConnectError,
  getConnectTimeoutMs,
  getReplyCode,
  isServerReachable,
  type NbdConnection,
} from './connect.ts';
import { Dialer, type DialerListener } from './dialer.ts';
import {
  drainUntilClosed,
  confirmFence,
  countUnfenced,
  listLostSessions,
  type LostSession,
  type ObservedClose,
} from './fence.ts';
import { getFenceWaitStartMs, wasUsedByPreviousDaemon } from './ledger.ts';
import { NodeLink } from './node-link.ts';
import type { RemoteSocket } from './socket.ts';
import { withTimeout } from '../../host/os/timing.ts';
import { resolveAddress } from './peers.ts';
import { tryRealpath } from '../../host/os/try-read.ts';

export interface OpenRemoteOptions {
  readonly loop: Loop;
  readonly clock: Clock;
  readonly log: Log;
  readonly readOnly: boolean;
  /**
   * The fingerprints from an earlier opening of the export, which its contents must still match.
   */
  readonly remembered?: readonly SavedFingerprint[];
  /** True if the export is already known not to match its earlier fingerprints. */
  readonly hasContentChanged?: boolean;
  /**
   * The identity to announce to a dmiod server. With the intent `claim`, opening the leg takes the
   * export over from an older writer.
   */
  readonly writer?: WriterRequest | undefined;
}

/**
 * The time to wait for a server to close a connection, both when closing a leg and before reopening
 * an export. After this time, fencing continues in the background.
 */
const CLOSE_TIMEOUT_MS = 2000;
/** The polling interval while waiting for links to become idle or for connections to be fenced. */
const POLL_MS = 5;

/**
 * The exports that this process has open, as a map from key to leg name. NBD has no locking, so
 * this map is what prevents opening an export twice.
 */
const openExports = new Map<string, string>();
const openLegs = new Set<RemoteLeg>();

/**
 * Connects to the export that `legUri` names, reserves the export within this process, and returns
 * the leg. Waits briefly for earlier connections to the export to be fenced. If the export does not
 * match the `remembered` fingerprints, logs a warning and still opens the leg, with
 * `isContentUnchanged` false. A failure leaves no connection open.
 * @throws OpenError with a message that names the URI, if the URI is invalid, or the export is
 *   unreachable, unsuitable, already open, not fenced yet, or taken over by another host.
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
    // Wait for fencing again, now under the key of the connected peer as well as the key of the
    // URI, because an earlier connection may have reached the export through a different URI.
    await waitForFence(keys);
    await fenceLostSessions(legUri, uri, keys, connection.serverInfo);
    rejectIfInUse(legUri, keys);
    rejectIfSameExport(legUri, connection.serverInfo);
    for (const each of keys) openExports.set(each, legUri);
    const leg = new RemoteLeg(legUri, uri, keys, connection, options);
    openLegs.add(leg);
    await leg.waitForIdle();
    if (!leg.isStale) return leg;
    // The contents of the export changed while the leg was disconnected, so reopen the leg without
    // the remembered fingerprints, and mark its contents as changed.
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
 * Checks that no two of the leg names are URIs of the same export. Only the URIs are compared,
 * without connecting, and names that are not NBD URIs are ignored.
 * @throws OpenError with code `same-file` if two names match. The message names both URIs.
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

function parseExportKey(legUri: string): string | undefined {
  const uri = parseNbdUri(legUri);
  return typeof uri === 'string' ? undefined : toExportKey(uri);
}

/**
 * Returns true if the previous daemon exited without closing its connections to this export
 * (ledger.ts), even if they have been fenced since. Returns false for an invalid URI.
 */
export function wasExportInUse(legUri: string): boolean {
  const key = parseExportKey(legUri);
  return key !== undefined && wasUsedByPreviousDaemon([key]);
}

/**
 * Returns true if a server responds at the URI's address, and is not known to be busy with an earlier
 * connection under the URI's key. Does not check that the export exists or is free. Returns false for an invalid
 * URI.
 */
export async function isExportAvailable(legUri: string, ignoresUnfenced = false): Promise<boolean> {
  const uri = parseNbdUri(legUri);
  if (typeof uri === 'string') return false;
  const keys = [toExportKey(uri)];
  if (!ignoresUnfenced && countUnfenced(keys) > 0) return false;
  if (!(await isServerReachable(uri, getConnectTimeoutMs(uri)))) return false;
  if (ignoresUnfenced) return true;
  // Any other failure is left to the attempt to open the export, which reports it.
  const replies = await Promise.all(
    listLostSessions(keys).map((session) => confirmFence(uri, session).catch(getReplyCode)),
  );
  return !replies.includes(REPLY.ERR_NOT_YET);
}

/**
 * Returns a key made of the server's actual address and the export's canonical name, or undefined
 * if the address is unknown. This key is the same for two names of one host, and for the default
 * export and its real name.
 */
function toPeerKey({ socket, serverInfo }: NbdConnection): string | undefined {
  const peer = socket.peer();
  return peer === undefined ? undefined : `peer:${peer}/${serverInfo.canonicalName}`;
}

/**
 * Waits up to `CLOSE_TIMEOUT_MS` for earlier connections to the export to be fenced, which usually
 * happens quickly. `rejectIfInUse` reports any that remain. For connections of the previous daemon,
 * the time counts from the start of this daemon, so that the waits do not add up as devices start
 * one after another.
 */
async function waitForFence(keys: readonly string[]): Promise<void> {
  const sinceMs = getFenceWaitStartMs(keys) ?? performance.now();
  const deadlineMs = sinceMs + CLOSE_TIMEOUT_MS;
  while (countUnfenced(keys) > 0 && performance.now() < deadlineMs) await sleep(POLL_MS);
}

/**
 * Has the server of a new connection confirm the end of the sessions that earlier legs have lost.
 * @throws OpenError with code `unfenced`
 */
async function fenceLostSessions(
  legUri: string,
  uri: NbdUri,
  keys: readonly string[],
  { serverId }: ServerInfo,
): Promise<void> {
  // If the server has been replaced, the sessions of its predecessor cannot write to this export.
  const isOnOtherServer = (session: LostSession): boolean =>
    session.serverId !== undefined && session.serverId !== serverId;
  const sessions = listLostSessions(keys).filter((session) => !isOnOtherServer(session));
  const results = await Promise.allSettled(
    sessions.map((session) => confirmFence(uri, session, CLOSE_TIMEOUT_MS)),
  );
  rejectIfUnfenced(legUri, results.filter(({ status }) => status === 'rejected').length);
}

/**
 * Recognizes an open export of a dmiod by its write verifier, which is random. Two addresses can lead to the
 * same server by mistake, or because a relay redirects one of them.
 */
function rejectIfSameExport(legUri: string, { verifier }: ServerInfo): void {
  const same = [...openLegs].find((leg) => leg.isConnected && leg.verifier === verifier);
  if (verifier !== undefined && same !== undefined)
    throw new OpenError('busy', `${legUri} is already in use by this daemon as ${same.name}`);
}

function rejectIfInUse(legUri: string, keys: readonly string[]): void {
  for (const key of keys) {
    const holder = openExports.get(key);
    if (holder === undefined) continue;
    const as = holder === legUri ? '' : ` as ${holder}`;
    throw new OpenError('busy', `${legUri} is already in use by this daemon${as}`);
  }
  rejectIfUnfenced(legUri, countUnfenced(keys));
}

function rejectIfUnfenced(legUri: string, unfencedCount: number): void {
  if (unfencedCount === 0) return;
  const connections = pluralize(unfencedCount, 'earlier connection');
  throw new OpenError(
    'unfenced',
    `${legUri} is in use: its server has not closed ${connections}, on which writes may still be in flight`,
  );
}

async function connectOrThrow(
  legUri: string,
  uri: NbdUri,
  writer?: WriterRequest,
  serverId?: string,
): Promise<NbdConnection> {
  try {
    return await connectAsWriter(uri, getConnectTimeoutMs(uri), writer, serverId);
  } catch (error) {
    if (!(error instanceof ConnectError)) throw error;
    if ([REPLY.ERR_TAKEN_OVER, REPLY.ERR_DUPLICATE_WRITER].includes(error.replyCode)) {
      throw takenOverError(legUri, error.message);
    }
    if (error.replyCode === REPLY.ERR_NOT_YET) {
      throw new OpenError('unfenced', `${legUri} is in use: ${error.message}`);
    }
    const code = error.isUnreachable ? 'missing' : 'not-a-device';
    throw new OpenError(code, `${legUri} cannot be used: ${error.message}`);
  }
}

/** The longest time that a release waits for the server, which may be down. */
const RELEASE_TIMEOUT_MS = 3000;

/**
 * Tells the server of `legUri` that `writer` no longer uses the export. The server ignores this if
 * the export has another owner. Does nothing for an invalid URI.
 * @throws ConnectError if the server is unreachable or cannot record the release
 */
export async function releaseExport(legUri: string, writer: Writer): Promise<void> {
  const uri = parseNbdUri(legUri);
  if (typeof uri === 'string') return;
  const timeoutMs = RELEASE_TIMEOUT_MS;
  const request = { ...writer, intent: 'release' } as const;
  (await connectAsWriter({ ...uri, timeoutMs }, timeoutMs, request)).socket.destroy();
}

/** The parameters from which an I/O thread creates its own `RemoteDevice` for the leg. */
export interface RemoteLegSpec {
  /** Identifies this opening of the leg within the process. */
  readonly id: number;
  readonly serverInfo: ServerInfo;
  readonly timeoutMs: number;
  readonly links: number;
  readonly isOnThisHost: boolean;
  readonly readOnly: boolean;
  readonly savedFingerprints: readonly SavedFingerprint[];
}

/** The I/O thread that takes over a leg's connections, as seen from the main thread. */
export interface LinkHandoffTarget {
  /**
   * Takes ownership of `socket` and passes the connection to the thread. Returns the descriptor
   * that the thread uses from now on, which the leg must eventually close, or undefined if the
   * connection is already closed.
   */
  take(slot: number, socket: RemoteSocket, serverInfo: ServerInfo): number | undefined;
  /** Reports that the slot's lost connection is fenced, so that its requests may be resent. */
  onFenced(slot: number): void;
  /**
   * Reports that the export can no longer be used. `isTruncated` is true if the export has become
   * smaller.
   */
  onRejected(reason: string, isTruncated: boolean): void;
  onGrown(sectors: number): void;
  /**
   * Asks the thread to replace all of its connections, so that they report the export's current
   * size.
   */
  reconnectAll(): void;
  /** Reports that the leg is closed. The thread may use the connections until the result resolves. */
  onClosed(): Promise<void> | void;
}

/** A connection that an I/O thread is using. The leg closes the descriptor and releases the session. */
interface WorkerLink {
  readonly fd: number;
  readonly tls: TlsSession | undefined;
}

/** A block device that is backed by an export of an NBD server. Create one with `openRemoteLeg`. */
export class RemoteLeg implements BlockDevice {
  readonly name: string;
  readonly loop: Loop;
  private readonly clock: Clock;
  spec: RemoteLegSpec;
  private readonly uri: NbdUri;
  private readonly keys: readonly string[];
  private readonly dialer: Dialer;
  private readonly device: RemoteDevice;
  /** The connections that the main thread is using, by slot. */
  private readonly localLinks = new Map<number, NodeLink>();
  /** The connections that the I/O thread is using, by slot. */
  private readonly workerLinks = new Map<number, WorkerLink>();
  private handoffTarget: LinkHandoffTarget | null = null;
  private readonly hasContentChanged: boolean;

  /**
   * Adopts `connection` as slot 0, records it for fencing after a crash, and starts connecting the
   * other slots. The leg uses a single slot if the server lacks CAN_MULTI_CONN, or if the leg is
   * opened for inspection while the writer that owns the export is connected.
   */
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
    // While another mirror is writing to the export, use one connection. The first connection takes
    // the fingerprints, and that mirror's writes could make a second connection fail to match them.
    const { writer } = options;
    const isInUse = writer?.intent === 'inspect' && serverInfo.owner?.isConnected === true;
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
      isOnThisHost: resolveAddress(uri.address).kind === 'unix',
      links,
      readOnly,
      savedFingerprints,
    };
    this.dialer = new Dialer(
      { uri, name, keys, serverInfo, links, readOnly, log },
      this.createLocalListener(),
    );
    this.dialer.writer = writer?.intent === 'claim' ? { ...writer, intent: 'reconnect' } : writer;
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

  /**
   * The writer that owned the export when the leg was opened. Null if no mirror owned it, and
   * undefined if the server does not support the writer extension.
   */
  get owner(): Owner | null | undefined {
    return this.spec.serverInfo.owner;
  }

  /**
   * Uses `writer` as the identity for all future connections. If the leg was opened only for
   * inspection on a dmiod server, first takes the export over through a temporary connection. No
   * request of another client is in flight after such a takeover. Does nothing if the leg was
   * opened without a writer.
   * @throws OpenError with code `taken-over` if a writer with the same or a higher epoch owns the
   *   export, or with another code if connecting fails. The identity then stays unchanged.
   */
  async claim(writer: Writer): Promise<void> {
    if (this.dialer.writer?.intent !== 'inspect') return;
    if (this.owner !== undefined) await this.sendWriterRequest({ ...writer, intent: 'claim' });
    this.dialer.writer = { ...writer, intent: 'reconnect' };
  }

  /**
   * Sends a request about the ownership of the export on a temporary connection.
   * @throws OpenError, as `claim` does
   */
  async sendWriterRequest(request: WriterRequest): Promise<void> {
    (await connectOrThrow(this.name, this.uri, request, this.dialer.server.id)).socket.destroy();
  }

  onTakenOver(callback: (reason: string) => void): void {
    this.dialer.onTakenOver = callback;
  }

  /** The write verifier on the newest connection, if the server is a dmiod. */
  get verifier(): string | undefined {
    return this.dialer.verifier;
  }

  get exportKey(): string {
    return this.keys[0] ?? '';
  }

  /**
   * A string for recognizing the export when it is opened again, made of the URI's key and the
   * server's own name for the export. The size is not included, because the export may have grown.
   */
  get identity(): string {
    return `${this.exportKey}:${this.spec.serverInfo.canonicalName}`;
  }

  /**
   * The current request limits. They can decrease if the server turns out to accept less than it
   * advertised.
   */
  get limits(): QueueLimits {
    return this.device.limits;
  }

  /** The size in sectors as of opening the leg, or as of the last `refreshSize`. */
  get sectors(): number {
    return this.device.sectors;
  }

  /**
   * Returns the size that all current connections can address, which exceeds `sectors` if the leg
   * has reconnected to a grown export.
   */
  readCurrentSectors(): Promise<number> {
    return Promise.resolve(this.dialer.sizeBytes / SECTOR_SIZE);
  }

  /**
   * Adopts the size from `readCurrentSectors` as the size of the device, in this thread and in the
   * I/O thread.
   */
  refreshSize(): void {
    const serverInfo = this.dialer.refreshSize();
    this.spec = { ...this.spec, serverInfo };
    this.device.sectors = serverInfo.sizeBytes / SECTOR_SIZE;
    this.handoffTarget?.onGrown(this.device.sectors);
  }

  /**
   * Asks the server, on a new connection, whether the export has grown since the current
   * connections were made. Returns null if it has not, or if the server is unreachable.
   */
  probeGrowth(): Promise<GrownExport | null> {
    return probeExportGrowth(this.name, this.dialer, () => {
      if (this.handoffTarget === null) reconnectWhenIdle(this.device, this.clock);
      else this.handoffTarget.reconnectAll();
    });
  }

  /**
   * True if at least one connection is in use, in either thread. Without a connection, requests
   * wait until the leg reconnects or until they time out.
   */
  get isConnected(): boolean {
    return this.localLinks.size + this.workerLinks.size > 0;
  }

  /**
   * The reason why the last connection attempt failed. Null if the leg is connected or no attempt
   * has failed since the last success. The rejection of an incompatible export is not reported
   * here.
   */
  get lastConnectError(): string | null {
    return this.isConnected ? null : this.dialer.lastConnectError;
  }

  /**
   * True unless the export was already known to have changed when the leg was opened, or `isStale`
   * has become true since. Changes that the I/O thread detects are not reflected here.
   */
  get isContentUnchanged(): boolean {
    return !this.hasContentChanged && !this.device.isStale;
  }

  /**
   * Returns the fingerprints to pass as `remembered` when the leg is opened again. No I/O may be in
   * flight.
   */
  exportFingerprints(): readonly SavedFingerprint[] {
    return this.device.exportFingerprints();
  }

  /** Keeps the `remembered` fingerprints from the I/O thread, which does not see the writes of this thread. */
  forgetFingerprints(): void {
    this.spec = { ...this.spec, savedFingerprints: [] };
  }

  get remote(): RemoteControl {
    return this.device;
  }

  get localDevice(): RemoteDevice {
    return this.device;
  }

  /**
   * True if the device in this thread has found that the server serves a different export or has
   * lost flushed data.
   */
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

  /**
   * Asks the server which sectors of a range read as zeros. Must not be called after `handOffTo`.
   */
  queryZeroes(query: ZeroQuery): void {
    assert(this.handoffTarget === null, 'submitted a query to a leg that an I/O thread owns');
    this.device.queryZeroes(query);
  }

  /**
   * Hands the leg's I/O over to an I/O thread, which receives the current connections and all
   * future ones. No bio may be in flight, and `submit` must not be called afterward.
   */
  handOffTo(handoffTarget: LinkHandoffTarget): void {
    this.handoffTarget = handoffTarget;
    this.dialer.listener = {
      onConnected: (slot, socket, serverInfo) => {
        const fd = handoffTarget.take(slot, socket, serverInfo);
        if (fd === undefined) this.dialer.connect(slot);
        else this.workerLinks.set(slot, { fd, tls: socket.retainTls() });
      },
      onRejected: (reason, isTruncated) => handoffTarget.onRejected(reason, isTruncated),
    };
    void this.transferLinks();
  }

  /**
   * Waits until all local links are idle, and then closes the local device and passes the
   * connections to the I/O thread. The links must move together, because the local device may still
   * use a link that looks idle: a new link waits for a FLUSH on an older link, and only then reads
   * the fingerprinted sectors. A link that is lost in the meantime goes through `fenceLocalLink`.
   */
  private async transferLinks(): Promise<void> {
    // Wait until no link is busy. If none is busy now, nothing is awaited and the links are
    // transferred synchronously.
    while (this.hasBusyLink) await sleep(POLL_MS);
    for (const nodeLink of this.releaseLocalLinks()) {
      this.dialer.listener.onConnected(nodeLink.link.slot, nodeLink.releaseSocket(), {
        ...this.spec.serverInfo,
        verifier: nodeLink.link.verifier,
      });
    }
  }

  /**
   * Closes the local device and returns its links, whose sockets stay open. Afterward the local
   * device has no connections and no requests that could time out.
   */
  private releaseLocalLinks(): readonly NodeLink[] {
    const nodeLinks = [...this.localLinks.values()];
    this.localLinks.clear();
    this.device.close();
    return nodeLinks;
  }

  connectForWorker(slot: number): void {
    this.dialer.connect(slot);
  }

  /**
   * Takes back a connection that the I/O thread has lost, fences it, and then notifies the thread
   * through `onFenced`. `end` is the outcome that the thread observed on the socket, which the
   * socket would not report a second time. If `end` is null, the socket is drained here to learn
   * the outcome.
   */
  fenceWorkerLink(slot: number, end: ObservedClose | null): void {
    const workerLink = this.workerLinks.get(slot);
    assert(workerLink !== undefined, 'a connection was given back twice');
    this.workerLinks.delete(slot);
    const socket = new Socket({ fd: workerLink.fd, allowHalfOpen: true });
    if (end !== null) socket.destroy();
    workerLink.tls?.release();
    this.dialer.fence(slot, end ?? socket, () => this.handoffTarget?.onFenced(slot));
  }

  /**
   * Fences the connections of an I/O thread that has crashed. They cannot be closed with
   * NBD_CMD_DISC, whose bytes could become the payload of a write that was only partly sent.
   */
  onWorkerDied(): void {
    this.dialer.close();
    for (const slot of [...this.workerLinks.keys()]) this.fenceWorkerLink(slot, null);
  }

  /**
   * Waits until no local link has a request in flight. The device sends some requests by itself,
   * such as a FLUSH after connecting or after losing a connection, and the request timeout bounds
   * the wait for them. After a handoff, the device in the I/O thread waits for its own requests.
   */
  async waitForIdle(): Promise<void> {
    while (this.hasBusyLink) await sleep(POLL_MS);
  }

  private get hasBusyLink(): boolean {
    return [...this.localLinks.values()].some(({ isBusy }) => isBusy);
  }

  /**
   * Stops reconnecting, waits for the device's own requests, notifies any I/O thread, releases the
   * export within this process, and disconnects every link. The caller must have no I/O in flight.
   * This method does not flush the server's cache; that is the caller's responsibility.
   */
  async close(): Promise<void> {
    this.dialer.close();
    await this.waitForIdle();
    // The thread may be verifying a new link, and would send its READ to the next user of the descriptor.
    await this.handoffTarget?.onClosed();
    for (const key of this.keys) openExports.delete(key);
    openLegs.delete(this);
    const disconnects: Promise<void>[] = [];
    for (const nodeLink of this.releaseLocalLinks()) {
      const socket = nodeLink.releaseSocket();
      disconnects.push(this.disconnect(nodeLink.link.slot, socket.detach(), socket.tls?.session));
    }
    for (const [slot, { fd, tls }] of this.workerLinks) {
      disconnects.push(this.disconnect(slot, new Socket({ fd, allowHalfOpen: true }), tls));
      tls?.release();
    }
    this.workerLinks.clear();
    await Promise.all(disconnects);
  }

  /**
   * Same as `close`, because opening a remote leg creates nothing that would have to be removed.
   */
  abandon(): Promise<void> {
    return this.close();
  }

  /**
   * Sends NBD_CMD_DISC and waits for the connection to close, ignoring socket errors. If the
   * connection closes within `CLOSE_TIMEOUT_MS`, it is removed from the list that the next daemon
   * would fence after a crash. Otherwise it is fenced in the background.
   */
  private async disconnect(
    slot: number,
    socket: Socket,
    tls: TlsSession | undefined,
  ): Promise<void> {
    const header = new RequestHeader();
    header.type = COMMAND.DISC;
    const bytes = new Uint8Array(SIZE.REQUEST);
    writeRequest(new DataView(bytes.buffer), 0, header);
    socket.on('error', () => socket.destroy());
    if (tls === undefined) socket.write(bytes);
    else closeTls(tls, socket, bytes);
    if ((await withTimeout(drainUntilClosed(socket), CLOSE_TIMEOUT_MS, 'timeout')) === 'timeout') {
      this.dialer.fence(slot, socket, () => undefined);
    } else this.dialer.unregisterConnection(slot);
  }

  private createLocalListener(): DialerListener {
    return {
      onConnected: (slot, socket, serverInfo) => this.attachLocalLink(slot, socket, serverInfo),
      onRejected: (reason, isTruncated) => this.device.rejectServer(reason, isTruncated),
    };
  }

  private attachLocalLink(slot: number, socket: RemoteSocket, serverInfo: ServerInfo): void {
    const { isStructured, allocationId = null } = serverInfo;
    const link = new RemoteLink(slot, this.device, isStructured, allocationId, serverInfo.verifier);
    this.localLinks.set(slot, new NodeLink(socket, link));
    this.device.onConnected(link);
  }

  /**
   * Fences a connection that the local device has lost, and then notifies the device. If the leg
   * has been handed off by then, reconnects the slot instead. Does nothing if the local links have
   * already been released for a handoff or a close.
   */
  private fenceLocalLink(link: RemoteLink): void {
    // Do nothing if `releaseLocalLinks` has already taken all links for a handoff or a close.
    if (this.localLinks.size === 0) return;
    const nodeLink = this.localLinks.get(link.slot);
    assert(nodeLink?.link === link, 'lost an unknown connection');
    this.localLinks.delete(link.slot);
    const remnant = nodeLink.remnant;
    this.dialer.fence(link.slot, remnant, () => {
      // If the leg was handed off in the meantime, the I/O thread never knew this connection, so
      // just reconnect the slot.
      if (this.handoffTarget === null) this.device.onFenced(link.slot);
      else this.dialer.connect(link.slot);
    });
  }
}

// Detects that the export behind a remote leg has grown, for `dmio resize`. NBD reports the size of
// an export only in the handshake, so finding the new size takes a new connection, and using the
// new space requires replacing all connections of the leg. The leg's `Dialer` (dialer.ts) makes
// those connections.

/**
 * The maximum time to wait for the replacement connections, during which client I/O waits too.
 * Reconnecting normally takes half a second.
 */
const RECONNECT_TIMEOUT_MS = 3000;
const RECONNECT_POLL_MS = 5;

interface GrownExport {
  readonly name: string;
  /**
   * Replaces all connections of the leg. The caller must have no I/O in flight on the leg and must
   * have flushed its writes. Resolves to true once the leg's connections report the new size.
   * Resolves to false after 3 seconds, or as soon as the dialer reports a failed connection
   * attempt.
   */
  reconnect(): Promise<boolean>;
  /** Closes the probe connection. Call this after `reconnect`, or instead of it. */
  close(): void;
}

/**
 * Opens a probe connection and compares the export's size with the size that the leg knows. Returns
 * null if the export has not grown or the probe cannot connect. Otherwise the probe stays open
 * until the caller calls `close` on the result.
 *
 * `startReconnect` must begin replacing all connections of the leg, and is called by the result's
 * `reconnect`.
 */
async function probeExportGrowth(
  name: string,
  dialer: Dialer,
  startReconnect: () => void,
): Promise<GrownExport | null> {
  const probe = await dialer.connectExtra();
  if (probe === null) return null;
  const { socket, serverInfo } = probe;
  // Keep the probe open until the new connections exist, because some servers exit when their last
  // client leaves.
  const close = (): void => socket.destroy();
  const hasNewSize = (): boolean => dialer.sizeBytes >= serverInfo.sizeBytes;
  if (hasNewSize()) {
    close();
    return null;
  }
  const reconnectAndWait = async (): Promise<boolean> => {
    const deadlineMs = performance.now() + RECONNECT_TIMEOUT_MS;
    startReconnect();
    while (!hasNewSize() && dialer.lastConnectError === null && performance.now() < deadlineMs) {
      await sleep(RECONNECT_POLL_MS);
    }
    return hasNewSize();
  };
  return { name, reconnect: reconnectAndWait, close };
}
