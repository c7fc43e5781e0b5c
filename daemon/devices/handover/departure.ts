/**
 * The part of a shutdown that needs the other hosts: hands the volumes over, and withdraws this host's
 * legs from their mirrors. core/handover/README.md explains the steps.
 *
 * There is no limit for the whole, because its duration grows with the number of volumes. A request
 * waits as long as its host still answers, and a silent host is given up once for all volumes.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { ControlError } from '../../../core/control/error.ts';
import { listSuccessors } from '../../../core/handover/rules.ts';
import { parsePeerUri } from '../../../core/nbd/uri.ts';
import { DeviceQueue } from '../../host/os/device-queue.ts';
import { describeError, toErrorInfo } from '../../host/os/system-error.ts';
import { withTimeout } from '../../host/os/timing.ts';
import { getHostName, listOtherPeers } from '../../nbd/remote/peers.ts';
import type { Device } from '../device.ts';
import type { DeviceManager } from '../manager.ts';
import { ask, NoAnswerError, type PeerAnswer, type PeerRequest } from '../peer-messages.ts';
import { isLegMoving, letLegLeave } from './outdating.ts';

/** A host is given up if it has answered nothing for this long. */
const SILENCE_MS = 8000;
/** How long a request waits before it checks that its host still answers. */
const PROBE_INTERVAL_MS = 1000;
/** The limits for a host that answers, but does not finish a request. A move includes a flush. */
const REQUEST_TIMEOUT_MS = { take: 330_000, stopping: 30_000, yield: 5000 } as const;
/** A move is repeated after a refusal that may not last, such as another command in progress. */
const MOVE_ATTEMPTS = 4;
const MOVE_RETRY_MS = 1000;
/** How long a volume waits for the command or the move that holds its name lock, and for its I/O thread. */
const DEVICE_TIMEOUT_MS = 30_000;
/** How long clients get to disconnect, including a mirror that has not answered. */
const DISCONNECT_TIMEOUT_MS = 3000;
const POLL_MS = 20;

type Target = Parameters<typeof ask>[0];
type Request = PeerRequest<keyof typeof REQUEST_TIMEOUT_MS>;

/** Sends the requests for one host, until that host falls silent. */
class PeerWatch {
  private readonly silent = new AbortController();
  private readonly onProgress: () => void;
  private lastAnswerMs = -Infinity;
  private probing: Promise<void> | null = null;

  constructor(onProgress: () => void) {
    this.onProgress = onProgress;
  }

  /** @throws as `ask` */
  async send<R extends Request>(target: Target, request: R): Promise<PeerAnswer<R['action']>> {
    if (this.silent.signal.aborted)
      throw new NoAnswerError('io', `host ${target.host} does not answer`);
    const answer = this.ask(target, request, REQUEST_TIMEOUT_MS[request.action]);
    const settled = Promise.allSettled([answer]);
    while ((await withTimeout(settled, PROBE_INTERVAL_MS)) === undefined)
      this.probing ??= this.probe(target).finally(() => (this.probing = null));
    return answer;
  }

  private async probe(target: Target): Promise<void> {
    const startMs = performance.now();
    await this.ask(target, { action: 'volume' }, SILENCE_MS).catch(() => undefined);
    if (this.lastAnswerMs < startMs) this.silent.abort();
  }

  private async ask<R extends PeerRequest>(
    target: Target,
    request: R,
    timeoutMs: number,
  ): Promise<PeerAnswer<R['action']>> {
    // Each request gets its own signal, because Node warns about many listeners on one.
    const signal = AbortSignal.any([this.silent.signal]);
    const [outcome] = await Promise.allSettled([ask(target, request, { timeoutMs, signal })]);
    if (outcome.status === 'fulfilled' || !(outcome.reason instanceof NoAnswerError)) {
      this.lastAnswerMs = performance.now();
      this.onProgress();
    }
    if (outcome.status === 'rejected') throw outcome.reason;
    return outcome.value;
  }
}

/** One attempt of this host to leave its peers. */
export class Departure {
  private readonly manager: DeviceManager;
  private readonly onProgress: () => void;
  private readonly watches = new Map<string, PeerWatch>();
  /** The exports whose mirror has not answered. */
  private readonly unanswered: string[] = [];
  /** Why the clients of other hosts may have to wait for this host, by device. */
  private readonly failures = new Map<string, string>();
  private stateCheck: Promise<boolean> | null = null;

  /** @param onProgress called for each answer of another host */
  constructor(manager: DeviceManager, onProgress = (): void => undefined) {
    this.manager = manager;
    this.onProgress = onProgress;
  }

  /**
   * Prepares the shutdown of the host: hands over the volumes that can continue elsewhere, withdraws the
   * legs, and stops the remaining volumes. The caller has made this host refuse further volumes.
   * @returns a warning for each volume or leg that could not be released
   */
  async leave(): Promise<string[]> {
    const { manager } = this;
    await this.forEachDevice((name) => this.handOver(name));
    await this.withdrawLegs(DEVICE_TIMEOUT_MS);
    await this.forEachDevice(async (name) => {
      if (manager.devices.findRunning(name)?.currentLegs.openPaths.some(parsePeerUri) === true)
        await manager.stopEarly(name, DISCONNECT_TIMEOUT_MS);
    });
    await this.waitForOwners();
    return [...this.failures]
      .map(([name, why]) => `clients of ${name} on other hosts may wait for this host: ${why}`)
      .sort();
  }

  /**
   * Tells the serving hosts that the remaining writers of this host end with the host, so that another
   * client may take their place. Call this after `leave`, once those writers are disconnected.
   */
  yieldRights(): Promise<void> {
    const { devices, server } = this.manager;
    return this.forEachDevice(async (name) => {
      const forwarding = devices.findRunning(name)?.forwarding;
      if (!forwarding || server.clients.hasRemoteWriters(name)) return;
      const request = { action: 'yield', ...forwarding.sender } as const;
      // The network may be down by now. The operator then needs `dmio failover`.
      await this.send(forwarding.target, request).catch(() => undefined);
    });
  }

  /**
   * Asks the mirrors of other hosts to continue without this host's legs.
   * @param moveWaitMs how long a leg stays for a mirror that is moving
   */
  withdrawLegs(moveWaitMs = 0): Promise<void> {
    return this.forEachDevice((name) => this.withdraw(name, moveWaitMs));
  }

  /** Waits for the mirrors that have not answered. They may be stopping too, and need the leg for a final flush. */
  async waitForOwners(): Promise<void> {
    const { owners } = this.manager.server;
    const deadlineMs = performance.now() + DISCONNECT_TIMEOUT_MS;
    const isUsed = (name: string): boolean => owners.getOwner(name)?.isConnected === true;
    while (this.unanswered.some(isUsed) && performance.now() < deadlineMs) await sleep(POLL_MS);
  }

  private async forEachDevice(action: (name: string) => Promise<void>): Promise<void> {
    const queue = new DeviceQueue();
    const running = listOtherPeers().length > 0 ? this.manager.devices.listRunning() : [];
    await Promise.all(running.map(({ name }) => queue.run(() => action(name))));
  }

  private async handOver(name: string): Promise<void> {
    const { manager } = this;
    // A move to this host may have begun before the shutdown.
    const deadlineMs = performance.now() + DEVICE_TIMEOUT_MS;
    while (manager.isLocked(name) && performance.now() < deadlineMs) await sleep(POLL_MS);
    const device = manager.devices.findRunning(name);
    if (device?.kind !== 'mirror' || !device.standings.outdatesLegs) return;
    if (!device.currentLegs.openPaths.some(parsePeerUri)) return;
    // The call fails if the device has stopped.
    const query = device.runner.call('get-leg-states', null).catch(() => null);
    const states = await withTimeout(query, DEVICE_TIMEOUT_MS);
    const inSyncHosts = (states?.legs ?? []).flatMap(({ path, state }) =>
      state === 'in-sync' ? (parsePeerUri(path)?.host ?? []) : [],
    );
    const reasons: string[] = [];
    for (const host of listSuccessors(listOtherPeers(), inSyncHosts)) {
      try {
        if (!(await this.canRecord())) {
          await device.stateCatchUp.abandonStateFile();
          await this.dropOwnLegs(device);
        }
        await this.requestMove({ host, name });
        return;
      } catch (error) {
        reasons.push(describeError(error));
      }
      // A grant cannot be taken back.
      if (manager.devices.findRunning(name) !== device) break;
    }
    const why = reasons.join('; ') || 'no other host has an in-sync leg';
    this.failures.set(name, why);
    manager.log.warn({ device: name, why }, 'cannot hand the volume over, so its clients may wait');
  }

  private canRecord(): Promise<boolean> {
    return (this.stateCheck ??= this.manager.context.store.canRecord());
  }

  /**
   * Makes a mirror of this host continue without this host's legs. The destination of a move must claim every
   * active leg, which is impossible if this host cannot record a new owner.
   * @throws ControlError if the mirror needs such a leg
   */
  private async dropOwnLegs({ currentLegs }: Device): Promise<void> {
    const { withdrawn } = this.manager.server.owners;
    for (const { host, name } of currentLegs.openPaths.flatMap((leg) => parsePeerUri(leg) ?? [])) {
      if (host !== getHostName() || withdrawn.has(name)) continue;
      withdrawn.add(name);
      try {
        if (!(await letLegLeave(this.manager, name, { host, cannotMark: true })))
          throw new ControlError('busy', 'its mirror is moving');
      } catch (error) {
        withdrawn.delete(name);
        throw error;
      }
    }
  }

  private async requestMove(target: Target): Promise<void> {
    for (let attempt = 1; ; attempt += 1) {
      try {
        await this.send(target, { action: 'take' });
        return;
      } catch (error) {
        const { code } = toErrorInfo(error);
        const mayPass = !(error instanceof NoAnswerError) && (code === 'busy' || code === 'io');
        if (!mayPass || attempt === MOVE_ATTEMPTS) throw error;
      }
      // The readers of snapshots prevent a move, and the shutdown would disconnect them anyway.
      await this.manager.server.disconnectSnapshots(target.name, DISCONNECT_TIMEOUT_MS);
      await sleep(MOVE_RETRY_MS);
    }
  }

  private async withdraw(name: string, moveWaitMs: number): Promise<void> {
    const { server, log } = this.manager;
    const deadlineMs = performance.now() + moveWaitMs;
    try {
      while (!server.owners.withdrawn.has(name) && !(await this.tryWithdraw(name))) {
        if (performance.now() >= deadlineMs) throw new ControlError('busy', 'its mirror is moving');
        log.info({ export: name }, 'the withdrawal of the leg waits for a move');
        await sleep(MOVE_RETRY_MS);
      }
    } catch (error) {
      if (error instanceof NoAnswerError) this.unanswered.push(name);
      else this.failures.set(name, describeError(error));
      log.warn(
        { export: name, why: describeError(error) },
        'cannot withdraw the leg from its mirror',
      );
    }
  }

  /** Returns false if the export must stay until a move has ended, and its new owner can be asked. */
  private async tryWithdraw(name: string): Promise<boolean> {
    const { owners } = this.manager.server;
    const owner = owners.getOwner(name);
    const host = getHostName();
    if (!owner?.isPeer || owner.isReleased) return true;
    if (owner.host === host) return !isLegMoving(this.manager, host, name);
    if (!listOtherPeers().includes(owner.host)) return true;
    const request = { action: 'stopping', host, cannotMark: !(await this.canRecord()) } as const;
    owners.withdrawn.add(name);
    const answer = await this.send({ host: owner.host, name }, request);
    // The former owner knows of no move if the destination has just finished it.
    if (answer.isMoving !== true && owners.getOwner(name)?.id === owner.id) return true;
    owners.withdrawn.delete(name);
    return false;
  }

  private send<R extends Request>(target: Target, request: R): Promise<PeerAnswer<R['action']>> {
    const watch = this.watches.get(target.host) ?? new PeerWatch(this.onProgress);
    this.watches.set(target.host, watch);
    return watch.send(target, request);
  }
}
