/**
 * Implements `dmio create --forward` and `dmio move`, and answers the HANDOVER messages of other
 * hosts. core/handover/README.md explains the protocol.
 *
 * When a device changes its role, a new `Device` inherits the export and the runner of the old one,
 * so that clients and /dev/nbdN stay connected. That change is called a switch. It holds the name
 * lock, and messages wait for its end, so that no host learns of a grant before the source has
 * stopped. A switch never waits for a message, which rules out a deadlock between two hosts.
 */

import { randomBytes } from 'node:crypto';

import { fallBackOn, ignore } from '../../../core/base/expected-errors.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import { validateDeviceName } from '../../../core/control/name.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { MoveReport } from '../../../core/control/status.ts';
import { mayRelease } from '../../../core/handover/rights.ts';
import { chooseEpoch, mayGrant } from '../../../core/handover/rules.ts';
import { HANG_MS } from '../../state/cache.ts';
import type { DeviceDefinition } from '../../state/device-record.ts';
import type { PeerSender, HandoverService } from '../../nbd/server/forwarding.ts';
import { describeError, toErrorInfo } from '../../host/os/system-error.ts';
import type { ForwarderIdentity } from '../../nbd/server/client.ts';
import type { HostRight } from '../../nbd/server/client-registry.ts';
import type { AccessRules } from '../../nbd/server/access.ts';
import { assembleDevice, type AssembleResult, type OpenedMirror } from '../startup/assemble.ts';
import type { ForwardingHost } from '../context.ts';
import { Device } from '../device.ts';
import {
  defineFormerServer,
  defineForwarder,
  listPortableOptions,
  type Forwarding,
} from '../forwarding.ts';
import { becomeForwarder, grantMirror, listPeerLegs, offerMirror } from './give.ts';
import { ask, NoAnswerError } from '../peers/messages.ts';
import type { HostState, ServingState, PeerAnswer, PeerRequest } from '../peers/messages.ts';
import { Departure } from './departure.ts';
import { letLegLeave } from './outdating.ts';
import { createRevokedError, inspectLegs, reserveStateSpace, startForwarder } from './take.ts';
import type { DeviceManager } from '../manager.ts';
import { withTimeout } from '../../host/os/timing.ts';
import { getHostName } from '../../nbd/remote/peers.ts';

/** The source contacts the destination for `check`, and flushes for `give`. */
const CHECK_TIMEOUT_MS = 30_000;
const GIVE_TIMEOUT_MS = 300_000;
/** How long `dmio attach` waits for the serving host. */
const ATTACH_TIMEOUT_MS = 10_000;
/** How long the readers of snapshots get to disconnect from a server that another host has replaced. */
const SNAPSHOT_DRAIN_MS = 1000;
/** How long a peer counts as shutting down. After that it is off, or it is back. */
const PEER_SHUTDOWN_MS = 60_000;
/** The number of hosts through which `dmio move` follows the mirror. */
const MAX_HOPS = 8;
const LOST_RACE = 'another host has just moved the mirror. Try again';

interface HandoverOptions extends Pick<ForwardingHost, 'getAccessRules'> {
  /** Passes the size of a device on to its /dev/nbdN. */
  onResized(name: string): void;
}

/** The forwarders and moves of one daemon. */
export class Handover implements HandoverService, ForwardingHost {
  private readonly manager: DeviceManager;
  private readonly options: HandoverOptions;
  /** For each device that is changing its role, a promise that resolves afterward. */
  private readonly switches = new Map<string, Promise<unknown>>();
  /** Why a forwarder's last attempt to take a granted mirror has failed. */
  private readonly takeErrors = new WeakMap<Forwarding, string>();
  /** Set once this host has begun to shut down. It then asks for no further mirror. */
  private departure: Promise<string[]> | null = null;
  /** The `performance.now()` at which each peer has last announced the shutdown of its host. */
  private readonly peerShutdownsMs = new Map<string, number>();
  /** For each mirror, a random value that changes whenever a forwarder connects (`mayRelease`). */
  private readonly idleTokens = new WeakMap<Device, string>();

  constructor(manager: DeviceManager, options: HandoverOptions) {
    this.manager = manager;
    this.options = options;
    manager.server.forwarding.service = this;
  }

  /**
   * Starts a device that forwards its clients to the mirror of the same name on `host`. The caller
   * holds the name lock.
   * @throws ControlError if that peer does not serve such a mirror
   */
  async createForwarder(name: string, host: string): Promise<Device> {
    const context = this.manager.context;
    const nameError = validateDeviceName(name);
    if (nameError !== undefined) throw new ControlError('bad-argument', nameError);
    const { state } = await withAction(
      `cannot create ${name}`,
      ask({ host, name }, { action: 'identify' }),
    );
    if (state.role === 'forward') {
      throw new ControlError(
        'forwarded',
        `cannot create ${name}: ${host} only forwards its clients. Specify the serving host ${state.holderHost}`,
      );
    }
    const known = this.manager.devices.findByMirror(state.mirrorUuid);
    if (known !== undefined) {
      const remedy =
        known instanceof Device ? '' : `. First run: dmio remove ${shellQuote(known.name)}`;
      throw new ControlError(
        'exists',
        `cannot create ${name}: this host already has the mirror as device ${known.name}${remedy}`,
      );
    }
    return startForwarder(defineForwarder(name, state), context);
  }

  /**
   * Moves the mirror of a forwarder to this host. Does nothing if this host already serves it.
   * @throws ControlError. Unless the message says otherwise, the other host still serves the mirror.
   */
  async move(name: string): Promise<MoveReport> {
    await this.waitForSwitch(name);
    const device = this.manager.devices.getRunning(name);
    const { forwarding } = device;
    if (forwarding === null) {
      this.describeState(device);
      return { name, host: getHostName(), from: null, pausedMs: 0 };
    }
    if (this.departure !== null)
      throw new ControlError('not-movable', `cannot move ${name}: this host is shutting down`);
    const moved = this.manager.withNameLock(name, () => this.fetchMirror(device, forwarding));
    return { name, host: getHostName(), ...(await withAction(`cannot move ${name}`, moved)) };
  }

  /** Performs `dmio leave-peers`, which only a restart of the daemon undoes. */
  leave(): Promise<string[]> {
    this.departure ??= new Departure(this.manager, this).leave();
    return this.departure;
  }

  /** Answers `take`, which the serving host sends when it shuts down. @throws as `move` */
  async answerTake(name: string): Promise<PeerAnswer<'take'>> {
    const host = this.findForwarding(name)?.record.host;
    if (host !== undefined) this.peerShutdownsMs.set(host, performance.now());
    await this.move(name);
    return {};
  }

  /** Answers `stopping` about the export `name` of the sender. @throws as `letLegLeave` */
  async answerStopping(
    name: string,
    request: PeerRequest<'stopping'>,
  ): Promise<PeerAnswer<'stopping'>> {
    if (request.isShutdown) this.peerShutdownsMs.set(request.host, performance.now());
    return { isMoving: !(await letLegLeave(this.manager, name, request)) };
  }

  hasDeparted(host: string): boolean {
    return performance.now() - (this.peerShutdownsMs.get(host) ?? -Infinity) < PEER_SHUTDOWN_MS;
  }

  /** True once `dmio leave-peers` has shown that the whole host is shutting down. */
  get isLeaving(): boolean {
    return this.departure !== null;
  }

  private async fetchMirror(
    device: Device,
    forwarding: Forwarding,
  ): Promise<Pick<MoveReport, 'from' | 'pausedMs'>> {
    const found = await this.findSource(forwarding);
    const { target } = forwarding;
    const from = target.host;
    if ('grantedEpoch' in found) {
      const startMs = performance.now();
      await withRetryNote(device, this.takeGranted(device, forwarding, found.grantedEpoch));
      return { from, pausedMs: Math.round(performance.now() - startMs) };
    }
    if (forwarding.hasOtherAccessRules) {
      const reason = `[device.${device.name}] in dmiod.toml differs between this host and ${from}`;
      throw new ControlError(
        'not-movable',
        `${reason}. Make the sections identical, and reload dmiod`,
      );
    }
    await this.manager.context.store.checkWritable('record the mirror', HANG_MS);
    const { legs } = forwarding.record;
    const getEpoch = (owners: readonly number[]): number => chooseEpoch(found.sourceEpoch, owners);
    const options = listPortableOptions(device.definition.options);
    const opened = await inspectLegs(forwarding, options, getEpoch, this.manager.context).catch(
      async (error: unknown) => {
        // Another host's claim either outranks this one, or cuts the connections that inspect the legs.
        const now = await ask(target, { action: 'identify' }).catch(
          fallBackOn(isControlError, null),
        );
        const hasMoved = now !== null && now.state.epoch !== found.sourceEpoch;
        throw hasMoved || toErrorInfo(error).code === 'taken-over'
          ? new ControlError('busy', LOST_RACE)
          : error;
      },
    );
    let startMs: number;
    try {
      await reserveStateSpace(device, opened, this.manager.context);
      startMs = performance.now();
      await this.requestGrant(forwarding, target, legs, opened.legs.writer.number);
    } catch (error) {
      await opened.legs.close();
      const { stateFiles } = this.manager.context.store;
      await stateFiles.remove(forwarding.record.mirrorUuid).catch(ignore(isControlError));
      throw error;
    }
    await withRetryNote(device, this.take(device, forwarding, opened));
    return { from, pausedMs: Math.round(performance.now() - startMs) };
  }

  /** Follows the pointers to a host that offers the mirror, or that has already granted it to this host. */
  private async findSource(
    forwarding: Forwarding,
  ): Promise<{ readonly sourceEpoch: number } | { readonly grantedEpoch: number }> {
    const request = { action: 'check', ...this.describeDestination(forwarding) } as const;
    for (let hops = 0; hops < MAX_HOPS; hops += 1) {
      const { target } = forwarding;
      const { state } = await ask(target, request, {
        timeoutMs: CHECK_TIMEOUT_MS,
        signal: forwarding.lossSignal,
      }).catch((error: unknown) => {
        if (!(error instanceof NoAnswerError)) throw error;
        throw new ControlError(
          'io',
          `${error.message}. If that host has failed, power it off, and then run: dmio failover ${shellQuote(target.host)}`,
        );
      });
      const decision = await forwarding.learn(state);
      if (decision.action === 'take') return { grantedEpoch: decision.pointer.epoch };
      if (decision.action === 'connect') return { sourceEpoch: state.epoch };
      if (forwarding.record.host === target.host) break;
    }
    throw new ControlError(
      'busy',
      `${forwarding.servingHost} does not serve the mirror at the moment. If another move is in progress, try again`,
    );
  }

  /** Returns when the source has granted `epoch` to this host, and has stopped the mirror. */
  private async requestGrant(
    forwarding: Forwarding,
    target: Forwarding['target'],
    legs: string[],
    epoch: number,
  ): Promise<void> {
    const { sender } = forwarding;
    const request = {
      action: 'give',
      ...this.describeDestination(forwarding),
      epoch,
      legs,
    } as const;
    const { state } = await ask(target, request, {
      timeoutMs: GIVE_TIMEOUT_MS,
      signal: forwarding.lossSignal,
    }).catch((error: unknown) => {
      if (!(error instanceof NoAnswerError)) throw error;
      throw new ControlError(
        'io',
        `${error.message}. If that host has already given up the mirror, the move completes when it is reachable again. To see the outcome, run: dmio status`,
      );
    });
    if (state.role !== 'forward' || state.holderId !== sender.id || state.epoch !== epoch)
      throw new ControlError('busy', LOST_RACE);
    await forwarding.learn(state);
  }

  private describeDestination({ sender, target }: Forwarding): ForwarderIdentity {
    return { ...sender, hasWriters: this.hasWriters(target.name) };
  }

  /** Takes a mirror that was granted by an earlier `dmio move`. The caller holds the name lock. */
  private async takeGranted(device: Device, forwarding: Forwarding, epoch: number): Promise<void> {
    const options = listPortableOptions(device.definition.options);
    const opened = await inspectLegs(forwarding, options, () => epoch, this.manager.context);
    await this.take(device, forwarding, opened);
  }

  private async take(device: Device, forwarding: Forwarding, opened: OpenedMirror): Promise<void> {
    const { host } = forwarding.record;
    await this.replaceForwarder(device, opened, forwarding.grantedWriters);
    this.manager.publish(device.name, { kind: 'device-moved', leg: null, role: 'serve', host });
  }

  /**
   * Takes over the legs, and starts the mirror under the export of a forwarder. The caller holds the
   * name lock.
   * @param writers the hosts that keep their right to write
   * @throws ControlError, in which case the legs are closed and the device still forwards
   */
  replaceForwarder(
    device: Device,
    opened: OpenedMirror,
    writers: readonly HostRight[],
  ): Promise<AssembleResult> {
    const { name, forwarding, exported } = device;
    const { clients } = this.manager.server;
    return this.switchRole(name, async () => {
      const { sizeBytes } = exported;
      await forwarding?.stop();
      const previous = clients.listForwarders(name);
      await clients.expectForwarders(
        name,
        writers.filter(({ host }) => host !== getHostName()),
      );
      const result = await assembleDevice(name, opened, null, this.manager.context, device).catch(
        async (error: unknown) => {
          await clients.expectForwarders(name, previous);
          forwarding?.start();
          throw error;
        },
      );
      // This host's copy of an admission may have been used on another host.
      clients.endAdmission(name);
      await this.manager.addRunning(result.device);
      if (exported.sizeBytes !== sizeBytes) this.options.onResized(name);
      return result;
    });
  }

  startTake(name: string, epoch: number): string {
    const device = this.manager.devices.findRunning(name);
    const forwarding = device?.forwarding ?? null;
    if (device === undefined || forwarding === null) return 'the device is stopping';
    if (!this.manager.isLocked(name)) {
      this.manager
        .withNameLock(name, () => this.takeGranted(device, forwarding, epoch))
        .catch((error: unknown) => this.takeErrors.set(forwarding, describeError(error)));
    }
    const why = this.takeErrors.get(forwarding);
    return why === undefined
      ? 'the mirror is moving to this host'
      : `the mirror was granted to this host, but does not start: ${why}`;
  }

  /** Answers a peer. A forwarder only reports its state, from which the sender learns where the mirror is. */
  async answer(
    name: string,
    request: PeerRequest<'identify' | 'idle' | 'open' | 'admit-one' | 'check' | 'give'>,
    sender: PeerSender,
  ): Promise<PeerAnswer<'open'>> {
    while (this.switches.has(name)) await this.waitForSwitch(name);
    if (!this.manager.devices.has(name) && this.manager.has(name))
      throw new ControlError('busy', `device ${name} is starting`);
    const device = this.manager.devices.getRunning(name);
    const { server } = this.manager;
    const state = this.describeState(device);
    if (state.role === 'forward') return { state };
    switch (request.action) {
      case 'identify':
        return { state };
      case 'idle':
        // The list can have the host under an earlier ID, if that host was lost and has been reinstalled.
        if (mayRelease(this.getIdleToken(device), request.idleToken))
          server.forwarding.revoke(name, request.host);
        return { state: this.describeState(device) };
      case 'open':
        this.idleTokens.delete(device);
        sender.admit({ id: request.id, host: request.host, hasWriters: request.hasWriters });
        return {
          state: this.describeState(device),
          isRevoked: server.clients.isRevoked(name, request),
        };
      case 'admit-one':
        server.clients.admitOne(name);
        return { state };
      case 'check':
        if (this.manager.isLocked(name))
          throw new ControlError(
            'busy',
            'another operation is in progress. Try again when it has finished',
          );
        this.checkNotRevoked(name, request);
        await offerMirror(device, request, this.isLeaving, this.manager.context);
        return { state };
      case 'give':
        if (!mayGrant(state, { holderId: request.id, epoch: request.epoch })) return { state };
        return { state: this.describeState(await this.give(device, state, request)) };
    }
  }

  private checkNotRevoked(name: string, request: PeerRequest<'check' | 'give'>): void {
    const { id, host, hasWriters } = request;
    if (this.manager.server.clients.isRevoked(name, { id, host, hasWriters }))
      throw createRevokedError(name, host);
  }

  private getIdleToken(device: Device): string {
    const token = this.idleTokens.get(device) ?? randomBytes(8).toString('hex');
    this.idleTokens.set(device, token);
    return token;
  }

  private give(device: Device, state: ServingState, request: PeerRequest<'give'>): Promise<Device> {
    const { name } = device;
    const { manager } = this;
    const becomeSource = async (): Promise<Device> => {
      this.checkNotRevoked(name, request);
      const definition = await grantMirror(device, state, request, this.isLeaving, manager.context);
      return this.replaceMirror(device, definition, request.host);
    };
    return manager.withNameLock(name, () => this.switchRole(name, becomeSource));
  }

  /**
   * Puts a forwarder to `server` in the place of a mirror which that host has taken over. The clients of
   * the device stay connected. The caller holds the name lock.
   */
  demote(device: Device, server: ServingState): Promise<void> {
    const { name, exported, recordWriter, currentLegs } = device;
    return this.switchRole(name, async () => {
      const { sizeBytes } = exported;
      const definition = {
        ...device.definition,
        ...defineFormerServer(name, server, currentLegs.writer.id),
      };
      await this.manager.server.disconnectSnapshots(name, SNAPSHOT_DRAIN_MS);
      await device.stopLegChanges();
      // If the record cannot be written, the next daemon cannot start the mirror, and demotes it again.
      await recordWriter.save({ definition, legs: [] });
      await this.replaceMirror(device, definition, server.host);
      if (exported.sizeBytes !== sizeBytes) this.options.onResized(name);
    });
  }

  /** Replaces a mirror by the forwarder to `host` that its record already describes. */
  private async replaceMirror(
    device: Device,
    definition: DeviceDefinition,
    host: string,
  ): Promise<Device> {
    const { manager } = this;
    // The forwarders resend their waiting requests to the new server, so these must never start.
    // Their rights stay on the list, because a grant includes them.
    manager.server.forwarding.dropForwarders(device.name);
    const forwarder = await becomeForwarder(device, definition, manager.context);
    await manager.addRunning(forwarder);
    manager.publish(device.name, { kind: 'device-moved', leg: null, role: 'forward', host });
    return forwarder;
  }

  /** @throws ControlError if the device is neither a forwarder nor a working mirror */
  private describeState(device: Device): HostState {
    const { name, forwarding, definition, exported, kind, state } = device;
    const { id, number: epoch } = device.currentLegs.writer;
    const host = getHostName();
    const isRevoked = forwarding?.isRevoked === true;
    const writers = this.manager.server.clients.listForwarders(name);
    if (this.hasWriters(name) && !isRevoked) writers.push({ id, host });
    if (forwarding !== null) {
      const { host: holderHost, holderId, mirrorUuid, epoch: holderEpoch } = forwarding.record;
      return {
        role: 'forward',
        writers,
        id,
        host,
        mirrorUuid,
        holderId,
        holderHost,
        epoch: holderEpoch,
        keepsWriters: true,
        isRevoked,
      };
    }
    if (kind !== 'mirror' || definition.mirrorUuid === null)
      throw new ControlError('not-movable', `device ${name} is not a writable mirror`);
    if (state.kind === 'taken-over')
      throw new ControlError('taken-over', `another host has taken over ${name}`);
    return {
      role: 'serve',
      id,
      host,
      epoch,
      mirrorUuid: definition.mirrorUuid,
      sizeBytes: exported.sizeBytes,
      blockBytes: exported.logicalBlockBytes,
      writers,
      exclusive: definition.options.exclusive === true,
      idleToken: this.getIdleToken(device),
      legs: listPeerLegs(device),
      options: listPortableOptions(definition.options),
      access: this.getAccessRules(name),
      transfers: this.manager.transfers.tryLoad(name),
      incidents: this.manager.incidents.tryLoad(name),
    };
  }

  private switchRole<T>(name: string, change: () => Promise<T>): Promise<T> {
    const result = change().finally(() => this.switches.delete(name));
    this.switches.set(name, Promise.allSettled([result]));
    return result;
  }

  private async waitForSwitch(name: string): Promise<void> {
    while (this.switches.has(name)) await this.switches.get(name);
  }

  /**
   * Runs `attach` once the serving host, if that is another one, lets this host's clients write.
   * @throws ControlError with code `busy`
   */
  async admitAttachment<T>(name: string, attach: () => Promise<T>): Promise<T> {
    const forwarding = this.findForwarding(name);
    if (forwarding === null) return attach();
    if (forwarding.isRevoked) throw createRevokedError(name, getHostName());
    return forwarding.withClient(async () => {
      const prepared = this.prepareForClient(name).then(() => true);
      const isReady = await withTimeout(prepared, ATTACH_TIMEOUT_MS, false);
      if (isReady && !this.isReadOnly(name)) return attach();
      const reason = isReady
        ? `another client is using it on ${forwarding.servingHost}. Stop that client, or use --read-only`
        : (forwarding.problem ?? `${forwarding.servingHost} does not answer`);
      throw new ControlError('busy', `cannot attach ${name} for writing: ${reason}`);
    });
  }

  /** Repeats `dmio clients --admit-one` on the serving host, if that is another one. */
  async relayAdmission(name: string): Promise<void> {
    await this.waitForSwitch(name);
    const forwarding = this.findForwarding(name);
    if (forwarding === null) return;
    const action = `cannot admit another writer to ${name}`;
    const { state } = await withAction(action, ask(forwarding.target, { action: 'admit-one' }));
    await forwarding.learn(state);
    if (state.role !== 'serve')
      throw new ControlError('busy', `${action}: the mirror is moving. Try again`);
  }

  /** Tells the serving host that a removed forwarder has no clients. A failure leaves them expected there. */
  async onRemoved({ forwarding }: Device): Promise<void> {
    await forwarding?.releaseRight();
  }

  /**
   * Keeps this host's copy of an admission only if the serving host gives up its own. Otherwise
   * `--admit-one` would admit a writer on each of the two hosts.
   */
  private async claimAdmission(name: string): Promise<void> {
    const forwarding = this.findForwarding(name);
    if (forwarding === null) return;
    const isGranted = await ask(forwarding.target, { action: 'use-admission' }).then(
      (answer) => answer.isGranted,
      fallBackOn(isControlError, false),
    );
    if (!isGranted) this.manager.server.clients.endAdmission(name);
  }

  async prepareForClient(name: string, needsAdmission = false): Promise<void> {
    if (needsAdmission) await this.claimAdmission(name);
    do await this.waitForSwitch(name);
    while (
      (await this.findForwarding(name)?.prepareForClient()) === false &&
      this.switches.has(name)
    );
  }

  findServingHost(name: string): string | undefined {
    return this.findForwarding(name)?.servingHost;
  }

  isReadOnly(name: string): boolean {
    return (this.findForwarding(name)?.access ?? 'write') !== 'write';
  }

  knowsAccess(name: string): boolean {
    const forwarding = this.findForwarding(name);
    return !this.switches.has(name) && (forwarding?.access !== 'ask' || forwarding.isStopped);
  }

  onServerFound(name: string): void {
    this.manager.server.clients.forgetForwarders(name);
  }

  onClientLeft(name: string, couldWrite: boolean): void {
    this.findForwarding(name)?.onClientLeft(couldWrite);
  }

  getAccessRules(name: string): AccessRules | undefined {
    return this.options.getAccessRules(name);
  }

  async adoptLogs(name: string, state: ServingState): Promise<void> {
    await this.manager.transfers.adopt(name, state.transfers);
    await this.manager.incidents.adopt(name, state.incidents);
  }

  hasClients(name: string): boolean {
    return this.manager.server.forwarding.hasClients(name);
  }

  hasWriters(name: string): boolean {
    return this.manager.server.clients.hasLocalWriters(name);
  }

  onResized(name: string): void {
    this.options.onResized(name);
  }

  private findForwarding(name: string): Forwarding | null {
    return this.manager.devices.findRunning(name)?.forwarding ?? null;
  }
}

/** Puts `action`, such as "cannot move data", in front of the message of a failure. */
function withAction<T>(action: string, result: Promise<T>): Promise<T> {
  return result.catch((error: unknown) => {
    if (!(error instanceof ControlError)) throw error;
    throw new ControlError(error.code, `${action}: ${error.message}`, error.refusal);
  });
}

/** Explains a failure that follows the grant. */
function withRetryNote({ name }: Device, result: Promise<void>): Promise<void> {
  return result.catch((error: unknown) => {
    throw new ControlError(
      'io',
      `the other host has stopped the mirror, but it does not start here: ${describeError(error)}. ` +
        `Clients wait while dmiod retries. To see the outcome, run: dmio status ${shellQuote(name)}`,
    );
  });
}
