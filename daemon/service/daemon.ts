/** A running daemon: devices, NBD listeners, control socket; put together, reloaded, taken down. */
import { tmpdir } from 'node:os';
import { dirname } from 'node:path';
import { createNodeLoop } from '../os/node-loop.ts';
import { allocateAligned } from '../os/aligned-memory.ts';
import { ExportTable } from '../../core/export/export-table.ts';
import { NODE_CLOCK } from '../os/clock.ts';
import type { Config } from '../config/schema.ts';
import { selectEngine, type EngineName, type EngineOption } from '../uring/select-engine.ts';
import {
  describeConfigDrift,
  needsRestart,
  resolveStartSource,
  configToDeviceRequest,
} from '../config/devices.ts';
import { createCommandHandler } from '../control/commands.ts';
import { Attachments } from '../attach/attachments.ts';
import { reconfigureNbd } from '../attach/kernel-nbd.ts';
import { NbdSysfs } from '../attach/nbd-sysfs.ts';
import { getAttachStatePath } from '../attach/attach-state.ts';
import { ControlServer } from '../control/server.ts';
import { LateLegWatcher } from '../devices/assemble/late-legs.ts';
import { DeviceManager } from '../devices/manager.ts';
import type { ReAddPolicy } from '../devices/manage/auto-re-add.ts';
import { isTombstoneName } from '../state/tombstones.ts';
import { StatsHistory } from '../monitoring/stats-history.ts';
import { HookRunner } from '../monitoring/hooks.ts';
import { listSpecPaths, type DeviceRequest } from '../devices/create/spec.ts';
import {
  DEFAULT_NETWORK,
  requiresTls,
  buildAccessPolicy,
  checkPlainTcpAllowed,
} from '../config/network.ts';
import { getTlsFiles, getTlsModeName, type NetworkSettings } from '../config/network.ts';
import { formatClientUri } from '../net/listen.ts';
import type { DaemonLog } from '../log/log.ts';
import { collectMetricsPage, type MetricsAddress } from '../monitoring/metrics.ts';
import { MetricsServer } from '../monitoring/metrics-server.ts';
import { formatAddress } from '../net/address.ts';
import type { ListenAddress } from '../net/address.ts';
import { NbdServer } from '../net/server.ts';
import { DEFAULT_SERVER_LIMITS, type ServerLimits } from '../net/limits.ts';
import { openConnectionLedger } from '../remote/ledger.ts';
import { loadTlsCredentials } from '../tls/credentials.ts';
import { TlsTerminator } from '../tls/terminator.ts';
import { setThreadLimits } from '../worker/threads.ts';
import { withReservedFds } from '../os/reserve-fds.ts';
import { removeStaleSocket } from '../os/stale-socket.ts';
import { StateStore } from '../state/store.ts';
import type { LoadedRecord } from '../state/store.ts';
import { tryListTablePaths } from '../table/table.ts';
import { describeError } from '../os/system-error.ts';
import { isUnconfirmedKey } from '../state/leg-keys.ts';
import { withChangeTimeout } from '../devices/close.ts';
import { startConcurrently } from '../devices/assemble/start-order.ts';

/** Requests under way get this long when the daemon ends. */
const DRAIN_MS = 5000;

export interface DaemonSettings {
  /** Null: nobody may command it. */
  readonly control: string | null;
  /** Null: nothing is remembered. */
  readonly stateDir: string | null;
  readonly listen: readonly ListenAddress[];
  /** Where the metrics page is; null: nowhere. */
  readonly metrics: MetricsAddress | null;
  readonly devices: Config['device'];
  readonly engine: EngineOption;
  readonly autoReAdd: ReAddPolicy;
  /** Absent: everybody on this machine, in the clear. */
  readonly network?: NetworkSettings;
  readonly hooks?: Config['hooks'];
  /** Absent: those of this machine. */
  readonly nbdBlocks?: NbdSysfs;
  /** A device to make before anybody can connect, unless it is on record. Its failure is the start's. */
  readonly initialDevice: DeviceRequest | null;
}

export class Daemon {
  readonly manager: DeviceManager;
  private readonly history: StatsHistory;
  private readonly lateLegs: LateLegWatcher;
  readonly server: NbdServer;
  private readonly log: DaemonLog;
  private readonly attachments: Attachments;
  private readonly hooks: HookRunner;
  private readonly engine: EngineName;
  private readonly store: StateStore | null;
  private readonly tls: TlsTerminator | undefined;
  private devices: Config['device'];
  private network: NetworkSettings;
  /** Where clients find us, as bound. */
  readonly addresses: ListenAddress[] = [];
  private control: ControlServer | null = null;
  private metrics: MetricsServer | null = null;
  private stopping: Promise<void> | undefined;

  private constructor(
    settings: DaemonSettings,
    store: StateStore | null,
    engine: EngineName,
    log: DaemonLog,
  ) {
    const exports = new ExportTable();
    this.log = log;
    this.engine = engine;
    this.store = store;
    this.devices = settings.devices;
    this.network = settings.network ?? DEFAULT_NETWORK;
    const { network } = this;
    this.tls =
      getTlsModeName(network) === 'off'
        ? undefined
        : new TlsTerminator(loadTlsCredentials(getTlsFiles(network)));
    const limits = toServerLimits(network);
    setThreadLimits(limits);
    this.server = new NbdServer({
      exports,
      log,
      policy: buildAccessPolicy(network),
      ...(this.tls !== undefined && { tls: this.tls }),
      limits,
      ownerStore: store?.owners,
    });
    this.hooks = new HookRunner(settings.hooks, log);
    this.manager = new DeviceManager({
      environment: { loop: createNodeLoop(), clock: NODE_CLOCK, log, allocate: allocateAligned },
      exports,
      store,
      engine,
      reAddPolicy: settings.autoReAdd,
      server: this.server,
      log,
      configured: () =>
        Object.entries(this.devices).map(([name, config]) => configToDeviceRequest(name, config)),
      getUri: (name) => this.findClientUri(name),
      getAttachedPath: (name) => this.attachments.findWritableNbdPath(name),
      publishEvent: (event) => this.hooks.fire(event),
    });
    this.history = new StatsHistory((name) => this.manager.stats(name));
    this.lateLegs = new LateLegWatcher({
      manager: this.manager,
      log,
      retryStart: (name) => this.restartDevice(name),
    });
    const { control, stateDir } = settings;
    this.attachments = new Attachments({
      server: this.server,
      exports,
      sysfs: settings.nbdBlocks ?? new NbdSysfs(),
      log,
      socketDir: control === null ? tmpdir() : dirname(control),
      statePath: stateDir === null ? null : getAttachStatePath(stateDir),
      reconfigure: reconfigureNbd,
    });
  }

  /**
   * Starts everything. The control socket comes last: who can connect finds a daemon that serves.
   * What fails to start takes down what has started; a device that fails is only listed as such.
   * `starting` is told which device is waited for.
   * @throws ControlError
   */
  static async start(
    settings: DaemonSettings,
    log: DaemonLog,
    onDeviceStarting: (device: string) => void = () => undefined,
  ): Promise<Daemon> {
    const { control, stateDir } = settings;
    const engine = await selectEngine(settings.engine);
    if (control !== null) await removeStaleSocket(control, 'control socket');
    const store = stateDir === null ? null : StateStore.open(stateDir);
    if (stateDir !== null) openConnectionLedger(stateDir, log);
    const daemon = new Daemon(settings, store, engine.name, log);
    try {
      daemon.attachments.loadState();
      // A name may have two addresses.
      const sockets = 1 + 2 * (settings.listen.length + (settings.metrics === null ? 0 : 1));
      await withReservedFds(sockets, () => daemon.startDevices(onDeviceStarting));
      daemon.attachments.reconnectAll();
      await daemon.startServing(settings);
      log.info(engine.fields, engine.message);
      return daemon;
    } catch (error) {
      await daemon.stop();
      throw error;
    }
  }

  /** The first address a client can be told, for this export. */
  findClientUri(name: string): string | null {
    for (const address of this.addresses) {
      const uri = formatClientUri(address, name, requiresTls(this.network, name, address));
      if (uri !== null) return uri;
    }
    return null;
  }

  /** Takes over a changed config file as far as that is safe; logs what has to wait for a restart. */
  async reload(config: Config): Promise<void> {
    if (this.stopping !== undefined) return;
    const { log } = this;
    const before = this.devices;
    this.devices = config.device;
    this.hooks.setConfig(config.hooks);
    for (const name of this.manager.configured) {
      const device = config.device[name];
      if (device === undefined) await this.removeUnconfigured(name);
      else
        this.reportConfigChange(
          name,
          device,
          serializeWithoutAccess(before[name]) !== serializeWithoutAccess(device),
        );
    }
    this.reloadNetwork(config);
    const getLegs = (name: string): readonly string[] => {
      const device = config.device[name];
      return device === undefined ? [] : listSpecPaths(device);
    };
    await startConcurrently(Object.keys(config.device), getLegs, async (name) => {
      const device = config.device[name];
      const isWanted = device !== undefined && this.manager.isNameFree(name);
      if (this.stopping !== undefined || !isWanted) return;
      await this.startConfigured(name, device, this.store?.find(name));
      this.lateLegs.watch(name, getLegs(name));
    });
    const restartOnlyKeys =
      'control, state-dir, listen, socket-mode, metrics, engine, auto-re-add and re-add-delay';
    log.info({}, `config file reloaded; changes to ${restartOnlyKeys} require a restart`);
  }

  private reportConfigChange(
    name: string,
    device: Config['device'][string],
    hasChanged: boolean,
  ): void {
    const warn = (message: string): void => this.log.warn({ device: name }, message);
    try {
      const stored = this.store?.find(name);
      const difference = describeConfigDrift(device, stored);
      if (difference !== undefined) warn(difference);
      if (!hasChanged) return;
      if (this.manager.isFailed(name)) {
        warn(
          `the configuration of this failed device has changed. To start it again, run: dmio resume ${name}`,
        );
      } else if (stored === undefined || needsRestart(device, stored)) {
        warn('the configuration of this device has changed; the change requires a restart');
      }
    } catch (error) {
      // Its record cannot be read, perhaps; the rest of the file counts all the same.
      this.log.warn(
        { device: name },
        `cannot compare the device with the config file: ${describeError(error)}`,
      );
    }
  }

  /** It has left the config file. Where it cannot go yet the next reload tries again. */
  private async removeUnconfigured(name: string): Promise<void> {
    let reason = 'clients are connected';
    try {
      const isAttached = this.attachments.listNbdPaths(name).length > 0;
      if (!isAttached && (await this.manager.stopKeepingRecord(name))) return;
    } catch (error) {
      reason = describeError(error);
    }
    this.log.warn(
      { device: name },
      `the device is no longer in the config file, but cannot be stopped: ${reason}`,
    );
  }

  /**
   * Rules and certificates count from now on, for clients to come. Where the mode of TLS is another in
   * the file the [tls] that runs stays as a whole: who needs more than it gives is refused.
   */
  private reloadNetwork(config: Config): void {
    const before = this.network;
    const fromConfigFile = toNetworkSettings(config, before.config['allow-plain-tcp'] === true);
    const [currentMode, configuredMode] = [getTlsModeName(before), getTlsModeName(fromConfigFile)];
    const tls = currentMode === configuredMode ? fromConfigFile.config.tls : before.config.tls;
    const after = {
      config: { ...fromConfigFile.config, tls },
      devices: this.collectDeviceRules(),
    };
    if (currentMode !== configuredMode) {
      const note = 'the new access rules and limits apply now';
      this.log.warn(
        { wanted: configuredMode },
        `changes to [tls] require a restart, so TLS remains ${currentMode}; ${note}`,
      );
    }
    try {
      this.tls?.reload(loadTlsCredentials(getTlsFiles(after)));
    } catch (error) {
      this.log.error(
        { reason: describeError(error) },
        'cannot reload the certificates; keeping the previous ones',
      );
    }
    this.network = after;
    this.server.setPolicy(buildAccessPolicy(after));
    this.reloadLimits(toServerLimits(after));
  }

  /** Of the config file; a device that has left it, but not its clients, keeps its own. */
  private collectDeviceRules(): NetworkSettings['devices'] {
    const running = new Set(this.manager.configured);
    const rules = Object.entries(this.network.devices).filter(([name]) => running.has(name));
    return { ...Object.fromEntries(rules), ...this.devices };
  }

  /** Those of a device that has gone are not the next one's of that name. */
  private pruneDeviceRules(): void {
    this.network = { ...this.network, devices: this.collectDeviceRules() };
    this.server.setPolicy(buildAccessPolicy(this.network));
  }

  private reloadLimits(limits: ServerLimits): void {
    const connectionSlots = setThreadLimits(limits);
    if (connectionSlots < limits.maxConnections) {
      this.log.warn(
        { places: connectionSlots },
        'raising the connection limit in [limits] this far requires a restart',
      );
    }
    // The places behind these are for /dev/nbdN.
    this.server.setLimits({ ...limits, maxConnections: connectionSlots });
  }

  /** Grows while some leg gets on with what it has to write. */
  progress(): number {
    return this.manager.progress();
  }

  /**
   * Refuses new requests, finishes and flushes those under way, marks mirrors clean. Called again
   * it answers the same promise.
   */
  stop(drainMs: number = DRAIN_MS): Promise<void> {
    this.stopping ??= this.shutDown(drainMs);
    return this.stopping;
  }

  private async shutDown(drainMs: number): Promise<void> {
    this.lateLegs.stop();
    this.history.stop();
    const controlClosed = this.control?.drain() ?? Promise.resolve();
    this.metrics?.close();
    // Who has changed or attached something is told so.
    await Promise.all([this.manager.resumeAllForShutdown(), withChangeTimeout(controlClosed)]);
    this.attachments.stop();
    await this.server.close(drainMs);
    await this.manager.stopAll(0);
    this.store?.close();
    this.control?.close();
  }

  private async startDevices(onDeviceStarting: (device: string) => void): Promise<void> {
    const all = (this.store?.loadAll() ?? []).filter(({ name }) => !isTombstoneName(name));
    const restartable = all.filter(({ record }) => record?.restart !== false);
    for (const { name } of all.filter((entry) => !restartable.includes(entry))) {
      this.log.info(
        { device: name },
        'deleting the device record, because the device was assembled with --no-restart',
      );
      await this.store?.removeRecord(name);
    }
    const recordsByName = new Map(restartable.map((entry) => [entry.name, entry]));
    const names = [...new Set([...recordsByName.keys(), ...Object.keys(this.devices)])];
    const getLegs = (name: string): readonly string[] => {
      const config = this.devices[name];
      const record = recordsByName.get(name)?.record ?? null;
      if (record !== null) return tryListTablePaths(record.table.join('\n'));
      return config === undefined ? [] : listSpecPaths(config);
    };
    const start = (name: string): Promise<void> => this.startDevice(name, recordsByName.get(name));
    await startConcurrently(names, getLegs, start, onDeviceStarting);
    for (const name of names) {
      const keys = recordsByName.get(name)?.record?.keys ?? {};
      const legs = getLegs(name).filter((leg) => !isUnconfirmedKey(keys[leg]));
      this.lateLegs.watch(name, legs);
    }
  }

  private async startDevice(name: string, stored: LoadedRecord | undefined): Promise<void> {
    const config = this.devices[name];
    if (stored === undefined) {
      if (config !== undefined) await this.startConfigured(name, config, undefined);
      return;
    }
    const { record, loadError } = stored;
    if (record === null) {
      this.manager.addFailed(name, 'create', loadError ?? 'unknown', null, true);
    } else if (record.source === 'config') {
      if (config !== undefined) await this.startConfigured(name, config, stored);
      else
        this.log.info(
          { device: name },
          'not starting the device, because it is no longer in the config file',
        );
    } else {
      if (config !== undefined) {
        this.log.error(
          { device: name },
          'ignoring the config file entry, because a device with this name was created with dmio',
        );
      }
      await this.manager.restore(record);
    }
  }

  private async startServing({
    initialDevice,
    listen,
    control,
    metrics,
  }: DaemonSettings): Promise<void> {
    const isNew = initialDevice !== null && !this.manager.has(initialDevice.name);
    if (isNew) await this.manager.create(initialDevice);
    try {
      for (const address of listen) {
        if (!this.isListeningOn(address)) await this.listen(address);
      }
      if (metrics !== null) {
        const page = () => collectMetricsPage(this.manager);
        this.metrics = await MetricsServer.listen(metrics, page, this.log);
      }
      if (control !== null) await this.listenControl(control);
    } catch (error) {
      if (isNew) await this.manager.undoCreate(initialDevice.name);
      throw error;
    }
  }

  private async startConfigured(
    name: string,
    config: Config['device'][string],
    stored: LoadedRecord | undefined,
  ): Promise<void> {
    try {
      const plan = resolveStartSource(name, config, stored);
      const difference = describeConfigDrift(config, stored);
      if (difference !== undefined) this.log.warn({ device: name }, difference);
      if ('format' in plan) await this.manager.restore(plan);
      else await this.manager.create(plan);
    } catch (error) {
      const { record } = stored ?? { record: null };
      this.manager.addFailed(name, 'config', error, record, stored !== undefined);
    }
  }

  /** As the config file and the record are now. */
  private restartDevice(name: string): Promise<void> {
    return this.manager.retryStart(name, () =>
      resolveStartSource(name, this.devices[name], this.store?.find(name)),
    );
  }

  /** systemd may have opened it already: this path, or this port for all addresses. */
  private isListeningOn(address: ListenAddress): boolean {
    return this.addresses.some((open) => {
      if (open.kind !== 'tcp' || address.kind !== 'tcp') {
        return formatAddress(open) === formatAddress(address);
      }
      return open.port === address.port && [address.host, '0.0.0.0', '::'].includes(open.host);
    });
  }

  private async listen(address: ListenAddress): Promise<void> {
    checkPlainTcpAllowed(this.network, address);
    const bound = await this.server.listen(address);
    checkPlainTcpAllowed(this.network, bound);
    this.addresses.push(bound);
  }

  private async listenControl(path: string): Promise<void> {
    const handler = createCommandHandler({
      manager: this.manager,
      history: this.history,
      isConfigured: (name) => name in this.devices,
      getWarnings: (name) => {
        const difference = describeConfigDrift(this.devices[name], this.store?.find(name));
        return difference === undefined ? [] : [difference];
      },
      getUri: (name) => this.findClientUri(name),
      engine: this.engine,
      attachments: this.attachments,
      onRemoved: () => this.pruneDeviceRules(),
      retryStart: (name) => this.restartDevice(name),
    });
    this.control = await ControlServer.listen(path, this.log, handler);
    this.history.start();
    this.log.info({ control: path }, 'ready');
  }
}

/** What a device is, without who may use it. */
function serializeWithoutAccess(device: Config['device'][string] | undefined): string {
  return JSON.stringify(device, (key, value: unknown) =>
    key === 'tls' || key === 'allow' || key === 'allow-read' ? undefined : value,
  );
}

/** `allowPlainTcp`: said on the command line. */
export function toNetworkSettings(config: Config, allowPlainTcp: boolean): NetworkSettings {
  const plain = allowPlainTcp ? { 'allow-plain-tcp': true } : {};
  return { config: { ...config, ...plain }, devices: config.device };
}

function toServerLimits({ config: { limits } }: NetworkSettings): ServerLimits {
  const toMs = (seconds: number | undefined, defaultMs: number): number =>
    seconds === undefined ? defaultMs : seconds * 1000;
  return {
    maxConnections: limits?.connections ?? DEFAULT_SERVER_LIMITS.maxConnections,
    maxConnectionsPerClient:
      limits?.['connections-per-client'] ?? DEFAULT_SERVER_LIMITS.maxConnectionsPerClient,
    handshakeTimeoutMs: toMs(
      limits?.['handshake-seconds'],
      DEFAULT_SERVER_LIMITS.handshakeTimeoutMs,
    ),
    stallTimeoutMs: toMs(limits?.['stall-seconds'], DEFAULT_SERVER_LIMITS.stallTimeoutMs),
    maxHeldBytes: limits?.['memory-per-connection'],
    arenaBytes: limits?.memory ?? DEFAULT_SERVER_LIMITS.arenaBytes,
  };
}
