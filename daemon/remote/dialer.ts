/** Keeps the connections of one leg: connects with a back-off, sees lost ones to their end. */
import type { Log } from '../../core/base/ports.ts';
import type { ServerFacts } from '../../core/nbd/client-handshake.ts';
import { REPLY } from '../../core/nbd/proto.ts';
import type { NbdUri } from '../../core/nbd/uri.ts';
import type { Writer } from '../../core/nbd/writer.ts';
import { difference, unfitness } from '../../core/remote/capabilities.ts';
import type { Fate } from '../tls/tunnel.ts';
import { connect, refusalOf, type Attempt, type Connected } from './connect.ts';
import { fence, type Remains } from './fence.ts';
import { enter } from './ledger.ts';
import type { RemoteSocket } from './socket.ts';

const FIRST_PAUSE_MS = 100;
const LONGEST_PAUSE_MS = 5000;
const CONNECT_TIMEOUT_MS = 5000;

/** A new connection may not take longer than a request. */
export function connectTimeoutMs({ timeoutMs }: NbdUri): number {
  return Math.min(timeoutMs, CONNECT_TIMEOUT_MS);
}

/** Where connections are used: in this thread or in that of a device. */
export interface LinkUser {
  connected(slot: number, socket: RemoteSocket, facts: ServerFacts): void;
  /** `isCut`: the export is shorter than it was. */
  refused(why: string, isCut: boolean): void;
}

export interface DialerOptions {
  readonly uri: NbdUri;
  /** As the user knows the leg. */
  readonly name: string;
  /** What the export is known by. */
  readonly keys: readonly string[];
  readonly facts: ServerFacts;
  /** Connections that are used side by side. */
  readonly links: number;
  readonly readOnly: boolean;
  readonly log: Log;
}

export class Dialer {
  user: LinkUser;
  /** Who new connections say that they are. */
  writer: Writer | undefined;
  /** The server has given the export to a later writer: it is never asked again. */
  onTakenOver: (why: string) => void = () => undefined;
  private readonly options: DialerOptions;
  private readonly attempts = new Map<number, Attempt>();
  private readonly timers = new Map<number, NodeJS.Timeout>();
  /** Why the last try to connect was in vain; null: it was not, or there was none. */
  obstacle: string | null = null;
  /** By slot: how long the export is, as its connection was told. */
  private readonly sizes = new Map<number, number>();
  /** With the size that is relied on. */
  private facts: ServerFacts;
  private isClosed = false;
  /** By slot: strikes its connection out of the ledger. */
  private readonly entries = new Map<number, () => void>();

  constructor(options: DialerOptions, user: LinkUser) {
    this.options = options;
    this.facts = options.facts;
    this.sizes.set(0, options.facts.sizeBytes);
    this.user = user;
  }

  /** As much as every connection was told: the export may have grown. */
  get sizeBytes(): number {
    const { sizeBytes } = this.facts;
    return this.sizes.size === 0
      ? sizeBytes
      : Math.max(sizeBytes, Math.min(...this.sizes.values()));
  }

  /** From now on all of it is relied on. */
  lookAgain(): ServerFacts {
    this.facts = { ...this.facts, sizeBytes: this.sizeBytes };
    return this.facts;
  }

  /** One more, told what its server says now; null: there is none to be had. */
  another(): Promise<Connected | null> {
    const { uri } = this.options;
    return connect(uri, connectTimeoutMs(uri), this.writer).connected.catch(() => null);
  }

  /** The one before it is over. */
  connect(slot: number): void {
    this.isOver(slot);
    this.sizes.delete(slot);
    this.after(slot, 0, FIRST_PAUSE_MS);
  }

  /** A connection of the slot comes into use: before anything is sent on it that could take effect late. */
  begins(slot: number, socket: RemoteSocket): void {
    const { keys, uri, readOnly } = this.options;
    const trace = readOnly ? undefined : socket.trace();
    const { timeoutMs } = uri;
    if (trace !== undefined) this.entries.set(slot, enter({ keys, timeoutMs, trace }));
  }

  /** Nothing is under way on the connection of the slot, and nothing will be. */
  isOver(slot: number): void {
    this.entries.get(slot)?.();
    this.entries.delete(slot);
  }

  /** `then` is called unless the leg is closed meanwhile. */
  fence(slot: number, remains: Remains, fate: Promise<Fate> | null, then: () => void): void {
    void fence(this.options.keys, remains, fate).then(() => {
      this.isOver(slot);
      if (!this.isClosed) then();
    });
  }

  close(): void {
    this.isClosed = true;
    for (const timer of this.timers.values()) clearTimeout(timer);
    for (const attempt of this.attempts.values()) attempt.cancel();
  }

  private after(slot: number, delayMs: number, pauseMs: number): void {
    const timer = setTimeout(() => void this.attempt(slot, pauseMs), delayMs);
    this.timers.set(slot, timer);
  }

  private async attempt(slot: number, pauseMs: number): Promise<void> {
    const { uri, links, readOnly, name, log } = this.options;
    const attempt = connect(uri, connectTimeoutMs(uri), this.writer);
    this.attempts.set(slot, attempt);
    try {
      const made = await attempt.connected;
      const why =
        difference(this.facts, made.facts, links) ?? unfitness(made.facts, readOnly) ?? '';
      if (why === '' && !this.isClosed) {
        this.obstacle = null;
        this.sizes.set(slot, made.facts.sizeBytes);
        this.begins(slot, made.socket);
        this.user.connected(slot, made.socket, made.facts);
        return;
      }
      made.socket.destroy();
      if (this.isClosed) return;
      log.error(
        { leg: name, why },
        'refusing to reconnect the remote leg, because the export has changed',
      );
      const isCut = made.facts.sizeBytes < this.facts.sizeBytes;
      this.user.refused(`the export has changed: ${why}`, isCut);
    } catch (error) {
      if (this.isClosed) return;
      const why = error instanceof Error ? error.message : String(error);
      if (this.obstacle !== why) log.warn({ leg: name, why }, 'the remote leg is unreachable');
      this.obstacle = why;
      if (refusalOf(error) === REPLY.ERR_TAKEN_OVER) {
        this.onTakenOver(why);
        this.user.refused(why, false);
      } else this.after(slot, pauseMs, Math.min(2 * pauseMs, LONGEST_PAUSE_MS));
    } finally {
      this.attempts.delete(slot);
    }
  }
}
