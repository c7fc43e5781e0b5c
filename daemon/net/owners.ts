/**
 * Ensures that an export which serves as a leg (one copy of the data) of a dmiod mirror is written
 * by only one mirror at a time. core/nbd/writer.ts defines the rule, and this module enforces it on
 * the server.
 *
 * A writer is a mirror that has identified itself in the NBD handshake. It sends a random ID and
 * its epoch (`Writer.number`), a counter that the mirror raises in order to take over an export.
 * The owner of an export is the writer with the highest epoch so far. Epoch 0 means that the mirror
 * only inspects the export. Ordinary NBD clients announce no writer and are not affected.
 *
 * A writer with a higher epoch than the owner starts a takeover:
 *
 * 1. Older writers are refused from now on, and their connections are aborted.
 * 2. The server waits until the requests of all other writers have completed.
 * 3. The server stores the new owner durably.
 * 4. Only then is the new owner admitted. Until then the answer is `not-yet`, and the writer
 *    retries.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import type { Log } from '../../core/base/ports.ts';
import type { ExportTable } from '../../core/export/export-table.ts';
import type { WriterDecision } from '../../core/nbd/directory.ts';
import {
  computeWriterLimit,
  arbitrateWriter,
  type Owner,
  type Writer,
} from '../../core/nbd/writer.ts';
import { describeError } from '../os/system-error.ts';
import type { NodeConnection } from './node-connection.ts';

/**
 * The interval at which a takeover checks whether the requests of the previous writers have
 * completed.
 */
const POLL_MS = 5;

/** Persistent storage for the owner of each export, by export name. */
export interface OwnerStore {
  /** Returns the stored owner, or null if the export has never had one. */
  read(name: string): Writer | null;
  /** Stores the owner, and resolves when the record is durable. */
  write(name: string, owner: Writer): Promise<void>;
}

interface Ownership {
  readonly writer: Writer;
  /**
   * The progress of the takeover. Older writers are refused in every state, but `writer` is
   * admitted only once the state is `complete`. `failure` holds the error that prevented storing the
   * new owner.
   */
  state: 'in-progress' | 'complete' | { readonly failure: string };
  /** Resolves when the takeover has succeeded or failed. */
  takeoverDone: Promise<void>;
}

type Connections = Iterable<Pick<NodeConnection, 'target' | 'writerId' | 'abort'>>;

/** Tracks the owner of each export of a server and performs takeovers. */
export class ExportOwners {
  private readonly exports: ExportTable;
  private readonly connections: Connections;
  private readonly log: Log;
  private readonly store: OwnerStore | undefined;
  private readonly byExport = new Map<string, Ownership>();

  /**
   * `connections` is a live view of the server's connections. Without a `store`, owners are kept
   * only in memory.
   */
  constructor(exports: ExportTable, connections: Connections, log: Log, store?: OwnerStore) {
    this.exports = exports;
    this.connections = connections;
    this.log = log;
    this.store = store;
  }

  /**
   * Returns the export's owner and whether that owner is connected, or null if no mirror has ever
   * owned the export.
   */
  getOwner(name: string): Owner | null {
    const writer = this.loadOwnership(name)?.writer;
    if (writer === undefined) return null;
    const isConnected = this.listWriterConnections(name).some(
      ({ writerId }) => writerId === writer.id,
    );
    return { ...writer, isConnected };
  }

  /**
   * Decides whether the mirror `candidate` may use the export `name`, and starts a takeover if the
   * candidate has a higher epoch than the owner. `mayWrite` is the result of the access rules. A
   * client without write access never starts or waits for a takeover. The result is one of:
   *
   * - `taken-over`: another writer owns the export, and the candidate's epoch is neither 0 nor
   *   higher than the owner's.
   * - `not-yet`: a takeover is in progress, possibly the one that this call started.
   * - `failed`: the epoch is too high, or the new owner could not be stored. In the second case,
   *   this call also restarts the takeover. Epochs have a limit, which rises over time, so that a
   *   client cannot claim the highest possible epoch and prevent all later takeovers.
   * - `admitted`: in all other cases, together with the current owner.
   */
  admitWriter(name: string, candidate: Writer, mayWrite: boolean): WriterDecision {
    const current = this.loadOwnership(name);
    const decision = arbitrateWriter(current?.writer ?? null, candidate);
    if (decision === 'refused') {
      return { kind: 'taken-over', reason: `host ${current?.writer.host ?? ''} has taken it over` };
    }
    if (decision === 'takes-over' && mayWrite) {
      const limit = computeWriterLimit(current?.writer ?? null, Date.now());
      if (candidate.number > limit) {
        const remedy =
          'The limit is based on the system time. Check the clocks of both hosts and try again';
        return {
          kind: 'failed',
          reason: `writer epoch ${candidate.number} exceeds the limit of ${limit}. ${remedy}`,
        };
      }
      this.takeOver(name, candidate);
    }
    const state = this.loadOwnership(name)?.state ?? 'complete';
    // While a takeover is in progress, make every client with write access wait, even one with
    // epoch 0. If such a client were admitted, the takeover would wait forever for its connection
    // to close.
    if (state === 'in-progress' && mayWrite) {
      return { kind: 'not-yet', reason: 'the previous owner still has requests in flight' };
    }
    if (typeof state === 'object' && mayWrite && candidate.number > 0) {
      // The takeover has failed, so refuse the client, but start the takeover again for the
      // client's next attempt, because the cause (such as a full disk) may be gone by then.
      this.takeOver(name, current?.writer ?? candidate);
      return {
        kind: 'failed',
        reason: `cannot record the new owner of the export: ${state.failure}`,
      };
    }
    return { kind: 'admitted', owner: this.getOwner(name) };
  }

  /**
   * Like `admitWriter`, for a mirror in this daemon that uses the export as a leg. Waits for a
   * takeover to finish, and therefore never returns `not-yet`.
   */
  async claim(name: string, writer: Writer): Promise<WriterDecision> {
    for (;;) {
      const decision = this.admitWriter(name, writer, true);
      if (decision.kind !== 'not-yet') return decision;
      await this.loadOwnership(name)?.takeoverDone;
    }
  }

  /**
   * Returns the export's ownership, loading it from the store on first use. Returns undefined if
   * there is no owner.
   */
  private loadOwnership(name: string): Ownership | undefined {
    const writer = this.byExport.has(name) ? null : (this.store?.read(name) ?? null);
    if (writer !== null) {
      this.byExport.set(name, { writer, state: 'complete', takeoverDone: Promise.resolve() });
    }
    return this.byExport.get(name);
  }

  /**
   * Returns the connections to the export `name` that announced a writer, whether or not it is the
   * owner.
   */
  private listWriterConnections(name: string) {
    return [...this.connections].filter(
      ({ target, writerId }) => target?.name === name && writerId !== undefined,
    );
  }

  /**
   * Makes `writer` the owner, aborts the connections of all other writers, and starts the rest of
   * the takeover in the background.
   */
  private takeOver(name: string, writer: Writer): void {
    const previous = this.loadOwnership(name);
    const ownership: Ownership = { writer, state: 'in-progress', takeoverDone: Promise.resolve() };
    this.byExport.set(name, ownership);
    const { host, number } = writer;
    this.log.info(
      { export: name, host, number, from: previous?.writer.host ?? null },
      'export taken over',
    );
    for (const connection of this.listWriterConnections(name)) {
      if (connection.writerId !== writer.id) connection.abort(`host ${host} has taken over`);
    }
    ownership.takeoverDone = this.completeTakeover(name, ownership, previous);
  }

  /**
   * Waits until no other writer has connections or requests in flight, stores the new owner, and
   * sets the state to `complete`. A newer takeover ends the wait early. An error is logged and
   * recorded in the state instead of being thrown. The work starts only after the previous takeover
   * of the export has finished, so that the store ends up with the later owner.
   */
  private async completeTakeover(
    name: string,
    ownership: Ownership,
    previous?: Ownership,
  ): Promise<void> {
    const { writer } = ownership;
    try {
      await previous?.takeoverDone;
      while (this.byExport.get(name) === ownership && (await this.hasOtherWriter(name, writer))) {
        await sleep(POLL_MS, undefined, { ref: false });
      }
      await this.store?.write(name, writer);
      ownership.state = 'complete';
    } catch (error) {
      ownership.state = { failure: describeError(error) };
      this.log.error(
        { export: name, why: describeError(error) },
        'cannot record the new owner of the export',
      );
    }
  }

  private async hasOtherWriter(name: string, { id }: Writer): Promise<boolean> {
    return (await this.exports.find(name)?.hasOtherWriter(id)) === true;
  }
}
