import { Socket } from 'node:net';
import type { Readable, Writable } from 'node:stream';
import type { ServedExport } from '../../core/export/served-export.ts';
import type { NegotiatedOptions } from '../../core/nbd/negotiated.ts';

/** A client that is served elsewhere now. */
export interface HandedOffClient {
  /** Take no more from it, answer what it asked for, then close. */
  hangUp(): void;
  /** `NodeConnection.quiesce`, there. */
  quiesce(): void;
  /** Let go of it now: what it asked for ends silently. */
  drop(reason: string): void;
  /** Where its bytes come from. Only to look at: it is closed elsewhere. */
  readonly fd: number;
}

/** Standing down: looks whether the client has gone quiet, so often and so many times at most. */
export const QUIESCE = { POLL_MS: 10, MAX_POLLS: 100 } as const;

/** An export that lives in another thread, and takes its clients' sockets after the handshake. */
export interface HandoffTarget extends ServedExport {
  /**
   * Takes a client over, with what it has negotiated. Its descriptors are duplicated before this
   * returns, and stay the caller's to close; `early`: what the client has sent already. `ended` is
   * called once, when the client is gone. Undefined: there are no descriptors left, nothing was taken.
   */
  take(
    fds: ClientFds,
    earlyData: Uint8Array,
    agreement: NegotiatedOptions,
    onClosed: (reason: string) => void,
  ): HandedOffClient | undefined;
}

/** Where a client's bytes come from and go to: one socket, or two pipes. */
export interface ClientFds {
  readonly input: number;
  readonly output: number;
}

export function isHandoffTarget(exported: ServedExport): exported is HandoffTarget {
  return 'take' in exported;
}

/** The descriptors of a pair of open streams; undefined: one is closed, or has none. */
export function getStreamFds(input: Readable, output: Writable): ClientFds | undefined {
  if (!(input instanceof Socket) || !(output instanceof Socket)) return undefined;
  const fds = { input: getSocketFd(input), output: getSocketFd(output) };
  return fds.input === undefined || fds.output === undefined
    ? undefined
    : { input: fds.input, output: fds.output };
}

/** The descriptor of an open socket; undefined when it is closed. */
export function getSocketFd(socket: Socket): number | undefined {
  const fd = getHandle(socket)?.fd;
  return fd !== undefined && fd >= 0 ? fd : undefined;
}

/** Bytes that the kernel has taken, also of a write that is still under way. */
export function countFlushedBytes(output: Writable): number {
  if (!(output instanceof Socket)) return 0;
  return output.bytesWritten - (getHandle(output)?.writeQueueSize ?? 0);
}

/** Node shows this to nobody else. */
function getHandle(
  socket: Socket,
): { readonly fd?: number; readonly writeQueueSize?: number } | null {
  return (socket as unknown as { readonly _handle: ReturnType<typeof getHandle> })._handle;
}
