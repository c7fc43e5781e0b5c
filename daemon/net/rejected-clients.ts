/*
 * Reports to NBD clients why the server cannot accept them, for example because of a connection
 * limit. Simply closing the socket would leave the user without an explanation.
 */

import type { Readable, Writable } from 'node:stream';

import type { ServedExport } from '../../core/export/served-export.ts';
import { ACCESS, TLS_MODE, type ExportDirectory } from '../../core/nbd/directory.ts';
import { ServerHandshake } from '../../core/nbd/handshake.ts';

/**
 * The maximum number of rejected clients that are answered at the same time. Further clients are
 * disconnected immediately.
 */
const MAX_CLIENTS = 16;
/**
 * The time after which a rejected client is disconnected. A short time is enough, because clients
 * send their options immediately.
 */
const TIMEOUT_MS = 1000;

/**
 * Runs a handshake with each rejected client in which the client's options are answered with an
 * error message. Each client occupies a file descriptor until then, so both their number and their
 * time are limited.
 */
export class RejectedClients {
  private readonly exports: ExportDirectory<ServedExport>;
  /** For each connected client, the function that disconnects it. */
  private readonly clients = new Set<() => void>();

  constructor(exports: ExportDirectory<ServedExport>) {
    this.exports = exports;
  }

  /**
   * Takes over the streams of a rejected client and answers its options with `reason`. The client
   * is disconnected when its handshake ends or after `TIMEOUT_MS`, or at once and without an answer
   * if `MAX_CLIENTS` are already being answered.
   */
  add(input: Readable, output: Writable, reason: string): void {
    const hangUp = (): void => {
      clearTimeout(timer);
      this.clients.delete(hangUp);
      input.destroy();
      output.destroy();
    };
    const timer = setTimeout(hangUp, TIMEOUT_MS);
    for (const stream of [input, output]) stream.on('error', hangUp).on('close', hangUp);
    if (this.clients.size >= MAX_CLIENTS) {
      hangUp();
      return;
    }
    this.clients.add(hangUp);
    const rules = { tls: TLS_MODE.OFF, getAccess: () => ACCESS.NONE, rejectionReason: reason };
    const sink = { write: (bytes: Uint8Array) => void output.write(bytes) };
    const handshake = new ServerHandshake(this.exports, sink, rules);
    input.on('end', hangUp);
    input.on('data', (chunk: Buffer) => {
      handshake.consume(chunk, 0, chunk.length);
      if (handshake.state === 'CLOSED') output.end(hangUp);
    });
  }

  /** Disconnects all rejected clients. */
  close(): void {
    for (const hangUp of this.clients) hangUp();
  }
}
