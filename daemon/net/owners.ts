/** An export that is a leg belongs to one mirror at a time. core/nbd/writer.ts has the rule; here it is carried out. */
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

/** How often a takeover looks whether the requests of the older writer have ended. */
const POLL_MS = 5;

/** By the name of the export. */
export interface OwnerStore {
  /** Null: it has had none. */
  read(name: string): Writer | null;
  /** Durably. */
  write(name: string, owner: Writer): Promise<void>;
}

interface Ownership {
  readonly writer: Writer;
  /** Until it is `settled` older writers are refused already, and this one is not let in yet. */
  state: 'taking' | 'settled' | { readonly failure: string };
  /** Fulfilled when it is not `taking` any more. */
  takeoverDone: Promise<void>;
}

type Connections = Iterable<Pick<NodeConnection, 'target' | 'writerId' | 'abort'>>;

export class ExportOwners {
  private readonly exports: ExportTable;
  private readonly connections: Connections;
  private readonly log: Log;
  private readonly store: OwnerStore | undefined;
  private readonly byExport = new Map<string, Ownership>();

  /** `connections`: those of the server, as they come and go. `store` undefined: a private daemon forgets. */
  constructor(exports: ExportTable, connections: Connections, log: Log, store?: OwnerStore) {
    this.exports = exports;
    this.connections = connections;
    this.log = log;
    this.store = store;
  }

  /** Null: no mirror has ever had the export. */
  getOwner(name: string): Owner | null {
    const writer = this.loadOwnership(name)?.writer;
    if (writer === undefined) return null;
    const isConnected = this.listWriterConnections(name).some(
      ({ writerId }) => writerId === writer.id,
    );
    return { ...writer, isConnected };
  }

  /** A mirror chooses an export. One that may not write there takes it from nobody. */
  admitWriter(name: string, candidate: Writer, mayWrite: boolean): WriterDecision {
    const current = this.loadOwnership(name);
    const decision = arbitrateWriter(current?.writer ?? null, candidate);
    if (decision === 'refused') {
      return { kind: 'taken-over', reason: `host ${current?.writer.host ?? ''} has taken it over` };
    }
    if (decision === 'takes-over' && mayWrite) {
      const limit = computeWriterLimit(current?.writer ?? null, Date.now());
      if (candidate.number > limit) {
        const remedy = 'The limit grows with time. Check the clocks of both hosts and try again';
        return {
          kind: 'failed',
          reason: `writer epoch ${candidate.number} exceeds the limit of ${limit}. ${remedy}`,
        };
      }
      this.takeOver(name, candidate);
    }
    const state = this.loadOwnership(name)?.state ?? 'settled';
    // Also who only looks: he could write, so the takeover would wait for him for ever.
    if (state === 'taking' && mayWrite) {
      return { kind: 'not-yet', reason: 'the previous owner still has requests in flight' };
    }
    if (typeof state === 'object' && mayWrite && candidate.number > 0) {
      // For who asks again: there may be room by then.
      this.takeOver(name, current?.writer ?? candidate);
      return {
        kind: 'failed',
        reason: `cannot record the new owner of the export: ${state.failure}`,
      };
    }
    return { kind: 'admitted', owner: this.getOwner(name) };
  }

  /** The same for a mirror of this daemon, which waits: never `not-yet`. */
  async claim(name: string, writer: Writer): Promise<WriterDecision> {
    for (;;) {
      const admission = this.admitWriter(name, writer, true);
      if (admission.kind !== 'not-yet') return admission;
      await this.loadOwnership(name)?.takeoverDone;
    }
  }

  private loadOwnership(name: string): Ownership | undefined {
    const writer = this.byExport.has(name) ? null : (this.store?.read(name) ?? null);
    if (writer !== null) {
      this.byExport.set(name, { writer, state: 'settled', takeoverDone: Promise.resolve() });
    }
    return this.byExport.get(name);
  }

  private listWriterConnections(name: string) {
    return [...this.connections].filter(
      ({ target, writerId }) => target?.name === name && writerId !== undefined,
    );
  }

  private takeOver(name: string, writer: Writer): void {
    const previous = this.loadOwnership(name);
    const ownership: Ownership = { writer, state: 'taking', takeoverDone: Promise.resolve() };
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

  /** After the takeover before it: the store must end with the later one. */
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
      ownership.state = 'settled';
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
