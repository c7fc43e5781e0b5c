import { Socket } from 'node:net';
import type { Readable, Writable } from 'node:stream';
import type { ServedExport } from '../../core/export/served-export.ts';
import type { Agreement } from '../../core/nbd/negotiated.ts';

/** A client that is served elsewhere now. */
export interface TakenClient {
  /** Take no more from it, answer what it asked for, then close. */
  hangUp(): void;
  /** `NodeConnection.standDown`, there. */
  standDown(): void;
  /** Let go of it now: what it asked for ends silently. */
  drop(why: string): void;
  /** Where its bytes come from. Only to look at: it is closed elsewhere. */
  readonly fd: number;
}

/** Standing down: looks whether the client has gone quiet, so often and so many times at most. */
export const STAND_DOWN = { LOOK_MS: 10, LOOKS: 100 } as const;

/** An export that lives in another thread, and takes its clients' sockets after the handshake. */
export interface SocketTaker extends ServedExport {
  /**
   * Takes a client over, with what it has negotiated. Its descriptors are duplicated before this
   * returns, and stay the caller's to close; `early`: what the client has sent already. `ended` is
   * called once, when the client is gone. Undefined: there are no descriptors left, nothing was taken.
   */
  take(
    fds: ClientFds,
    early: Uint8Array,
    agreed: Agreement,
    ended: (why: string) => void,
  ): TakenClient | undefined;
}

/** Where a client's bytes come from and go to: one socket, or two pipes. */
export interface ClientFds {
  readonly input: number;
  readonly output: number;
}

export function takesSockets(offer: ServedExport): offer is SocketTaker {
  return 'take' in offer;
}

/** The descriptors of a pair of open streams; undefined: one is closed, or has none. */
export function fdsOf(input: Readable, output: Writable): ClientFds | undefined {
  if (!(input instanceof Socket) || !(output instanceof Socket)) return undefined;
  const fds = { input: fdOf(input), output: fdOf(output) };
  return fds.input === undefined || fds.output === undefined
    ? undefined
    : { input: fds.input, output: fds.output };
}

/** The descriptor of an open socket; undefined when it is closed. */
export function fdOf(socket: Socket): number | undefined {
  const fd = handleOf(socket)?.fd;
  return fd !== undefined && fd >= 0 ? fd : undefined;
}

/** Bytes that the kernel has taken, also of a write that is still under way. */
export function bytesTaken(output: Writable): number {
  if (!(output instanceof Socket)) return 0;
  return output.bytesWritten - (handleOf(output)?.writeQueueSize ?? 0);
}

/** Node shows this to nobody else. */
function handleOf(
  socket: Socket,
): { readonly fd?: number; readonly writeQueueSize?: number } | null {
  return (socket as unknown as { readonly _handle: ReturnType<typeof handleOf> })._handle;
}
