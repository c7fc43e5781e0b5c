/**
 * Lost connections are seen to their end here. What was sent on one may take effect as long as its
 * server has not ended it; README.md has the rule and why it is safe.
 */
import type { Socket } from 'node:net';

import { getErrorCode } from '../os/system-error.ts';
import type { TlsCloseInfo } from '../tls/tunnel.ts';

/** qemu's server closes before its last requests have ended; no disk takes this long over them. */
export const FENCE_GRACE_MS = 500;
/** The network gave up, not the server: what had reached it is done long before. */
const UNCONFIRMED_CLOSE_GRACE_MS = 60_000;

/** Exports with connections that are not at their end, also after their leg was closed: key -> number. */
const unfenced = new Map<string, number>();

/** Of an export by any of its keys: those that are not at their end. */
export function countUnfenced(keys: readonly string[]): number {
  return Math.max(...keys.map((key) => unfenced.get(key) ?? 0));
}

/** Of a lost connection whose socket has nothing more to say. */
export type ObservedClose = 'closed by the server' | 'out of sight';

/** What is left of a lost connection: nothing more is written to it. */
export type ConnectionRemnant = Socket | ObservedClose;

/** Of a connection behind TLS: its socket says nothing of the server, this does. */
type PendingTlsClose = Promise<TlsCloseInfo> | null;

/**
 * Fulfilled when nothing that was sent on the connection can take effect any more. It counts under all `keys`: who
 * opens the export next may know it by another.
 */
export function fenceConnection(
  keys: readonly string[],
  remnant: ConnectionRemnant,
  tlsClose: PendingTlsClose,
): Promise<void> {
  return markUnfencedUntil(keys, waitUntilFenced(remnant, tlsClose));
}

/** An export with one more connection that is not at its end before `over`. */
export async function markUnfencedUntil(
  keys: readonly string[],
  fenced: Promise<void>,
): Promise<void> {
  adjustUnfenced(keys, 1);
  await fenced;
  adjustUnfenced(keys, -1);
}

async function waitUntilFenced(
  remnant: ConnectionRemnant,
  tlsClose: PendingTlsClose,
): Promise<void> {
  const closed =
    typeof remnant === 'string'
      ? remnant === 'closed by the server'
      : await drainUntilClosed(remnant);
  const closedByServer = tlsClose === null ? closed : (await tlsClose).closedByServer;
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
 * Closes our half and reads until the server closes its own: by then it has taken all we sent. False:
 * it was the network that gave up, which says nothing about the server.
 */
export function drainUntilClosed(socket: Socket): Promise<boolean> {
  return new Promise((done) => {
    let closedByServer = true;
    socket.removeAllListeners('end');
    socket.on('error', (error) => {
      const code = getErrorCode(error);
      closedByServer = code === 'ECONNRESET' || code === 'EPIPE';
    });
    socket.on('end', () => socket.destroy());
    socket.on('close', () => done(closedByServer));
    if (socket.destroyed) {
      done(false);
      return;
    }
    socket.end();
    socket.resume();
    // It must not keep a daemon alive that has nothing else to do.
    socket.unref();
  });
}
