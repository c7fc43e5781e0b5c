/**
 * Composes the daemon from its parts, and implements startup, config reload and shutdown.
 *
 * The parts are the device manager, the NBD server, the kernel attachments (/dev/nbdN), the control
 * socket for `dmio`, and monitoring. A device is defined by its record in the state directory.
 */
import { dirname } from 'node:path';
import { createNodeLoop, NODE_CLOCK } from '../host/os/timing.ts';
import { NATIVE_MEMORY } from '../host/os/aligned-memory.ts';
import type { ControlRequest } from '../../core/control/messages.ts';
import { ExportTable } from '../../core/export/export-table.ts';
import type { Config } from './config/schema.ts';
import { selectEngine, type EngineName, type EngineOption } from '../engine/uring/select-engine.ts';
import { createCommandHandler, allowOnlyStatusCommands } from './commands/dispatch.ts';
import { Attachments } from '../nbd/attach/attachments.ts';
import { BootAttachments } from '../nbd/attach/boot-attachments.ts';
import { reconfigureNbd } from '../nbd/attach/driver.ts';
import { NbdSysfs } from '../nbd/attach/nbd-sysfs.ts';
import { getAttachStatePath } from '../nbd/attach/attach-state.ts';
import {
  ControlServer,
  DEFAULT_CONTROL_CONNECTIONS,
  type CommandHandler,
} from './control/server.ts';
import { CrashRecovery } from '../devices/startup/crash-recovery.ts';
import { LateDiskWatcher } from '../devices/startup/late-disks.ts';
import { LateLegWatcher } from '../devices/startup/late-legs.ts';
import { adoptNewerLegs } from '../devices/startup/newer-legs.ts';
import { IncomingTransfers } from '../devices/snapshots/incoming.ts';
import { DeviceManager } from '../devices/manager.ts';
import type { ReAddPolicy } from '../devices/membership/auto-re-add.ts';
import { StatsHistory } from '../devices/monitoring/stats-history.ts';
import {
  DEFAULT_NETWORK,
  requiresTls,
  buildAccessPolicy,
  checkPlainTcpAllowed,
} from './config/network.ts';
import { getTlsFiles, getTlsModeName, type NetworkSettings } from './config/network.ts';
import { formatClientUri } from '../nbd/server/listen.ts';
import type { DaemonLog } from '../host/log/log.ts';
import {
  collectMetricsPage,
  type MetricsAddress,
  type MetricsDetail,
} from '../devices/monitoring/metrics.ts';
import { MetricsServer } from '../devices/monitoring/metrics-server.ts';
import { formatAddress } from '../nbd/server/address.ts';
import type { ListenAddress } from '../nbd/server/address.ts';
import { NbdServer } from '../nbd/server/server.ts';
import { DEFAULT_SERVER_LIMITS, reserveForPeers, type ServerLimits } from '../nbd/server/limits.ts';
import { openContacts, recordContact } from '../nbd/remote/contacts.ts';
import { openConnectionLedger, type LedgerCache } from '../nbd/remote/ledger.ts';
import { loadTlsCredentials } from '../nbd/tls/credentials.ts';
import { HANDSHAKE_THREADS } from '../nbd/tls/handshake-threads.ts';
import { loadPeerKeys, toPeerCredentials, type PeerKeys } from '../nbd/tls/peer-keys.ts';
import { TlsTerminator } from '../nbd/tls/terminator.ts';
import { setThreadLimits } from '../engine/worker/threads.ts';
import { readFdLimit, withReservedFds } from '../host/os/reserve-fds.ts';
import { removeStaleSocket } from '../nbd/server/unix-socket.ts';
import { replaceWithoutSync } from '../state/atomic-file.ts';
import { StateStore } from '../state/store.ts';
import type { LoadedRecord } from '../state/store.ts';
import { describeError } from '../host/os/system-error.ts';
import { isUnconfirmedKey } from '../state/leg-keys.ts';
import { withChangeTimeout } from '../devices/close.ts';
import { listenWhenAvailable } from '../nbd/server/listener.ts';
import { findOwnClients, startConcurrently } from '../devices/startup/start-order.ts';
import { restoreDevice, retryStart } from '../devices/startup/restart.ts';
import { Handover } from '../devices/handover/handover.ts';
import { undoCreate } from './commands/create.ts';
import { computeServerId } from '../nbd/server/server-id.ts';
import { answerPeer } from './commands/peer-requests.ts';
import type { Services } from './commands/handler.ts';
import { getPeerListenAddress, toPeers } from './config/peers.ts';
import { getHostName, setPeers } from '../nbd/remote/peers.ts';
import { provideSpace } from '../devices/resize/auto-grow.ts';
import { Witness } from '../witness/witness.ts';
import { takeWithWitness } from './commands/failover.ts';
import { demoteFormerServers } from '../devices/handover/demotion.ts';
import type { AccessPolicy } from '../nbd/server/access.ts';
import { isLegDeviceName } from '../../core/control/leg-name.ts';
import { Departure } from '../devices/handover/departure.ts';
import { saveVerifiers, takeVerifiers } from '../state/verifier-file.ts';

/** The time that in-flight NBD requests get to complete at shutdown. */
const DRAIN_MS = 5000;

type KnownDevices = ReadonlyMap<string, LoadedRecord>;

export interface DaemonSettings {
  /** The path of the control socket, or null for none. */
  readonly control: string | null;
  /** The path of an additional control socket that accepts only read-only commands. */
  readonly statusSocket?: string;
  readonly stateDir: string;
  /**
   * The directory for state that lasts only until a reboot, which is /run/dmiod under systemd. The
   * default is the state directory.
   */
  readonly runtimeDir?: string | undefined;
  /** The directory with the links of dmiod-attach@NAME.service, if those units talk to this daemon. */
  readonly enabledUnitsDir?: string | undefined;
  readonly listen: readonly ListenAddress[];
  /** The address of the Prometheus endpoint, or null for none. */
  readonly metrics: MetricsAddress | null;
  readonly engine: EngineOption;
  /** Whether, and after what delay, a mirror automatically re-adds a failed leg. */
  readonly autoReAdd: ReAddPolicy;
  /** How long after startup a device still waits for its absent files and disks. The default is 0. */
  readonly legWaitMs?: number;
  /** TLS and access rules. The default allows all local clients without TLS. */
  readonly network?: NetworkSettings;
  /** Access to the nbd devices in sysfs. The default is the real sysfs of this host. */
  readonly nbdBlocks?: NbdSysfs;
  /**
   * A device that `command` creates or assembles before any socket opens, so that the first client finds
   * the device. If a socket then cannot be opened, startup fails and new leg files are deleted.
   */
  readonly initialDevice?: {
    readonly name: string;
    readonly command: ControlRequest;
    readonly signal: AbortSignal;
  };
}

/** A running daemon. Create one with `Daemon.start`. */
export class Daemon {
  readonly manager: DeviceManager;
  private readonly history: StatsHistory;
  /** Watches for legs that were missing at startup, and retries the start of their device. */
  private readonly lateLegs: LateLegWatcher;
  private readonly lateDisks: LateDiskWatcher;
  readonly server: NbdServer;
  private readonly log: DaemonLog;
  private readonly attachments: Attachments;
  private readonly handover: Handover;
  private readonly witness: Witness;
  private readonly services: Services;
  private readonly store: StateStore;
  private readonly tls: TlsTerminator | undefined;
  private readonly peerTls: TlsTerminator | undefined;
  private peerKeys: PeerKeys | undefined;
  private network: NetworkSettings;
  /** The NBD addresses as actually bound. */
  readonly addresses: ListenAddress[] = [];
  /** The socket through which this daemon uses its own exports as `peer://` legs. */
  private readonly peerSocket: string;
  private readonly peerAddresses = new Set<string>();
  private readonly controlServers: ControlServer[] = [];
  private metrics: MetricsServer | null = null;
  /** Resolves when the first attempt to start each device has succeeded or failed. */
  started: Promise<void> = Promise.resolve();
  private stopping: Promise<readonly string[]> | undefined;
  /** The number of answers that the shutdown has received from other hosts. */
  private peerAnswers = 0;
  private isUnlocked = false;
  /** Aborted when the shutdown begins. */
  private readonly running = new AbortController();

  private constructor(
    settings: DaemonSettings,
    store: StateStore,
    engine: EngineName,
    log: DaemonLog,
  ) {
    const exports = new ExportTable();
    this.log = log;
    this.store = store;
    const network = settings.network ?? DEFAULT_NETWORK;
    this.network = network;
    this.peerSocket = `${settings.control}.peer`;
    const usesTls = getTlsModeName(network) !== 'off';
    this.tls = usesTls ? new TlsTerminator(loadTlsCredentials(getTlsFiles(network))) : undefined;
    this.peerKeys = network.peers && loadPeerKeys(network.peers.keyFile);
    this.peerTls = this.peerKeys && new TlsTerminator(toPeerCredentials(this.peerKeys));
    this.server = this.createServer(exports, computeServerId(settings.stateDir));
    this.manager = new DeviceManager({
      environment: { loop: createNodeLoop(), clock: NODE_CLOCK, log, ...NATIVE_MEMORY },
      exports,
      store,
      engine,
      reAddPolicy: settings.autoReAdd,
      server: this.server,
      log,
      awaitDisks: (name) => this.lateDisks.watch(name),
      getUri: (name) => this.findClientUri(name),
      getForwardingHost: () => this.handover,
      onSpaceRequest: (name) => void provideSpace(this.manager, name),
      getAttachedPath: (name) => this.attachments.findWritableNbdPath(name),
      findAttachmentProblem: (name, startedAtMs) => this.attachments.findProblem(name, startedAtMs),
      listExpectedDevices: () => this.attachments.listExpectedDevices(),
      listWitnessProblems: (status) => this.witness.listProblems(status),
      listMountPoints: (name) => this.attachments.listMounts(name).map(({ path }) => path),
      listValidities: () => this.tls?.validities ?? [],
      onCrashed: (record, closed) => recovery.onCrashed(record, closed),
    });
    this.handover = new Handover(this.manager, {
      getAccessRules: (name) => this.network.devices[name],
      onResized: (name) => void this.attachments.propagateSize(name),
    });
    this.witness = new Witness(this.manager, {
      takeOver: (forwarder, host, epoch) => takeWithWitness(this.services, forwarder, host, epoch),
      isLeaving: () => this.handover.isLeaving,
    });
    demoteFormerServers(this.manager, this.handover, this.running.signal);
    const retrying = {
      log,
      retryStart: (name: string) => retryStart(this.manager, name),
      isWaitingForLegs: (name: string) => this.manager.isWaitingForLegs(name),
    };
    const recovery = new CrashRecovery({ ...retrying, starting: this.manager.starting });
    this.history = new StatsHistory((name) => this.manager.stats(name));
    this.lateDisks = new LateDiskWatcher({
      ...retrying,
      firstWaitMs: settings.legWaitMs ?? 0,
      degradedDelayMs: settings.autoReAdd.delayMs,
      adoptNewerLegs: (record) => adoptNewerLegs(record, this.manager.context.environment.loop),
      findRecord: (name) => this.store.find(name)?.record ?? null,
    });
    this.lateLegs = new LateLegWatcher({ ...retrying, manager: this.manager });
    this.attachments = this.createAttachments(settings, exports);
    this.services = this.createServices(settings);
  }

  private createServer(exports: ExportTable, serverId: string): NbdServer {
    const { network, log, store } = this;
    const limits = toServerLimits(network, log);
    setThreadLimits(limits);
    return new NbdServer({
      exports,
      log,
      policy: this.buildPolicy(),
      ...(this.tls !== undefined && { tls: this.tls }),
      peerTls: this.peerTls,
      limits,
      serverId,
      getVerifier: (name) => this.manager.getVerifier(name),
      isDisk: (name) => this.manager.exportsDisk(name),
      ownerStore: store.owners,
      onPeerAdmitted: (name, writer) => recordContact(getHostName(), name, writer),
      writerStore: store.clients,
      isExclusive: (name) => this.manager.isExclusive(name),
      isLinear: (name) => this.manager.devices.findRunning(name)?.kind === 'linear',
      findExportDelay: (name) => this.manager.starting.findExportDelay(name),
      getAttachedPath: (name) => this.attachments.findWritableNbdPath(name),
      onErrorReply: (peer) => this.attachments.onErrorReply(peer),
      onProtocolError: (name, client, cause) =>
        this.manager.publish(name, { kind: 'client-dropped', leg: null, client, cause }),
    });
  }

  private createServices(settings: DaemonSettings): Services {
    const { manager, history, handover, witness, attachments } = this;
    const incoming = new IncomingTransfers(manager, getSocketDir(settings));
    return { manager, history, handover, witness, attachments, incoming };
  }

  private createAttachments(settings: DaemonSettings, exports: ExportTable): Attachments {
    const { stateDir, runtimeDir = stateDir, enabledUnitsDir } = settings;
    const atBoot = enabledUnitsDir === undefined ? null : new BootAttachments(enabledUnitsDir);
    return new Attachments({
      server: this.server,
      exports,
      sysfs: settings.nbdBlocks ?? new NbdSysfs(),
      log: this.log,
      socketDir: getSocketDir(settings),
      statePath: getAttachStatePath(runtimeDir),
      listBootAttachments: async () => (await atBoot?.list()) ?? [],
      reconfigure: reconfigureNbd,
      onForeignDisconnect: (name, nbd) =>
        this.manager.publish(name, { kind: 'device-disconnected', leg: null, nbd }),
      onFailedIo: (name, nbd) =>
        this.manager.publish(name, { kind: 'attachment-io-errors', leg: null, nbd }),
    });
  }

  /**
   * Locks the state directory, lists the devices as starting, and opens the listeners and then the
   * control socket. The devices start in the background (see `started`). Each /dev/nbdN that an earlier
   * daemon left attached is reconnected as soon as its device is running.
   *
   * A device that cannot start is listed as failed. Any other error, including a failure to start
   * `initialDevice`, stops the daemon and is thrown.
   * @throws ControlError
   */
  static async start(settings: DaemonSettings, log: DaemonLog): Promise<Daemon> {
    const { control, stateDir, runtimeDir } = settings;
    const engine = await selectEngine(settings.engine);
    await StateStore.checkNoKilledDaemon(stateDir);
    if (control !== null) await removeStaleSocket(control, 'control socket');
    const store = StateStore.open(stateDir, { runtimeDir, log });
    openConnectionLedger(
      stateDir,
      log,
      runtimeDir === undefined ? undefined : toLedgerCache(store),
    );
    openContacts(stateDir, log);
    const daemon = new Daemon(settings, store, engine.name, log);
    try {
      daemon.attachments.loadState();
      daemon.server.clients.load();
      await takeVerifiers(store.verifiersPath, daemon.manager.verifiers, log);
      const devices = new Map(daemon.store.loadAll().map((entry) => [entry.name, entry]));
      daemon.markStarting(devices);
      await daemon.startServing(settings);
      log.info(engine.fields, engine.message);
      daemon.attachments.reconnectAll((name) => daemon.manager.starting.findExportDelay(name));
      daemon.started = withReservedFds(() => daemon.startDevices(devices)).then(() => {
        if (daemon.stopping === undefined) log.info({}, 'ready');
      });
      return daemon;
    } catch (error) {
      await daemon.stop();
      throw error;
    }
  }

  /** Runs a command, as if it had arrived on the control socket. */
  readonly runCommand: CommandHandler = (request, signal) =>
    createCommandHandler(this.services)(request, signal);

  private buildPolicy(): AccessPolicy {
    // A leg would give a client the data of a volume, regardless of the volume's own rules.
    const forLegs = { allow: ['uid:0', `uid:${process.geteuid?.() ?? 0}`] };
    return buildAccessPolicy(this.network, (name) =>
      this.isPeerLeg(name)
        ? forLegs
        : this.manager.devices.findRunning(name)?.definition.forward?.access,
    );
  }

  private isPeerLeg(name: string): boolean {
    if (this.network.peers === undefined) return false;
    return isLegDeviceName(name) || this.server.owners.isClaimedByPeer(name);
  }

  findClientUri(name: string): string | null {
    for (const address of this.addresses) {
      const uri = formatClientUri(address, name, requiresTls(this.network, name, address));
      if (uri !== null) return uri;
    }
    return null;
  }

  /** Uses the configured peers from now on, and opens the listeners for them that are not open yet. */
  private async applyPeers(): Promise<void> {
    const { peers } = this.network;
    const keys = this.peerKeys;
    setPeers(peers && keys && { ...peers, keys }, this.peerSocket);
    if (peers === undefined) return;
    this.witness.configure();
    // Guests wait for the connections of peers, so the first one must not have to start the thread.
    HANDSHAKE_THREADS.peers.start();
    void this.manager.context.store.clients.reserveSpace();
    const own = { kind: 'unix', path: this.peerSocket, mode: 0o600 } as const;
    for (const address of [own, getPeerListenAddress(peers)]) {
      if (this.peerAddresses.has(formatAddress(address))) continue;
      const open = () => this.server.listen(address, 'peers').then(() => undefined);
      await listenWhenAvailable(open, this.log, this.running.signal);
      this.peerAddresses.add(formatAddress(address));
    }
  }

  /**
   * Applies the access rules, certificates and limits of a changed config file. Waits for `started`,
   * and does nothing once shutdown has begun.
   */
  async reload(config: Config): Promise<void> {
    await this.started;
    if (this.stopping !== undefined) return;
    this.reloadNetwork(config);
    this.reloadPeerKeys();
    await this.applyPeers();
    const restartOnlyKeys =
      'control, state-dir, listen, allow-plain-tcp, socket-mode, metrics, engine, auto-re-add ' +
      'and re-add-delay';
    this.log.info({}, `config file reloaded; changes to ${restartOnlyKeys} require a restart`);
  }

  /**
   * Applies new access rules, certificates and limits to future connections. If the certificates
   * cannot be loaded, logs an error and keeps the previous ones.
   *
   * Changing the TLS mode requires a restart. In that case, this method logs a warning and keeps
   * the whole previous [tls] section. The new access rules still apply, so a rule that needs the
   * new TLS settings admits no client.
   */
  private reloadNetwork(config: Config): void {
    const before = this.network;
    // Keep the value that `allow-plain-tcp` had at startup. Like `listen`, that setting applies
    // only when the listeners are opened.
    const fromConfigFile = toNetworkSettings(
      config,
      before.config['allow-plain-tcp'] === true,
      before.peers?.self,
    );
    const hasSameSections = (before.peers === undefined) === (config.peers === undefined);
    if (!hasSameSections) this.log.warn({}, 'adding or removing [peers] requires a restart');
    const currentMode = getTlsModeName(before);
    const configuredMode = getTlsModeName(fromConfigFile);
    const tls = currentMode === configuredMode ? fromConfigFile.config.tls : before.config.tls;
    const after = {
      config: { ...fromConfigFile.config, tls },
      devices: config.device,
      peers: hasSameSections ? fromConfigFile.peers : before.peers,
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
    this.server.setPolicy(this.buildPolicy());
    this.reloadLimits(toServerLimits(after, this.log));
  }

  /**
   * Reads the key file of `[peers]`. If the file is unusable, logs an error and keeps the previous keys.
   * Connections stay open even if their key is gone, because a leg that loses them with unflushed writes fails.
   */
  private reloadPeerKeys(): void {
    const { peers } = this.network;
    if (peers === undefined) return;
    try {
      const keys = loadPeerKeys(peers.keyFile);
      this.peerTls?.reload(toPeerCredentials(keys));
      this.peerKeys = keys;
    } catch (error) {
      const reason = describeError(error);
      this.log.error({ reason }, 'cannot reload the keys of [peers]; keeping the previous ones');
    }
  }

  private reloadLimits(limits: ServerLimits): void {
    const connectionSlots = setThreadLimits(limits);
    if (connectionSlots < limits.maxConnections) {
      this.log.warn(
        { places: connectionSlots },
        'the new connection limit in [limits] is too high to apply without a restart',
      );
    }
    // Apply the capped limit. The I/O threads have a few more connection slots than that, but those
    // are reserved for /dev/nbdN devices.
    this.server.setLimits({ ...limits, maxConnections: connectionSlots });
  }

  /** Returns a counter that changes when a leg makes writeback progress, a peer answers, or a device stops. */
  progress(): number {
    return this.manager.progress() + this.peerAnswers;
  }

  /**
   * Stops reading requests, completes those in flight, flushes all devices, and marks mirrors as
   * clean. Also closes all sockets and unlocks the state directory. Repeated calls return the same
   * promise.
   * @param drainMs the time that in-flight NBD requests get to complete
   * @returns the names of the devices whose final flush has failed
   */
  stop(drainMs: number = DRAIN_MS): Promise<readonly string[]> {
    this.stopping ??= this.shutDown(drainMs);
    return this.stopping;
  }

  /**
   * Performs the steps of `stop`. Suspended devices are resumed first, so that their requests can
   * complete.
   */
  private async shutDown(drainMs: number): Promise<readonly string[]> {
    this.running.abort();
    this.lateLegs.stop();
    this.lateDisks.stop();
    this.history.stop();
    const controlClosed = Promise.all(this.controlServers.map((server) => server.drain())).then(
      () => undefined,
    );
    this.metrics?.close();
    // Wait for running control commands, so that a client whose command took effect receives its
    // reply.
    await Promise.all([
      this.witness.stop(),
      this.manager.resumeAllForShutdown(),
      withChangeTimeout(controlClosed),
    ]);
    // The volumes stay with this host, because the daemon may only be restarting.
    const departure = new Departure(this.manager, null, () => (this.peerAnswers += 1));
    await departure.withdrawLegs();
    await withChangeTimeout(this.attachments.stop());
    await this.server.close(drainMs, async () => {
      const ownClients = findOwnClients(this.manager.listOpenLegs(), this.addresses);
      for (const name of [...ownClients.keys()].reverse())
        await this.manager.stopEarly(name, drainMs);
      await departure.waitForOwners();
    });
    if (this.handover.isLeaving) await departure.yieldRights();
    const unflushed = await this.manager.stopAll(0);
    if (!this.isUnlocked)
      await saveVerifiers(this.store.verifiersPath, this.manager.verifiers, this.log);
    this.unlock();
    return unflushed;
  }

  /**
   * Unlocks the state directory and closes the control sockets. Call this before exiting from an
   * unfinished `stop`, because the kernel closes no descriptor while a thread is blocked on a hung leg.
   * The legs of devices that have not stopped stay locked.
   */
  unlock(): void {
    if (this.isUnlocked) return;
    this.isUnlocked = true;
    this.store.close();
    for (const server of this.controlServers) server.close();
  }

  /** Lists the devices as starting, so that their clients and commands wait for `startDevices`. */
  private markStarting(devices: KnownDevices): void {
    for (const [name, stored] of devices)
      this.manager.starting.add(name, listRecordedLegs(stored), stored.record);
  }

  /**
   * Makes the first attempt to start each device, and then watches for legs that appear late. A leg
   * that must not be opened until an operator re-adds it (state/leg-keys.ts) is not watched. A
   * shutdown cancels the starts that have not begun. Never rejects.
   */
  private async startDevices(devices: KnownDevices): Promise<void> {
    const legs = new Map([...devices].map(([name, stored]) => [name, listRecordedLegs(stored)]));
    const startOne = async (name: string): Promise<void> => {
      if (this.stopping !== undefined) return;
      const stored = devices.get(name);
      const start = (): Promise<void> => restoreDevice(this.manager, name, stored);
      await this.lateDisks.start(name, stored?.record ?? null, start);
      this.manager.starting.onAttempted(name);
      const keys = stored?.record?.keys ?? {};
      this.lateLegs.watch(
        name,
        legs.get(name)?.filter((leg) => !isUnconfirmedKey(keys[leg])) ?? [],
      );
    };
    await startConcurrently(legs, startOne, findOwnClients(legs, this.addresses));
  }

  private async startServing({
    initialDevice,
    listen,
    control,
    statusSocket,
    metrics,
  }: DaemonSettings): Promise<void> {
    if (initialDevice) await this.runCommand(initialDevice.command, initialDevice.signal);
    // `dmio serve` exists only for its listener, so it must not continue without one.
    const open = (action: () => Promise<void>): Promise<void> =>
      initialDevice ? action() : listenWhenAvailable(action, this.log, this.running.signal);
    try {
      for (const address of listen) {
        if (!this.isListeningOn(address)) await open(() => this.listen(address));
      }
      if (metrics !== null) await open(() => this.listenMetrics(metrics));
      if (control !== null) await this.listenControl(control, statusSocket);
    } catch (error) {
      if (initialDevice) await undoCreate(this.manager, initialDevice.name);
      throw error;
    }
  }

  private isListeningOn(address: ListenAddress): boolean {
    return this.addresses.some((open) => {
      if (open.kind !== 'tcp' || address.kind !== 'tcp') {
        return formatAddress(open) === formatAddress(address);
      }
      return open.port === address.port && [address.host, '0.0.0.0', '::'].includes(open.host);
    });
  }

  /**
   * Opens one NBD listener and adds the bound address to `addresses`. The bound address is checked
   * again, because the real address of an inherited socket or a host name is known only then.
   * @throws ControlError if other hosts could connect without TLS and `allow-plain-tcp` is not set
   */
  private async listen(address: ListenAddress): Promise<void> {
    checkPlainTcpAllowed(this.network, address);
    const bound = await this.server.listen(address);
    checkPlainTcpAllowed(this.network, bound);
    this.addresses.push(bound);
  }

  private async listenMetrics(address: MetricsAddress): Promise<void> {
    const page = (detail: MetricsDetail) => collectMetricsPage(this.manager, detail);
    this.metrics = await MetricsServer.listen(address, page, this.log);
    if (this.stopping !== undefined) this.metrics.close();
  }

  private async listenControl(path: string, statusSocket: string | undefined): Promise<void> {
    this.server.forwarding.answerPeer = (...args) => answerPeer(this.services, ...args);
    await this.applyPeers();
    const getLimit = (): number =>
      this.network.config.limits?.['control-connections'] ?? DEFAULT_CONTROL_CONNECTIONS;
    if (statusSocket !== undefined) {
      const readOnly = allowOnlyStatusCommands(this.runCommand);
      this.controlServers.push(
        await ControlServer.listen(statusSocket, this.log, readOnly, getLimit),
      );
    }
    this.controlServers.push(await ControlServer.listen(path, this.log, this.runCommand, getLimit));
    this.history.start();
    this.log.info({ control: path }, 'accepting commands');
  }
}

function toLedgerCache({ cache }: StateStore): LedgerCache {
  return {
    read: (path) => cache.copies.read(path),
    save: (path, bytes) =>
      void cache.writeBehind(path, bytes, () => replaceWithoutSync(path, bytes)),
  };
}

/** Returns the directory for the private sockets of attachments and transfers. */
function getSocketDir({ control, stateDir }: DaemonSettings): string {
  return control === null ? stateDir : dirname(control);
}

function listRecordedLegs(stored: LoadedRecord | undefined): readonly string[] {
  return stored?.record ? stored.record.spec.legs : [];
}

/** @throws ControlError with code `bad-config` if `[peers]` does not list this host */
export function toNetworkSettings(
  config: Config,
  allowPlainTcp: boolean,
  hostName?: string,
): NetworkSettings {
  const plain = allowPlainTcp ? { 'allow-plain-tcp': true } : {};
  return {
    config: { ...config, ...plain },
    devices: config.device,
    peers: config.peers && toPeers(config.peers, hostName),
  };
}

function toServerLimits(network: NetworkSettings, log: DaemonLog): ServerLimits {
  const configured = toConfiguredLimits(network);
  if (network.peers === undefined) return configured;
  const limits = reserveForPeers(configured, readFdLimit());
  if (limits.maxConnections < configured.maxConnections) {
    log.warn(
      { places: limits.maxConnections },
      'clients get fewer connections than [limits] allows, to leave file descriptors for peers. Raise LimitNOFILE in dmiod.service, or ulimit -n',
    );
  }
  return limits;
}

function toConfiguredLimits({ config: { limits } }: NetworkSettings): ServerLimits {
  const toMs = (seconds: number | undefined, defaultMs: number): number =>
    seconds === undefined ? defaultMs : seconds * 1000;
  return {
    ...DEFAULT_SERVER_LIMITS,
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
