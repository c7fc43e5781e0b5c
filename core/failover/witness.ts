/**
 * The failover protocol with an etcd as its store, for the volumes of `[peers]`. README.md explains the rules.
 *
 * The protocol assumes a store that never loses a write. A witness is a small machine that can be
 * reinstalled or restored from a backup, and `dmio failover` can act without it. A record therefore counts
 * (has a vote) only while nothing can have happened behind its back. It names the *runs*, that is the
 * process lifetimes, of the etcd members and of the daemons that agreed on it, and its own position in
 * the history of its key. If any of those has changed, the hosts must agree on the record again.
 */
import * as z from 'zod';

import { assert } from '../base/assert.ts';
import { hasControlChars } from '../base/control-chars.ts';
import { ControlError } from '../control/error.ts';
import { findPeerHost } from '../control/leg-name.ts';
import { parseJson } from '../control/reply.ts';
import {
  FailoverProtocol,
  isInSync,
  isPrimary,
  type Entry,
  type Mirror,
  type Ports,
  type StatusChange,
} from './protocol.ts';

/** A key as etcd reports it. All numbers are 0 for a key that does not exist. */
export interface StoredKey {
  readonly value: string | null;
  /** etcd's `mod_revision`. */
  readonly version: number;
  /** etcd's `create_revision`. */
  readonly createRevision: number;
  /** etcd's `version`: the number of writes since the key was created. */
  readonly writeCount: number;
}

/** One etcd process. */
export interface WitnessMember {
  /** Changes whenever the process restarts, and when the clock of its machine is set. */
  readonly run: string;
  /** The values of `run` that this host knows the same process to have had before. */
  readonly formerRuns: readonly string[];
  /** Reads a key linearizably. */
  read(key: string): Promise<StoredKey>;
  /**
   * Writes `value`, or deletes the key if that is null, provided that the key still has `version`.
   * Returns the new version, or null if the comparison has failed.
   */
  swap(key: string, version: number, value: string | null): Promise<number | null>;
  /** Rejects unless the same process is still running, according to a request that starts after this call. */
  verifyRun(): Promise<void>;
}

/** What the host of a leg answers when it agrees on a record. */
interface Consent {
  readonly run: string;
  /** The highest `serial` that the host has seen. */
  readonly serial: number;
}

export interface WitnessPorts extends Omit<Ports<Entry>, 'update' | 'removeMirror'> {
  /** Returns the members that have answered recently. @throws if there are none */
  listMembers(): readonly WitnessMember[];
  /** Returns the run of a host's daemon as far as this host knows it. */
  getRun(host: string): string | undefined;
  /** Asks the host of a leg. Rejects unless this host's mirror owns the leg, and that host uses the same witness. */
  askConsent(leg: string, witnessRuns: readonly string[]): Promise<Consent>;
  nowMs(): number;
}

const FORMAT = 1;
/** Each conflict means that another write has succeeded, so a few attempts are enough. */
const MAX_ATTEMPTS = 4;

const text = z.string().refine((value) => !hasControlChars(value));
const formatSchema = z.object({ format: z.number() });
const recordSchema = z.object({
  format: z.literal(FORMAT),
  primary: text,
  epoch: z.int().nonnegative(),
  inSync: z.array(text).max(64),
  /** The time of the write in milliseconds since 1970, but always above the last value seen, even across a restore. */
  serial: z.int().nonnegative(),
  /** The `createRevision` and `writeCount` that the key has while this value is the original one. */
  seal: z.string(),
  witnessRuns: z.array(z.string()),
  hostRuns: z.record(z.string(), z.string()),
});
export type WitnessRecord = z.infer<typeof recordSchema>;
type RecordContent = Omit<WitnessRecord, 'format' | 'serial' | 'seal'>;

/** The host that last served the mirror as far as a forwarding host knows, and its epoch. */
interface Server {
  readonly host: string;
  readonly epoch: number;
}

/** A record as one member has just returned it. */
interface Reading {
  readonly member: WitnessMember;
  readonly stored: StoredKey;
  readonly record: WitnessRecord | null;
  /** True if this host had seen a later record before it asked. */
  readonly isSuperseded: boolean;
}

const PROTOCOL = new FailoverProtocol<Entry>({
  toListable: (_, legs) => [...legs],
  onListed: () => ({}),
  createDeposedError,
  createBlockedError: createStaleError,
});

/** One host's use of the witness for one volume. Only one method that writes may run at a time. */
export class VolumeWitness {
  /** The highest `serial` that this host has read or written. */
  seenSerial = 0;
  /** The record that the last read has found, whether it has a vote or not. Null if it is known to be an old copy. */
  lastRecord: WitnessRecord | null = null;
  private readonly key: string;
  private readonly ports: WitnessPorts;
  /** The epoch of the local mirror at its last agreement. */
  private agreedEpoch: number | null = null;

  constructor(mirrorUuid: string, ports: WitnessPorts) {
    this.key = `dmiod/volumes/${mirrorUuid}`;
    this.ports = ports;
  }

  /**
   * Makes the record describe the local mirror and gives it a vote, unless the mirror waits for a leg.
   * Returns the mirror that the record now describes, or undefined if there is none.
   * @throws if the witness or the host of an in-sync leg does not answer, or such a host does not agree
   */
  async agree(): Promise<Mirror | undefined> {
    const { ports } = this;
    for (let attempt = 0; attempt < MAX_ATTEMPTS; attempt += 1) {
      // The record is read first, so that the write fails if another host has voted since its consent.
      const reading = await this.read();
      const mirror = await ports.readMirror();
      if (!mirror?.epoch || mirror.legStatesToken === null || mirror.waitsFor.length > 0) return;
      const inSync = listInSyncLegs(mirror);
      if (this.agreedEpoch === mirror.epoch && this.isCurrent(reading, mirror.epoch, inSync))
        return mirror;
      const witnessRuns = ports.listMembers().map(({ run }) => run);
      const hostRuns = { [ports.node]: ports.getRun(ports.node) ?? '' };
      const { record } = reading;
      const hasRival = record !== null && record.epoch > mirror.epoch;
      const ask = async (leg: string): Promise<number> => {
        const { run, serial } = await ports.askConsent(leg, witnessRuns);
        hostRuns[findPeerHost(leg) ?? ''] = run;
        return serial;
      };
      // A later primary may be running on the legs that its record lists.
      const legs = new Set([...inSync, ...(hasRival ? record.inSync : [])]);
      const serials = await Promise.all([...legs].map(ask));
      // A host that has consented with a new run may have been declared lost after the first look at the mirror.
      if ((await ports.readMirror())?.legStatesToken !== mirror.legStatesToken) continue;
      const content = { primary: ports.node, epoch: mirror.epoch, inSync, witnessRuns, hostRuns };
      const isWritten = await this.write(reading, content, Math.max(0, ...serials));
      // The write that creates the key has no valid seal, so a second one follows.
      if (!isWritten || reading.stored.version === 0) continue;
      this.agreedEpoch = mirror.epoch;
      return mirror;
    }
    throw createConflictError();
  }

  /**
   * Checks that this host could now continue a mirror with this epoch without another host.
   * @throws ControlError with the reason why it could not
   */
  async checkVote(epoch: number): Promise<void> {
    const entry = this.toEntry(await this.read());
    if (!isPrimary(entry, this.ports.node, epoch)) this.checkMayAdopt(entry, epoch);
  }

  /**
   * Unlists the legs for which the local mirror waits, and lets it continue without them.
   * @throws ControlError with the reason why the witness does not allow that
   */
  async continueWithoutLegs(): Promise<void> {
    const ports = this.createProtocolPorts();
    const mirror = await ports.readMirror();
    if (!mirror?.epoch || mirror.waitsFor.length === 0) return;
    const { epoch } = mirror;
    // A move or `dmio failover` starts a mirror without the witness, which may not have learned of it yet.
    await ports.update((entry) => {
      if (isPrimary(entry, ports.node, epoch)) return undefined;
      this.checkMayAdopt(entry, epoch);
      return { primary: ports.node, epoch };
    });
    await PROTOCOL.recordLegs(ports);
  }

  /**
   * Makes this forwarding host the primary in place of `lost.host`, and starts the mirror. The mirror then waits
   * for the legs of that host, until `continueWithoutLegs`.
   * @throws ControlError with the reason why the witness does not allow that, or why the mirror does not start
   */
  async takeOver(lost: Server): Promise<void> {
    const minEpoch = Math.max(this.ports.nowMs(), lost.epoch + 1);
    await PROTOCOL.takeOver(this.createProtocolPorts(), minEpoch, (entry) => {
      this.checkMayReplace(entry, lost);
      return {};
    });
  }

  /**
   * Checks that the witness would now allow `takeOver`.
   * @throws ControlError with the reason why it would not
   */
  async checkTakeover(server: Server): Promise<void> {
    this.checkMayReplace(this.toEntry(await this.read()), server);
  }

  /** Reads the record, and returns `lastRecord`. */
  async peek(): Promise<WitnessRecord | null> {
    await this.read();
    return this.lastRecord;
  }

  /** Ends the vote of a record that names this host as the primary. */
  async withdraw(): Promise<void> {
    const reading = await this.read();
    const { record } = reading;
    if (record?.primary === this.ports.node) await this.write(reading, { ...record, hostRuns: {} });
  }

  /** Deletes a record that names this primary, unless the record changes meanwhile. */
  async deleteRecordOf(primary: string): Promise<void> {
    const { member, stored, record } = await this.read();
    if (record?.primary === primary) await member.swap(this.key, stored.version, null);
  }

  private checkMayReplace(entry: Entry, server: Server): void {
    const { primary, epoch } = entry.status;
    if (epoch > server.epoch && primary !== server.host && primary !== this.ports.node)
      throw createDeposedError(entry);
    this.checkHasListedLeg(entry);
  }

  private checkMayAdopt(entry: Entry, epoch: number): void {
    if (entry.status.epoch >= epoch) throw createDeposedError(entry);
    this.checkHasListedLeg(entry);
  }

  private checkHasListedLeg(entry: Entry): void {
    if (!entry.status.inSync.some((leg) => this.isOwnLeg(leg))) throw createStaleError();
  }

  private isOwnLeg(leg: string): boolean {
    return findPeerHost(leg) === this.ports.node;
  }

  /** Returns true if the record describes the mirror, and has a vote for every host and member that runs now. */
  private isCurrent(reading: Reading, epoch: number, inSync: readonly string[]): boolean {
    const { ports } = this;
    const { record } = reading;
    if (record === null || this.findDoubt(reading) !== null) return false;
    const hosts = inSync.map((leg) => findPeerHost(leg) ?? '');
    return (
      isPrimary({ status: record }, ports.node, epoch) &&
      String(record.inSync) === String(inSync) &&
      hosts.every((host) => record.hostRuns[host] === ports.getRun(host)) &&
      ports.listMembers().every(({ run }) => record.witnessRuns.includes(run))
    );
  }

  /** Returns why the record has no vote for this host, or null if it has one. */
  private findDoubt(reading: Reading): string | null {
    const { member, record } = reading;
    const { node } = this.ports;
    if (record === null) return 'it has no record of the volume';
    if (isOldCopy(reading)) return 'its record of the volume may be an old copy';
    if (!namesMember(record, member))
      return 'it has restarted since the hosts last agreed, perhaps from a backup';
    if (Object.keys(record.hostRuns).length === 0)
      return `dmiod on ${record.primary} was stopped while clients there were using the volume`;
    if (record.hostRuns[node] !== this.ports.getRun(node))
      return 'the hosts have not agreed since dmiod started on this host';
    return null;
  }

  /** @throws ControlError if the record has no vote */
  private toEntry(reading: Reading): Entry & { readonly record: WitnessRecord } {
    const { record } = reading;
    const ownLegs = record?.inSync.filter((leg) => this.isOwnLeg(leg)) ?? [];
    const doubt = this.findDoubt(reading);
    if (record === null || doubt !== null) {
      const isStale = record !== null && !reading.isSuperseded && ownLegs.length === 0;
      if (isStale && record.primary !== this.ports.node) throw createStaleError();
      throw new ControlError('io', `the witness has no vote, because ${doubt}`);
    }
    // Only the mirror that has agreed on the list would know of a `dmio failover` for the host of another leg.
    const knowsAllLegs = isPrimary({ status: record }, this.ports.node, this.agreedEpoch);
    return { record, status: { ...record, inSync: knowsAllLegs ? record.inSync : ownLegs } };
  }

  private createProtocolPorts(): Ports<Entry> {
    const { ports } = this;
    return {
      node: ports.node,
      update: (change) => this.update(change),
      readMirror: () => ports.readMirror(),
      // Only a forwarder takes over, and it has no mirror.
      removeMirror: () => Promise.resolve(),
      startMirror: (entry, onPeerLoss) => {
        assert(
          entry.status.inSync.some((leg) => this.isOwnLeg(leg)),
          'failover vote: a host takes over although its own leg is not listed',
        );
        return ports.startMirror(entry, onPeerLoss);
      },
      confirmFenced: (args) => ports.confirmFenced(args),
    };
  }

  private async update(change: StatusChange<Entry>): Promise<Entry> {
    for (let attempt = 0; attempt < MAX_ATTEMPTS; attempt += 1) {
      const reading = await this.read();
      const entry = this.toEntry(reading);
      const fields = change(entry);
      if (fields === undefined) return entry;
      const status = { ...entry.record, ...fields };
      this.assertMayReplace(entry.record, status);
      if (!(await this.write(reading, status))) continue;
      // The answers may have come from a process that has replaced the member at the same address.
      await reading.member.verifyRun();
      return { status };
    }
    throw createConflictError();
  }

  /** Asserts the rules of the protocol (README.md) for a change of a record that has a vote. */
  private assertMayReplace(record: WitnessRecord, next: WitnessRecord): void {
    const { node } = this.ports;
    assert(next.primary === node, 'failover rule 1: a host writes another host as the primary');
    assert(
      next.epoch > record.epoch || isPrimary({ status: record }, node, next.epoch),
      'failover rules 1 and 3: a host changes the record of another mirror without a higher epoch',
    );
    assert(next.inSync.length > 0, 'failover rule 3: the record lists no leg');
  }

  private async read(): Promise<Reading> {
    try {
      const reading = await this.readFromAnyMember();
      this.lastRecord = isOldCopy(reading) ? null : reading.record;
      return reading;
    } catch (error) {
      this.lastRecord = null;
      throw error;
    }
  }

  /** Reads the record from the first member that answers, and prefers a member that the record names. */
  private async readFromAnyMember(): Promise<Reading> {
    const members = this.ports.listMembers();
    const first = await this.readFrom(members);
    const named = members.filter((member) => namesMember(first.record, member));
    return named.length === 0 || named.includes(first.member) ? first : this.readFrom(named);
  }

  private async readFrom(members: readonly WitnessMember[]): Promise<Reading> {
    const { seenSerial } = this;
    const { member, stored } = await Promise.any(
      members.map(async (one) => ({ member: one, stored: await one.read(this.key) })),
    ).catch((error: unknown) => {
      throw (error as AggregateError).errors[0];
    });
    const record = parseRecord(stored.value);
    this.seenSerial = Math.max(this.seenSerial, record?.serial ?? 0);
    return { member, stored, record, isSuperseded: record !== null && record.serial < seenSerial };
  }

  /** Replaces the record that was read. Returns false if it has changed since. */
  private async write(
    { member, stored }: Reading,
    content: RecordContent,
    otherSerial = 0,
  ): Promise<boolean> {
    const serial = Math.max(Math.max(this.seenSerial, otherSerial) + 1, this.ports.nowMs());
    const seal = `${stored.createRevision}/${stored.writeCount + 1}`;
    const record: WitnessRecord = { ...content, format: FORMAT, serial, seal };
    const isWritten =
      (await member.swap(this.key, stored.version, JSON.stringify(record))) !== null;
    if (isWritten) this.seenSerial = Math.max(this.seenSerial, serial);
    return isWritten;
  }
}

function namesMember(record: WitnessRecord | null, { run, formerRuns }: WitnessMember): boolean {
  return [run, ...formerRuns].some((name) => record?.witnessRuns.includes(name));
}

function isOldCopy({ stored, record, isSuperseded }: Reading): boolean {
  return isSuperseded || record?.seal !== `${stored.createRevision}/${stored.writeCount}`;
}

/** Returns the legs that a record of this mirror lists, in sorted order. */
export function listInSyncLegs({ legs }: Pick<Mirror, 'legs'>): string[] {
  return legs
    .filter(isInSync)
    .map(({ leg }) => leg)
    .sort();
}

/**
 * Returns null for an absent or damaged record, which the next agreement replaces.
 * @throws ControlError for the record of a newer version
 */
export function parseRecord(value: string | null): WitnessRecord | null {
  const json = parseJson(value ?? 'null');
  const format = formatSchema.safeParse(json).data?.format ?? FORMAT;
  if (format <= FORMAT) return recordSchema.safeParse(json).data ?? null;
  throw new ControlError(
    'unsupported',
    `the record at the witness has format ${format}. Upgrade dmiod on this host`,
  );
}

function createDeposedError({ status }: Entry): ControlError {
  return new ControlError('taken-over', `the witness has given the volume to ${status.primary}`);
}

function createStaleError(): ControlError {
  return new ControlError(
    'would-lose-data',
    'the witness cannot confirm that a leg which this host can use has the latest writes',
  );
}

function createConflictError(): ControlError {
  return new ControlError('busy', 'another host keeps changing the record at the witness');
}
