/*
 * The interface through which the main thread hands a client's socket to the I/O thread of an
 * export after the NBD handshake, and helpers that get at the file descriptors behind Node's
 * sockets.
 */

import type { Socket } from 'node:net';
import type { ServedExport } from '../../../core/export/served-export.ts';
import type { NegotiatedOptions } from '../../../core/nbd/negotiated.ts';
import type { TlsHandle } from '../tls/session.ts';

/** Controls a client connection that another thread now serves. */
export interface HandedOffClient {
  /** Stops reading requests, answers those already received, and then closes the connection. */
  hangUp(): void;
  /**
   * Closes the connection without failing any request, in the same way
   * as `NodeConnection.quiesce`.
   */
  quiesce(): void;
  /** Closes the connection immediately. Requests in flight complete without a reply. */
  drop(reason: string): void;
  /**
   * The descriptor from which the client's requests are read. Use it only to inspect the
   * connection, and never close it.
   */
  readonly fd: number;
}

export const QUIESCE = { POLL_MS: 10, MAX_POLLS: 100 } as const;

export const THREAD_FAILED_REASON = 'the I/O thread of the device has failed';

/**
 * An export that runs in another thread and takes over the sockets of its clients after the
 * handshake.
 */
export interface HandoffTarget extends ServedExport {
  /**
   * Takes over a client with the options that it negotiated (`options`). The descriptor is
   * duplicated before this method returns, so the caller must still close its own. `earlyData`
   * holds the bytes that were already received after the handshake. `onClosed` is called once, when
   * the connection has closed, with `byRequest` set if the client sent NBD_CMD_DISC.
   * `onErrorReply` is called when the client is sent an error, but only once for a burst of errors.
   *
   * Returns undefined, without taking over the client, if the process is out of file descriptors.
   */
  take(
    socket: ClientSocket,
    earlyData: Uint8Array,
    options: NegotiatedOptions,
    onClosed: (reason: string, byRequest: boolean) => void,
    onErrorReply: () => void,
  ): HandedOffClient | undefined;
}

/** A client's socket, in a form that can be sent to another thread. */
export interface ClientSocket {
  readonly fd: number;
  /** The TLS session of the socket, which stays valid until the client is reported as closed. */
  readonly tls?: TlsHandle | undefined;
}

export function isHandoffTarget(exported: ServedExport): exported is HandoffTarget {
  return 'take' in exported;
}

/** Returns the descriptor of a socket, or undefined if the socket is closed. */
export function getSocketFd(socket: Socket): number | undefined {
  const fd = getHandle(socket)?.fd;
  return fd !== undefined && fd >= 0 ? fd : undefined;
}

/**
 * Returns the number of bytes that the kernel has accepted from `socket`, including part of a write
 * that is still in flight.
 */
export function countFlushedBytes(socket: Socket): number {
  return socket.bytesWritten - (getHandle(socket)?.writeQueueSize ?? 0);
}

/**
 * Returns the socket's private libuv handle, because Node has no public API for the descriptor or
 * the size of the write queue.
 */
function getHandle(
  socket: Socket,
): { readonly fd?: number; readonly writeQueueSize?: number } | null {
  return (socket as unknown as { readonly _handle: ReturnType<typeof getHandle> })._handle;
}
