/**
 * Owns the devices of a daemon, both running and failed: lists them, locks them, reports on them,
 * publishes their events and stops them. The code that starts or changes a device is in higher
 * layers, which receive the manager as an argument.
 *
 * Only one operation at a time may create, remove or reconfigure the device with a given name
 * (name-lock.ts). A second one fails with the error code `busy`. Leg commands are queued by the
 * device's `LegManager` instead.
 */
import { randomBytes } from 'node:crypto';

import { fallBackOn, ignore, isOperationalError } from '../../core/base/expected-errors.ts';
import { ControlError, isControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type {
  DeviceStatus,
  EventsReport,
  LegStatus,
  StatsReport,
  WaitReport,
} from '../../core/control/status.ts';
import type { Log } from '../../core/base/ports.ts';
import type { MirrorEvent } from '../../core/mirror/options.ts';
import type { DeviceRecord } from '../state/device-record.ts';
import { withDetachStep } from '../../core/control/blockers.ts';
import type { Problem } from '../../core/control/problems.ts';
import { listAbsentLegs } from './membership/absent-legs.ts';
import { listConditions, type Findings } from '../../core/control/conditions.ts';
import { CertificateWatch } from './certificate-watch.ts';
import { IncidentLog } from '../state/incident-log.ts';
import { TransferLog } from '../state/transfer-log.ts';
import type { NbdServer } from '../nbd/server/server.ts';
import { EventLog } from './monitoring/event-log.ts';
import { ChangeNotifier, waitForDevice, type WaitCondition } from './change-notifier.ts';
import { DeviceQueue } from '../host/os/device-queue.ts';
import { Device } from './device.ts';
import { DeviceRegistry } from './registry.ts';
import { FailedDevice, getUnknownDeviceStatus } from './failed-device.ts';
import { ClosingDevices, STAMP_TIMEOUT_MS, withChangeTimeout, resumeForShutdown } from './close.ts';
import { checkRule } from './gate.ts';
import { StartingDevices } from './starting.ts';
import { NameLock } from './name-lock.ts';
import type { DeviceContext } from './context.ts';
import { describeEvent, EVENT_TYPES, type EventData } from '../../core/control/events.ts';
import { toErrorInfo } from '../host/os/system-error.ts';
import type { Rule } from '../../core/control/commands.ts';
import { BACKUP_LABEL } from '../../core/control/transfers.ts';
import { isSnapshot } from '../../core/snapshot/checkpoints.ts';
import { withTimeout } from '../host/os/timing.ts';
import { NO_PEER_FACTS } from '../../core/control/peer-text.ts';
import { gatherPeerFacts } from './peers/facts.ts';
import { fetchServedStatus } from './served-status.ts';
import { WriteVerifiers } from '../../core/remote/write-verifiers.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import type { Validity } from '../nbd/tls/x509.ts';

/** How long the clients of a removed device get to complete their requests in flight. */
const REMOVE_DRAIN_MS = 5000;
/** How long the start of a device waits for its store. A long rollback continues afterward. */
const STORE_LOAD_WAIT_MS = 10_000;

export interface ManagerOptions extends Pick<
  DeviceContext,
  | 'environment'
  | 'exports'
  | 'store'
  | 'engine'
  | 'reAddPolicy'
  | 'onSpaceRequest'
  | 'getForwardingHost'
> {
  readonly server: NbdServer;
  readonly log: Log;
  /** Has a failed device started again as soon as its disks allow. */
  awaitDisks(name: string): void;
  /**
   * Returns the NBD URI of an export, or null if the daemon has no address that can be expressed as
   * a URI.
   */
  getUri(name: string): string | null;
  /**
   * Returns the writable /dev/nbdN of a device on this host, if any, even if currently
   * disconnected.
   */
  getAttachedPath(name: string): string | undefined;
  /** @param startedAtMs as in `Device` */
  findAttachmentProblem(name: string, startedAtMs: number): Promise<Problem | null>;
  listMountPoints(name: string): readonly string[];
  /** Returns the names of the devices that are attached, or that the host attaches at boot. */
  listExpectedDevices(): Promise<readonly string[]>;
  listWitnessProblems(status: DeviceStatus): Promise<readonly Problem[]>;
  /** Returns the certificates and revocation lists of the NBD server. */
  listValidities(): readonly Validity[];
  /** Called when the I/O thread of a recorded device has crashed. `closed` awaits its legs. */
  onCrashed(record: DeviceRecord, closed: Promise<void>): void;
}

/** Manages the lifecycle of all devices and publishes their events. */
export class DeviceManager {
  readonly context: DeviceContext;
  readonly devices = new DeviceRegistry();
  readonly starting = new StartingDevices((name) => this.notifier.notify(name));
  readonly verifiers = new WriteVerifiers(() => randomBytes(8).toString('hex'));
  readonly closing: ClosingDevices;
  readonly transfers: TransferLog;
  readonly incidents: IncidentLog;
  readonly server: NbdServer;
  readonly log: Log;
  readonly options: ManagerOptions;
  private readonly certificates = new CertificateWatch();
  private readonly nameLock = new NameLock();
  private readonly notifier = new ChangeNotifier();
  private readonly events: EventLog;
  /** The devices whose final flush has failed during the shutdown. */
  private readonly unflushed: string[] = [];

  constructor(options: ManagerOptions) {
    this.options = options;
    this.server = options.server;
    this.log = options.log;
    this.closing = new ClosingDevices(options.log);
    const { cache } = options.store;
    this.events = new EventLog(options.store.eventsPath, cache);
    this.incidents = new IncidentLog(options.store.incidentsDir, cache);
    this.context = {
      ...options,
      daemon: {
        checkMirrorUnclaimed: (mirrorUuid, name) =>
          this.devices.checkMirrorUnclaimed(mirrorUuid, name),
        isReserved: (name) => options.server.owners.isReserved(name),
        countWriters: (name) =>
          options.server.clients.describeWriters(name).length +
          Number(options.server.owners.isReserved(name)),
      },
      onDisksReturned: async (name) => {
        await this.stopWithoutLegs(this.devices.getRunning(name));
        options.awaitDisks(name);
      },
      onEvent: (name, event) => this.onMirrorEvent(name, event),
      onLegInactive: (name, leg) => this.onLegInactive(name, leg),
      publish: (name, event) => this.publish(name, event),
      onWorkerDeath: (name, reason) => this.onWorkerDeath(name, reason),
    };
    this.transfers = new TransferLog(
      options.store.transfersDir,
      (name, event) => this.publish(name, event),
      cache,
    );
  }

  /** @throws ControlError with code `exists` */
  checkNameUnused(name: string): void {
    if (this.devices.has(name)) {
      throw new ControlError(
        'exists',
        `device ${name} already exists. Choose another name, or first run: dmio remove ${shellQuote(name)}`,
      );
    }
  }

  /**
   * Lists a device that has just started, and waits until its snapshots are exported. Releases the
   * snapshots of the backups that were running when the device stopped.
   */
  async addRunning(device: Device): Promise<void> {
    this.devices.set(device.name, device);
    if (!device.hasStoreSpace) return;
    const loaded = device.runner
      .call('snapshot-wait', null)
      .catch(fallBackOn(isControlError, null));
    this.starting.onStoreLoading(device.name, loaded);
    // The status reports a store that cannot be opened.
    const released = device.getStoreStatus().then(
      async (status) => {
        for (const { id, label } of status?.checkpoints.filter(isSnapshot) ?? [])
          if (label === BACKUP_LABEL) await device.releaseBackupSnapshot(id);
      },
      fallBackOn(isControlError, null),
    );
    await withTimeout(released, STORE_LOAD_WAIT_MS);
  }

  /**
   * Stops a mirror whose open legs no longer work, and lists it as failed. Clients are disconnected,
   * but an attached /dev/nbdN waits for the next start.
   */
  async stopWithoutLegs(device: Device): Promise<void> {
    const { name, recordWriter } = device;
    await this.withNameLock(name, async () => {
      await this.stop(device, 'all its legs were disconnected');
      this.addFailed(name, 'all legs of the device were disconnected', recordWriter.current);
    });
  }

  /**
   * Returns the write verifier of an exported file or disk. Other devices have none, because they report
   * a failed sync only once, and that reply could be lost with its connection.
   */
  getVerifier(name: string): string | undefined {
    const device = this.devices.findRunning(name);
    if (device?.kind !== 'linear' || device.definition.spec.legs.some(isLegUri)) return undefined;
    return this.verifiers.get(device);
  }

  /** Returns true if `name` is a linear device on a disk. */
  exportsDisk(name: string): boolean {
    const device = this.devices.findRunning(name);
    return (
      device?.kind === 'linear' && device.currentLegs.isDisk(device.definition.spec.legs[0] ?? '')
    );
  }

  isExclusive(name: string): boolean {
    return this.devices.findRunning(name)?.definition.options.exclusive === true;
  }

  isFailed(name: string): boolean {
    return this.devices.getFailed(name) !== undefined;
  }

  /**
   * Returns true if the device has failed and may be retried automatically, because no other host
   * has taken it over.
   */
  isWaitingForLegs(name: string): boolean {
    return this.devices.getFailed(name)?.isTakenOver === false;
  }

  /**
   * Lists a device as failed. Publishes an event unless the device had already failed for the same
   * reason.
   */
  addFailed(name: string, error: unknown, record: DeviceRecord | null): void {
    const failed = new FailedDevice(name, error, record);
    const { reason } = failed;
    const isNewError = this.devices.getFailed(name)?.reason !== reason;
    this.devices.set(name, failed);
    if (!isNewError) return;
    const cause = { code: 'start-failed', error: toErrorInfo(error) } as const;
    this.publish(name, { kind: 'device-failed', leg: null, cause });
  }

  /**
   * Stops one device during the shutdown, ahead of `stopAll`, and keeps its record. Does nothing
   * unless the device is running.
   */
  async stopEarly(name: string, drainMs: number): Promise<void> {
    const entry = this.devices.get(name);
    if (!(entry instanceof Device)) return;
    await this.server.disconnectAll(name, drainMs);
    if ((await this.unexportAndClose(entry, drainMs)) !== null) this.unflushed.push(name);
  }

  listOpenLegs(): ReadonlyMap<string, readonly string[]> {
    const running = this.devices.listRunning();
    return new Map(running.map(({ name, currentLegs }) => [name, currentLegs.openPaths]));
  }

  /**
   * Stops all devices, and keeps their records. Remaining clients get
   * `drainMs` to complete their requests. Finally waits a limited time for the event log to be
   * written. Returns the names of the devices whose final flush has failed, here or in `stopEarly`.
   */
  async stopAll(drainMs: number): Promise<readonly string[]> {
    const stop = async (device: Device): Promise<void> => {
      if ((await this.unexportAndClose(device, drainMs, { isExiting: true })) !== null)
        this.unflushed.push(device.name);
    };
    await Promise.all(this.devices.listRunning().map((device) => device.stopLegChanges()));
    const queue = new DeviceQueue();
    // A device whose start was in progress can appear while the others stop.
    for (let left = this.devices.listRunning(); left.length > 0; left = this.devices.listRunning())
      await Promise.all(left.map((device) => queue.run(() => stop(device))));
    // The records with the stamps of the legs may still be on their way to a slow system disk.
    const written = Promise.all([this.events.flush(), this.options.store.cache.drain()]);
    await withTimeout(written, STAMP_TIMEOUT_MS);
    return this.unflushed;
  }

  /**
   * Returns a counter that changes when any leg makes writeback progress, or a device has stopped.
   */
  progress(): number {
    const running = this.devices.listRunning().reduce((sum, device) => sum + device.progress(), 0);
    return running + this.closing.progress();
  }

  /**
   * Removes the export of a device whose I/O thread ended with an internal error, lists the device
   * as failed, closes its legs, and publishes an event. Devices in other threads keep running.
   */
  private onWorkerDeath(name: string, reason: string): void {
    const entry = this.devices.get(name);
    if (entry instanceof Device) {
      this.options.exports.remove(name);
      const failed = FailedDevice.fromRunning(entry, 'data-plane-died');
      this.devices.set(name, failed);
      const closed = this.closing.closeCrashed(entry);
      if (failed.record !== null) this.options.onCrashed(failed.record, closed);
    }
    const cause = { code: 'data-plane-died', detail: reason } as const;
    this.publish(name, { kind: 'device-failed', leg: null, cause });
  }

  has(name: string): boolean {
    return this.devices.has(name) || this.starting.get(name) !== undefined;
  }

  private isNameFree(name: string): boolean {
    return !this.has(name) && !this.nameLock.has(name);
  }

  /**
   * Returns the status of one device or of all. `cells` is the number of cells in the region map,
   * which summarizes the sync state of each part of a mirror, or 0 for no map. The list of all devices also
   * has a failed entry for each device that the host expects as an attached disk, but that has no record.
   */
  async status(name?: string, cells = 0): Promise<readonly DeviceStatus[]> {
    const complete = async (local: DeviceStatus): Promise<DeviceStatus> => {
      const forwarding = this.devices.findRunning(local.name)?.forwarding;
      return forwarding && local.forward ? fetchServedStatus(local, forwarding, cells) : local;
    };
    const known = await Promise.all((await this.getLocalStatus(name, cells, true)).map(complete));
    if (name !== undefined) return known;
    const unknown = (await this.options.listExpectedDevices()).filter(
      (expected) => this.isNameFree(expected) && !known.some((one) => one.name === expected),
    );
    return [...known, ...unknown.map(getUnknownDeviceStatus)];
  }

  /**
   * Like `status`, but a forwarder reports only on itself. Without `asksPeers`, no other host is
   * contacted, and the advice for a leg on a peer is less specific.
   */
  async getLocalStatus(
    name: string | undefined,
    cells: number,
    asksPeers = false,
  ): Promise<readonly DeviceStatus[]> {
    const starting =
      name === undefined ? this.starting.list() : [this.starting.get(name) ?? []].flat();
    const unlisted = starting
      .filter((one) => !this.devices.has(one.name))
      .map((one) => this.addConditions(one.status()));
    if (name !== undefined && unlisted.length > 0) return unlisted;
    const answers = await this.devices.query(name, async (entry): Promise<DeviceStatus> => {
      const status = await entry.status(this.options.getUri(entry.name), cells);
      const state = this.starting.get(entry.name) === undefined ? status.state : 'starting';
      const expectedClients = this.server.clients.listExpected(entry.name).length;
      const transfers = status.forward ? [] : this.transfers.getStatus(status);
      return { ...status, state, transfers, ...(expectedClients > 0 && { expectedClients }) };
    });
    // This is outside the query's time limit, because a slow peer or system disk is no failure of the device.
    const listed = await Promise.all(
      answers.map(async (status) => {
        const device = this.devices.findRunning(status.name);
        const { name } = status;
        const [ofAttachment, ofWitness, peers, absentLegs] = await Promise.all([
          device ? this.options.findAttachmentProblem(name, device.startedAtMs) : null,
          asksPeers ? this.options.listWitnessProblems(status) : [],
          asksPeers ? gatherPeerFacts(status, device) : NO_PEER_FACTS,
          listAbsentLegs(status, device?.legManager),
        ]);
        // An attachment matters only once the device itself can serve I/O.
        const isServing = status.state !== 'starting' && status.state !== 'failed';
        const problems = isServing && ofAttachment ? [ofAttachment, ...ofWitness] : ofWitness;
        return this.addConditions(status, { problems, peers, absentLegs });
      }),
    );
    return [...listed, ...unlisted].sort((a, b) => (a.name < b.name ? -1 : 1));
  }

  private addConditions(status: DeviceStatus, findings: Partial<Findings> = {}): DeviceStatus {
    const { name, badBlocks } = status;
    const conditions = listConditions(status, this.incidents.getHistory(name), Date.now(), {
      ...findings,
      mountPoints: badBlocks.length === 0 ? [] : this.options.listMountPoints(name),
      problems: [
        ...(findings.problems ?? []),
        ...this.certificates.listProblems(status, this.options.listValidities()),
      ],
    });
    if (this.options.getAttachedPath(status.name) === undefined) return { ...status, conditions };
    return { ...status, conditions: conditions.map((one) => withDetachStep(status.name, one)) };
  }

  /**
   * Runs `action` on the running device `name` if the device satisfies `rule`, under the rule's lock.
   * `signal` cancels an action that is still queued behind a leg change.
   * @throws ControlError with code `no-device`; with code `io` if the device has failed; with code
   *   `busy` if the name is locked; any error of `checkRule` or of the action
   */
  async withDevice<T>(
    name: string,
    rule: Rule,
    action: (device: Device) => T | Promise<T>,
    signal?: AbortSignal,
  ): Promise<T> {
    const getChecked = (): Device => {
      const device = this.devices.getRunning(name);
      checkRule(device, rule, this.isLocked(name));
      return device;
    };
    // Loading the store can take long, so wait for it without the lock.
    if (rule.needsStore === true) await getChecked().getStoreStatus();
    // No other command can change the state between this check and the lock.
    const device = getChecked();
    if (rule.lock === undefined) return action(device);
    const run = async (): Promise<T> => action(device);
    if (rule.lock === 'name-and-legs') return this.withChangeLocks(device, run, signal);
    return this.withNameLock(name, run).finally(() => this.notifier.notify(name));
  }

  /** Runs `action` under the lock `name-and-legs`, and then wakes the commands that wait for a change. */
  withChangeLocks<T>(
    { name, legManager }: Device,
    action: () => Promise<T>,
    signal?: AbortSignal,
  ): Promise<T> {
    const result = this.withNameLock(name, () => legManager.runExclusive(action, signal));
    return result.finally(() => this.notifier.notify(name));
  }

  isLocked(name: string): boolean {
    return this.nameLock.has(name);
  }

  waitUntilUnlocked(name: string, timeoutMs: number): Promise<void> {
    return this.nameLock.waitUntilFree(name, timeoutMs);
  }

  /**
   * Begins the shutdown: rejects new changes and waits a limited time for those in progress. Also
   * resumes suspended devices, because queued client requests could otherwise never complete.
   */
  async resumeAllForShutdown(): Promise<void> {
    const resumed = this.devices.listRunning().map((device) => resumeForShutdown(device, this.log));
    await Promise.all([...resumed, withChangeTimeout(this.nameLock.close())]);
  }

  async stats(name?: string, withLatencies = false): Promise<StatsReport> {
    const found = await this.devices.query(name, async (entry) => {
      if (entry instanceof Device)
        return [{ name: entry.name, ...(await entry.runner.call('stats', { withLatencies })) }];
      if (name === undefined) return [];
      throw entry.toError();
    });
    return { timeMs: Date.now(), devices: found.flat() };
  }

  /**
   * Returns the events with a sequence number above `after`, for one device or for all. If there
   * are none, waits up to `waitMs` for an event or for the removal of the device.
   */
  async eventsSince(
    after: number,
    name: string | undefined,
    waitMs: number,
    signal: AbortSignal,
  ): Promise<EventsReport> {
    if (name !== undefined && !this.events.hasEventsFor(name) && this.isNameFree(name))
      this.devices.getOrThrow(name);
    const report = (): EventsReport => {
      const isGone = name !== undefined && this.isNameFree(name);
      return { ...this.events.listSince(after, name), isGone };
    };
    const hasUpdate = ({ events, isGone }: EventsReport): boolean => events.length > 0 || isGone;
    const check = (now = report()): EventsReport | null => (hasUpdate(now) ? now : null);
    return (await this.notifier.waitUntil(name, check, waitMs, signal)) ?? report();
  }

  listEvents(name: string): EventsReport['events'] {
    return this.events.listSince(0, name).events;
  }

  /**
   * Waits until the device satisfies `condition`, which by default means being in sync.
   * @throws ControlError with code `no-device`, also if the device is removed during the wait; with
   *   code `timeout`; with code `io` if the device has failed
   */
  wait(name: string, condition: WaitCondition, signal: AbortSignal): Promise<WaitReport> {
    const find = () => this.starting.get(name) ?? this.devices.getOrThrow(name);
    return waitForDevice(name, find, condition, this.notifier, signal);
  }

  /** Resolves when the device is in sync, has failed or is gone, or after `timeoutMs`. */
  async waitForSync(name: string, timeoutMs: number): Promise<void> {
    await this.wait(name, { timeoutMs }, new AbortController().signal).catch(
      ignore(isOperationalError),
    );
  }

  subscribe(listener: (name: string) => void, signal: AbortSignal): void {
    signal.addEventListener('abort', this.notifier.subscribe(undefined, listener));
  }

  /**
   * Publishes a failure event for a leg that was inactive at startup, because the original failure
   * may never have been reported.
   */
  private onLegInactive(device: string, { leg, state, cause }: LegStatus): void {
    this.publish(device, { kind: 'leg-failed', leg, cause, stateAtStart: state });
  }

  private onMirrorEvent(name: string, event: MirrorEvent): void {
    this.devices.findRunning(name)?.onMirrorEvent(event);
    const { eventNr, ...data } = event;
    this.publish(name, data, eventNr);
  }

  /**
   * Runs `action` with exclusive use of the name. Fails with code `busy` if the name is locked or
   * its device is still closing.
   */
  withNameLock<T>(name: string, action: () => Promise<T>): Promise<T> {
    return this.nameLock.withLock(name, () => {
      this.closing.checkNotClosing(name);
      return action();
    });
  }

  /**
   * Resumes the device if it is suspended, and then unexports and
   * closes it. The record is kept. Returns the result of `ClosingDevices.close`.
   * @param failure the reason for the stop, unless the device is being removed. The device then stays
   *   listed as failed, because closing can take long, and a host without devices counts as healthy.
   */
  async stop(device: Device, failure?: string): Promise<string | null> {
    await resumeForShutdown(device, this.log);
    return this.unexportAndClose(device, REMOVE_DRAIN_MS, { failure });
  }

  private async unexportAndClose(
    device: Device,
    drainMs: number,
    { isExiting = false, failure }: { isExiting?: boolean; failure?: string | undefined } = {},
  ): Promise<string | null> {
    const { name } = device;
    await this.server.removeExport(name, drainMs);
    if (failure === undefined) this.devices.delete(name);
    else {
      const reason = `the device is stopping, because ${failure}`;
      this.devices.set(name, new FailedDevice(name, reason, device.recordWriter.current));
    }
    this.notifier.notify(name);
    const flushError = await this.closing.close(device, isExiting);
    if (isExiting) this.verifiers.onStopped(device, flushError === null);
    return flushError;
  }

  /**
   * Logs and stores an event, and wakes the waiting commands.
   * `eventNr` is the value of the mirror's event counter, or 0 for an event that does not come from
   * a running mirror.
   */
  publish(device: string, event: EventData, eventNr = 0): void {
    const { kind, leg, ...details } = event;
    const message = describeEvent(event, device);
    const fields = { device, event: kind, eventNr, ...(leg !== null && { leg }) };
    this.log[EVENT_TYPES[kind].level](fields, message);
    this.events.add({ device, eventNr, kind, leg, message, details });
    void this.incidents.record(device, event, message);
    this.notifier.notify(device);
  }
}
