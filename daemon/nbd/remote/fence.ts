/**
 * Fences lost connections to remote legs.
 *
 * A server may still execute a request after the client has lost the connection. If the client
 * resent that write on a new connection and then wrote newer data, the delayed original could
 * overwrite the newer data. A connection is therefore "fenced" only when nothing that was sent on
 * it can take effect anymore. Until then, its requests are not resent and its export is not
 * reopened.
 *
 * A connection counts as fenced half a second after the server has closed it, or a minute after it
 * failed for any other reason. A dmiod server also closes a connection on request, and confirms when
 * its requests have ended. core/remote/device.ts explains how the device uses this rule.
 *
 * An export is identified by keys: strings derived from its URI and from the server's actual
 * address (see leg.ts).
 */
import type { Socket } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';

import { getErrorCode } from '../../host/os/system-error.ts';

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
/** The delay before the first request to close a connection. An ordinary close is faster and needs none. */
const ASK_DELAY_MS = 1000;
const MAX_ASK_DELAY_MS = 5000;

/**
 * The number of unfenced connections for each export key. The map is global, so that a connection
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
 * Resolves when nothing that was sent on the connection can take effect anymore. Until then the
 * connection counts as unfenced under all `keys`, because the next user of the export may know it
 * by only one of them.
 * @param askServer asks the server to close the connection, and resolves to true if it is now fenced
 */
export function fenceConnection(
  keys: readonly string[],
  remnant: ConnectionRemnant,
  askServer?: () => Promise<boolean>,
): Promise<void> {
  let hasEnded = false;
  const ended = waitUntilFenced(remnant).finally(() => (hasEnded = true));
  if (askServer === undefined) return markUnfencedUntil(keys, ended);
  const keepAsking = async (): Promise<void> => {
    for (let delayMs = ASK_DELAY_MS; ; delayMs += ASK_DELAY_MS) {
      await sleep(Math.min(delayMs, MAX_ASK_DELAY_MS), undefined, { ref: false });
      if (hasEnded || (await askServer())) break;
    }
    if (typeof remnant !== 'string') remnant.destroy();
  };
  return markUnfencedUntil(keys, Promise.race([ended, keepAsking()]));
}

/** Counts one more unfenced connection under each of `keys` until `fenced` resolves. */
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
async function waitUntilFenced(remnant: ConnectionRemnant): Promise<void> {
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
