/**
 * Ensures that nothing but its owner writes to an export that serves as a leg of a dmiod mirror.
 * core/nbd/writer.ts defines which mirror is the owner, and this module enforces the result on the
 * server. An owned export is read-only for all other clients, also while the owner is disconnected,
 * because the owner may have crashed and still relies on the content.
 *
 * A takeover has these steps:
 *
 * 1. The server stores the new owner durably. If that fails, nothing has changed, and the previous
 *    owner continues.
 * 2. The server aborts the connections of all other clients that can write, and refuses the
 *    previous owner from now on.
 * 3. The server waits until the requests of those clients have completed.
 * 4. Only then is the new owner admitted. Until then the answer is `not-yet`, and the writer
 *    retries.
 *
 * While the stored owner cannot be read, the export is read-only and no mirror is admitted.
 *
 * Each export has at most one change in progress. A request that arrives meanwhile is answered with
 * `not-yet` and forgotten, so that a flood of requests leaves no backlog.
 */
import { randomBytes } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';

import { fallBackOn, ignore } from '../../../core/base/expected-errors.ts';
import type { Log } from '../../../core/base/ports.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { ExportTable } from '../../../core/export/export-table.ts';
import type { WriterDecision } from '../../../core/nbd/directory.ts';
import {
  computeWriterLimit,
  arbitrateWriter,
  isOwned,
  type Owner,
  type StoredOwner,
  type WriterRequest,
} from '../../../core/nbd/writer.ts';
import { RateLimitedLog } from '../../host/log/rate-limit.ts';
import { describeError } from '../../host/os/system-error.ts';
import { isNetworkClient, isPeer, INTERNAL_CLIENT, type ClientIdentity } from './client.ts';
import type { NodeConnection } from './node-connection.ts';

/**
 * The interval at which a takeover checks whether the requests of the previous writers have
 * completed.
 */
const POLL_MS = 5;
/** With only one outcome per export, two hosts that ask in turn would erase each other's answers. */
const MAX_OUTCOMES = 8;
const MAX_FENCED_SESSIONS = 1024;
/** Differs from the activation of every writer. */
const NO_ACTIVATION = '';

const NOT_YET = {
  kind: 'not-yet',
  reason: 'the previous owner still has requests in flight',
} as const;

export interface OwnerStore {
  /**
   * Returns the stored owner, or null if the export has never had one.
   * @throws ControlError if the owner cannot be determined
   */
  read(name: string): StoredOwner | null;
  /** Stores the owner, and resolves when the record is durable. */
  write(name: string, owner: StoredOwner): Promise<void>;
  /** Deletes the stored owner, and resolves when the deletion is durable. */
  remove(name: string): Promise<void>;
}

interface Ownership {
  owner: StoredOwner | null;
  /** Resolves when the change in progress has ended. Null if there is no such change. */
  change: Promise<unknown> | null;
  /**
   * The outcomes of the last requests that ended without changing the owner. Each is kept until its
   * writer asks again. `error` is null for a successful check.
   */
  outcomes: readonly { readonly request: WriterRequest; readonly error: string | null }[];
}

type Connection = Pick<
  NodeConnection,
  'target' | 'negotiated' | 'identity' | 'hasClientHungUp' | 'abort'
>;

export interface ExportOwnersOptions {
  readonly exports: ExportTable;
  /** A live view of the server's connections. */
  readonly connections: Iterable<Connection>;
  readonly log: Log;
  readonly store: OwnerStore;
  /** Names the writer of an exclusive mirror, which a mirror must not displace. */
  findExclusiveWriter(name: string): string | undefined;
  /** Returns the /dev/nbdN at which an export is attached for writing, if any. */
  getAttachedPath(name: string): string | undefined;
  /** Called for each connection that a mirror on another host of `[peers]` is granted to an export. */
  readonly onPeerAdmitted?: ((name: string, writer: WriterRequest) => void) | undefined;
}

export interface ClearOwnerOptions {
  /** Disconnect an owner that is still connected, instead of refusing. */
  readonly force: boolean;
  /** Also delete the stored owner with its epoch, so that a claim with any epoch succeeds. */
  readonly resetEpoch: boolean;
}

/** Tracks the owner of each export of a server and performs takeovers. */
export class ExportOwners {
  /** The exports that admit no mirror any more, so that none re-adds its leg during the shutdown. */
  readonly withdrawn = new Set<string>();
  private readonly options: ExportOwnersOptions;
  /** Rate-limited, because any client with write access can cause these messages at will. */
  private readonly log: Log;
  /** The sessions that were last found to have ended, for the clients that ask again. */
  private fencedSessions: readonly string[] = [];
  private readonly byExport = new Map<string, Ownership>();
  /** One entry for each call of `withHostLockedOut` that is in progress. */
  private readonly lockouts = new Set<{
    readonly names: readonly string[];
    readonly host: string;
  }>();

  constructor(options: ExportOwnersOptions) {
    this.options = options;
    this.log = new RateLimitedLog(options.log);
  }

  /**
   * Returns the writer that claimed the export last, or null if no mirror has ever owned the
   * export.
   * @throws ControlError with code `io` if the stored owner cannot be read
   */
  getOwner(name: string): Owner | null {
    const { owner } = this.load(name);
    if (owner === null) return null;
    return { ...owner, isConnected: this.listOwnerConnections(name).length > 0 };
  }

  /** Returns true if the last owner was a peer, or if that is unknown. */
  isClaimedByPeer(name: string): boolean {
    return this.findLoadError(name) !== null || this.load(name).owner?.isPeer === true;
  }

  /** Returns true if the export has an owner, may have one, or may be about to get one. */
  isReserved(name: string): boolean {
    if (this.findLoadError(name) !== null) return true;
    const { owner, change } = this.load(name);
    return isOwned(owner) || change !== null;
  }

  /**
   * Decides whether the mirror `candidate` may use the export `name`, and starts the takeover, check
   * or release that the candidate asks for. `mayWrite` is the result of the access rules. A client
   * without write access never starts or waits for a change. `WriterDecision` explains the results.
   */
  admitWriter(
    name: string,
    candidate: WriterRequest,
    mayWrite: boolean,
    client: ClientIdentity,
  ): WriterDecision {
    if (this.withdrawn.has(name)) return { kind: 'failed', reason: 'the server is shutting down' };
    if (this.isLockedOut(name, candidate.host))
      return { kind: 'failed', reason: 'the server is taking over the mirror' };
    if (candidate.intent === 'fence' && mayWrite)
      return this.fenceSession(name, candidate.activation);
    const loadError = this.findLoadError(name);
    if (loadError !== null) return { kind: 'failed', reason: loadError };
    const ownership = this.load(name);
    const owner = this.getOwner(name);
    const isConnected = this.isOwnerAlive(name, client);
    const decision = arbitrateWriter(owner && { ...owner, isConnected }, candidate);
    if (owner !== null && (decision === 'refused' || decision === 'duplicate')) {
      return describeRefusal(decision, owner, candidate);
    }
    if (!mayWrite) return { kind: 'admitted', owner };
    // Make even an inspecting mirror wait, because the takeover would otherwise wait forever for
    // that mirror's connection to close.
    if (ownership.change !== null) return NOT_YET;
    if (decision === 'proceeds') {
      if (isPeer(client) && client.kind !== 'unix') this.options.onPeerAdmitted?.(name, candidate);
      return { kind: 'admitted', owner };
    }
    const outcome = ownership.outcomes.find(({ request }) => isSameRequest(request, candidate));
    if (outcome !== undefined) {
      ownership.outcomes = ownership.outcomes.filter((other) => other !== outcome);
      const { error } = outcome;
      return error === null ? { kind: 'admitted', owner } : { kind: 'failed', reason: error };
    }
    const blocker = decision === 'takes-over' ? this.findBlocker(name, candidate) : undefined;
    if (blocker !== undefined) return { kind: 'failed', reason: blocker };
    void this.runExclusive(name, () => this.carryOut(name, candidate, client));
    return NOT_YET;
  }

  /**
   * Like `admitWriter`, for a mirror in this daemon that uses the export as a leg. Waits for the
   * change to finish, and therefore never returns `not-yet`.
   */
  async request(name: string, writer: WriterRequest): Promise<WriterDecision> {
    for (;;) {
      const decision = this.admitWriter(name, writer, true, INTERNAL_CLIENT);
      if (decision.kind !== 'not-yet') return decision;
      await this.load(name).change;
    }
  }

  /**
   * Runs `work` while no mirror of `host` can use the exports `names`. Such a mirror is disconnected, and other
   * mirrors are answered with `not-yet` until its requests have completed. The owner does not change, so
   * the mirror sees only an outage, and can reconnect afterward unless `work` has claimed the export.
   */
  async withHostLockedOut<T>(
    names: readonly string[],
    host: string,
    work: () => Promise<T>,
  ): Promise<T> {
    const lockout = { names, host };
    this.lockouts.add(lockout);
    // This does not wait, so that the lockout of a hung disk ends when `work` times out.
    for (const name of names) void this.disconnectHost(name, host);
    try {
      return await work();
    } finally {
      this.lockouts.delete(lockout);
    }
  }

  isLockedOut(name: string, host: string): boolean {
    return [...this.lockouts].some((one) => one.host === host && one.names.includes(name));
  }

  /**
   * Takes the export away from its owner at an operator's request, which makes the export writable
   * for all clients. The former owner is refused like a mirror that was taken over.
   * @throws ControlError with code `busy` if the owner is connected or is being changed; with code
   *   `io` if the change cannot be stored
   */
  async clear(name: string, { force, resetEpoch }: ClearOwnerOptions): Promise<void> {
    const owner = this.getOwner(name);
    const failure = `cannot clear the owner of ${name}`;
    if (this.load(name).change !== null) {
      throw new ControlError('busy', `${failure}: a takeover is in progress. Try again later`);
    }
    if (owner === null || (owner.isReleased && !resetEpoch)) return;
    if (owner.isConnected && (!force || resetEpoch)) {
      const remedy = 'Remove the mirror or the leg on that host. To disconnect the mirror instead';
      throw new ControlError(
        'busy',
        `${failure}: a mirror on host ${owner.host} is connected. ${remedy}, run: dmio owner ${shellQuote(name)} --clear --force`,
      );
    }
    // Record a writer that does not exist, with the next epoch, so that the former owner can
    // neither reconnect nor claim the export when it restarts.
    const id = randomBytes(8).toString('hex');
    const number = owner.number + 1;
    const cleared = { id, activation: id, number, host: owner.host, isReleased: true };
    await this.runExclusive(name, async () => {
      const { store } = this.options;
      await (resetEpoch ? store.remove(name) : store.write(name, cleared)).catch(
        (error: unknown) => {
          throw new ControlError('io', `${failure}: ${describeError(error)}`);
        },
      );
      if (isOwned(owner)) await this.replaceOwner(name, cleared, 'the owner was cleared');
      this.load(name).owner = resetEpoch ? null : cleared;
      this.log.info({ export: name, from: owner.host }, 'export owner cleared');
    });
  }

  /**
   * Releases the export of a device that has been removed, so that a new device with the same name
   * is writable. The owner can still claim that device, as it must after a disk was replaced. An
   * error is only logged.
   */
  async onExportRemoved(name: string): Promise<void> {
    const owner = this.findLoadError(name) === null ? this.getOwner(name) : null;
    if (isOwned(owner)) await this.request(name, { ...owner, intent: 'release' });
  }

  /** Disconnects the owner if it runs on `host`, as the export's next change. Never rejects. */
  private async disconnectHost(name: string, host: string): Promise<void> {
    if (this.findLoadError(name) !== null) return;
    const ownership = this.load(name);
    while (ownership.change !== null) await ownership.change;
    if (!isOwned(ownership.owner) || ownership.owner.host !== host) return;
    const reason = 'this host is taking over the mirror';
    await this.runExclusive(name, () => this.disconnectWriters(name, NO_ACTIVATION, reason));
  }

  /** Aborts a connection that its client has lost, and answers `not-yet` until its requests have ended. */
  private fenceSession(name: string, sessionId: string): WriterDecision {
    if (this.fencedSessions.includes(sessionId))
      return { kind: 'fenced', reason: 'the session has ended' };
    const open = this.listWritableConnections(name).find(
      ({ negotiated }) => negotiated?.sessionId === sessionId,
    );
    const onAnswer = (isActive: boolean): void => {
      if (!isActive)
        this.fencedSessions = [...this.fencedSessions, sessionId].slice(-MAX_FENCED_SESSIONS);
    };
    if (open !== undefined) open.abort('the client has given up this connection');
    // The call fails if the device is stopping.
    else
      this.options.exports.find(name)?.hasSession(sessionId).then(onAnswer, ignore(isControlError));
    return NOT_YET;
  }

  private findLoadError(name: string): string | null {
    try {
      this.load(name);
      return null;
    } catch (error) {
      const why = describeError(error);
      this.log.error({ export: name, why }, 'the owner is unknown, so the export is read-only');
      return why;
    }
  }

  private load(name: string): Ownership {
    let ownership = this.byExport.get(name);
    if (ownership === undefined) {
      ownership = { owner: this.options.store.read(name), change: null, outcomes: [] };
      this.byExport.set(name, ownership);
    }
    return ownership;
  }

  private listWritableConnections(name: string): readonly Connection[] {
    return [...this.options.connections].filter(
      ({ target, negotiated }) => target?.name === name && negotiated?.readOnly === false,
    );
  }

  private listOwnerConnections(name: string): readonly Connection[] {
    const { owner } = this.load(name);
    if (!isOwned(owner)) return [];
    return this.listWritableConnections(name).filter(
      ({ negotiated }) => negotiated?.activation === owner.activation,
    );
  }

  /**
   * Returns true if the owner is still running, as far as the server can tell when `client` asks.
   *
   * A host that loses power leaves its TCP connections open on the server for minutes, and must not
   * be mistaken for its own clone when it is back. A connection from the network address that
   * `client` now has therefore does not count. If that guess is wrong, as for a clone behind the
   * same NAT router, the clone takes over and the original is fenced, which is still safe.
   */
  private isOwnerAlive(name: string, client: ClientIdentity): boolean {
    return this.listOwnerConnections(name).some(
      ({ identity, hasClientHungUp }) =>
        !hasClientHungUp && !(isNetworkClient(client) && identity.address === client.address),
    );
  }

  /** Returns the reason why `candidate` cannot take over the export although its epoch suffices. */
  private findBlocker(name: string, candidate: WriterRequest): string | undefined {
    const limit = computeWriterLimit(this.load(name).owner, Date.now());
    if (candidate.number > limit) {
      const remedy =
        'The limit is based on the system time. Check the clocks of both hosts and try again';
      return `writer epoch ${candidate.number} exceeds the limit of ${limit}. ${remedy}`;
    }
    // Refuse instead of disconnecting the kernel, which would damage a mounted filesystem.
    const attached = this.options.getAttachedPath(name);
    if (attached !== undefined)
      return `the export is attached for writing as ${attached} on its server. There, run: dmio detach ${shellQuote(name)}`;
    const writer = this.options.findExclusiveWriter(name);
    return (
      writer &&
      `the export is exclusive, and is in use by ${writer} on its server. Stop that client first`
    );
  }

  /** Runs `change` as the export's change in progress, of which there must be none yet. */
  private runExclusive(name: string, change: () => Promise<void>): Promise<void> {
    const ownership = this.load(name);
    const result = change().finally(() => (ownership.change = null));
    ownership.change = Promise.allSettled([result]);
    return result;
  }

  /**
   * Performs a takeover, a check or a release. A check stores the current owner again, which shows
   * whether a new owner could be stored. An error is logged and kept in `outcomes`, not thrown.
   */
  private async carryOut(
    name: string,
    request: WriterRequest,
    client: ClientIdentity,
  ): Promise<void> {
    const ownership = this.load(name);
    const previous = ownership.owner;
    const { id, activation, host, intent } = request;
    const keepOutcome = (error: string | null): void => {
      ownership.outcomes = [...ownership.outcomes, { request, error }].slice(-MAX_OUTCOMES);
    };
    // Never lower the epoch. A forced claim can have given the same writer a higher epoch on this
    // export than on its other legs.
    const number = Math.max(request.number, previous?.number ?? 0);
    const owner =
      intent === 'release' && previous !== null
        ? { ...previous, isReleased: true }
        : {
            id,
            activation,
            number,
            host,
            isReleased: false,
            ...(isPeer(client) && { isPeer: true as const }),
          };
    try {
      const stored = intent === 'check' ? previous : owner;
      if (stored !== null) await this.options.store.write(name, stored);
    } catch (error) {
      const failure = 'cannot record the new owner of the export';
      const why = describeError(error);
      keepOutcome(`${failure}: ${why}`);
      this.log.error({ export: name, why }, failure);
      return;
    }
    if (intent === 'check') keepOutcome(null);
    else if (intent === 'release') {
      ownership.owner = owner;
      this.log.info({ export: name, host }, 'export released');
    } else {
      const from = previous?.host ?? null;
      this.log.info({ export: name, host, number, from }, 'export taken over');
      await this.replaceOwner(name, owner, `a mirror on host ${host} has taken over the export`);
    }
  }

  /** Performs steps 2 and 3 of a takeover. `reason` is logged for each aborted connection. */
  private async replaceOwner(name: string, owner: StoredOwner, reason: string): Promise<void> {
    this.load(name).owner = owner;
    await this.disconnectWriters(name, owner.activation, reason);
  }

  /** Aborts the writable connections, except those of `keptActivation`, and waits for their requests. */
  private async disconnectWriters(
    name: string,
    keptActivation: string,
    reason: string,
  ): Promise<void> {
    for (const connection of this.listWritableConnections(name)) {
      if (connection.negotiated?.activation !== keptActivation) connection.abort(reason);
    }
    // The call fails if the device is stopping. The next attempt then finds no export, or the
    // export of a restarted device, which has no earlier requests.
    const handOver = (): Promise<boolean> | undefined =>
      this.options.exports
        .find(name)
        ?.handOver(keptActivation)
        .catch(fallBackOn(isControlError, false));
    while ((await handOver()) === false) await sleep(POLL_MS, undefined, { ref: false });
  }
}

function isSameRequest(a: WriterRequest, b: WriterRequest): boolean {
  return a.activation === b.activation && a.intent === b.intent;
}

function describeRefusal(
  decision: 'refused' | 'duplicate',
  owner: Owner,
  candidate: WriterRequest,
): WriterDecision {
  if (owner.id === candidate.id) {
    const clone = `host ${owner.host} is using it with a copy of this host's state directory`;
    return { kind: decision === 'duplicate' ? 'duplicate' : 'taken-over', reason: clone };
  }
  const epochs = `writer epoch ${owner.number}, and this mirror has epoch ${candidate.number}`;
  const reason = owner.isReleased
    ? `its last owner released it, or dmio owner --clear was run, at ${epochs}`
    : `host ${owner.host} has taken it over with ${epochs}`;
  return { kind: 'taken-over', reason };
}
