/**
 * Remembers the clients that can write to each device, and enforces the option `exclusive`.
 *
 * Counting connections is not enough, because QEMU reconnects only when it has a request to send. After a restart of
 * the daemon, an idle guest can stay disconnected for hours, while its page cache still relies on the content of the
 * device. The registry therefore keeps a writer until the *client* ends its last connection. A writer whose connections
 * the daemon closed, or lost in a crash, is *expected*. An expected writer counts like a connected one until it has
 * returned and left again, its process has exited, or the operator forgets it.
 *
 * A forwarder (forwarding.ts) stands for all its clients, and is expected until it reports that it has none. Its entry
 * is its right to write (core/handover/rights.ts).
 *
 * Two kinds of writers have their own records and are not stored here: an attached /dev/nbdN (daemon/nbd/attach), and a
 * mirror that uses the export as a leg (owners.ts).
 */
import { isDeepStrictEqual } from 'node:util';

import type { Log } from '../../../core/base/ports.ts';
import type { ClientStatus } from '../../../core/control/clients.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { decideAccess } from '../../../core/handover/rights.ts';
import { RateLimitedLog } from '../../host/log/rate-limit.ts';
import { describeError } from '../../host/os/system-error.ts';
import {
  createClientKey,
  describeClient,
  hasExited,
  isProbe,
  type ClientKey,
} from './client-key.ts';
import {
  isInternalClient,
  INTERNAL_CLIENT,
  type ClientIdentity,
  type ForwarderIdentity,
} from './client.ts';
import type { NodeConnection } from './node-connection.ts';
import { SerialQueue, withTimeout } from '../../host/os/timing.ts';

/** How long `admitOne` lasts. The destination of a live migration opens its disks within seconds. */
const ADMISSION_MS = 60_000;
/** How long a new writer waits to be stored, so that a frozen state directory does not keep clients out. */
const SAVE_WAIT_MS = 1000;
const REQUIRED_SAVE_WAIT_MS = 30_000;

export interface StoredWriter {
  readonly device: string;
  readonly client: ClientKey;
  /** Set for a forwarder whose host has shut down or is silent. The next new writer takes its place. */
  readonly hasYielded?: true | undefined;
}

/** Passes the writers of all devices on to the next daemon. */
export interface WriterStore {
  /** @throws ControlError if the list cannot be read */
  read(): readonly StoredWriter[];
  /** Stores the list if that is possible, and otherwise keeps trying in the background. Never rejects. */
  save(writers: readonly StoredWriter[]): Promise<void>;
  /** Waits until the list that was saved last is on the disk. @throws the error from the filesystem */
  commit(writers: readonly StoredWriter[]): Promise<void>;
}

type Host = NonNullable<ClientKey['forwarder']>;

/** The right of another host to write. */
export type HostRight = Host & Pick<StoredWriter, 'hasYielded'>;

interface Writer extends StoredWriter {
  readonly connections: Set<NodeConnection>;
}

export interface ClientRegistryOptions {
  /** A live view of the server's connections. */
  readonly connections: Iterable<NodeConnection>;
  readonly log: Log;
  readonly store: WriterStore;
  isExclusive(name: string): boolean;
  /** Returns the /dev/nbdN at which a device is attached for writing, if any. */
  getAttachedPath(name: string): string | undefined;
}

/** Tracks the writers of the exports of one server. */
export class ClientRegistry {
  private readonly options: ClientRegistryOptions;
  /** Rate-limited, because any client can cause these messages at will. */
  private readonly log: Log;
  private writers: readonly Writer[] = [];
  /** The writer beside which a device admits a second one, and the `performance.now()` at which that ends. */
  private readonly admissions = new Map<string, { writer: string; endsMs: number }>();
  /** The attach commands in progress, which count as writers before the kernel has connected. */
  private readonly attaching = new Set<{ readonly name: string }>();
  private readonly saves = new SerialQueue();
  private isSaveQueued = false;

  constructor(options: ClientRegistryOptions) {
    this.options = options;
    this.log = new RateLimitedLog(options.log);
  }

  /** Reads the writers that the previous daemon left. @throws ControlError as `WriterStore.read` */
  load(): void {
    const stored = this.options.store.read();
    this.writers = stored.map((writer) => ({ ...writer, connections: new Set() }));
  }

  /** Returns true if the device must be read-only for this client because of another writer or a revoked right. */
  isLockedOut(name: string, identity: ClientIdentity): boolean {
    const isUnrestricted = identity.forwarder === undefined && !this.options.isExclusive(name);
    if (isUnrestricted || isInternalClient(identity)) return false;
    return this.getAccess(name, identity) !== 'write';
  }

  /** Returns true if a forwarder has writers, but no longer the right to write. */
  isRevoked(name: string, forwarder: ForwarderIdentity): boolean {
    return this.getAccess(name, { ...INTERNAL_CLIENT, forwarder }) === 'revoked';
  }

  private getAccess(name: string, identity: ClientIdentity): ReturnType<typeof decideAccess> {
    return decideAccess({
      isListed: this.isWriter(name, identity),
      hasWriters: identity.forwarder?.hasWriters === true,
      hasRival: this.options.isExclusive(name) && this.listRivals(name).length > 0,
    });
  }

  isWriter(name: string, identity: ClientIdentity): boolean {
    return this.findWriter(name, createClientKey(identity)) !== undefined;
  }

  /** Returns the forwarders that have the right to write. */
  listForwarders(name: string): Host[] {
    return this.listWriters(name).flatMap(({ client }) => client.forwarder ?? []);
  }

  /** Returns true if the device has a connected or expected writer on this host, or is attached for writing. */
  hasLocalWriters(name: string): boolean {
    return this.describeWriters(name).length > this.listForwarders(name).length;
  }

  /** Gives exactly these hosts the right to write, until they report that they have no clients. */
  expectForwarders(name: string, hosts: readonly HostRight[]): Promise<void> {
    this.forgetForwarders(name);
    const added = hosts.map(({ hasYielded, ...host }) => {
      const client = createClientKey({
        ...INTERNAL_CLIENT,
        forwarder: { ...host, hasWriters: true },
      });
      return { device: name, client, hasYielded, connections: new Set<NodeConnection>() };
    });
    if (added.length > 0) this.replaceWriters([...this.writers, ...added]);
    return this.waitForSave();
  }

  /** Returns true if a writer of this host is not a local process, and can therefore outlive the host. */
  hasRemoteWriters(name: string): boolean {
    return this.listWriters(name).some(({ client }) => !client.process && !client.forwarder);
  }

  onYield(name: string, id: string): void {
    const writer = this.listWriters(name).find(({ client }) => client.forwarder?.id === id);
    if (writer !== undefined && !writer.hasYielded) this.setYielded(writer, true);
  }

  private setYielded(writer: Writer, hasYielded: Writer['hasYielded']): void {
    this.replaceWriters(this.writers.map((one) => (one === writer ? { ...one, hasYielded } : one)));
  }

  /** Ends the right of the forwarders that have yielded. Call this before anything else changes the content. */
  forgetYielded(name: string): void {
    const remaining = this.writers.filter(
      ({ device, hasYielded }) => device !== name || !hasYielded,
    );
    if (remaining.length < this.writers.length) this.replaceWriters(remaining);
  }

  forgetForwarders(name: string, id?: string): void {
    const remaining = this.writers.filter(
      ({ device, client: { forwarder } }) =>
        device !== name || forwarder === undefined || (id !== undefined && forwarder.id !== id),
    );
    if (remaining.length < this.writers.length) this.replaceWriters(remaining);
  }

  /**
   * Returns a promise for which the clients of an exclusive device must wait, because a writer has hung up and its
   * requests are still in flight. Otherwise a guest that replaces a killed one could be locked out by its predecessor.
   */
  findDeparture(name: string): Promise<void> | undefined {
    if (!this.options.isExclusive(name)) return undefined;
    const connections = this.listWriters(name).flatMap((writer) => [...writer.connections]);
    return connections.find(({ hasClientHungUp }) => hasClientHungUp)?.closed.then(() => undefined);
  }

  /**
   * Registers a connection that has selected the export `name`. For a new writer, returns a promise that resolves when
   * the writer has been stored, or after `SAVE_WAIT_MS`.
   */
  onConnected(connection: NodeConnection, name: string): Promise<void> | undefined {
    const { identity, negotiated, peer } = connection;
    if (isInternalClient(identity) || negotiated?.activation !== undefined) return undefined;
    if (negotiated?.readOnly === true) {
      if (!this.isLockedOut(name, identity) || identity.forwarder?.hasWriters === true)
        return undefined;
      const fields = { export: name, peer, writer: this.describeWriters(name).join(', ') };
      this.log.warn(
        fields,
        'the client has read-only access, because the exclusive device already has a writer',
      );
      return undefined;
    }
    const client = createClientKey(identity);
    const known = this.findWriter(name, client);
    if (known !== undefined) {
      known.connections.add(connection);
      if (known.hasYielded) this.setYielded(known, undefined);
      return undefined;
    }
    this.forgetYielded(name);
    if (!isProbe(client)) this.admissions.delete(name);
    this.replaceWriters([
      ...this.writers,
      { device: name, client, connections: new Set([connection]) },
    ]);
    return this.waitForSave();
  }

  /** Unregisters a connection. `byRequest` is true if the client sent NBD_CMD_DISC. */
  onClosed(connection: NodeConnection, byRequest: boolean): void {
    const writer = this.writers.find(({ connections }) => connections.has(connection));
    writer?.connections.delete(connection);
    if (writer?.client.forwarder !== undefined) return;
    if (writer?.connections.size === 0 && (byRequest || !connection.isEndedByServer))
      this.replaceWriters(this.writers.filter((other) => other !== writer));
  }

  /** Runs `attach`, which makes the kernel a writer. @throws ControlError with code `busy` if that is not allowed */
  async admitAttachment<T>(name: string, attach: () => Promise<T>): Promise<T> {
    const isNew = this.findAttachment(name) === undefined;
    const rivals = isNew && this.options.isExclusive(name) ? this.listRivals(name) : [];
    if (rivals.length > 0) {
      throw new ControlError(
        'busy',
        `cannot attach ${name} for writing: the device is exclusive, and is in use by ${rivals.join(' and ')}. Stop that client, or use --read-only. If the client is gone, run: dmio clients ${shellQuote(name)} --forget`,
      );
    }
    const attempt = { name };
    if (isNew) {
      this.admissions.delete(name);
      this.forgetYielded(name);
    }
    this.attaching.add(attempt);
    return attach().finally(() => this.attaching.delete(attempt));
  }

  /**
   * Lets an exclusive device admit a second writer beside the present one for `ADMISSION_MS`. Every new writer
   * except a known probe uses up the admission, so that no second guest can start after a canceled migration.
   * Does nothing for other devices.
   * @throws ControlError with code `busy` if the device already has two writers
   */
  admitOne(name: string): void {
    if (!this.options.isExclusive(name)) return;
    const writers = this.describeUnyielded(name);
    if (writers.length > 1) {
      throw new ControlError(
        'busy',
        `cannot admit another writer to ${name}: it is in use by ${writers.join(' and ')}. Wait until one of them has left`,
      );
    }
    this.admissions.set(name, { writer: writers.join(), endsMs: performance.now() + ADMISSION_MS });
  }

  /** Ends `admitOne`. Returns false if there was no unused admission. */
  endAdmission(name: string): boolean {
    const wasUnused = this.getAdmissionMs(name) > 0;
    this.admissions.delete(name);
    return wasUnused;
  }

  /** Returns true if this client would use up `admitOne` by becoming a second writer on this host. */
  needsAdmission(name: string, identity: ClientIdentity): boolean {
    if (this.getAdmissionMs(name) === 0 || !this.hasLocalWriters(name)) return false;
    return !this.isWriter(name, identity) && !isProbe(createClientKey(identity));
  }

  /** Returns the time that is left of an unused `admitOne`, or 0. */
  getAdmissionMs(name: string): number {
    const admission = this.admissions.get(name);
    if (admission?.writer !== this.describeUnyielded(name).join()) return 0;
    return Math.max(0, Math.ceil(admission.endsMs - performance.now()));
  }

  describeWriters(name: string): readonly string[] {
    return this.describe(name, this.listWriters(name));
  }

  listExpected(name: string): readonly ClientStatus[] {
    const expected = this.listWriters(name).filter(({ connections }) => connections.size === 0);
    return expected.map(({ client }) => ({ ...toStatus(name, client), state: 'expected' }));
  }

  list(name: string): readonly ClientStatus[] {
    const connected = new Map<string, ClientStatus>();
    for (const { target, identity, negotiated, peer } of this.options.connections) {
      if (target === undefined || (target.parent ?? target).name !== name) continue;
      const status = {
        ...toStatus(target.name, createClientKey(identity)),
        ...(isInternalClient(identity) && { description: peer }),
        readOnly: negotiated?.readOnly === true,
      };
      const key = JSON.stringify(status);
      connected.set(key, { ...status, connections: (connected.get(key)?.connections ?? 0) + 1 });
    }
    return [...connected.values(), ...this.listExpected(name)];
  }

  /**
   * Refuses an action that would pull the device or its content from under an expected writer that has not yielded.
   * @param action completes "cannot ..."
   * @throws ControlError with code `busy`
   */
  checkNoneExpected(name: string, action: string): void {
    const first = this.listUnyielded(name).find(({ connections }) =>
      [...connections].every(({ isEndedByServer }) => isEndedByServer),
    );
    if (first === undefined) return;
    const article = first.client.forwarder === undefined ? 'the client' : 'one of';
    throw new ControlError(
      'busy',
      `cannot ${action}: ${article} ${describeClient(first.client)} has not closed ${name}, and is expected to reconnect. ` +
        `Stop that client. If it no longer uses the device, run: dmio clients ${shellQuote(name)} --forget`,
    );
  }

  /**
   * Returns a warning for each writer that a forced removal of the device would cut off. The daemon cannot keep such a
   * writer out of a later device with the same name, because a reconnection looks like a deliberate new connection.
   */
  listRemovalWarnings(name: string): readonly string[] {
    return this.listWriters(name).map(
      ({ client }) =>
        `${describeClient(client)} had ${name} open, and may reconnect and write to the next device with that name. ` +
        'Stop that client before you use the name for other data.',
    );
  }

  /** Forgets the expected writers of this host and the forwarders in `lost`, and returns them. */
  async forget(name: string, lost: readonly Host[]): Promise<readonly ClientStatus[]> {
    const forgotten = this.listWriters(name).filter(({ client: { forwarder }, connections }) =>
      forwarder === undefined ? connections.size === 0 : lost.some(({ id }) => id === forwarder.id),
    );
    this.admissions.delete(name);
    if (forgotten.length === 0) return [];
    this.replaceWriters(this.writers.filter((writer) => !forgotten.includes(writer)));
    await this.waitForSave();
    return forgotten.map(({ client }) => ({ ...toStatus(name, client), state: 'expected' }));
  }

  /**
   * Waits until all changes have been stored, and repeats a write that has failed.
   * @throws ControlError with code `io`
   */
  async requireSaved(): Promise<void> {
    const commit = (): Promise<void> => this.options.store.commit(this.listStoredWriters());
    const saved = this.saves.run(commit).then(() => null, describeError);
    const why = await withTimeout(saved, REQUIRED_SAVE_WAIT_MS, 'the write hangs');
    if (why !== null) throw new ControlError('io', `cannot store the list of clients: ${why}`);
  }

  /** Resolves when all changes have been stored or could not be stored, and at the latest after `SAVE_WAIT_MS`. */
  waitForSave(): Promise<void> {
    return withTimeout(this.saves.drain(), SAVE_WAIT_MS);
  }

  private listRivals(name: string): readonly string[] {
    const writers = this.describeUnyielded(name);
    return writers.length === 1 && this.getAdmissionMs(name) > 0 ? [] : writers;
  }

  private describeUnyielded(name: string): readonly string[] {
    return this.describe(name, this.listUnyielded(name));
  }

  private listUnyielded(name: string): readonly Writer[] {
    return this.listWriters(name).filter(({ hasYielded }) => !hasYielded);
  }

  /** Returns the names of the device's attachment, if it has one, and of `writers`. */
  private describe(name: string, writers: readonly Writer[]): readonly string[] {
    const clients = writers.map(({ client }) => describeClient(client));
    return [this.findAttachment(name) ?? [], clients].flat();
  }

  private findAttachment(name: string): string | undefined {
    const isAttaching = [...this.attaching].some((attempt) => attempt.name === name);
    return this.options.getAttachedPath(name) ?? (isAttaching ? 'dmio attach' : undefined);
  }

  private findWriter(name: string, key: ClientKey): Writer | undefined {
    return this.writers.find(
      ({ device, client }) => device === name && isDeepStrictEqual(client, key),
    );
  }

  private listWriters(name: string): readonly Writer[] {
    const remaining = this.writers.filter(
      ({ device, client, connections }) =>
        device !== name || connections.size > 0 || !hasExited(client),
    );
    if (remaining.length < this.writers.length) this.replaceWriters(remaining);
    return remaining.filter(({ device }) => device === name);
  }

  /** Changes the list, and stores it in the background. Changes during a write share the next write. */
  private replaceWriters(writers: readonly Writer[]): void {
    this.writers = writers;
    if (this.isSaveQueued) return;
    this.isSaveQueued = true;
    void this.saves.run(async () => {
      this.isSaveQueued = false;
      await this.options.store.save(this.listStoredWriters());
    });
  }

  private listStoredWriters(): readonly StoredWriter[] {
    return this.writers.map(({ connections: _, ...stored }) => stored);
  }
}

function toStatus(name: string, client: ClientKey): ClientStatus {
  const { process, uid, address } = client;
  const description = describeClient(client);
  const pid = process?.pid ?? null;
  return {
    export: name,
    state: 'connected',
    readOnly: false,
    connections: 0,
    description,
    pid,
    uid,
    address,
  };
}
