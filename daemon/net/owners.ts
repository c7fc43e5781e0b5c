/** An export that is a leg belongs to one mirror at a time. core/nbd/writer.ts has the rule; here it is carried out. */
import { setTimeout as sleep } from 'node:timers/promises';

import type { Log } from '../../core/base/ports.ts';
import type { ExportTable } from '../../core/export/export-table.ts';
import type { Admission } from '../../core/nbd/directory.ts';
import { computeWriterLimit, judgeWriter, type Owner, type Writer } from '../../core/nbd/writer.ts';
import { reasonOf } from '../os/system-error.ts';
import type { NodeConnection } from './node-connection.ts';

/** How often a takeover looks whether the requests of the older writer have ended. */
const LOOK_MS = 5;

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
  ended: Promise<void>;
}

type Connections = Iterable<Pick<NodeConnection, 'target' | 'writerId' | 'cutOff'>>;

export class Owners {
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
  of(name: string): Owner | null {
    const writer = this.ownershipOf(name)?.writer;
    if (writer === undefined) return null;
    const isConnected = this.writersAt(name).some(({ writerId }) => writerId === writer.id);
    return { ...writer, isConnected };
  }

  /** A mirror chooses an export. One that may not write there takes it from nobody. */
  admit(name: string, comer: Writer, mayWrite: boolean): Admission {
    const before = this.ownershipOf(name);
    const verdict = judgeWriter(before?.writer ?? null, comer);
    if (verdict === 'refused') {
      return { kind: 'taken-over', why: `host ${before?.writer.host ?? ''} has taken it over` };
    }
    if (verdict === 'takes-over' && mayWrite) {
      const limit = computeWriterLimit(before?.writer ?? null, Date.now());
      if (comer.number > limit) {
        const remedy = 'The limit grows with time. Check the clocks of both hosts and try again';
        return {
          kind: 'failed',
          why: `writer epoch ${comer.number} exceeds the limit of ${limit}. ${remedy}`,
        };
      }
      this.takeOver(name, comer);
    }
    const state = this.ownershipOf(name)?.state ?? 'settled';
    // Also who only looks: he could write, so the takeover would wait for him for ever.
    if (state === 'taking' && mayWrite) {
      return { kind: 'not-yet', why: 'the previous owner still has requests in flight' };
    }
    if (typeof state === 'object' && mayWrite && comer.number > 0) {
      // For who asks again: there may be room by then.
      this.takeOver(name, before?.writer ?? comer);
      return { kind: 'failed', why: `cannot record the new owner of the export: ${state.failure}` };
    }
    return { kind: 'admitted', owner: this.of(name) };
  }

  /** The same for a mirror of this daemon, which waits: never `not-yet`. */
  async claim(name: string, writer: Writer): Promise<Admission> {
    for (;;) {
      const admission = this.admit(name, writer, true);
      if (admission.kind !== 'not-yet') return admission;
      await this.ownershipOf(name)?.ended;
    }
  }

  private ownershipOf(name: string): Ownership | undefined {
    const writer = this.byExport.has(name) ? null : (this.store?.read(name) ?? null);
    if (writer !== null) {
      this.byExport.set(name, { writer, state: 'settled', ended: Promise.resolve() });
    }
    return this.byExport.get(name);
  }

  private writersAt(name: string) {
    return [...this.connections].filter(
      ({ target, writerId }) => target?.name === name && writerId !== undefined,
    );
  }

  private takeOver(name: string, writer: Writer): void {
    const earlier = this.ownershipOf(name);
    const ownership: Ownership = { writer, state: 'taking', ended: Promise.resolve() };
    this.byExport.set(name, ownership);
    const { host, number } = writer;
    this.log.info(
      { export: name, host, number, from: earlier?.writer.host ?? null },
      'export taken over',
    );
    for (const connection of this.writersAt(name)) {
      if (connection.writerId !== writer.id) connection.cutOff(`host ${host} has taken over`);
    }
    ownership.ended = this.settle(name, ownership, earlier);
  }

  /** After the takeover before it: the store must end with the later one. */
  private async settle(name: string, ownership: Ownership, earlier?: Ownership): Promise<void> {
    const { writer } = ownership;
    try {
      await earlier?.ended;
      while (this.byExport.get(name) === ownership && (await this.hasOther(name, writer))) {
        await sleep(LOOK_MS, undefined, { ref: false });
      }
      await this.store?.write(name, writer);
      ownership.state = 'settled';
    } catch (error) {
      ownership.state = { failure: reasonOf(error) };
      this.log.error(
        { export: name, why: reasonOf(error) },
        'cannot record the new owner of the export',
      );
    }
  }

  private async hasOther(name: string, { id }: Writer): Promise<boolean> {
    return (await this.exports.find(name)?.hasOtherWriter(id)) === true;
  }
}
