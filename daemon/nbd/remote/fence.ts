/**
 * Fences lost connections to remote legs.
 *
 * A server may still execute a request after the client has lost the connection. If the client
 * resent that write on a new connection and then wrote newer data, the delayed original could
 * overwrite the newer data. A connection is therefore "fenced" only when nothing that was sent on
 * it can take effect anymore. Until then, its requests are not resent and its export is not
 * reopened.
 *
 * A connection to a dmiod is fenced when that server confirms it on a new connection (`confirmFence`).
 * The end of the old connection proves nothing, because anyone on the network path can forge it
 * (core/remote/known-server.ts).
 *
 * Other servers cannot give that confirmation. Their connections count as fenced half a second after they
 * were closed, or a minute after they failed for any other reason (`waitForClose`).
 *
 * An export is identified by keys: strings derived from its URI and from the server's actual
 * address (see leg.ts).
 */
import type { Socket } from 'node:net';

import { REPLY } from '../../../core/nbd/proto.ts';
import type { NbdUri } from '../../../core/nbd/uri.ts';
import type { Writer } from '../../../core/nbd/writer.ts';
import { getErrorCode } from '../../host/os/system-error.ts';
import { connectAsWriter, ConnectError, getConnectTimeoutMs, getReplyCode } from './connect.ts';

/**
 * The additional wait after the server has closed a connection. qemu's server closes the socket
 * before its last requests have completed, and this much time is assumed to be enough for them.
 */
export const FENCE_GRACE_MS = 500;
/**
 * The wait if the network failed and no close by the server was seen. Requests that reached the
 * server are assumed to complete well within this time.
 */
const UNCONFIRMED_CLOSE_GRACE_MS = 60_000;
/** How long a `fence` request is repeated at once. A hung disk can delay the confirmation for days. */
const FENCE_RETRY_MS = 200;

/** A lost connection to a dmiod. */
export interface LostSession {
  readonly keys: readonly string[];
  readonly writer: Writer;
  readonly sessionId: string;
  /** The server that must confirm the fence, if it is known by an ID (`KnownServer.id`). */
  readonly serverId: string | undefined;
}

/** The sessions whose end no server has confirmed yet. They outlive their leg, until the export is opened again. */
const lostSessions = new Set<LostSession>();

export function addLostSession(session: LostSession): void {
  lostSessions.add(session);
}

export function listLostSessions(keys: readonly string[]): readonly LostSession[] {
  return [...lostSessions].filter((session) => session.keys.some((key) => keys.includes(key)));
}

/**
 * Asks the server at `uri` to end a session, and resolves once the session is fenced.
 * @throws ConnectError if the server gives no confirmation. The reply code is ERR_NOT_YET if requests of the
 *   session are still running after `retryMs`.
 */
export async function confirmFence(
  uri: NbdUri,
  session: LostSession,
  retryMs = FENCE_RETRY_MS,
): Promise<void> {
  const request = { ...session.writer, activation: session.sessionId, intent: 'fence' } as const;
  try {
    const { socket, serverInfo } = await connectAsWriter(
      { ...uri, timeoutMs: retryMs },
      getConnectTimeoutMs(uri),
      request,
      session.serverId,
    );
    socket.destroy();
    // A dmiod ignores the request of a client that may not write. Any other program has replaced the
    // process that had the session.
    if (serverInfo.owner !== undefined)
      throw new ConnectError('the export has become read-only', false);
  } catch (error) {
    if (getReplyCode(error) !== REPLY.ERR_FENCED) throw error;
  }
  lostSessions.delete(session);
}

/**
 * The number of unfenced connections without a session, for each export key. The map is global, so that a connection
 * still counts after its leg has been closed.
 */
const unfenced = new Map<string, number>();

export function countUnfenced(keys: readonly string[]): number {
  return Math.max(...keys.map((key) => unfenced.get(key) ?? 0));
}

/**
 * How a lost connection ended, for use when there is no socket left to watch. 'unobservable' means
 * that it is unknown whether the server has closed its side.
 */
export type ObservedClose = 'closed by the server' | 'unobservable';

/**
 * What remains of a lost connection: either its socket, which must be read until the server closes
 * it (drained), or an `ObservedClose`.
 */
export type ConnectionRemnant = Socket | ObservedClose;

/**
 * Counts one more unfenced connection until `fenced` resolves. It counts under all `keys`, because the next
 * user of the export may know it by only one of them.
 */
export async function markUnfencedUntil(
  keys: readonly string[],
  fenced: Promise<void>,
): Promise<void> {
  adjustUnfenced(keys, 1);
  await fenced;
  adjustUnfenced(keys, -1);
}

/**
 * Waits for the connection to end, draining the socket if `remnant` is one. Then waits half a
 * second if the server closed the connection, or a minute otherwise.
 * The wait does not keep the process alive.
 */
export async function waitForClose(remnant: ConnectionRemnant): Promise<void> {
  const closedByServer =
    typeof remnant === 'string'
      ? remnant === 'closed by the server'
      : await drainUntilClosed(remnant);
  await new Promise<void>((done) => {
    setTimeout(done, closedByServer ? FENCE_GRACE_MS : UNCONFIRMED_CLOSE_GRACE_MS).unref();
  });
}

function adjustUnfenced(keys: readonly string[], delta: number): void {
  for (const key of keys) {
    const remaining = (unfenced.get(key) ?? 0) + delta;
    if (remaining > 0) unfenced.set(key, remaining);
    else unfenced.delete(key);
  }
}

/**
 * Shuts down the sending side of the socket and discards input until the socket closes. Resolves to
 * true if the server closed or reset the connection, and so reads no more requests.
 * Resolves to false after any other error, or if the socket was destroyed without an error, because
 * that says nothing about the server.
 */
export function drainUntilClosed(socket: Socket): Promise<boolean> {
  return new Promise((done) => {
    let closedByServer = true;
    socket.removeAllListeners('end');
    socket.on('error', (error) => (closedByServer = isCloseByPeer(error)));
    socket.on('end', () => socket.destroy());
    socket.on('close', () => done(closedByServer));
    // Node destroys a failed socket one tick before it emits the error. The loss of another
    // connection of the same leg can abandon this connection during that tick.
    if (socket.destroyed) {
      done(isCloseByPeer(socket.errored));
      return;
    }
    socket.end();
    socket.resume();
    // Unreference the socket, so that draining it does not keep an otherwise finished daemon alive.
    socket.unref();
  });
}

function isCloseByPeer(error: unknown): boolean {
  const code = getErrorCode(error);
  return code === 'ECONNRESET' || code === 'EPIPE';
}
