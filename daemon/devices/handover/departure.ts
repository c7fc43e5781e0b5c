/**
 * The part of a shutdown that needs the other hosts: hands the volumes over, and withdraws this host's
 * legs from their mirrors. core/handover/README.md explains the steps.
 *
 * There is no limit for the whole, because its duration grows with the number of volumes. A request
 * waits as long as its host still answers, and a silent host is given up once for all volumes. A host
 * that refuses connections may be restarting its daemon, and gets `RESTART_WAIT_MS` for that.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { fallBackOn, ignore } from '../../../core/base/expected-errors.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import { listSuccessors } from '../../../core/handover/rules.ts';
import { parsePeerUri } from '../../../core/nbd/uri.ts';
import { DeviceQueue } from '../../host/os/device-queue.ts';
import { describeError, toErrorInfo } from '../../host/os/system-error.ts';
import { withTimeout } from '../../host/os/timing.ts';
import { getHostName, listOtherPeers } from '../../nbd/remote/peers.ts';
import type { Device } from '../device.ts';
import type { DeviceManager } from '../manager.ts';
import { NoAnswerError } from '../peers/messages.ts';
import { isLegMoving, letLegLeave } from './outdating.ts';
import { PeerWatch, RESTART_WAIT_MS, type Target } from './peer-watch.ts';

/** A move is repeated after a refusal that may not last, such as another command in progress. */
const MOVE_ATTEMPTS = 4;
const MOVE_RETRY_MS = 1000;
/** How long a volume waits for the command or the move that holds its name lock, and for its I/O thread. */
const DEVICE_TIMEOUT_MS = 30_000;
/** How long clients get to disconnect, including a mirror that has not answered. */
const DISCONNECT_TIMEOUT_MS = 3000;
const LEG_POLL_MS = 200;
const POLL_MS = 20;

interface HostShutdown {
  /** Returns true for a peer that has recently announced its own shutdown, and is therefore not waited for. */
  hasDeparted(host: string): boolean;
}

/** One attempt of this host to leave its peers. */
export class Departure {
  private readonly manager: DeviceManager;
  private readonly shutdown: HostShutdown | null;
  private readonly onProgress: () => void;
  private readonly startMs = performance.now();
  private readonly watches = new Map<string, PeerWatch>();
  /** The exports whose mirror has not answered. */
  private readonly unanswered: string[] = [];
  /** Why the clients of other hosts may have to wait for this host, by device. */
  private readonly failures = new Map<string, string>();
  private stateCheck: Promise<boolean> | null = null;

  /**
   * @param shutdown null if only the daemon stops, which waits for no restart of a peer
   * @param onProgress called for each answer of another host
   */
  constructor(
    manager: DeviceManager,
    shutdown: HostShutdown | null,
    onProgress = (): void => undefined,
  ) {
    this.manager = manager;
    this.shutdown = shutdown;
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
      const { target } = forwarding;
      await this.getWatch(target.host).send(target, request).catch(ignore(isControlError));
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
    await manager.waitUntilUnlocked(name, DEVICE_TIMEOUT_MS);
    const device = manager.devices.findRunning(name);
    if (device?.kind !== 'mirror' || !device.standings.outdatesLegs) return;
    if (!device.currentLegs.openPaths.some(parsePeerUri)) return;
    const inSyncHosts = await this.waitForRemoteLeg(device);
    const reasons: string[] = [];
    for (const host of listSuccessors(listOtherPeers(), inSyncHosts)) {
      try {
        if (!(await this.canRecord())) {
          await device.legManager.runExclusive(() => Promise.resolve(device.stateFile?.release()));
          await this.dropOwnLegs(device);
        }
        await this.requestMove({ host, name }, inSyncHosts.includes(host));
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

  /**
   * Returns the other hosts that have an in-sync leg of a mirror. If there is none, first waits for a leg
   * that may only have missed a restart of its daemon.
   */
  private async waitForRemoteLeg({ name, runner }: Device): Promise<string[]> {
    for (;;) {
      // The call fails if the device has stopped.
      const query = runner.call('get-leg-states', null).catch(fallBackOn(isControlError, null));
      const legs = ((await withTimeout(query, DEVICE_TIMEOUT_MS))?.legs ?? []).flatMap((leg) => {
        const host = parsePeerUri(leg.path)?.host;
        return host !== undefined && listOtherPeers().includes(host) ? [{ ...leg, host }] : [];
      });
      const hosts = legs.filter(({ state }) => state === 'in-sync').map(({ host }) => host);
      if (hosts.length > 0 || performance.now() >= this.startMs + RESTART_WAIT_MS) return hosts;
      const expected = legs.filter(
        ({ host, state, failedByHand }) =>
          state === 'resyncing' || !(failedByHand || this.shutdown?.hasDeparted(host)),
      );
      const answers = expected.map(({ host }) => this.getWatch(host).isAnswering({ host, name }));
      if (!(await Promise.all(answers)).includes(true)) return [];
      await sleep(LEG_POLL_MS);
    }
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

  /** @param hasLeg false for a host whose restart is not worth waiting for, because the mirror can do without it */
  private async requestMove(target: Target, hasLeg: boolean): Promise<void> {
    const watch = this.getWatch(target.host);
    for (let attempt = 1; ; attempt += 1) {
      try {
        await watch.send(target, { action: 'take' });
        return;
      } catch (error) {
        const { code } = toErrorInfo(error);
        const mayPass = !(error instanceof NoAnswerError) && (code === 'busy' || code === 'io');
        const isRepeated =
          (mayPass && attempt < MOVE_ATTEMPTS) || (hasLeg && (await watch.mayRecover(target)));
        if (!isRepeated) throw error;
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

  /** Returns false if the export must stay until its mirror has moved or restarted, and can be asked again. */
  private async tryWithdraw(name: string): Promise<boolean> {
    const { owners } = this.manager.server;
    const owner = owners.getOwner(name);
    const host = getHostName();
    if (!owner?.isPeer || owner.isReleased) return true;
    if (owner.host === host) return !isLegMoving(this.manager, host, name);
    if (!listOtherPeers().includes(owner.host)) return true;
    const [target, watch] = [{ host: owner.host, name }, this.getWatch(owner.host)];
    const facts = { cannotMark: !(await this.canRecord()), isShutdown: this.shutdown !== null };
    owners.withdrawn.add(name);
    const answer = await watch
      .send(target, { action: 'stopping', host, ...facts })
      .catch(async (error: unknown) => {
        // The restarted mirror needs the leg in order to start.
        owners.withdrawn.delete(name);
        if (await watch.mayRecover(target)) return null;
        owners.withdrawn.add(name);
        throw error;
      });
    // The former owner knows of no move if the destination has just finished it.
    if (answer !== null && !answer.isMoving && owners.getOwner(name)?.id === owner.id) return true;
    owners.withdrawn.delete(name);
    return false;
  }

  private getWatch(host: string): PeerWatch {
    const { manager, shutdown, onProgress } = this;
    const waitsForRestart = (): boolean => shutdown?.hasDeparted(host) === false;
    const watch =
      this.watches.get(host) ?? new PeerWatch({ log: manager.log, waitsForRestart, onProgress });
    this.watches.set(host, watch);
    return watch;
  }
}
