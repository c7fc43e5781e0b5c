/**
 * Represents a running block device in the control thread. A `Device` ties together the NBD export
 * that clients see, the runner (the RPC interface to the thread that performs the I/O), the open
 * legs (backing stores), and the device record (the JSON file from which the daemon restarts the
 * device).
 *
 * As in device-mapper, a device has a live table and may have an inactive table, which the next
 * resume activates. A mirror with the "native log" stores superblocks and bitmaps on the legs.
 */
import type { Log } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import type {
  DeviceInfo,
  DeviceReason,
  DeviceSource,
  DeviceStatus,
  LegRecovery,
  LegStatus,
} from '../../core/control/status.ts';
import type { MirrorEvent } from '../../core/mirror/options.ts';
import type { ServedExport } from '../../core/export/served-export.ts';
import type { DeviceDefinition, DeviceRecordWriter } from '../state/device-record.ts';
import { RemoteLeg } from '../remote/leg.ts';
import { TruncationWatcher } from './manage/truncation-watch.ts';
import type { LegManager } from './manage/commands.ts';
import { isActiveState } from '../../core/mirror/legs/leg.ts';
import type { AutoReAdd } from './manage/auto-re-add.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import { formatPrintedTable } from '../table/print.ts';
import { describeShutdownError, type Runner } from '../runtime/runner.ts';
import { saveWriteStamps } from './checks/external-writes.ts';
import { isNativeTable, listTablePaths, parseTableText } from '../table/table.ts';
import type { DeviceContext } from './context.ts';
import type { NextTable } from './reconfigure/reload-leg-states.ts';
import type { LegWithMetadata } from './checks/foreign-metadata.ts';
import { describeDeviceReason, deviceReasonFields } from '../../core/control/device-text.ts';
import { describeLegRecovery, legReasonFields } from '../../core/control/leg-text.ts';

/** A table that `dmio reload` has validated and that the next resume activates. */
export interface InactiveTable extends NextTable {
  readonly definition: DeviceDefinition;
  /** The legs that were opened for this table because the live table does not have them open. */
  readonly addedLegs: OpenLegs;
  /**
   * The added legs that contain another mirror's metadata, which is erased when this table is
   * activated.
   */
  readonly foreignMetadata: readonly LegWithMetadata[];
  /**
   * True if the table is equivalent to that of the running native-log mirror, so that activating it
   * changes nothing.
   */
  readonly isSameMirror: boolean;
  /**
   * The context in which the table was loaded. The resume uses the context to check for upper
   * devices that have appeared since.
   */
  readonly context: DeviceContext;
}

export interface DeviceOptions {
  readonly definition: DeviceDefinition;
  readonly exported: ServedExport;
  readonly runner: Runner;
  readonly legs: OpenLegs;
  readonly legManager: LegManager;
  readonly autoReAdd: AutoReAdd;
  /**
   * Saves the device's record in the state directory. Null if the daemon has no state directory.
   */
  readonly recordWriter: DeviceRecordWriter | null;
  readonly log: Log;
}

/** A running device. `FailedDevice` represents a device that could not start. */
export class Device {
  readonly name: string;
  readonly source: DeviceSource;
  readonly exported: ServedExport;
  readonly legManager: LegManager;
  readonly runner: Runner;
  readonly recordWriter: DeviceRecordWriter | null;
  readonly currentLegs: OpenLegs;
  /**
   * The configuration of the live table. Legs that a mirror has gained or lost since it started are
   * not reflected here.
   */
  definition: DeviceDefinition;
  /** The table that the next resume activates, if any. */
  inactive: InactiveTable | null = null;
  isSuspended = false;
  /** True if the most recent suspend skipped the flush (`--noflush`). */
  isSuspendedNoFlush = false;
  /** The name of the upper device that uses this device as a leg, if any. */
  holder: string | null = null;
  /**
   * True after a failed table swap, while the device record may contain the wrong table. The device
   * stays suspended until the record has been rewritten.
   */
  isRecordUncertain = false;
  /**
   * A restart of the mirror that must succeed before I/O resumes, or null if none is needed. A
   * resize or a change of settings "freezes" the running mirror (stops its superblock updates),
   * after which that mirror may no longer match the metadata on the legs.
   */
  pendingRestart: (() => Promise<void>) | null = null;
  readonly log: Log;
  private readonly autoReAdd: AutoReAdd;
  private readonly truncationWatcher: TruncationWatcher;

  /**
   * Also starts polling the leg files for truncation and deletion, and logs when the device record
   * becomes unwritable or writable again.
   */
  constructor(options: DeviceOptions) {
    this.name = options.definition.name;
    this.source = options.definition.source;
    this.definition = options.definition;
    this.log = options.log;
    this.exported = options.exported;
    this.runner = options.runner;
    this.currentLegs = options.legs;
    this.legManager = options.legManager;
    this.autoReAdd = options.autoReAdd;
    this.recordWriter = options.recordWriter;
    if (this.recordWriter !== null) {
      this.recordWriter.onHealthChange = (errorText) => {
        if (errorText !== null)
          options.log.error({ device: this.name }, describeDeviceReason(errorText, this.name));
        else options.log.info({ device: this.name }, 'the device record is writable again');
      };
    }
    this.truncationWatcher = new TruncationWatcher(
      this.name,
      this.runner,
      () => this.currentLegs,
      options.log,
    );
    this.legManager.beforeChange = () => this.truncationWatcher.poll();
    this.legManager.isInInactiveTable = (leg) => this.inactive?.addedLegs.isOpen(leg) === true;
  }

  /** True for a mirror that stores the metadata on the legs. */
  get isNative(): boolean {
    return isNativeTable(this.definition.table.join('\n'));
  }

  get connections(): number {
    return this.exported.connections;
  }

  /**
   * Returns the report for `dmio status`. The caller fills in `attached` and `mounts`. If the
   * device record cannot be written, that error takes precedence as the reported reason.
   * @param uri the address at which clients reach the device
   * @param cells the number of cells in the region map, which summarizes the sync state of each
   *   part of a mirror, or 0 for no map
   */
  async status(uri: string | null, cells: number): Promise<DeviceStatus> {
    const runtimeStatus = await this.runner.call('status', { cells });
    const { sizeBytes, targets, state, reason, eventNr, regions, resync, scrub, regionMap, legs } =
      runtimeStatus;
    const noLegsMessage = { code: 'all-legs-failed', canAssemble: this.isNative } as const;
    const failure = reason === null ? noLegsMessage : this.withConnectError(reason);
    const warning = regions === null ? null : reason;
    const cause = this.recordWriter?.writeError ?? (state === 'failed' ? failure : warning);
    return {
      name: this.name,
      sizeBytes,
      target: [...new Set(targets)].join('+'),
      state,
      onPeerLoss: runtimeStatus.onPeerLoss,
      waitsFor: runtimeStatus.waitsFor,
      uri,
      connections: this.connections,
      attached: [],
      mounts: [],
      eventNr,
      regions,
      resync,
      scrub,
      regionMap,
      legs: legs.map((leg) => this.completeLegStatus(leg)),
      ...deviceReasonFields(cause, this.name),
    };
  }

  /**
   * Tests whether a native-log mirror still has a writable leg, by making the mirror rewrite its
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

  /**
   * Adds the details about a leg that only the control thread knows, such as the next re-add
   * attempt.
   */
  private completeLegStatus(status: LegStatus): LegStatus {
    const { leg } = status;
    const appearedLate = this.currentLegs.missing.has(leg) && this.legManager.isServing(leg);
    const recovery = this.findRecovery(status);
    return {
      ...status,
      ...legReasonFields(appearedLate ? { code: 'started-late' } : status.cause),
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
    if (this.currentLegs.isReadOnly && !isActiveState(leg.state)) return { code: 'read-only' };
    const device = this.currentLegs.devices.get(leg.leg);
    const recovery = this.autoReAdd.recoveryOf(leg);
    if (recovery !== null || !(device instanceof RemoteLeg) || device.isConnected) return recovery;
    return { code: 'reconnecting', detail: device.lastConnectError };
  }

  /** Adds the last connection error of a remote leg, which the I/O thread does not know. */
  private withConnectError(reason: DeviceReason): DeviceReason {
    if (reason.code !== 'remote-leg-unavailable') return reason;
    const remotes = [...this.currentLegs.devices.values()].filter(
      (leg) => leg instanceof RemoteLeg,
    );
    const remote = remotes.find(({ name }) => name === reason.leg);
    return { ...reason, connectError: remote?.lastConnectError ?? null };
  }

  /** Returns the report for `dmio info`, which is modeled on `dmsetup info`. */
  async info(uri: string | null): Promise<DeviceInfo> {
    const { sizeBytes, targets, eventNr } = await this.runner.call('status', null);
    return {
      name: this.name,
      state: this.isSuspended ? 'SUSPENDED' : 'ACTIVE',
      tables: this.inactive === null ? ['live'] : ['live', 'inactive'],
      readOnly: this.exported.readOnly,
      openCount: this.connections + (this.holder === null ? 0 : 1),
      eventNr,
      targets: targets.length,
      sizeBytes,
      uri,
      source: this.source,
    };
  }

  /** Returns the live table with the mirror's current legs. */
  async tableLines(): Promise<readonly string[]> {
    return (await this.runner.call('status', null)).tableLines;
  }

  /**
   * Returns the table for `dmio table`. For a mirror without the native log, the in-sync legs are
   * listed first, and the `nosync` argument is kept only if the legs are identical, so that
   * creating a device from this table does not trust a stale leg.
   */
  async printedTable(): Promise<readonly string[]> {
    const { tableLines, legs, regions } = await this.runner.call('status', null);
    const inSync = legs.filter(({ state }) => state === 'in-sync').map(({ leg }) => leg);
    const areEqual = inSync.length === legs.length && regions?.outOfSync === 0;
    return formatPrintedTable(tableLines, { inSync, areEqual });
  }

  /**
   * Returns the status in the kernel's format, `START LEN TARGET STATUS...`, one line per target.
   */
  async statusLines(): Promise<readonly string[]> {
    return (await this.runner.call('status', null)).statusLines;
  }

  /** Returns the paths of all backing devices, in table order and without duplicates. */
  async deps(): Promise<readonly string[]> {
    const lines = await this.tableLines();
    return [...new Set(listTablePaths(parseTableText(lines.join('\n'))))];
  }

  /**
   * Forwards a mirror event (a change such as a leg failure) to the leg manager. If the whole
   * device has failed, stops the automatic re-adding of legs. After any other event, schedules a
   * check for legs to re-add.
   */
  onMirrorEvent(event: MirrorEvent): void {
    this.legManager.onMirrorEvent(event);
    if (event.kind === 'device-failed') this.autoReAdd.stop();
    else this.autoReAdd.schedule();
  }

  /**
   * Returns a counter that increases while local legs make writeback progress
   * (`BlockDevice.progress`).
   */
  progress(): number {
    let sum = 0;
    for (const leg of this.currentLegs.devices.values())
      sum += leg instanceof RemoteLeg ? 0 : leg.progress();
    return sum;
  }

  /**
   * Permanently stops leg commands, automatic re-adds and the polling for truncated leg files, and
   * waits for the change in progress.
   */
  async stopLegChanges(): Promise<void> {
    this.autoReAdd.stop();
    this.truncationWatcher.stop();
    await this.legManager.stop();
  }

  /**
   * Stops leg changes, waits for client requests to complete, flushes the device, and marks a
   * mirror as clean. Returns an error message for the log, or undefined if all data is durable.
   */
  async shutDown(): Promise<string | undefined> {
    await this.stopLegChanges();
    await this.exported.beginShutdown();
    return describeShutdownError(await this.runner.drainAndStop());
  }

  /**
   * Closes the legs, including those of an inactive table, once all their I/O has completed. Call
   * this after `shutDown`. The timestamps or write counters of the legs are first saved in the
   * device record, so that the next start can detect writes by other programs.
   */
  async releaseLegs(): Promise<void> {
    await this.runner.waitUntilIdle();
    if (this.recordWriter !== null) await saveWriteStamps(this.currentLegs, this.recordWriter);
    await this.inactive?.addedLegs.close();
    await this.currentLegs.close();
  }

  /**
   * Stops a newly created device, and deletes the record and the leg files that were created for
   * it.
   */
  async rollBackCreate(): Promise<void> {
    await this.shutDown();
    await this.runner.waitUntilIdle();
    await this.currentLegs.rollBack();
    await this.recordWriter?.remove();
  }
}
