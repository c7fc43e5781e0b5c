/** The export of a device that lives in a data-plane thread, as the control thread shows it. */
import type { Agreement } from '../../core/nbd/negotiated.ts';
import type { ClientFds, SocketTaker, TakenClient } from '../net/socket-handoff.ts';
import { closeClient } from '../uring/client-fds.ts';
import { close, dup } from '../uring/syscall.ts';
import type { WorkerHost } from './runner.ts';
import type { ExportFacts } from '../runtime/rpc.ts';

/** A client the thread has not said to be closed. */
interface HandedOver {
  /** The thread's, as long as there is one. */
  readonly fds: ClientFds;
  readonly ended: (why: string) => void;
}

const DEAD = 'the I/O thread of the device has failed';

export class WorkerExport implements SocketTaker {
  readonly name: string;
  readonly description = '';
  private readonly host: WorkerHost;
  private readonly clients = new Map<number, HandedOver>();
  private takes = 0;
  private shutdown: Promise<void> | undefined;
  private isIdle = false;
  private isDead = false;

  constructor(name: string, host: WorkerHost) {
    this.name = name;
    this.host = host;
  }

  /** Asked anew each time: the table may have been reloaded. */
  private get facts(): ExportFacts {
    return this.host.offer;
  }

  get sizeBytes(): number {
    return this.facts.sizeBytes;
  }

  get readOnly(): boolean {
    return this.facts.readOnly;
  }

  get transmissionFlags(): number {
    return this.facts.transmissionFlags;
  }

  get logicalBlockBytes(): number {
    return this.facts.logicalBlockBytes;
  }

  get preferredBlockBytes(): number {
    return this.facts.preferredBlockBytes;
  }

  get contexts(): readonly string[] {
    return this.facts.contexts;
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
    early: Uint8Array,
    agreed: Agreement,
    ended: (why: string) => void,
  ): TakenClient | undefined {
    const copies = copiesOf(fds);
    if (copies === undefined) return undefined;
    this.takes += 1;
    const id = this.takes;
    this.clients.set(id, { fds: copies, ended });
    this.host.connect(id, copies, early, agreed);
    // Its descriptors are closed, and no thread will say so.
    if (this.isDead) setImmediate(() => this.closed(id, DEAD));
    return {
      hangUp: () => this.host.hangUp(id),
      standDown: () => this.host.standDown(id),
      drop: (why) => this.host.drop(id, why),
      fd: copies.input,
    };
  }

  /** The thread has closed a client. */
  closed(id: number, why: string): void {
    const client = this.clients.get(id);
    this.clients.delete(id);
    client?.ended(why);
  }

  /** The thread is gone. Clients it has not closed were on their way to it. */
  died(): void {
    this.isIdle = true;
    this.isDead = true;
    for (const [id, { fds }] of [...this.clients]) {
      closeClient(fds);
      this.closed(id, DEAD);
    }
  }
}

/** Descriptors of the same streams, for the thread to close. */
function copiesOf(fds: ClientFds): ClientFds | undefined {
  const input = dup(fds.input);
  if (input < 0) return undefined;
  const output = fds.output === fds.input ? input : dup(fds.output);
  if (output >= 0) return { input, output };
  close(input);
  return undefined;
}
