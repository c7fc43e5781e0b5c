/** All devices of a daemon, by name: those that serve and those that could not be assembled. */
import { ControlError } from '../../core/control/error.ts';
import { lowerNameOf } from '../../core/control/leg-name.ts';
import { shellWord } from '../../core/control/shell-quote.ts';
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
import { buildNew, type Built } from './create/create.ts';
import type { CallArgs, CallName, CallValue } from '../runtime/rpc.ts';
import { Changes, waitFor, type Wanted } from './change-notifier.ts';
import { Device } from './device.ts';
import { DeviceList } from './registry.ts';
import { FailedDevice, stillFailed } from './failed-device.ts';
import { ClosingDevices, refuseInUse, inTime, wake } from './close.ts';
import { buildOpened, openSet, type Assembly, type AssembleOptions } from './assemble/assemble.ts';
import { refuseGrown } from './checks/grown-legs.ts';
import type { LegChanges } from './manage/commands.ts';
import type { DeviceRequest } from './create/spec.ts';
import { forget, refuseForgetting } from './checks/ownership.ts';
import { pairsOf } from './pairs.ts';
import { ReservedNames } from './name-lock.ts';
import { refuseHeld, refuseRestart, type DataThread } from '../legs/stack.ts';
import type { BuildContext } from './context.ts';
import { buildRecorded } from './assemble/activate.ts';
import { describeEvent, type EventData } from '../../core/control/event-text.ts';
import { describeDeviceReason } from '../../core/control/device-text.ts';
import { toErrorInfo } from '../os/system-error.ts';

/** Clients of a removed device get this long for what they have under way. */
const REMOVE_DRAIN_MS = 5000;
type Drop = () => Promise<void>;

export interface ManagerOptions extends Omit<
  BuildContext,
  'onEvent' | 'onLegOut' | 'onDeath' | 'stack'
> {
  readonly server: NbdServer;
  /** Something that an operator wants to know has happened. */
  announce(event: EventStatus): void;
  readonly log: Log;
  /** The devices of the config file, as it would make them anew. */
  configured(): readonly DeviceRequest[];
  /** Where clients find an export; null: nowhere that can be named. */
  uriOf(name: string): string | null;
  /** The /dev/nbdN by which this machine may write to it, connected now or not. */
  attachedAs(name: string): string | undefined;
}

export class DeviceManager {
  private readonly options: ManagerOptions;
  private readonly context: BuildContext;
  private readonly devices = new DeviceList();
  private readonly reserved = new ReservedNames();
  private readonly changes = new Changes();
  private readonly events: EventLog;
  readonly closing: ClosingDevices;

  constructor(options: ManagerOptions) {
    this.options = options;
    this.closing = new ClosingDevices(options.log);
    this.events = new EventLog(
      (event) => options.announce(event),
      options.store?.eventsPath ?? null,
    );
    this.context = {
      ...options,
      stack: {
        find: (name) => this.findLower(name),
        running: () => this.devices.running(),
        gather: (legs, into) => this.gather(legs, into),
        attachedAs: (name) => options.attachedAs(name),
        refuseOtherOf: (setUuid, name) => this.devices.refuseOtherOf(setUuid, name),
        owners: options.server.owners,
      },
      onEvent: (name, event) => this.heard(name, event),
      onLegOut: (name, leg) => this.startedWithout(name, leg),
      onDeath: (name, why) => this.deviceDied(name, why),
    };
  }

  /** @throws ControlError exists, and all that `buildNew` throws; nothing has changed then */
  async create(request: DeviceRequest): Promise<Built> {
    const { name } = request;
    if (this.devices.has(name)) {
      throw new ControlError(
        'exists',
        `device ${name} already exists. Choose another name, or remove the device first: dmio remove ${name}`,
      );
    }
    refuseForgetting(this.options.store, name, request.content.kind === 'take');
    return this.reserving(name, async () => {
      const built = await buildNew(request, this.context);
      this.devices.set(name, built.device);
      this.publish(name, { kind: 'device-created', leg: null, how: 'created' });
      return built;
    });
  }

  /**
   * Starts a set that its legs know and this daemon does not, or that has lost the legs it had here; `name` null: as
   * the set is called.
   * @throws ControlError exists; bad-leg; would-lose-data; nothing has changed then
   */
  async assemble(
    paths: readonly string[],
    asked: string | null,
    options: AssembleOptions,
  ): Promise<Assembly> {
    for (const path of paths) this.refuseServed(path);
    const found = await openSet(paths, options, this.context);
    const { setName, setUuid } = found.plan.assembly.ruler;
    try {
      await this.stopLost(setUuid);
      const { name, record } = this.devices.placeOfSet(setUuid, setName, asked);
      refuseForgetting(this.options.store, name, options.force);
      return await this.reserving(name, async () => {
        const { device, leftOut } = await buildOpened(name, found, record, this.context);
        this.devices.set(name, device);
        this.options.log.info({ device: name, setUuid, legs: paths.join(' ') }, 'device assembled');
        this.publish(name, { kind: 'device-created', leg: null, how: 'assembled' });
        return { device, leftOut };
      });
    } catch (error) {
      await found.legs.close();
      throw error;
    }
  }

  /** A device that is a leg here cannot be looked at without disturbing who writes there; its export can. */
  private refuseServed(leg: string): void {
    const name = lowerNameOf(leg);
    const owner = name === undefined ? null : this.options.server.owners.of(name);
    if (name === undefined || owner?.isConnected !== true) return;
    const address = shellWord(this.options.uriOf(name) ?? `nbd://HOST/${name}`);
    const way = `To take it over, specify the leg by its NBD URI: ${address}`;
    throw new ControlError(
      'busy',
      `leg ${leg} is in use by a mirror on host ${owner.host}. ${way}`,
    );
  }

  /** A mirror that can write to none of its legs makes room for who starts it from where they are now. */
  private async stopLost(setUuid: string): Promise<void> {
    const device = this.devices.running().find(({ identity }) => identity.setUuid === setUuid);
    if (device === undefined || device.recorder === null || (await device.canWrite())) return;
    const { name, source, recorder } = device;
    await this.reserving(name, async () => {
      await refuseInUse(device, true);
      await this.stop(device);
      this.addFailed(name, source, 'all legs of the device were lost', recorder.current, true);
    });
  }

  /** Takes back a creation of which nobody has heard yet: also the leg files it made. */
  async undoCreate(name: string): Promise<void> {
    const device = this.devices.get(name);
    if (device === undefined || device instanceof FailedDevice) return;
    await this.options.server.removeExport(name, 0);
    this.devices.delete(name);
    await device.abandon();
  }

  /**
   * Brings a device of the state directory back; one that cannot be is listed as failed.
   * @throws ControlError busy: somebody else is at work on the name
   */
  async restore(record: DeviceRecord): Promise<void> {
    await this.reserving(record.name, () => this.bringBack(record));
  }

  private async bringBack(record: DeviceRecord, thread?: DataThread): Promise<void> {
    const { name, source } = record;
    try {
      this.devices.set(name, await buildRecorded(record, this.context, thread));
      this.options.log.info({ device: name }, 'device started');
    } catch (error) {
      this.addFailed(name, source, error, record, true);
    }
  }

  /** @throws ControlError no-device; io: it is failed */
  refuseFailed(name: string): void {
    this.devices.serving(name);
  }

  isFailed(name: string): boolean {
    return this.devices.failed(name) !== undefined;
  }

  /** It is failed, and may start when its legs are there. */
  awaitsLegs(name: string): boolean {
    return this.devices.failed(name)?.isTakenOver === false;
  }

  /**
   * Another try with a device that is failed. `makePlan`: from what; if it throws, that is why it is failed now.
   * @throws ControlError busy; why it is failed still
   */
  async startAgain(name: string, makePlan: () => DeviceRecord | DeviceRequest): Promise<void> {
    await this.reserving(name, async () => {
      const failed = this.devices.failed(name);
      if (failed === undefined) return;
      // Its legs are not free: the other data plane may still write there.
      if (failed.hasDied) this.devices.serving(name);
      let { record } = failed;
      try {
        const plan = makePlan();
        record = 'format' in plan ? plan : null;
        const device =
          'format' in plan
            ? await buildRecorded(plan, this.context)
            : (await buildNew(plan, this.context)).device;
        this.devices.set(name, device);
        this.publish(name, { kind: 'device-created', leg: null, how: 'restarted' });
      } catch (error) {
        this.addFailed(name, failed.source, error, record, failed.isOnRecord);
        throw stillFailed(name, error);
      }
    });
  }

  addFailed(
    name: string,
    source: DeviceSource,
    error: unknown,
    record: DeviceRecord | null,
    isOnRecord: boolean,
  ): void {
    const failed = new FailedDevice(name, source, error, record, isOnRecord);
    const { reason } = failed;
    const isNews = this.devices.failed(name)?.reason !== reason;
    this.devices.set(name, failed);
    if (!isNews) return;
    const cause = { code: 'start-failed', error: toErrorInfo(error) } as const;
    this.publish(name, { kind: 'device-failed', leg: null, cause });
  }

  /**
   * Takes a device away from its clients, by `drop` from the kernel too, and forgets it, as far as
   * checks/ownership.ts does. Its legs stay as they are.
   * @throws ControlError no-device; busy: clients are connected, would-lose-data: on record alone is where the
   *   legs' metadata is, and `force` is not given; io: it is stopped, but stays on record, and is listed as failed
   */
  async remove(name: string, force: boolean, drop: Drop): Promise<DeviceRecord['mirror']> {
    const entry = this.devices.known(name);
    if (entry instanceof FailedDevice) {
      await this.reserving(name, async () => {
        await drop();
        if (entry.isOnRecord) await forget(this.options, name, null, force);
        this.devices.delete(name);
        this.publish(name, { kind: 'device-removed', leg: null });
      });
      return entry.record?.mirror ?? null;
    }
    let last: DeviceRecord['mirror'] = null;
    await this.reserving(name, async () => {
      await refuseInUse(entry, force);
      if (!force) await refuseGrown(entry);
      await drop();
      await this.stop(entry);
      const record = entry.recorder?.current ?? null;
      last = record?.mirror ?? null;
      try {
        await forget(this.options, name, entry.recorder, force);
      } catch (error) {
        this.devices.set(name, new FailedDevice(name, entry.source, error, record, true));
        throw error;
      }
      this.publish(name, { kind: 'device-removed', leg: null });
    });
    return last ?? this.closing.last.get(name) ?? null;
  }

  /**
   * Takes a device away, but keeps its record: the config file no longer names it, and may again.
   * False: clients are connected, it stays.
   * @throws ControlError busy: it is being changed, or a device below it is suspended
   */
  async retire(name: string): Promise<boolean> {
    const entry = this.devices.known(name);
    const isFailed = entry instanceof FailedDevice;
    if (!isFailed && (entry.connections > 0 || entry.holder !== null)) return false;
    await this.reserving(name, async () => {
      if (isFailed) {
        this.devices.delete(name);
        return;
      }
      await refuseHeld(entry);
      await this.stop(entry);
    });
    return true;
  }

  /** Stops every device; what is on record stays. Clients are gone or are sent away. */
  async stopAll(drainMs: number): Promise<void> {
    await Promise.all(this.devices.running().map((device) => device.endChanges()));
    for (;;) {
      const running = this.devices.running();
      if (running.length === 0) break;
      // Those on top first. One that could not let go of what it stands on does not keep that up.
      const tops = running.filter(({ holder }) => holder === null);
      const next = tops.length > 0 ? tops : running;
      await Promise.all(next.map((entry) => this.takeAway(entry, drainMs)));
    }
    await inTime(this.events.settled());
  }

  /** Of all devices, also those that are on their way out. */
  progress(): number {
    const running = this.devices.running().reduce((sum, device) => sum + device.progress(), 0);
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
    if (this.reserved.has(name)) {
      throw new ControlError(
        'busy',
        `leg dm:${name}: device ${name} is busy with another operation. Retry when it has finished`,
      );
    }
    const attached = this.options.attachedAs(name);
    if (attached !== undefined) {
      throw new ControlError('busy', `leg dm:${name}: device ${name} is attached as ${attached}`);
    }
    return entry;
  }

  /** Only the uring engine has threads to choose from. */
  private async gather(legs: readonly string[], into: DataThread | null): Promise<void> {
    let thread = into;
    for (const leg of legs) {
      const entry = this.devices.get(lowerNameOf(leg) ?? '');
      if (!(entry instanceof Device)) continue;
      const { place } = entry.runner.below();
      thread ??= place?.thread ?? null;
      if (place === null || thread === null || place.thread === thread) continue;
      await this.move(entry, thread);
    }
  }

  /** Stops a device that nobody uses, and starts it again in another thread, with all below it. */
  private async move(device: Device, thread: DataThread): Promise<void> {
    const { name, recorder } = device;
    // Whoever uses it is told so when it is borrowed.
    if (device.holder !== null || device.connections > 0 || recorder === null) return;
    if (this.options.attachedAs(name) !== undefined) return;
    refuseRestart(`dm:${name}`, device);
    await this.reserving(name, async () => {
      await this.stop(device);
      await this.bringBack(recorder.current, thread);
    });
  }

  /** A broken promise of ours in the device's own thread: it is down, the others serve. */
  private deviceDied(name: string, why: string): void {
    const entry = this.devices.get(name);
    if (entry instanceof Device) {
      this.options.exports.remove(name);
      const reason = describeDeviceReason({ code: 'data-plane-died' }, name);
      const isOnRecord = entry.recorder !== null;
      this.devices.set(name, new FailedDevice(name, entry.source, reason, null, isOnRecord, true));
    }
    const cause = { code: 'data-plane-died', detail: why } as const;
    this.publish(name, { kind: 'device-failed', leg: null, cause });
  }

  has(name: string): boolean {
    return this.devices.has(name);
  }

  /** Nobody has the name, is about to have it, or to give it up. */
  isFree(name: string): boolean {
    return !this.devices.has(name) && !this.reserved.has(name);
  }

  /** Those of the config file, whoever stands on others first. */
  get configured(): readonly string[] {
    const entries = [...this.devices.values()].filter(({ source }) => source === 'config');
    return entries.map(({ name }) => name).reverse();
  }

  /** `cells`: width of the region map; 0: none is wanted. */
  status(name?: string, cells = 0): Promise<readonly DeviceStatus[]> {
    return this.devices.ask(name, (entry) => entry.status(this.options.uriOf(entry.name), cells));
  }

  info(name?: string): Promise<readonly DeviceInfo[]> {
    return this.devices.ask(name, (entry) => entry.info(this.options.uriOf(entry.name)));
  }

  /** `name`: of a mirror that runs here or on another host. @throws ControlError no-device */
  pairs(name?: string): Promise<readonly Pair[]> {
    return pairsOf(this.devices.running(), this.options.server.owners, name);
  }

  tables(name?: string): Promise<LinesReport['devices']> {
    return this.devices.lines(name, 'printedTable');
  }

  statusLines(name?: string): Promise<LinesReport['devices']> {
    return this.devices.lines(name, 'statusLines');
  }

  async deps(name: string): Promise<readonly string[]> {
    return this.devices.known(name).deps();
  }

  /**
   * Changes the tables of a device, or the flow of its bios; `signal`: as for `LegChanges`.
   * @throws ControlError no-device; io: it is failed; busy; what the change refuses
   */
  async change(
    name: string,
    work: (device: Device, context: BuildContext) => Promise<void>,
    signal?: AbortSignal,
  ): Promise<Device> {
    const device = this.devices.serving(name);
    await this.reserving(name, () =>
      device.changes.inTurn(() => work(device, this.context), signal),
    );
    this.changes.happened();
    return device;
  }

  async message(name: string, sector: number, words: readonly string[]): Promise<string> {
    return this.devices.serving(name).runner.call('message', { sector, words });
  }

  /**
   * The end begins: changes under way end first, and no other begins. Suspended devices go on, so that
   * clients get their answers, and changes theirs from the devices below.
   */
  async wakeAll(): Promise<void> {
    const awake = this.devices.running().map((device) => wake(device, this.options.log));
    await Promise.all([...awake, inTime(this.reserved.end())]);
  }

  /**
   * What changes the legs of a device that serves.
   * @throws ControlError no-device; io: it is failed; unsupported: they are only read
   */
  legsOf(name: string): LegChanges {
    const { changes, legs } = this.devices.serving(name);
    if (!legs.isReadOnly) return changes;
    throw new ControlError(
      'unsupported',
      `cannot change the legs of device ${name}: the device is read-only`,
    );
  }

  /** @throws ControlError no-device, no-leg, busy, would-lose-data */
  async scrub(name: string, order: CallArgs<'scrub'>): Promise<ScrubReport> {
    const { changes } = this.devices.serving(name);
    const from = order.from === null ? null : await changes.called(order.from);
    const { scrub } = await this.call(name, 'scrub', { ...order, from });
    return { name, scrub };
  }

  /** @throws ControlError no-device, no-leg, bad-argument */
  async resync(name: string, order: CallArgs<'resync'>): Promise<ResyncReport> {
    const { scrub: _, ...answer } = await this.call(name, 'resync', order);
    return { name, ...answer };
  }

  /** A device that could not be assembled has counted nothing. */
  async stats(name?: string, withLatencies = false): Promise<StatsReport> {
    const found = await this.devices.ask(name, async (entry) => {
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
    if (name !== undefined && !this.events.isOf(name)) this.devices.known(name);
    const report = (): EventsReport => {
      const isGone = name !== undefined && this.isFree(name);
      return { ...this.events.since(after, name), isGone };
    };
    const isNews = ({ events, isGone }: EventsReport): boolean => events.length > 0 || isGone;
    const look = (now = report()): EventsReport | null => (isNews(now) ? now : null);
    return (await this.changes.until(look, waitMs, signal)) ?? report();
  }

  /**
   * Fulfilled when `eventNr` has been passed, or without it when the device is in sync.
   * @throws ControlError no-device (also when it is removed meanwhile), timeout
   */
  wait(name: string, wanted: Wanted, signal: AbortSignal): Promise<WaitReport> {
    return waitFor(() => this.devices.known(name), wanted, this.changes, signal);
  }

  /** Calls `check` now and after every change to a device, until `durationMs` has passed or `signal` is aborted. */
  async watch(check: () => Promise<void>, durationMs: number, signal: AbortSignal): Promise<void> {
    await this.changes.until(() => check().then(() => null), durationMs, signal);
  }

  private call<C extends CallName>(
    name: string,
    call: C,
    args: CallArgs<C>,
  ): Promise<CallValue<C>> {
    return this.devices.serving(name).runner.call(call, args);
  }

  /** Told as if it had happened now: nobody may have heard of it then. */
  private startedWithout(device: string, { leg, state, cause }: LegStatus): void {
    this.publish(device, { kind: 'leg-failed', leg, cause, stateAtStart: state });
  }

  private heard(name: string, event: MirrorEvent): void {
    const entry = this.devices.get(name);
    if (entry instanceof Device) entry.heard(event);
    const { eventNr, ...data } = event;
    this.publish(name, data, eventNr);
  }

  private reserving<T>(name: string, work: () => Promise<T>): Promise<T> {
    return this.reserved.during(name, () => {
      this.closing.refuse(name);
      return work();
    });
  }

  private async stop(device: Device): Promise<void> {
    await wake(device, this.options.log);
    await this.takeAway(device, REMOVE_DRAIN_MS);
  }

  private async takeAway(device: Device, drainMs: number): Promise<void> {
    const { name } = device;
    await this.options.server.removeExport(name, drainMs);
    this.devices.delete(name);
    this.changes.happened();
    await this.closing.close(device);
  }

  /** Logs and stores an event, and wakes its listeners. `eventNr` is 0 for events that no mirror has numbered. */
  private publish(device: string, event: EventData, eventNr = 0): void {
    const { kind, leg, ...details } = event;
    const message = describeEvent(event, device);
    const fields = { device, event: kind, eventNr, ...(leg !== null && { leg }) };
    this.options.log[EVENT_LOG_LEVELS[kind] ?? 'info'](fields, message);
    this.events.add({ device, eventNr, kind, leg, message, details });
    this.changes.happened();
  }
}
