/**
 * Keeps a forwarding device connected to the host that serves its mirror.
 *
 * One loop asks the host that the device points to, and acts on the answer (`decideContact`). The
 * same loop therefore finishes a move that a crash has interrupted, and follows the mirror to a third
 * host. If that host no longer leads to the mirror, as after a failover, the loop asks the other
 * peers. The device is connected only while it has clients, so that the serving host can count the
 * connection like any other client. Whether connected or idle, the device asks every few seconds.
 */
import { isDeepStrictEqual } from 'node:util';

import { assert } from '../../core/base/assert.ts';
import { ignore, isOperationalError } from '../../core/base/expected-errors.ts';
import type { Log } from '../../core/base/ports.ts';
import { SECTOR_SIZE, sectorsFloor } from '../../core/base/units.ts';
import { REQ_OP } from '../../core/block/op.ts';
import { ControlError, isControlError } from '../../core/control/error.ts';
import {
  decideLocalAccess,
  isRightSpent,
  type ForwarderFacts,
} from '../../core/handover/rights.ts';
import { decideContact } from '../../core/handover/rules.ts';
import { TRANSMISSION_FLAG } from '../../core/nbd/proto.ts';
import { parsePeerUri } from '../../core/nbd/uri.ts';
import type { Writer } from '../../core/nbd/writer.ts';
import { hasTransmissionFlag } from '../../core/remote/capabilities.ts';
import { OpenLegs } from '../legs/open-legs.ts';
import { describeError } from '../host/os/system-error.ts';
import type { NbdConnection } from '../nbd/remote/connect.ts';
import type { Runner } from '../engine/running-device/runner.ts';
import type {
  DeviceDefinition,
  DeviceRecordWriter,
  ForwardRecord,
} from '../state/device-record.ts';
import { createForwardSpec } from '../state/spec/spec.ts';
import type { DeviceContext, ForwardingHost } from './context.ts';
import {
  ask,
  identifyAll,
  NoAnswerError,
  selectStates,
  type HostState,
  type ServingState,
} from './peers/messages.ts';
import { getHostName, listOtherPeers } from '../nbd/remote/peers.ts';
import { buildOptions, parseOptions, type GivenOptions } from '../../core/control/options.ts';
import { withTimeout } from '../host/os/timing.ts';

const MIN_RETRY_MS = 5;
const MAX_RETRY_MS = 1000;
/** The interval at which a working forwarder looks for a moved mirror and for clients that have exited. */
const POLL_MS = 5000;
/** The number of polls without a reply after which a connection is first replaced. */
const SILENT_POLLS = 2;

interface ForwardingDevice {
  readonly name: string;
  definition: DeviceDefinition;
  readonly runner: Runner;
  readonly recordWriter: DeviceRecordWriter;
  readonly currentLegs: OpenLegs;
  readonly log: Log;
}

/** Returns the definition of a device that forwards to the host with this state. */
export function defineForwarder(name: string, state: ServingState): DeviceDefinition {
  const { mirrorUuid, host, id: holderId, epoch, legs, access, sizeBytes, blockBytes } = state;
  return {
    name,
    spec: createForwardSpec(sectorsFloor(sizeBytes)),
    blockBytes,
    readOnly: false,
    options: {
      ...listPortableOptions(parseOptions(state.options)),
      exclusive: state.exclusive,
    },
    mirrorUuid: null,
    forward: { mirrorUuid, host, holderId, epoch, legs, ...(access && { access }) },
  };
}

/**
 * Like `defineForwarder`, for a host that has served the mirror with the writer ID `id`. The writers of that host
 * are revoked unless the new server has kept their right.
 */
export function defineFormerServer(
  name: string,
  state: ServingState,
  id: string,
): DeviceDefinition {
  const isListed = state.writers.some((writer) => writer.id === id);
  return withRevocation(defineForwarder(name, state), !isListed);
}

function withRevocation(definition: DeviceDefinition, isRevoked: boolean): DeviceDefinition {
  assert(definition.forward !== undefined, 'a forwarder has no pointer');
  const { isRevoked: _, ...forward } = definition.forward;
  return { ...definition, forward: { ...forward, ...(isRevoked && { isRevoked }) } };
}

/** Returns the options that the superblocks do not carry to the next host, without those for one leg. */
export function listPortableOptions(options: GivenOptions): GivenOptions {
  return buildOptions(({ key, superblockByte }) => {
    const value = superblockByte === undefined && key !== 'cache' ? options[key] : undefined;
    return Array.isArray(value) ? (value as string[]).filter((one) => !one.includes('=')) : value;
  });
}

/** Returns the empty set of legs of a forwarder, which only carries the host's writer identity. */
export function openNoLegs(
  name: string,
  { environment }: DeviceContext,
  writer?: Writer,
): Promise<OpenLegs> {
  const purpose = { kind: 'require-all' } as const;
  const options = { device: name, readOnly: false, cache: [], purpose, writer };
  return OpenLegs.open([], { ...environment, ...options });
}

/** The connection of one forwarding device. The constructor starts the loop. */
export class Forwarding {
  /** Why the clients have to wait, or null if the last contact found the serving host. */
  problem: string | null = null;
  /** The latest `problem` that was the lack of an answer. */
  lastSilence: string | null = null;
  /** The hosts with the right to write, according to the last answer of a serving host. */
  writers: HostState['writers'] = [];
  /** The hosts with the right to write, according to the last grant to this host. */
  grantedWriters: HostState['writers'] = [];
  /** The hosts that were declared lost, and to which the serving host has not given a new right since. */
  readonly lostHosts = new Set<string>();
  /** False until a serving host has answered. Until then, a grant of this host may not have been taken. */
  hasSeenServer = false;
  /** The last `idleToken` of the serving host. */
  private idleToken = '';
  /** See `ForwarderFacts`. The writer may also have left an earlier daemon, or the mirror on this host. */
  private hasWriterLeft = true;
  private readonly device: ForwardingDevice;
  private readonly host: ForwardingHost;
  /** The spec that the I/O thread has, which can change only while there is no connection. */
  private liveSpec: DeviceDefinition['spec'];
  private link: { readonly access: 'write' | 'read'; readonly ended: Promise<void> } | null = null;
  /** The new clients that wait for a connection. They receive false if the loop stops. */
  private waiters: ((isReady: boolean) => void)[] = [];
  /** The number of commands that need the connection as a client would. */
  private pins = 0;
  private running = new AbortController();
  private loop: Promise<void> = Promise.resolve();
  private serverLoss = new AbortController();
  private search: Promise<void> | null = null;
  private loggedProblem: string | null = null;
  /** The `performance.now()` of the last answer from the other host. */
  private lastAnswerMs = 0;
  /** The forwarder's count of replies at the last poll, and the polls since then that have found it waiting. */
  private progress = { replies: 0, silentPolls: 0, maxSilentPolls: SILENT_POLLS };
  private isWoken = false;
  private endSleep = (): void => undefined;

  constructor(device: ForwardingDevice, host: ForwardingHost) {
    this.device = device;
    this.host = host;
    this.liveSpec = device.definition.spec;
    this.start();
  }

  get record(): ForwardRecord {
    const { forward } = this.device.definition;
    assert(forward !== undefined, 'a forwarder has no pointer');
    return forward;
  }

  /** The names of the devices with which this host exports legs of the mirror. */
  get ownLegs(): string[] {
    const legs = this.record.legs.flatMap((leg) => parsePeerUri(leg) ?? []);
    return legs.filter(({ host }) => host === getHostName()).map(({ name }) => name);
  }

  get servingHost(): string {
    return `host ${this.record.host}`;
  }

  get target(): { readonly host: string; readonly name: string } {
    return { host: this.record.host, name: this.device.name };
  }

  /** The fields with which this host signs its requests. */
  get sender(): { readonly id: string; readonly host: string } {
    return { id: this.device.currentLegs.writer.id, host: getHostName() };
  }

  get hasOtherAccessRules(): boolean {
    return !isDeepStrictEqual(this.record.access, this.host.getAccessRules(this.device.name));
  }

  /** Cancels the requests of a move when the serving host is declared lost. */
  get lossSignal(): AbortSignal {
    return this.serverLoss.signal;
  }

  get isStopped(): boolean {
    return this.running.signal.aborted;
  }

  /** True while this host has writers whose right the serving host has ended. */
  get isRevoked(): boolean {
    return this.record.isRevoked === true && this.host.hasWriters(this.device.name);
  }

  /** The access that a new client gets (`decideLocalAccess`). */
  get access(): ReturnType<typeof decideLocalAccess> {
    return decideLocalAccess(this.facts);
  }

  private get facts(): ForwarderFacts {
    return {
      link: this.link?.access ?? null,
      hasWriters: this.host.hasWriters(this.device.name),
      isRevoked: this.record.isRevoked === true,
      hasWriterLeft: this.hasWriterLeft,
    };
  }

  /** Starts the loop again after `stop`. */
  start(): void {
    this.running = new AbortController();
    this.loop = this.run(this.running.signal);
  }

  /** Ends the loop and drops the connection. The requests of the clients then wait. */
  async stop(): Promise<void> {
    this.running.abort();
    this.wake();
    await Promise.all([this.loop, this.search]);
    await this.disconnect();
    this.settleWaiters(false);
  }

  /** Makes the loop check whether the connection is still needed. */
  onClientLeft(couldWrite: boolean): void {
    this.hasWriterLeft ||= couldWrite;
    if (this.link !== null || this.waiters.length > 0) this.wake();
  }

  /**
   * Waits until the serving host has decided whether this host's clients may write. Returns false if
   * the loop has stopped. A device that already has writers keeps its access, and does not wait.
   */
  async prepareForClient(): Promise<boolean> {
    if (this.isStopped) return false;
    if (this.link !== null && this.access === 'write') return true;
    this.wake();
    if (this.host.hasWriters(this.device.name)) return true;
    return new Promise((resolve) => this.waiters.push(resolve));
  }

  /**
   * Updates this host's copy of the serving host's state now, instead of at the next poll.
   * @throws ControlError as `ask` and `learn`
   */
  async refresh(): Promise<void> {
    const { signal } = this.running;
    const { state } = await ask(this.target, { action: 'identify' }, { signal });
    if (!signal.aborted) await this.learn(state);
  }

  /** Stops using a host that was declared lost, and looks for the new serving host at once. */
  async onHostLost(host: string): Promise<void> {
    this.lostHosts.add(host);
    this.writers = this.writers.filter((writer) => writer.host !== host);
    if (host !== this.record.host) return;
    this.serverLoss.abort();
    this.serverLoss = new AbortController();
    await this.disconnect();
    await this.findSuccessor(this.running.signal);
  }

  /** Tells the serving host that this host, whose loop has stopped, has no clients. Never rejects. */
  async releaseRight(): Promise<void> {
    await ask(this.target, { action: 'idle', ...this.sender }).catch(ignore(isControlError));
  }

  async withClient<T>(action: () => Promise<T>): Promise<T> {
    this.pins += 1;
    try {
      return await action();
    } finally {
      this.pins -= 1;
      this.wake();
    }
  }

  /**
   * Applies `decideContact` to the state of another host, updates the pointer, and
   * returns the decision. A grant is not recorded, because the granting host keeps it.
   * @throws ControlError if that host has another mirror
   */
  async learn(state: HostState): Promise<ReturnType<typeof decideContact>> {
    const { record, device } = this;
    if (state.mirrorUuid !== record.mirrorUuid)
      throw new ControlError(
        'bad-leg',
        `${device.name} on host ${state.host} is now another mirror`,
      );
    if (state.host !== record.host) return { action: 'wait' };
    const decision = decideContact({ ...record, id: this.sender.id }, state);
    if (state.role === 'serve') await this.adoptServer(state);
    else if (decision.action === 'take') this.grantedWriters = state.writers;
    else if (decision.action === 'follow') {
      const forward = { ...record, ...decision.pointer, host: state.holderHost };
      await this.save({ ...device.definition, forward });
    }
    return decision;
  }

  private async adoptServer(state: ServingState): Promise<void> {
    const { name, definition } = this.device;
    this.hasSeenServer = true;
    this.writers = state.writers;
    this.idleToken = state.idleToken;
    for (const { host } of state.writers) this.lostHosts.delete(host);
    this.host.onServerFound(name);
    const next = { ...definition, ...defineForwarder(name, state) };
    await this.save(withRevocation(next, this.isRevoked));
    await this.host.adoptLogs(name, state);
  }

  /** Points to another peer that serves the mirror with a higher epoch, if there is one. Never rejects. */
  private async findSuccessor(signal: AbortSignal): Promise<void> {
    const others = listOtherPeers().filter((host) => host !== this.record.host);
    const answers = await identifyAll(others, this.device.name, { signal });
    const server = selectStates(answers, this.record.mirrorUuid).find(
      (state): state is ServingState => state.role === 'serve' && state.epoch > this.record.epoch,
    );
    if (server === undefined || signal.aborted) return;
    // The next contact reports a state that this host cannot adopt.
    await this.adoptServer(server).catch(ignore(isOperationalError));
    await this.disconnect();
    this.wake();
  }

  /** Changes the definition, and saves the record if it differs. */
  private async save(definition: DeviceDefinition): Promise<void> {
    const { device } = this;
    if (isDeepStrictEqual(definition, device.definition)) return;
    device.definition = definition;
    await device.recordWriter.save({ definition });
  }

  private async run(signal: AbortSignal): Promise<void> {
    // Let the caller finish registering the device.
    await new Promise(setImmediate);
    let retryMs = MIN_RETRY_MS;
    while (!signal.aborted) {
      this.isWoken = false;
      const problem = await this.step(signal).catch((error: unknown) => {
        if (error instanceof NoAnswerError) this.lastSilence = error.message;
        return describeError(error);
      });
      if (this.running.signal.aborted) return;
      // A move causes a few short retries, which are not worth a warning.
      if (problem === null || retryMs === MAX_RETRY_MS) this.logProblem(problem);
      this.problem = problem;
      // The search runs beside the loop, because a third host that is down must not delay the retries.
      if (problem !== null && retryMs === MAX_RETRY_MS)
        this.search ??= this.findSuccessor(signal).finally(() => (this.search = null));
      await this.sleep(problem === null ? POLL_MS : retryMs);
      retryMs = problem === null ? MIN_RETRY_MS : Math.min(2 * retryMs, MAX_RETRY_MS);
    }
  }

  /** Brings the connection in line with the clients. Returns why the clients must wait, or null. */
  private async step(signal: AbortSignal): Promise<string | null> {
    const { name } = this.device;
    const hasWriters = this.host.hasWriters(name);
    const isNeeded = hasWriters || this.pins > 0 || this.host.hasClients(name);
    if (!isNeeded) this.settleWaiters(true);
    // For a new client, ask again whether the other writer of an exclusive device is still there.
    const mayGetAccess = hasWriters ? !this.isRevoked : this.waiters.length > 0;
    const mustRelease = !isNeeded || isRightSpent(this.facts);
    if (mustRelease || (this.link?.access === 'read' && mayGetAccess)) await this.disconnect();
    if (signal.aborted) return null;
    if (this.link !== null) return this.probe(signal);
    if (mustRelease) return this.reportIdle(signal);
    const request = {
      action: 'open',
      ...this.sender,
      hasWriters: this.host.hasWriters(name),
    } as const;
    const contact = await ask(this.target, request, { signal });
    this.lastAnswerMs = performance.now();
    try {
      if (contact.isRevoked !== undefined) await this.setRevoked(contact.isRevoked);
      return await this.onContact(contact.state, contact.connection);
    } catch (error) {
      contact.connection?.socket.destroy();
      throw error;
    }
  }

  private async reportIdle(signal: AbortSignal): Promise<string | null> {
    const request = { action: 'idle', ...this.sender, idleToken: this.idleToken } as const;
    const { state } = await ask(this.target, request, { signal });
    this.lastAnswerMs = performance.now();
    const problem = await this.onContact(state);
    if (state.role !== 'serve' || problem !== null) return problem;
    const isListed = state.writers.some(({ id }) => id === request.id);
    // Waiting clients need a connection next, and a report with an outdated token must be repeated.
    if (isListed ? this.idleToken !== request.idleToken : this.hasWriterLeft) this.wake();
    this.hasWriterLeft &&= isListed;
    return null;
  }

  /** Records a revocation, so that this host does not serve its old writers after a failover. */
  private async setRevoked(isRevoked: boolean): Promise<void> {
    const { name, definition, log } = this.device;
    if (isRevoked === (this.record.isRevoked === true)) return;
    if (isRevoked)
      log.error(
        { device: name },
        'this host was declared lost, so its clients can no longer write',
      );
    await this.save(withRevocation(definition, isRevoked));
  }

  /**
   * Drops the connection if the serving host answers neither a new connection nor a read on the present
   * one, and returns the reason. TCP would retransmit for a quarter of an hour. The requests themselves
   * have no timeout, because the mirror may be suspended.
   */
  private async probe(signal: AbortSignal): Promise<string | null> {
    if (performance.now() - this.lastAnswerMs < POLL_MS) return null;
    const answer = await ask(this.target, { action: 'identify' }, { signal }).catch(describeError);
    this.lastAnswerMs = performance.now();
    if (signal.aborted) return null;
    if (typeof answer !== 'string') {
      // The next contact reports a state that this host cannot adopt.
      await this.learn(answer.state).catch(ignore(isOperationalError));
      await this.replaceIfSilent();
      return null;
    }
    const sectors = sectorsFloor(this.device.definition.blockBytes ?? SECTOR_SIZE);
    const command = { op: REQ_OP.READ, flags: 0, sector: 0, sectors, bytes: null };
    const read = this.device.runner.call('block', command).then(() => true);
    if (await withTimeout(read, POLL_MS, false)) return null;
    await this.disconnect();
    return answer;
  }

  /**
   * Replaces a connection on which no reply arrives although new connections work, as when a firewall has
   * lost its state. The mirror may also be slow or suspended, so each further replacement waits twice as long.
   */
  private async replaceIfSilent(): Promise<void> {
    const { runner, name, log } = this.device;
    const { replies, isAwaitingReply } = await runner.call('forward-progress', null);
    if (replies !== this.progress.replies || !isAwaitingReply)
      this.progress = { replies, silentPolls: 0, maxSilentPolls: SILENT_POLLS };
    else this.progress.silentPolls += 1;
    if (this.progress.silentPolls < this.progress.maxSilentPolls) return;
    this.progress = { replies, silentPolls: 0, maxSilentPolls: 2 * this.progress.maxSilentPolls };
    log.info({ device: name }, 'reconnecting, because the serving host sends no replies');
    await this.disconnect();
  }

  private async onContact(state: HostState, connection?: NbdConnection): Promise<string | null> {
    const decision = await this.learn(state).catch((error: unknown) => {
      // An outdated record only makes the next daemon ask an earlier host first.
      if (state.role !== 'serve' || state.mirrorUuid !== this.record.mirrorUuid) throw error;
      return { action: 'connect' } as const;
    });
    switch (decision.action) {
      case 'connect':
        await this.updateSize();
        if (connection !== undefined) this.connect(connection);
        return null;
      case 'take':
        return this.host.startTake(this.device.name, decision.pointer.epoch);
      case 'follow':
        return `the mirror has moved to ${this.servingHost}`;
      case 'wait':
        connection?.socket.destroy();
        return `${this.servingHost} does not serve the mirror either`;
    }
  }

  /** Gives the I/O thread the current size. There must be no connection. */
  private async updateSize(): Promise<void> {
    const { name, definition, runner, currentLegs } = this.device;
    if (isDeepStrictEqual(definition.spec, this.liveSpec)) return;
    await runner.replace({ definition, legs: currentLegs, plan: null });
    this.host.onResized(name);
    this.liveSpec = definition.spec;
  }

  private connect({ socket, serverInfo }: NbdConnection): void {
    const ended = this.device.runner
      .forward(socket)
      .catch(describeError)
      .then(() => {
        this.link = null;
        this.wake();
      });
    const isReadOnly = hasTransmissionFlag(serverInfo, TRANSMISSION_FLAG.READ_ONLY);
    this.link = { access: isReadOnly ? 'read' : 'write', ended };
    this.settleWaiters(true);
  }

  private async disconnect(): Promise<void> {
    const { link } = this;
    if (link === null) return;
    // The call fails if the I/O thread has died, which also ends the connection.
    await this.device.runner.call('forward-disconnect', null).catch(ignore(isControlError));
    await link.ended;
  }

  private settleWaiters(isReady: boolean): void {
    for (const resolve of this.waiters.splice(0)) resolve(isReady);
  }

  private logProblem(problem: string | null): void {
    const { log, name } = this.device;
    if (problem === this.loggedProblem) return;
    this.loggedProblem = problem;
    if (problem === null) log.info({ device: name }, 'the serving host is reachable again');
    else log.warn({ device: name, why: problem }, 'no serving host is reachable, so clients wait');
  }

  /** Makes the loop take its next step now. */
  wake(): void {
    this.isWoken = true;
    this.endSleep();
  }

  private async sleep(delayMs: number): Promise<void> {
    if (this.isWoken) return;
    let timer: NodeJS.Timeout | undefined;
    await new Promise<void>((resolve) => {
      this.endSleep = resolve;
      timer = setTimeout(resolve, delayMs).unref();
    });
    clearTimeout(timer);
  }
}
