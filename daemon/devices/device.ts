// A running device in the control thread, which ties together its export, runner, open legs and record.
import { fallBackOn, ignore } from '../../core/base/expected-errors.ts';
import type { Log } from '../../core/base/ports.ts';
import { ControlError, isControlError } from '../../core/control/error.ts';
import { isLegUri, isPeerLeg, listPeerHosts } from '../../core/control/leg-name.ts';
import { resolveLegTimeoutMs } from '../../core/control/leg-timeout.ts';
import type {
  DeviceReason,
  DeviceStatus,
  LegRecovery,
  LegStatus,
} from '../../core/control/status.ts';
import {
  formatHosts,
  formatSettings,
  formatServer,
  formatWriters,
} from '../../core/control/transfers.ts';
import { DEFAULT_LEG_TIMEOUT_MS } from '../../core/mirror/legs/leg.ts';
import { isActiveState } from '../../core/mirror/legs/leg-state.ts';
import type { MirrorEvent } from '../../core/mirror/options.ts';
import type { ServedExport } from '../../core/export/served-export.ts';
import {
  isManagedExternally,
  type DeviceDefinition,
  type DeviceRecordWriter,
} from '../state/device-record.ts';
import { RemoteLeg } from '../nbd/remote/leg.ts';
import { computeSpareBytes, listGrownLegs } from '../legs/grown-legs.ts';
import { extendPeerLegs } from './peers/legs.ts';
import { PersistedLegList } from './membership/context.ts';
import { TruncationWatcher } from './membership/truncation-watch.ts';
import { describeRemoval, RemovedDiskWatcher } from './membership/removed-disks.ts';
import { LegManager } from './membership/leg-manager.ts';
import { Forwarding } from './forwarding.ts';
import { AutoReAdd } from './membership/auto-re-add.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import { describeShutdownError, type Runner } from '../engine/running-device/runner.ts';
import { saveWriteStamps } from '../legs/inspect/write-stamps.ts';
import { describeDefinition } from './failed-device.ts';
import type { DeviceContext } from './context.ts';
import type { TakenOver } from '../../core/base/reasons.ts';
import { adviseOnPlainDisks } from '../../core/control/device-text.ts';
import { deviceReasonFields } from '../../core/control/problems.ts';
import { describeLegRecovery, legReasonFields } from '../../core/control/leg-text.ts';
import { mergeOptions, withDefaults } from '../../core/control/options.ts';
import type { SnapshotStatus } from '../../core/base/snapshots.ts';
import { sectorsFloor } from '../../core/base/units.ts';
import type { DeviceKind } from '../../core/control/commands.ts';
import { listPeerAliases } from '../nbd/remote/peers.ts';
import { StandingReporter } from './standing-reporter.ts';
import { StateFileKeeper } from './state-file-keeper.ts';
import { findLabelState } from '../legs/label.ts';

/**
 * core/control/commands.ts says which commands each state accepts. The health of a mirror is not part
 * of this state, and neither is the suspension of I/O after the loss of a peer.
 */
export type ManagementState =
  | { readonly kind: 'active' | 'suspended' }
  /** The mirror has stopped because another host has taken it over. This state is final. */
  | { readonly kind: 'taken-over'; readonly cause: TakenOver };

export interface DeviceOptions {
  readonly definition: DeviceDefinition;
  readonly exported: ServedExport;
  readonly runner: Runner;
  readonly legs: OpenLegs;
  readonly recordWriter: DeviceRecordWriter;
}

/** A running device. `FailedDevice` represents a device that could not start. */
export class Device {
  readonly name: string;
  readonly exported: ServedExport;
  readonly legManager: LegManager;
  /** The value of `performance.now()` when the device started. */
  readonly startedAtMs = performance.now();
  readonly runner: Runner;
  readonly recordWriter: DeviceRecordWriter;
  readonly currentLegs: OpenLegs;
  /** Legs that a mirror has gained or lost since it started are not reflected here. */
  definition: DeviceDefinition;
  /** True while a restore or replication has reserved the device. */
  isReceiving = false;
  private resizesInFlight = 0;
  readonly log: Log;
  /** The connection to the serving host, or null unless the device forwards its clients. */
  readonly forwarding: Forwarding | null;
  readonly standings: StandingReporter = new StandingReporter(this);
  /** Null unless the device is a writable mirror. */
  readonly stateFile: StateFileKeeper | null;
  private currentState: ManagementState = { kind: 'active' };
  private readonly autoReAdd: AutoReAdd;
  private readonly removedDisks: RemovedDiskWatcher;
  private readonly truncationWatcher: TruncationWatcher;
  private readonly store: DeviceContext['store'];

  /**
   * Also starts the automatic re-adding of inactive legs and the polling of leg files for
   * truncation and deletion, and forwards takeovers of remote legs to the mirror.
   */
  constructor(options: DeviceOptions, context: DeviceContext) {
    const { definition, runner, legs: currentLegs, recordWriter } = options;
    const { environment, reAddPolicy } = context;
    const { name } = definition;
    const { log } = environment;
    this.name = name;
    this.definition = definition;
    this.log = log;
    this.exported = options.exported;
    this.describeExports(context);
    this.runner = runner;
    this.currentLegs = currentLegs;
    this.recordWriter = recordWriter;
    this.store = context.store;
    const mirrorUuid = this.kind === 'mirror' ? definition.mirrorUuid : null;
    this.stateFile =
      mirrorUuid === null ? null : new StateFileKeeper(this, mirrorUuid, context.store.stateFiles);
    currentLegs.timeouts.getOption = () => this.definition.options.legTimeout;
    if (currentLegs.stateFile !== null) currentLegs.stateFile.timeouts = currentLegs.timeouts;
    // The call fails if the device has already stopped.
    currentLegs.watchTakeovers((leg, why) => {
      runner.call('report-leg-taken-over', { leg, why }).catch(ignore(isControlError));
    });
    this.legManager = new LegManager({
      name,
      mirrorUuid: this.definition.mirrorUuid,
      runner,
      currentLegs,
      environment,
      preallocates: this.definition.options.preallocate === true,
      legList: new PersistedLegList(recordWriter, runner),
      publish: (event) => context.publish(name, event),
      recordWriter,
      extendPeerLeg: (host, sectors, bytes) => extendPeerLegs(name, [{ host, sectors }], bytes),
    });
    const isAutomatic = reAddPolicy.isAutomatic && this.kind === 'mirror';
    this.autoReAdd = new AutoReAdd(
      name,
      runner,
      this.legManager,
      { ...reAddPolicy, isAutomatic },
      log,
    );
    // Schedule a check for legs to re-add now, because a leg that is missing or failed from the start
    // produces no event that would trigger the re-add.
    this.autoReAdd.schedule();
    void this.standings.report();
    this.stateFile?.check();
    this.removedDisks = new RemovedDiskWatcher({
      name,
      runner,
      currentLegs,
      log,
      onAllGone: (legs) =>
        context.publish(name, {
          kind: 'device-failed',
          leg: null,
          cause: describeRemoval(legs),
        }),
      restart: () => context.onDisksReturned(name),
    });
    if (definition.spec.kind === 'mirror') this.removedDisks.schedule();
    this.truncationWatcher = new TruncationWatcher(name, runner, currentLegs, log);
    this.legManager.beforeChange = () => this.truncationWatcher.poll();
    this.forwarding = definition.forward ? new Forwarding(this, context.getForwardingHost()) : null;
  }

  /** Sets the descriptions from which a replication learns about its source. */
  private describeExports({ daemon }: DeviceContext): void {
    this.exported.describeSettings = () =>
      formatSettings(
        this.exported.logicalBlockBytes,
        this.kind === 'mirror' ? this.definition.options : {},
      ) +
      formatWriters(daemon.countWriters(this.name)) +
      formatHosts(listPeerHosts(this.recordWriter.legPaths).flatMap(listPeerAliases));
    this.exported.describeServer = () =>
      formatServer(this.forwarding ? listPeerAliases(this.forwarding.record.host) : []);
  }

  get kind(): DeviceKind {
    if (this.definition.forward !== undefined) return 'forward';
    if (this.currentLegs.isReadOnly) return 'read-only';
    return this.definition.spec.kind;
  }

  get state(): ManagementState {
    return this.currentState;
  }

  /** A takeover can happen in the middle of a command, so the later changes of that command are ignored. */
  changeState(state: ManagementState): void {
    if (this.currentState.kind !== 'taken-over') this.currentState = state;
  }

  get isSuspended(): boolean {
    return this.state.kind === 'suspended';
  }

  /**
   * Queues new requests, and waits for those in flight. With `flush`, also flushes and marks a mirror
   * as clean. Does nothing if the device is already suspended.
   */
  async suspend(flush: boolean): Promise<void> {
    if (this.isSuspended) return;
    await this.runner.call('suspend', { flush });
    this.changeState({ kind: 'suspended' });
  }

  async resume(): Promise<void> {
    // A mirror can have been taken over while it was suspended.
    if (this.state.kind === 'active') return;
    await this.runner.call('resume', null);
    this.changeState({ kind: 'active' });
  }

  /** True if the mirror is larger than its origin, whether or not the snapshot store is formatted. */
  get hasStoreSpace(): boolean {
    return this.definition.spec.sectors > sectorsFloor(this.exported.sizeBytes);
  }

  /**
   * Returns the status of the snapshot store once it has been loaded, or null if there is no store.
   * @throws ControlError if the store cannot be used, or if I/O is suspended for a lost leg
   */
  async getStoreStatus(): Promise<SnapshotStatus | null> {
    await this.runner.call('check-not-awaiting-peer', null);
    await this.runner.call('snapshot-wait', null);
    return this.runner.call('snapshot-status', null);
  }

  /**
   * Turns the snapshot of a backup that has ended into a bookmark, unless that has already happened.
   * If the device has stopped or cannot be written, its next start tries again.
   */
  async releaseBackupSnapshot(id: string): Promise<void> {
    const args = { ref: id, keepBookmark: true, force: true, onlySnapshot: true };
    await this.runner.call('snapshot-remove', args).catch(ignore(isControlError));
  }

  /** The number of NBD connections to the device, including those to `DEVICE@...`. */
  get connections(): number {
    const { connections, snapshots, incoming } = this.exported;
    return connections + (snapshots?.connections ?? 0) + (incoming?.connections ?? 0);
  }

  /**
   * Returns the report for `dmio status`. The caller fills in `attached` and `mounts`. If the
   * device record cannot be written, that error takes precedence as the reported reason.
   * @param uri the address at which clients reach the device
   * @param cells the number of cells in the region map, which summarizes the sync state of each
   *   part of a mirror, or 0 for no map
   */
  async status(uri: string | null, cells: number): Promise<DeviceStatus> {
    const isResizing = this.resizesInFlight > 0 && !this.isSuspended;
    const runtimeStatus = await this.runner.call('status', { cells, isResizing });
    const { sizeBytes, state, reason, eventNr, regions, resync, scrub, regionMap, legs } =
      runtimeStatus;
    const noLegsMessage = {
      code: 'all-legs-failed',
      canAssemble: this.kind === 'mirror' && !legs.every(({ leg }) => isPeerLeg(leg)),
    } as const;
    const failure = reason === null ? noLegsMessage : this.withConnectError(reason);
    const isExpected = reason?.code === 'transfer-unfinished' && this.isReceiving;
    const warning = regions === null || isExpected ? null : reason;
    const { awaitedLegs } = this.removedDisks;
    const removal = awaitedLegs.length === 0 ? null : describeRemoval(awaitedLegs);
    const detail = this.forwarding?.problem ?? null;
    const waiting =
      detail === null
        ? null
        : ({ code: 'no-serving-host', detail, legs: this.definition.forward?.legs ?? [] } as const);
    const cause =
      removal ??
      waiting ??
      this.recordWriter.writeError ??
      (state === 'failed' ? failure : (warning ?? this.currentLegs.stateFileError));
    // A failed write of the state file raises no event.
    if (reason?.code === 'state-unwritable') this.stateFile?.check();
    const options = withDefaults(
      runtimeStatus.keepsChecksums
        ? { ...this.definition.options, checksums: 'on' }
        : mergeOptions(this.definition.options, { checksums: 'off' }),
    );
    const legStatuses = legs.map((leg) => this.completeLegStatus(leg));
    const labelAdvice = this.kind === 'mirror' ? adviseOnPlainDisks(this.name, legStatuses) : null;
    const grownLegs = this.resizesInFlight > 0 ? [] : listGrownLegs(this);
    const spareBytes = runtimeStatus.snapshots === null ? undefined : computeSpareBytes(this);
    return {
      name: this.name,
      sizeBytes,
      ...describeDefinition(this.definition),
      state: removal === null ? (waiting === null ? state : 'suspended') : 'failed',
      ...(this.kind === 'mirror' && state !== 'failed' && { role: 'serve' }),
      onPeerLoss: options.onPeerLoss,
      options,
      waitsFor: runtimeStatus.waitsFor,
      legStatesToken: runtimeStatus.legStatesToken,
      epoch: regions === null ? null : this.currentLegs.writer.number,
      uri,
      connections: this.connections,
      attached: [],
      mounts: [],
      eventNr,
      regions,
      bitmap: runtimeStatus.bitmap,
      resync,
      ...(runtimeStatus.failedResyncs && { failedResyncs: runtimeStatus.failedResyncs }),
      ...(runtimeStatus.zeroing && { zeroing: runtimeStatus.zeroing }),
      scrub,
      checksumCoverage: runtimeStatus.checksumCoverage,
      badBlocks: runtimeStatus.badBlocks,
      snapshots: runtimeStatus.snapshots,
      transfers: [],
      conditions: [],
      regionMap,
      legs: legStatuses,
      ...(labelAdvice !== null && { labelAdvice }),
      ...(grownLegs.length > 0 && { grownLegs }),
      ...(spareBytes !== undefined && { spareBytes }),
      ...deviceReasonFields(cause, this.name),
    };
  }

  /** Runs `resize`, during which the status does not warn about grown legs or paused I/O. */
  whileResizing<T>(resize: () => Promise<T>): Promise<T> {
    this.resizesInFlight += 1;
    return resize().finally(() => {
      this.resizesInFlight -= 1;
    });
  }

  /**
   * Tests whether a mirror still has a writable leg, by making the mirror rewrite its
   * superblocks. Legs on which that write fails are marked as failed. A suspended device is assumed
   * to be writable.
   */
  async canWrite(): Promise<boolean> {
    if (this.isSuspended) return true;
    try {
      await this.runner.call('force-superblock-update', null);
      return true;
    } catch (error) {
      if (error instanceof ControlError && error.code === 'io') return false;
      throw error;
    }
  }

  private completeLegStatus(status: LegStatus): LegStatus {
    const { leg } = status;
    const recovery = this.findRecovery(status);
    const cause = this.removedDisks.wasRemoved(leg)
      ? ({ code: 'disk-removed' } as const)
      : status.cause;
    const { spec } = this.definition;
    const isActive = spec.kind === 'mirror' && isActiveState(status.state);
    const label = isActive ? findLabelState(this.currentLegs, leg, spec) : undefined;
    return {
      ...status,
      ...(label !== undefined && { label }),
      ...legReasonFields(cause),
      note: recovery === null ? null : describeLegRecovery(recovery, this.name, leg),
      recovery,
    };
  }

  /**
   * Returns what a leg needs in order to recover, such as a re-add, or null if there is nothing to
   * report. An idle mirror does not notice a lost connection at once, so the connection is checked
   * here.
   */
  private findRecovery(leg: LegStatus): LegRecovery | null {
    if (this.kind === 'read-only' && !isActiveState(leg.state) && this.state.kind !== 'taken-over')
      return { code: 'read-only' };
    const device = this.currentLegs.devices.get(leg.leg);
    const recovery = this.autoReAdd.recoveryOf(leg);
    if (recovery !== null || !(device instanceof RemoteLeg) || device.isConnected) return recovery;
    return { code: 'reconnecting', detail: device.lastConnectError };
  }

  private withConnectError(reason: DeviceReason): DeviceReason {
    if (reason.code !== 'all-legs-failed') return reason;
    const remote = this.currentLegs.devices.get(reason.legs?.[0] ?? '');
    const error = remote instanceof RemoteLeg ? remote.lastConnectError : null;
    return error === null ? reason : { ...reason, detail: `${reason.detail}: ${error}` };
  }

  onMirrorEvent(event: MirrorEvent): void {
    this.legManager.onMirrorEvent(event);
    this.stateFile?.check();
    if (event.kind !== 'device-failed') {
      void this.standings.report();
      this.autoReAdd.schedule();
      this.removedDisks.schedule();
      return;
    }
    this.autoReAdd.stop();
    this.changeState({ kind: 'taken-over', cause: event.cause });
    void this.recordWriter.saveTakeover(event.cause);
  }

  progress(): number {
    let sum = 0;
    for (const leg of this.currentLegs.devices.values())
      sum += leg instanceof RemoteLeg ? 0 : leg.progress();
    return sum;
  }

  /**
   * Returns how long a mirror may need to fail a hung file or disk and continue on another leg, or 0
   * if it cannot do so within `maxMs`.
   */
  getFailoverMs(maxMs: number): number {
    const { currentLegs, definition } = this;
    if (definition.spec.kind !== 'mirror' || currentLegs.openPaths.length < 2) return 0;
    const durations = currentLegs.openPaths
      .filter((path) => !isLegUri(path))
      .map(
        (path) =>
          resolveLegTimeoutMs(definition.options.legTimeout ?? [], path) ?? DEFAULT_LEG_TIMEOUT_MS,
      )
      // The mirror checks its timeouts only periodically.
      .map((timeoutMs) => timeoutMs * 1.5);
    return Math.max(0, ...durations.filter((ms) => ms <= maxMs));
  }

  /**
   * Permanently stops leg commands, automatic re-adds, forwarding and the polling for truncated leg files, and
   * waits for the change in progress.
   */
  async stopLegChanges(): Promise<void> {
    this.autoReAdd.stop();
    this.standings.stop();
    this.stateFile?.stop();
    this.removedDisks.stop();
    this.truncationWatcher.stop();
    await Promise.all([this.legManager.stop(), this.forwarding?.stop()]);
  }

  /**
   * Stops leg changes, waits for client requests to complete, flushes the device, and marks a
   * mirror as clean. Returns an error message for the log, or undefined if all data is durable.
   *
   * The result of the flush does not count if the legs are read-only, or after a takeover. The legs
   * then belong to another host, which has received every acknowledged write and flushes them.
   */
  async shutDown(): Promise<string | undefined> {
    await this.stopLegChanges();
    if (isManagedExternally(this.definition) && !(await this.store.canRecord()))
      this.stateFile?.release();
    await this.exported.beginShutdown();
    const errno = await this.runner.drainAndStop();
    // The call fails if the I/O thread has died.
    await this.stateFile?.updateCopy().catch(ignore(isControlError));
    const isExempt = this.currentLegs.isReadOnly || this.state.kind === 'taken-over';
    return isExempt ? undefined : describeShutdownError(errno);
  }

  /**
   * If a leg still has I/O in flight after `shutDown`, stamps and closes the other legs and the state
   * file. They would otherwise stay locked even after the daemon has exited, because a thread that is
   * blocked in the kernel keeps all descriptors of its process open.
   */
  async releaseIdleLegs(): Promise<void> {
    // The call fails if the I/O thread has died, and the legs are then idle.
    const busy = await this.runner
      .call('list-busy-legs', null)
      .catch(fallBackOn(isControlError, []));
    if (busy.length === 0) return;
    await saveWriteStamps(this.currentLegs, this.recordWriter, busy);
    await this.currentLegs.closeAllExcept(busy);
  }

  /**
   * Closes the legs once all their I/O has completed. Call
   * this after `shutDown`. The write stamps of the legs are first saved in the
   * device record, so that the next start can detect writes by other programs.
   * @param onIdle called when the I/O has completed
   */
  async releaseLegs(onIdle?: () => void): Promise<void> {
    await this.runner.waitUntilIdle();
    onIdle?.();
    await saveWriteStamps(this.currentLegs, this.recordWriter);
    await this.currentLegs.close();
  }

  /** Closes the legs after the I/O thread has crashed, and leaves them as a crash of the daemon would. */
  async closeAfterCrash(): Promise<void> {
    await this.stopLegChanges();
    await this.currentLegs.close();
  }

  async rollBackCreate(): Promise<void> {
    await this.shutDown();
    await this.runner.waitUntilIdle();
    await this.currentLegs.rollBack();
    await this.recordWriter.remove();
  }
}
