/** All devices of a daemon, by name: those that serve and those that could not be assembled. */
import { ControlError } from '../../core/control/error.ts';
import { parseStackedDeviceName } from '../../core/control/leg-name.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { Pair } from '../../core/control/pair.ts';
import type {
  DeviceInfo,
  DeviceSource,
  DeviceStatus,
  EventStatus,
  EventsReport,
  LegStatus,
  LinesReport,
  ResyncReport,
  ScrubReport,
  StatsReport,
  WaitReport,
} from '../../core/control/status.ts';
import type { Log } from '../../core/base/ports.ts';
import type { MirrorEvent } from '../../core/mirror/options.ts';
import type { DeviceRecord } from '../state/device-record.ts';
import { EVENT_LOG_LEVELS } from '../log/message-ids.ts';
import type { NbdServer } from '../net/server.ts';
import { EventLog } from '../monitoring/event-log.ts';
import { createDevice, type CreateResult } from './create/create.ts';
import type { CallArgs, CallName, CallValue } from '../runtime/rpc.ts';
import { ChangeNotifier, waitForDevice, type WaitCondition } from './change-notifier.ts';
import { Device } from './device.ts';
import { DeviceRegistry } from './registry.ts';
import { FailedDevice, stillFailedError } from './failed-device.ts';
import { ClosingDevices, checkNotInUse, withChangeTimeout, resumeForShutdown } from './close.ts';
import {
  assembleDevice,
  openMirror,
  type AssembleResult,
  type AssembleOptions,
} from './assemble/assemble.ts';
import { checkNoGrownLegs } from './checks/grown-legs.ts';
import type { LegManager } from './manage/commands.ts';
import type { DeviceRequest } from './create/spec.ts';
import { removeDeviceRecord, checkRecordDisposable } from './checks/ownership.ts';
import { listPairs } from './pairs.ts';
import { NameLock } from './name-lock.ts';
import { checkNoSuspendedLower, checkRestartable, type DataThread } from '../legs/stack.ts';
import type { DeviceContext } from './context.ts';
import { startRecordedDevice } from './assemble/activate.ts';
import { describeEvent, type EventData } from '../../core/control/event-text.ts';
import { describeDeviceReason } from '../../core/control/device-text.ts';
import { toErrorInfo } from '../os/system-error.ts';

/** Clients of a removed device get this long for what they have under way. */
const REMOVE_DRAIN_MS = 5000;
type DetachCallback = () => Promise<void>;

export interface ManagerOptions extends Omit<
  DeviceContext,
  'onEvent' | 'onLegInactive' | 'onWorkerDeath' | 'stack'
> {
  readonly server: NbdServer;
  /** Something that an operator wants to know has happened. */
  publishEvent(event: EventStatus): void;
  readonly log: Log;
  /** The devices of the config file, as it would make them anew. */
  configured(): readonly DeviceRequest[];
  /** Where clients find an export; null: nowhere that can be named. */
  getUri(name: string): string | null;
  /** The /dev/nbdN by which this machine may write to it, connected now or not. */
  getAttachedPath(name: string): string | undefined;
}

export class DeviceManager {
  private readonly options: ManagerOptions;
  private readonly context: DeviceContext;
  private readonly devices = new DeviceRegistry();
  private readonly nameLock = new NameLock();
  private readonly notifier = new ChangeNotifier();
  private readonly events: EventLog;
  readonly closing: ClosingDevices;

  constructor(options: ManagerOptions) {
    this.options = options;
    this.closing = new ClosingDevices(options.log);
    this.events = new EventLog(
      (event) => options.publishEvent(event),
      options.store?.eventsPath ?? null,
    );
    this.context = {
      ...options,
      stack: {
        find: (name) => this.findLower(name),
        listRunning: () => this.devices.listRunning(),
        colocate: (legs, targetThread) => this.colocate(legs, targetThread),
        getAttachedPath: (name) => options.getAttachedPath(name),
        checkMirrorUnclaimed: (setUuid, name) => this.devices.checkMirrorUnclaimed(setUuid, name),
        owners: options.server.owners,
      },
      onEvent: (name, event) => this.onMirrorEvent(name, event),
      onLegInactive: (name, leg) => this.onLegInactive(name, leg),
      onWorkerDeath: (name, reason) => this.onWorkerDeath(name, reason),
    };
  }

  /** @throws ControlError exists, and all that `createDevice` throws; nothing has changed then */
  async create(request: DeviceRequest): Promise<CreateResult> {
    const { name } = request;
    if (this.devices.has(name)) {
      throw new ControlError(
        'exists',
        `device ${name} already exists. Choose another name, or remove the device first: dmio remove ${name}`,
      );
    }
    checkRecordDisposable(this.options.store, name, request.content.kind === 'take');
    return this.withNameLock(name, async () => {
      const created = await createDevice(request, this.context);
      this.devices.set(name, created.device);
      this.publish(name, { kind: 'device-created', leg: null, how: 'created' });
      return created;
    });
  }

  /**
   * Starts a set that its legs know and this daemon does not, or that has lost the legs it had here; `name` null: as
   * the set is called.
   * @throws ControlError exists; bad-leg; would-lose-data; nothing has changed then
   */
  async assemble(
    paths: readonly string[],
    requestedName: string | null,
    options: AssembleOptions,
  ): Promise<AssembleResult> {
    for (const path of paths) this.checkNotServedToPeer(path);
    const opened = await openMirror(paths, options, this.context);
    const { mirrorName, mirrorUuid } = opened.plan.assembly.authoritative;
    try {
      await this.stopIfAllLegsLost(mirrorUuid);
      const { name, record } = this.devices.resolveAssembleTarget(
        mirrorUuid,
        mirrorName,
        requestedName,
      );
      checkRecordDisposable(this.options.store, name, options.force);
      return await this.withNameLock(name, async () => {
        const { device, leftOut } = await assembleDevice(name, opened, record, this.context);
        this.devices.set(name, device);
        this.options.log.info(
          { device: name, setUuid: mirrorUuid, legs: paths.join(' ') },
          'device assembled',
        );
        this.publish(name, { kind: 'device-created', leg: null, how: 'assembled' });
        return { device, leftOut };
      });
    } catch (error) {
      await opened.legs.close();
      throw error;
    }
  }

  /** A device that is a leg here cannot be looked at without disturbing who writes there; its export can. */
  private checkNotServedToPeer(leg: string): void {
    const name = parseStackedDeviceName(leg);
    const owner = name === undefined ? null : this.options.server.owners.getOwner(name);
    if (name === undefined || owner?.isConnected !== true) return;
    const address = shellQuote(this.options.getUri(name) ?? `nbd://HOST/${name}`);
    const hint = `To take it over, specify the leg by its NBD URI: ${address}`;
    throw new ControlError(
      'busy',
      `leg ${leg} is in use by a mirror on host ${owner.host}. ${hint}`,
    );
  }

  /** A mirror that can write to none of its legs makes room for who starts it from where they are now. */
  private async stopIfAllLegsLost(setUuid: string): Promise<void> {
    const device = this.devices
      .listRunning()
      .find(({ definition }) => definition.setUuid === setUuid);
    if (device === undefined || device.recordWriter === null || (await device.canWrite())) return;
    const { name, source, recordWriter } = device;
    await this.withNameLock(name, async () => {
      await checkNotInUse(device, true);
      await this.stop(device);
      this.addFailed(name, source, 'all legs of the device were lost', recordWriter.current, true);
    });
  }

  /** Takes back a creation of which nobody has heard yet: also the leg files it made. */
  async undoCreate(name: string): Promise<void> {
    const device = this.devices.get(name);
    if (device === undefined || device instanceof FailedDevice) return;
    await this.options.server.removeExport(name, 0);
    this.devices.delete(name);
    await device.rollBackCreate();
  }

  /**
   * Brings a device of the state directory back; one that cannot be is listed as failed.
   * @throws ControlError busy: somebody else is at work on the name
   */
  async restore(record: DeviceRecord): Promise<void> {
    await this.withNameLock(record.name, () => this.startFromRecord(record));
  }

  private async startFromRecord(record: DeviceRecord, thread?: DataThread): Promise<void> {
    const { name, source } = record;
    try {
      this.devices.set(name, await startRecordedDevice(record, this.context, thread));
      this.options.log.info({ device: name }, 'device started');
    } catch (error) {
      this.addFailed(name, source, error, record, true);
    }
  }

  /** @throws ControlError no-device; io: it is failed */
  checkRunning(name: string): void {
    this.devices.getRunning(name);
  }

  isFailed(name: string): boolean {
    return this.devices.getFailed(name) !== undefined;
  }

  /** It is failed, and may start when its legs are there. */
  isWaitingForLegs(name: string): boolean {
    return this.devices.getFailed(name)?.isTakenOver === false;
  }

  /**
   * Another try with a device that is failed. `makePlan`: from what; if it throws, that is why it is failed now.
   * @throws ControlError busy; why it is failed still
   */
  async retryStart(name: string, makePlan: () => DeviceRecord | DeviceRequest): Promise<void> {
    await this.withNameLock(name, async () => {
      const failed = this.devices.getFailed(name);
      if (failed === undefined) return;
      // Its legs are not free: the other data plane may still write there.
      if (failed.hasDied) this.devices.getRunning(name);
      let { record } = failed;
      try {
        const plan = makePlan();
        record = 'format' in plan ? plan : null;
        const device =
          'format' in plan
            ? await startRecordedDevice(plan, this.context)
            : (await createDevice(plan, this.context)).device;
        this.devices.set(name, device);
        this.publish(name, { kind: 'device-created', leg: null, how: 'restarted' });
      } catch (error) {
        this.addFailed(name, failed.source, error, record, failed.hasRecord);
        throw stillFailedError(name, error);
      }
    });
  }

  addFailed(
    name: string,
    source: DeviceSource,
    error: unknown,
    record: DeviceRecord | null,
    hasRecord: boolean,
  ): void {
    const failed = new FailedDevice(name, source, error, record, hasRecord);
    const { reason } = failed;
    const isNewError = this.devices.getFailed(name)?.reason !== reason;
    this.devices.set(name, failed);
    if (!isNewError) return;
    const cause = { code: 'start-failed', error: toErrorInfo(error) } as const;
    this.publish(name, { kind: 'device-failed', leg: null, cause });
  }

  /**
   * Takes a device away from its clients, by `drop` from the kernel too, and forgets it, as far as
   * checks/ownership.ts does. Its legs stay as they are.
   * @throws ControlError no-device; busy: clients are connected, would-lose-data: on record alone is where the
   *   legs' metadata is, and `force` is not given; io: it is stopped, but stays on record, and is listed as failed
   */
  async remove(
    name: string,
    force: boolean,
    detach: DetachCallback,
  ): Promise<DeviceRecord['mirror']> {
    const entry = this.devices.getOrThrow(name);
    if (entry instanceof FailedDevice) {
      await this.withNameLock(name, async () => {
        await detach();
        if (entry.hasRecord) await removeDeviceRecord(this.options, name, null, force);
        this.devices.delete(name);
        this.publish(name, { kind: 'device-removed', leg: null });
      });
      return entry.record?.mirror ?? null;
    }
    let lastState: DeviceRecord['mirror'] = null;
    await this.withNameLock(name, async () => {
      await checkNotInUse(entry, force);
      if (!force) await checkNoGrownLegs(entry);
      await detach();
      await this.stop(entry);
      const record = entry.recordWriter?.current ?? null;
      lastState = record?.mirror ?? null;
      try {
        await removeDeviceRecord(this.options, name, entry.recordWriter, force);
      } catch (error) {
        this.devices.set(name, new FailedDevice(name, entry.source, error, record, true));
        throw error;
      }
      this.publish(name, { kind: 'device-removed', leg: null });
    });
    return lastState ?? this.closing.finalStates.get(name) ?? null;
  }

  /**
   * Takes a device away, but keeps its record: the config file no longer names it, and may again.
   * False: clients are connected, it stays.
   * @throws ControlError busy: it is being changed, or a device below it is suspended
   */
  async stopKeepingRecord(name: string): Promise<boolean> {
    const entry = this.devices.getOrThrow(name);
    const isFailed = entry instanceof FailedDevice;
    if (!isFailed && (entry.connections > 0 || entry.holder !== null)) return false;
    await this.withNameLock(name, async () => {
      if (isFailed) {
        this.devices.delete(name);
        return;
      }
      await checkNoSuspendedLower(entry);
      await this.stop(entry);
    });
    return true;
  }

  /** Stops every device; what is on record stays. Clients are gone or are sent away. */
  async stopAll(drainMs: number): Promise<void> {
    await Promise.all(this.devices.listRunning().map((device) => device.stopLegChanges()));
    for (;;) {
      const running = this.devices.listRunning();
      if (running.length === 0) break;
      // Those on top first. One that could not let go of what it stands on does not keep that up.
      const topDevices = running.filter(({ holder }) => holder === null);
      const next = topDevices.length > 0 ? topDevices : running;
      await Promise.all(next.map((entry) => this.unexportAndClose(entry, drainMs)));
    }
    await withChangeTimeout(this.events.flush());
  }

  /** Of all devices, also those that are on their way out. */
  progress(): number {
    const running = this.devices.listRunning().reduce((sum, device) => sum + device.progress(), 0);
    return running + this.closing.progress();
  }

  /** @throws ControlError no-leg, busy */
  private findLower(name: string): Device {
    const entry = this.devices.get(name);
    if (entry === undefined)
      throw new ControlError('no-leg', `leg dm:${name}: device ${name} does not exist`);
    if (entry instanceof FailedDevice) {
      throw new ControlError(
        'no-leg',
        `leg dm:${name}: device ${name} has failed: ${entry.reason}`,
      );
    }
    if (this.nameLock.has(name)) {
      throw new ControlError(
        'busy',
        `leg dm:${name}: device ${name} is busy with another operation. Retry when it has finished`,
      );
    }
    const attached = this.options.getAttachedPath(name);
    if (attached !== undefined) {
      throw new ControlError('busy', `leg dm:${name}: device ${name} is attached as ${attached}`);
    }
    return entry;
  }

  /** Only the uring engine has threads to choose from. */
  private async colocate(legs: readonly string[], targetThread: DataThread | null): Promise<void> {
    let thread = targetThread;
    for (const leg of legs) {
      const entry = this.devices.get(parseStackedDeviceName(leg) ?? '');
      if (!(entry instanceof Device)) continue;
      const { placement } = entry.runner.getLowerInfo();
      thread ??= placement?.thread ?? null;
      if (placement === null || thread === null || placement.thread === thread) continue;
      await this.moveToThread(entry, thread);
    }
  }

  /** Stops a device that nobody uses, and starts it again in another thread, with all below it. */
  private async moveToThread(device: Device, thread: DataThread): Promise<void> {
    const { name, recordWriter } = device;
    // Whoever uses it is told so when it is borrowed.
    if (device.holder !== null || device.connections > 0 || recordWriter === null) return;
    if (this.options.getAttachedPath(name) !== undefined) return;
    checkRestartable(`dm:${name}`, device);
    await this.withNameLock(name, async () => {
      await this.stop(device);
      await this.startFromRecord(recordWriter.current, thread);
    });
  }

  /** A broken promise of ours in the device's own thread: it is down, the others serve. */
  private onWorkerDeath(name: string, reason: string): void {
    const entry = this.devices.get(name);
    if (entry instanceof Device) {
      this.options.exports.remove(name);
      const reason = describeDeviceReason({ code: 'data-plane-died' }, name);
      const hasRecord = entry.recordWriter !== null;
      this.devices.set(name, new FailedDevice(name, entry.source, reason, null, hasRecord, true));
    }
    const cause = { code: 'data-plane-died', detail: reason } as const;
    this.publish(name, { kind: 'device-failed', leg: null, cause });
  }

  has(name: string): boolean {
    return this.devices.has(name);
  }

  /** Nobody has the name, is about to have it, or to give it up. */
  isNameFree(name: string): boolean {
    return !this.devices.has(name) && !this.nameLock.has(name);
  }

  /** Those of the config file, whoever stands on others first. */
  get configured(): readonly string[] {
    const entries = [...this.devices.values()].filter(({ source }) => source === 'config');
    return entries.map(({ name }) => name).reverse();
  }

  /** `cells`: width of the region map; 0: none is wanted. */
  status(name?: string, cells = 0): Promise<readonly DeviceStatus[]> {
    return this.devices.query(name, (entry) =>
      entry.status(this.options.getUri(entry.name), cells),
    );
  }

  info(name?: string): Promise<readonly DeviceInfo[]> {
    return this.devices.query(name, (entry) => entry.info(this.options.getUri(entry.name)));
  }

  /** `name`: of a mirror that runs here or on another host. @throws ControlError no-device */
  pairs(name?: string): Promise<readonly Pair[]> {
    return listPairs(this.devices.listRunning(), this.options.server.owners, name);
  }

  tables(name?: string): Promise<LinesReport['devices']> {
    return this.devices.queryLines(name, 'printedTable');
  }

  statusLines(name?: string): Promise<LinesReport['devices']> {
    return this.devices.queryLines(name, 'statusLines');
  }

  async deps(name: string): Promise<readonly string[]> {
    return this.devices.getOrThrow(name).deps();
  }

  /**
   * Runs an action that changes the table, the size or the metadata of a device.
   * @throws ControlError unsupported if the device is read-only, and everything that `runExclusive` throws
   */
  async modify(...args: Parameters<DeviceManager['runExclusive']>): Promise<Device> {
    const [name] = args;
    this.checkModifiable(name);
    return this.runExclusive(...args);
  }

  /**
   * Runs an action while no other operation changes the device. This also works on a read-only device, so use it
   * only for actions that modify nothing, such as a suspend. `signal` cancels the action while it is still queued.
   * @throws ControlError no-device; io if the device has failed; busy; any error of the action
   */
  async runExclusive(
    name: string,
    action: (device: Device, context: DeviceContext) => Promise<void>,
    signal?: AbortSignal,
  ): Promise<Device> {
    const device = this.devices.getRunning(name);
    await this.withNameLock(name, () =>
      device.legManager.runExclusive(() => action(device, this.context), signal),
    );
    this.notifier.notify();
    return device;
  }

  async message(name: string, sector: number, words: readonly string[]): Promise<string> {
    return this.devices.getRunning(name).runner.call('message', { sector, words });
  }

  /**
   * The end begins: changes under way end first, and no other begins. Suspended devices go on, so that
   * clients get their answers, and changes theirs from the devices below.
   */
  async resumeAllForShutdown(): Promise<void> {
    const resumed = this.devices
      .listRunning()
      .map((device) => resumeForShutdown(device, this.options.log));
    await Promise.all([...resumed, withChangeTimeout(this.nameLock.close())]);
  }

  /**
   * What changes the legs of a device that serves.
   * @throws ControlError no-device; io: it is failed; unsupported: they are only read
   */
  getLegManager(name: string): LegManager {
    this.checkModifiable(name);
    return this.devices.getRunning(name).legManager;
  }

  /**
   * A device whose legs are open read-only keeps its data, legs, size and table until it is removed. Every command
   * that would change one of these goes through this check, because the layers below skip writes to such legs.
   * @throws ControlError no-device; io if the device has failed; unsupported if the device is read-only
   */
  private checkModifiable(name: string): void {
    if (!this.devices.getRunning(name).getCurrentLegs.isReadOnly) return;
    throw new ControlError(
      'unsupported',
      `cannot modify device ${name}: it is read-only. Remove the device and start it again ` +
        'without the read-only option first',
    );
  }

  /** @throws ControlError no-device, no-leg, busy, would-lose-data */
  async scrub(name: string, command: CallArgs<'scrub'>): Promise<ScrubReport> {
    const { legManager } = this.devices.getRunning(name);
    if (command.repair !== 'none') this.checkModifiable(name);
    const from = command.from === null ? null : await legManager.resolveLegName(command.from);
    const { scrub } = await this.call(name, 'scrub', { ...command, from });
    return { name, scrub };
  }

  /** @throws ControlError no-device, no-leg, bad-argument */
  async resync(name: string, command: CallArgs<'resync'>): Promise<ResyncReport> {
    this.checkModifiable(name);
    const { scrub: _, ...answer } = await this.call(name, 'resync', command);
    return { name, ...answer };
  }

  /** A device that could not be assembled has counted nothing. */
  async stats(name?: string, withLatencies = false): Promise<StatsReport> {
    const found = await this.devices.query(name, async (entry) => {
      if (entry instanceof FailedDevice && name === undefined) return [];
      return [{ name: entry.name, ...(await this.call(entry.name, 'stats', { withLatencies })) }];
    });
    return { timeMs: Date.now(), devices: found.flat() };
  }

  /** Events behind number `after`; waits for one, if there is none and it may. */
  async eventsSince(
    after: number,
    name: string | undefined,
    waitMs: number,
    signal: AbortSignal,
  ): Promise<EventsReport> {
    if (name !== undefined && !this.events.hasEventsFor(name)) this.devices.getOrThrow(name);
    const report = (): EventsReport => {
      const isGone = name !== undefined && this.isNameFree(name);
      return { ...this.events.listSince(after, name), isGone };
    };
    const hasUpdate = ({ events, isGone }: EventsReport): boolean => events.length > 0 || isGone;
    const check = (now = report()): EventsReport | null => (hasUpdate(now) ? now : null);
    return (await this.notifier.waitUntil(check, waitMs, signal)) ?? report();
  }

  /**
   * Fulfilled when `eventNr` has been passed, or without it when the device is in sync.
   * @throws ControlError no-device (also when it is removed meanwhile), timeout
   */
  wait(name: string, condition: WaitCondition, signal: AbortSignal): Promise<WaitReport> {
    return waitForDevice(() => this.devices.getOrThrow(name), condition, this.notifier, signal);
  }

  /** Calls `check` now and after every change to a device, until `durationMs` has passed or `signal` is aborted. */
  async watch(check: () => Promise<void>, durationMs: number, signal: AbortSignal): Promise<void> {
    await this.notifier.waitUntil(() => check().then(() => null), durationMs, signal);
  }

  private call<C extends CallName>(
    name: string,
    call: C,
    args: CallArgs<C>,
  ): Promise<CallValue<C>> {
    return this.devices.getRunning(name).runner.call(call, args);
  }

  /** Told as if it had happened now: nobody may have heard of it then. */
  private onLegInactive(device: string, { leg, state, cause }: LegStatus): void {
    this.publish(device, { kind: 'leg-failed', leg, cause, stateAtStart: state });
  }

  private onMirrorEvent(name: string, event: MirrorEvent): void {
    const entry = this.devices.get(name);
    if (entry instanceof Device) entry.onMirrorEvent(event);
    const { eventNr, ...data } = event;
    this.publish(name, data, eventNr);
  }

  private withNameLock<T>(name: string, action: () => Promise<T>): Promise<T> {
    return this.nameLock.withLock(name, () => {
      this.closing.checkNotClosing(name);
      return action();
    });
  }

  private async stop(device: Device): Promise<void> {
    await resumeForShutdown(device, this.options.log);
    await this.unexportAndClose(device, REMOVE_DRAIN_MS);
  }

  private async unexportAndClose(device: Device, drainMs: number): Promise<void> {
    const { name } = device;
    await this.options.server.removeExport(name, drainMs);
    this.devices.delete(name);
    this.notifier.notify();
    await this.closing.close(device);
  }

  /** Logs and stores an event, and wakes its listeners. `eventNr` is 0 for events that no mirror has numbered. */
  private publish(device: string, event: EventData, eventNr = 0): void {
    const { kind, leg, ...details } = event;
    const message = describeEvent(event, device);
    const fields = { device, event: kind, eventNr, ...(leg !== null && { leg }) };
    this.options.log[EVENT_LOG_LEVELS[kind] ?? 'info'](fields, message);
    this.events.add({ device, eventNr, kind, leg, message, details });
    this.notifier.notify();
  }
}
