/** The export of a device that lives in a data-plane thread, as the control thread shows it. */
import type { NegotiatedOptions } from '../../core/nbd/negotiated.ts';
import type { ClientFds, HandoffTarget, HandedOffClient } from '../net/socket-handoff.ts';
import { closeClient } from '../uring/client-fds.ts';
import { close, dup } from '../uring/syscall.ts';
import type { WorkerRunner } from './runner.ts';
import type { ExportInfo } from '../runtime/rpc.ts';

/** A client the thread has not said to be closed. */
interface WorkerClient {
  /** The thread's, as long as there is one. */
  readonly fds: ClientFds;
  readonly onClosed: (reason: string) => void;
}

const WORKER_DIED_MESSAGE = 'the I/O thread of the device has failed';

export class WorkerExport implements HandoffTarget {
  readonly name: string;
  readonly description = '';
  private readonly host: WorkerRunner;
  private readonly clients = new Map<number, WorkerClient>();
  private lastClientId = 0;
  private shutdown: Promise<void> | undefined;
  private isIdle = false;
  private isDead = false;

  constructor(name: string, host: WorkerRunner) {
    this.name = name;
    this.host = host;
  }

  /** Asked anew each time: the table may have been reloaded. */
  private get info(): ExportInfo {
    return this.host.offer;
  }

  get sizeBytes(): number {
    return this.info.sizeBytes;
  }

  get readOnly(): boolean {
    return this.info.readOnly;
  }

  get transmissionFlags(): number {
    return this.info.transmissionFlags;
  }

  get logicalBlockBytes(): number {
    return this.info.logicalBlockBytes;
  }

  get preferredBlockBytes(): number {
    return this.info.preferredBlockBytes;
  }

  get contexts(): readonly string[] {
    return this.info.contexts;
  }

  get connections(): number {
    return this.clients.size;
  }

  /**
   * Not counted here: 1 stands for "perhaps" until the thread has said that there is none. Clients that
   * are gone may have left some.
   */
  get requestsInFlight(): number {
    return this.isIdle ? 0 : 1;
  }

  get isShuttingDown(): boolean {
    return this.shutdown !== undefined;
  }

  beginShutdown(): Promise<void> {
    this.shutdown ??= this.host.shutDown().then(() => {
      this.isIdle = true;
    });
    return this.shutdown;
  }

  hasOtherWriter(id: string): Promise<boolean> {
    return this.host.call('has-other-writer', { id });
  }

  take(
    fds: ClientFds,
    earlyData: Uint8Array,
    agreement: NegotiatedOptions,
    onClosed: (reason: string) => void,
  ): HandedOffClient | undefined {
    const copies = duplicateFds(fds);
    if (copies === undefined) return undefined;
    this.lastClientId += 1;
    const id = this.lastClientId;
    this.clients.set(id, { fds: copies, onClosed });
    this.host.connect(id, copies, earlyData, agreement);
    // Its descriptors are closed, and no thread will say so.
    if (this.isDead) setImmediate(() => this.onClientClosed(id, WORKER_DIED_MESSAGE));
    return {
      hangUp: () => this.host.hangUp(id),
      quiesce: () => this.host.quiesce(id),
      drop: (reason) => this.host.drop(id, reason),
      fd: copies.input,
    };
  }

  /** The thread has closed a client. */
  onClientClosed(id: number, reason: string): void {
    const client = this.clients.get(id);
    this.clients.delete(id);
    client?.onClosed(reason);
  }

  /** The thread is gone. Clients it has not closed were on their way to it. */
  onWorkerDied(): void {
    this.isIdle = true;
    this.isDead = true;
    for (const [id, { fds }] of [...this.clients]) {
      closeClient(fds);
      this.onClientClosed(id, WORKER_DIED_MESSAGE);
    }
  }
}

/** Descriptors of the same streams, for the thread to close. */
function duplicateFds(fds: ClientFds): ClientFds | undefined {
  const input = dup(fds.input);
  if (input < 0) return undefined;
  const output = fds.output === fds.input ? input : dup(fds.output);
  if (output >= 0) return { input, output };
  close(input);
  return undefined;
}
