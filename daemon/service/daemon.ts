/** A running daemon: devices, NBD listeners, control socket; put together, reloaded, taken down. */
import { tmpdir } from 'node:os';
import { dirname } from 'node:path';
import { createNodeLoop } from '../os/node-loop.ts';
import { alignedMemory } from '../os/aligned-memory.ts';
import { ExportTable } from '../../core/export/export-table.ts';
import { NODE_CLOCK } from '../os/clock.ts';
import type { Config } from '../config/schema.ts';
import { chooseEngine, type EngineName, type Engine } from '../uring/select-engine.ts';
import { differenceOf, needsRestart, planOf, requestOfConfig } from '../config/devices.ts';
import { makeHandler } from '../control/commands.ts';
import { Attachments } from '../attach/attachments.ts';
import { reconfigure } from '../attach/kernel-nbd.ts';
import { NbdBlocks } from '../attach/nbd-sysfs.ts';
import { recordPathIn } from '../attach/attach-state.ts';
import { ControlServer } from '../control/server.ts';
import { AbsentAtStart } from '../devices/assemble/late-legs.ts';
import { DeviceManager } from '../devices/manager.ts';
import type { ReturnPolicy } from '../devices/manage/auto-re-add.ts';
import { isOfRemoved } from '../state/tombstones.ts';
import { History } from '../monitoring/stats-history.ts';
import { Hooks } from '../monitoring/hooks.ts';
import { pathsOfRequest, type DeviceRequest } from '../devices/create/spec.ts';
import { DEFAULT_NETWORK, isSecure, policyOf, refusePlainTcp } from '../config/network.ts';
import { tlsFilesOf, tlsWordOf, type NetworkSettings } from '../config/network.ts';
import { clientUri } from '../net/listen.ts';
import type { DaemonLog } from '../log/log.ts';
import { currentPage, type MetricsAddress } from '../monitoring/metrics.ts';
import { MetricsServer } from '../monitoring/metrics-server.ts';
import { addressText } from '../net/address.ts';
import type { ListenAddress } from '../net/address.ts';
import { NbdServer } from '../net/server.ts';
import { DEFAULT_LIMITS, type ServerLimits } from '../net/limits.ts';
import { openLedger } from '../remote/ledger.ts';
import { loadCredentials } from '../tls/credentials.ts';
import { TlsTerminator } from '../tls/terminator.ts';
import { setThreadLimits } from '../worker/threads.ts';
import { withSpareDescriptors } from '../os/reserve-fds.ts';
import { clearStaleSocket } from '../os/stale-socket.ts';
import { StateStore } from '../state/store.ts';
import type { FoundRecord } from '../state/store.ts';
import { legsOfTable } from '../table/table.ts';
import { reasonOf } from '../os/system-error.ts';
import { isUnnamed } from '../state/leg-keys.ts';
import { inTime } from '../devices/close.ts';
import { startTogether } from '../devices/assemble/start-order.ts';

/** Requests under way get this long when the daemon ends. */
const DRAIN_MS = 5000;

export interface Settings {
  /** Null: nobody may command it. */
  readonly control: string | null;
  /** Null: nothing is remembered. */
  readonly stateDir: string | null;
  readonly listen: readonly ListenAddress[];
  /** Where the metrics page is; null: nowhere. */
  readonly metrics: MetricsAddress | null;
  readonly devices: Config['device'];
  readonly engine: Engine;
  readonly legReturn: ReturnPolicy;
  /** Absent: everybody on this machine, in the clear. */
  readonly network?: NetworkSettings;
  readonly hooks?: Config['hooks'];
  /** Absent: those of this machine. */
  readonly nbdBlocks?: NbdBlocks;
  /** A device to make before anybody can connect, unless it is on record. Its failure is the start's. */
  readonly first: DeviceRequest | null;
}

export class Daemon {
  readonly manager: DeviceManager;
  private readonly history: History;
  private readonly absentAtStart: AbsentAtStart;
  readonly server: NbdServer;
  private readonly log: DaemonLog;
  private readonly attachments: Attachments;
  private readonly hooks: Hooks;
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
    settings: Settings,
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
      tlsWordOf(network) === 'off'
        ? undefined
        : new TlsTerminator(loadCredentials(tlsFilesOf(network)));
    const limits = limitsOf(network);
    setThreadLimits(limits);
    this.server = new NbdServer({
      exports,
      log,
      policy: policyOf(network),
      ...(this.tls !== undefined && { tls: this.tls }),
      limits,
      ownerStore: store?.owners,
    });
    this.hooks = new Hooks(settings.hooks, log);
    this.manager = new DeviceManager({
      environment: { loop: createNodeLoop(), clock: NODE_CLOCK, log, memory: alignedMemory },
      exports,
      store,
      engine,
      legReturn: settings.legReturn,
      server: this.server,
      log,
      configured: () =>
        Object.entries(this.devices).map(([name, config]) => requestOfConfig(name, config)),
      uriOf: (name) => this.uriOf(name),
      attachedAs: (name) => this.attachments.writableOf(name),
      announce: (event) => this.hooks.fire(event),
    });
    this.history = new History((name) => this.manager.stats(name));
    this.absentAtStart = new AbsentAtStart({
      manager: this.manager,
      log,
      startAgain: (name) => this.startAgain(name),
    });
    const { control, stateDir } = settings;
    this.attachments = new Attachments({
      server: this.server,
      exports,
      blocks: settings.nbdBlocks ?? new NbdBlocks(),
      log,
      socketFolder: control === null ? tmpdir() : dirname(control),
      recordPath: stateDir === null ? null : recordPathIn(stateDir),
      reconfigure,
    });
  }

  /**
   * Starts everything. The control socket comes last: who can connect finds a daemon that serves.
   * What fails to start takes down what has started; a device that fails is only listed as such.
   * `starting` is told which device is waited for.
   * @throws ControlError
   */
  static async start(
    settings: Settings,
    log: DaemonLog,
    starting: (device: string) => void = () => undefined,
  ): Promise<Daemon> {
    const { control, stateDir } = settings;
    const engine = await chooseEngine(settings.engine);
    if (control !== null) await clearStaleSocket(control, 'control socket');
    const store = stateDir === null ? null : StateStore.open(stateDir);
    if (stateDir !== null) openLedger(stateDir, log);
    const daemon = new Daemon(settings, store, engine.name, log);
    try {
      daemon.attachments.recall();
      // A name may have two addresses.
      const sockets = 1 + 2 * (settings.listen.length + (settings.metrics === null ? 0 : 1));
      await withSpareDescriptors(sockets, () => daemon.startDevices(starting));
      daemon.attachments.restore();
      await daemon.startServing(settings);
      log.info(engine.fields, engine.message);
      return daemon;
    } catch (error) {
      await daemon.stop();
      throw error;
    }
  }

  /** The first address a client can be told, for this export. */
  uriOf(name: string): string | null {
    for (const address of this.addresses) {
      const uri = clientUri(address, name, isSecure(this.network, name, address));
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
    this.hooks.set(config.hooks);
    for (const name of this.manager.configured) {
      const device = config.device[name];
      if (device === undefined) await this.retire(name);
      else this.tellChange(name, device, contentOf(before[name]) !== contentOf(device));
    }
    this.reloadNetwork(config);
    const legsOf = (name: string): readonly string[] => {
      const device = config.device[name];
      return device === undefined ? [] : pathsOfRequest(device);
    };
    await startTogether(Object.keys(config.device), legsOf, async (name) => {
      const device = config.device[name];
      const isWanted = device !== undefined && this.manager.isFree(name);
      if (this.stopping !== undefined || !isWanted) return;
      await this.startConfigured(name, device, this.store?.find(name));
      this.absentAtStart.follow(name, legsOf(name));
    });
    const others =
      'control, state-dir, listen, socket-mode, metrics, engine, auto-re-add and re-add-delay';
    log.info({}, `config file reloaded; changes to ${others} require a restart`);
  }

  private tellChange(name: string, device: Config['device'][string], hasChanged: boolean): void {
    const tell = (words: string): void => this.log.warn({ device: name }, words);
    try {
      const found = this.store?.find(name);
      const difference = differenceOf(device, found);
      if (difference !== undefined) tell(difference);
      if (!hasChanged) return;
      if (this.manager.isFailed(name)) {
        tell(
          `the configuration of this failed device has changed. To start it again, run: dmio resume ${name}`,
        );
      } else if (found === undefined || needsRestart(device, found)) {
        tell('the configuration of this device has changed; the change requires a restart');
      }
    } catch (error) {
      // Its record cannot be read, perhaps; the rest of the file counts all the same.
      this.log.warn(
        { device: name },
        `cannot compare the device with the config file: ${reasonOf(error)}`,
      );
    }
  }

  /** It has left the config file. Where it cannot go yet the next reload tries again. */
  private async retire(name: string): Promise<void> {
    let why = 'clients are connected';
    try {
      const isAttached = this.attachments.of(name).length > 0;
      if (!isAttached && (await this.manager.retire(name))) return;
    } catch (error) {
      why = reasonOf(error);
    }
    this.log.warn(
      { device: name },
      `the device is no longer in the config file, but cannot be stopped: ${why}`,
    );
  }

  /**
   * Rules and certificates count from now on, for clients to come. Where the mode of TLS is another in
   * the file the [tls] that runs stays as a whole: who needs more than it gives is refused.
   */
  private reloadNetwork(config: Config): void {
    const before = this.network;
    const inFile = networkOf(config, before.config['allow-plain-tcp'] === true);
    const [runs, wanted] = [tlsWordOf(before), tlsWordOf(inFile)];
    const tls = runs === wanted ? inFile.config.tls : before.config.tls;
    const after = {
      config: { ...inFile.config, tls },
      devices: this.rulesInUse(),
    };
    if (runs !== wanted) {
      const rest = 'the new access rules and limits apply now';
      this.log.warn(
        { wanted },
        `changes to [tls] require a restart, so TLS remains ${runs}; ${rest}`,
      );
    }
    try {
      this.tls?.reload(loadCredentials(tlsFilesOf(after)));
    } catch (error) {
      this.log.error(
        { reason: reasonOf(error) },
        'cannot reload the certificates; keeping the previous ones',
      );
    }
    this.network = after;
    this.server.setPolicy(policyOf(after));
    this.reloadLimits(limitsOf(after));
  }

  /** Of the config file; a device that has left it, but not its clients, keeps its own. */
  private rulesInUse(): NetworkSettings['devices'] {
    const running = new Set(this.manager.configured);
    const rules = Object.entries(this.network.devices).filter(([name]) => running.has(name));
    return { ...Object.fromEntries(rules), ...this.devices };
  }

  /** Those of a device that has gone are not the next one's of that name. */
  private forgetRules(): void {
    this.network = { ...this.network, devices: this.rulesInUse() };
    this.server.setPolicy(policyOf(this.network));
  }

  private reloadLimits(limits: ServerLimits): void {
    const places = setThreadLimits(limits);
    if (places < limits.maxConnections) {
      this.log.warn(
        { places },
        'raising the connection limit in [limits] this far requires a restart',
      );
    }
    // The places behind these are for /dev/nbdN.
    this.server.setLimits({ ...limits, maxConnections: places });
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
    this.stopping ??= this.takeDown(drainMs);
    return this.stopping;
  }

  private async takeDown(drainMs: number): Promise<void> {
    this.absentAtStart.stop();
    this.history.stop();
    const answered = this.control?.drain() ?? Promise.resolve();
    this.metrics?.close();
    // Who has changed or attached something is told so.
    await Promise.all([this.manager.wakeAll(), inTime(answered)]);
    this.attachments.stop();
    await this.server.close(drainMs);
    await this.manager.stopAll(0);
    this.store?.close();
    this.control?.close();
  }

  private async startDevices(starting: (device: string) => void): Promise<void> {
    const all = (this.store?.load() ?? []).filter(({ name }) => !isOfRemoved(name));
    const found = all.filter(({ record }) => record?.restart !== false);
    for (const { name } of all.filter((one) => !found.includes(one))) {
      this.log.info(
        { device: name },
        'deleting the device record, because the device was assembled with --no-restart',
      );
      await this.store?.forget(name);
    }
    const foundOf = new Map(found.map((one) => [one.name, one]));
    const names = [...new Set([...foundOf.keys(), ...Object.keys(this.devices)])];
    const legsOf = (name: string): readonly string[] => {
      const config = this.devices[name];
      const record = foundOf.get(name)?.record ?? null;
      if (record !== null) return legsOfTable(record.table.join('\n'));
      return config === undefined ? [] : pathsOfRequest(config);
    };
    const start = (name: string): Promise<void> => this.startDevice(name, foundOf.get(name));
    await startTogether(names, legsOf, start, starting);
    for (const name of names) {
      const keys = foundOf.get(name)?.record?.keys ?? {};
      const legs = legsOf(name).filter((leg) => !isUnnamed(keys[leg]));
      this.absentAtStart.follow(name, legs);
    }
  }

  private async startDevice(name: string, found: FoundRecord | undefined): Promise<void> {
    const config = this.devices[name];
    if (found === undefined) {
      if (config !== undefined) await this.startConfigured(name, config, undefined);
      return;
    }
    const { record, damage } = found;
    if (record === null) {
      this.manager.addFailed(name, 'create', damage ?? 'unknown', null, true);
    } else if (record.source === 'config') {
      if (config !== undefined) await this.startConfigured(name, config, found);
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

  private async startServing({ first, listen, control, metrics }: Settings): Promise<void> {
    const isNew = first !== null && !this.manager.has(first.name);
    if (isNew) await this.manager.create(first);
    try {
      for (const address of listen) {
        if (!this.listensAt(address)) await this.listen(address);
      }
      if (metrics !== null) {
        const page = () => currentPage(this.manager);
        this.metrics = await MetricsServer.listen(metrics, page, this.log);
      }
      if (control !== null) await this.listenControl(control);
    } catch (error) {
      if (isNew) await this.manager.undoCreate(first.name);
      throw error;
    }
  }

  private async startConfigured(
    name: string,
    config: Config['device'][string],
    found: FoundRecord | undefined,
  ): Promise<void> {
    try {
      const plan = planOf(name, config, found);
      const difference = differenceOf(config, found);
      if (difference !== undefined) this.log.warn({ device: name }, difference);
      if ('format' in plan) await this.manager.restore(plan);
      else await this.manager.create(plan);
    } catch (error) {
      const { record } = found ?? { record: null };
      this.manager.addFailed(name, 'config', error, record, found !== undefined);
    }
  }

  /** As the config file and the record are now. */
  private startAgain(name: string): Promise<void> {
    return this.manager.startAgain(name, () =>
      planOf(name, this.devices[name], this.store?.find(name)),
    );
  }

  /** systemd may have opened it already: this path, or this port for all addresses. */
  private listensAt(address: ListenAddress): boolean {
    return this.addresses.some((open) => {
      if (open.kind !== 'tcp' || address.kind !== 'tcp') {
        return addressText(open) === addressText(address);
      }
      return open.port === address.port && [address.host, '0.0.0.0', '::'].includes(open.host);
    });
  }

  private async listen(address: ListenAddress): Promise<void> {
    refusePlainTcp(this.network, address);
    const bound = await this.server.listen(address);
    refusePlainTcp(this.network, bound);
    this.addresses.push(bound);
  }

  private async listenControl(path: string): Promise<void> {
    const handler = makeHandler({
      manager: this.manager,
      history: this.history,
      isConfigured: (name) => name in this.devices,
      warningsOf: (name) => {
        const difference = differenceOf(this.devices[name], this.store?.find(name));
        return difference === undefined ? [] : [difference];
      },
      uriOf: (name) => this.uriOf(name),
      engine: this.engine,
      attachments: this.attachments,
      removed: () => this.forgetRules(),
      startAgain: (name) => this.startAgain(name),
    });
    this.control = await ControlServer.listen(path, this.log, handler);
    this.history.start();
    this.log.info({ control: path }, 'ready');
  }
}

/** What a device is, without who may use it. */
function contentOf(device: Config['device'][string] | undefined): string {
  return JSON.stringify(device, (key, value: unknown) =>
    key === 'tls' || key === 'allow' || key === 'allow-read' ? undefined : value,
  );
}

/** `allowPlainTcp`: said on the command line. */
export function networkOf(config: Config, allowPlainTcp: boolean): NetworkSettings {
  const plain = allowPlainTcp ? { 'allow-plain-tcp': true } : {};
  return { config: { ...config, ...plain }, devices: config.device };
}

function limitsOf({ config: { limits } }: NetworkSettings): ServerLimits {
  const ms = (seconds: number | undefined, otherwise: number): number =>
    seconds === undefined ? otherwise : seconds * 1000;
  return {
    maxConnections: limits?.connections ?? DEFAULT_LIMITS.maxConnections,
    maxConnectionsPerClient:
      limits?.['connections-per-client'] ?? DEFAULT_LIMITS.maxConnectionsPerClient,
    handshakeTimeoutMs: ms(limits?.['handshake-seconds'], DEFAULT_LIMITS.handshakeTimeoutMs),
    stallTimeoutMs: ms(limits?.['stall-seconds'], DEFAULT_LIMITS.stallTimeoutMs),
    maxHeldBytes: limits?.['memory-per-connection'],
    arenaBytes: limits?.memory ?? DEFAULT_LIMITS.arenaBytes,
  };
}
