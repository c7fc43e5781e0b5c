// The point through which every storage operation passes, so that a fault can land on exactly one of
// them. The disks in memory ask directly, and the processes ask through intercept.c. That library
// sees the state directories and the backups on both engines, but client I/O on leg files only on the
// node engine, because io_uring bypasses the C library.
import { once } from 'node:events';
import { rmSync, symlinkSync } from 'node:fs';
import { createServer } from 'node:net';
import { join } from 'node:path';

import { runOrThrow } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';

const READ_CALLS = /^(p?read|open|stat|scandir)/;

export interface Operation {
  /** The C function, or `read`, `write` or `flush` for a disk in memory. */
  readonly call: string;
  /** The path of a file, or the name of a leg. */
  readonly path: string;
  /** True if the operation changes something, or makes a change durable. */
  readonly isChange: boolean;
  /** The calling process, which is unknown for a disk in memory. */
  readonly pid: number | null;
}

/** Returns the errno with which the operation fails, or 0. The caller is blocked meanwhile. */
export type Handler = (operation: Operation) => number;

export class Interceptor {
  private readonly library: string;
  private readonly socket: string;
  private handler: Handler | null = null;
  private readonly server = createServer((peer) => {
    peer.on('error', () => undefined);
    peer.once('data', (data: Buffer) => {
      const [pid, call = '', path = ''] = data.toString().split(' ');
      peer.end(Buffer.of(this.decide(call, path, Number(pid))));
    });
  });

  constructor(dir: string) {
    this.library = join(dir, 'intercept.so');
    this.socket = join(dir, 'intercept.sock');
  }

  /** The environment variables that make a process ask. */
  get environment(): readonly string[] {
    return [`LD_PRELOAD=${this.library}`, `INTERCEPT_SOCKET=${this.socket}.on`];
  }

  async open(): Promise<void> {
    const source = join(ROOT, 'test/model/storage/intercept.c');
    await runOrThrow('gcc', ['-shared', '-fPIC', '-o', this.library, source, '-ldl']);
    await once(this.server.listen(this.socket), 'listening');
  }

  close(): void {
    this.server.close();
  }

  /** Passes all operations to `handler` from now on. Without a handler, the processes do not ask. */
  setHandler(handler: Handler | null): void {
    this.handler = handler;
    rmSync(`${this.socket}.on`, { force: true });
    if (handler !== null) symlinkSync(this.socket, `${this.socket}.on`);
  }

  decide(call: string, path: string, pid: number | null): number {
    return this.handler?.({ call, path, pid, isChange: !READ_CALLS.test(call) }) ?? 0;
  }
}
