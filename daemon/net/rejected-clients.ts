import type { Readable, Writable } from 'node:stream';

import type { ServedExport } from '../../core/export/served-export.ts';
import { ACCESS, TLS_MODE, type ExportDirectory } from '../../core/nbd/directory.ts';
import { ServerHandshake } from '../../core/nbd/handshake.ts';

/** So many are told at a time; others are hung up on. */
const MAX_CLIENTS = 16;
/** Clients ask at once. */
const TIMEOUT_MS = 1000;

/** Clients for whom there is no place: each is told why, in answer to its options, and holds a descriptor till then. */
export class RejectedClients {
  private readonly exports: ExportDirectory<ServedExport>;
  private readonly clients = new Set<() => void>();

  constructor(exports: ExportDirectory<ServedExport>) {
    this.exports = exports;
  }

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

  close(): void {
    for (const hangUp of this.clients) hangUp();
  }
}
