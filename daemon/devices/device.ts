/** A device that serves: what clients see of it, what moves its data, what it stands on. */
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

/** A table that waits for `resume`. */
export interface InactiveTable extends NextTable {
  readonly definition: DeviceDefinition;
  /** Those the live table does not have open. */
  readonly addedLegs: OpenLegs;
  /** Those of them that carry metadata of another set: until the table is live. */
  readonly foreignMetadata: readonly LegWithMetadata[];
  /** The set with the native log that is there: it stays as it is. */
  readonly isSameMirror: boolean;
  /** As it was loaded in: devices may stand on this one by then. */
  readonly context: DeviceContext;
}

export interface DeviceOptions {
  readonly definition: DeviceDefinition;
  readonly exported: ServedExport;
  readonly runner: Runner;
  readonly legs: OpenLegs;
  readonly legManager: LegManager;
  readonly autoReAdd: AutoReAdd;
  /** Null: a private daemon remembers nothing. */
  readonly recordWriter: DeviceRecordWriter | null;
  readonly log: Log;
}

export class Device {
  readonly name: string;
  readonly source: DeviceSource;
  readonly exported: ServedExport;
  readonly legManager: LegManager;
  readonly runner: Runner;
  readonly recordWriter: DeviceRecordWriter | null;
  readonly getCurrentLegs: OpenLegs;
  /** Of the live table; legs of a mirror may have come and gone since. */
  definition: DeviceDefinition;
  /** Checked and waiting for `resume`. */
  inactive: InactiveTable | null = null;
  isSuspended = false;
  /** Suspended with `--noflush`. */
  isSuspendedNoFlush = false;
  /** The device that stands on this one. */
  holder: string | null = null;
  /** Suspended, and its record may name another table than the live one. */
  isRecordUncertain = false;
  /** Suspended, and no bio goes on before this has gone well: the live set is not what its legs say. */
  pendingRestart: (() => Promise<void>) | null = null;
  readonly log: Log;
  private readonly autoReAdd: AutoReAdd;
  private readonly truncationWatcher: TruncationWatcher;

  constructor(options: DeviceOptions) {
    this.name = options.definition.name;
    this.source = options.definition.source;
    this.definition = options.definition;
    this.log = options.log;
    this.exported = options.exported;
    this.runner = options.runner;
    this.getCurrentLegs = options.legs;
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
      () => this.getCurrentLegs,
      options.log,
    );
    this.legManager.beforeChange = () => this.truncationWatcher.poll();
    this.legManager.isInInactiveTable = (leg) => this.inactive?.addedLegs.isOpen(leg) === true;
  }

  /** Its legs carry metadata. */
  get isNative(): boolean {
    return isNativeTable(this.definition.table.join('\n'));
  }

  get connections(): number {
    return this.exported.connections;
  }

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

  /** Of a mirror with the native log. False: no leg takes what it writes. */
  async canWrite(): Promise<boolean> {
    if (this.isSuspended) return true;
    try {
      await this.runner.call('record-anew', null);
      return true;
    } catch (error) {
      if (error instanceof ControlError && error.code === 'io') return false;
      throw error;
    }
  }

  /** Adds what only the control plane knows about a leg. */
  private completeLegStatus(status: LegStatus): LegStatus {
    const { leg } = status;
    const appearedLate = this.getCurrentLegs.missing.has(leg) && this.legManager.isServing(leg);
    const recovery = this.findRecovery(status);
    return {
      ...status,
      ...legReasonFields(appearedLate ? { code: 'started-late' } : status.cause),
      note: recovery === null ? null : describeLegRecovery(recovery, this.name, leg),
      recovery,
    };
  }

  /** An idle mirror does not notice a lost connection at once, so the connection is checked here. */
  private findRecovery(leg: LegStatus): LegRecovery | null {
    const device = this.getCurrentLegs.devices.get(leg.leg);
    const recovery = this.autoReAdd.recoveryOf(leg);
    if (recovery !== null || !(device instanceof RemoteLeg) || device.isConnected) return recovery;
    return { code: 'reconnecting', detail: device.lastConnectError };
  }

  /** Adds why a remote leg cannot be connected, which the data plane does not know. */
  private withConnectError(reason: DeviceReason): DeviceReason {
    if (reason.code !== 'remote-leg-unavailable') return reason;
    const remotes = [...this.getCurrentLegs.devices.values()].filter(
      (leg) => leg instanceof RemoteLeg,
    );
    const remote = remotes.find(({ name }) => name === reason.leg);
    return { ...reason, connectError: remote?.lastConnectError ?? null };
  }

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

  async tableLines(): Promise<readonly string[]> {
    return (await this.runner.call('status', null)).tableLines;
  }

  /** For whoever makes the device again of it. */
  async printedTable(): Promise<readonly string[]> {
    const { tableLines, legs, regions } = await this.runner.call('status', null);
    const inSync = legs.filter(({ state }) => state === 'in-sync').map(({ leg }) => leg);
    const areEqual = inSync.length === legs.length && regions?.outOfSync === 0;
    return formatPrintedTable(tableLines, { inSync, areEqual });
  }

  /** The kernel's: `START LEN TARGET STATUS...`. */
  async statusLines(): Promise<readonly string[]> {
    return (await this.runner.call('status', null)).statusLines;
  }

  /** Every device of the table, in its order. */
  async deps(): Promise<readonly string[]> {
    const lines = await this.tableLines();
    return [...new Set(listTablePaths(parseTableText(lines.join('\n'))))];
  }

  onMirrorEvent(event: MirrorEvent): void {
    this.legManager.onMirrorEvent(event);
    if (event.kind === 'device-failed') this.autoReAdd.stop();
    else this.autoReAdd.schedule();
  }

  /** Grows while the files of its legs are being written (`BlockDevice.progress`). */
  progress(): number {
    let sum = 0;
    for (const leg of this.getCurrentLegs.devices.values())
      sum += leg instanceof RemoteLeg ? 0 : leg.progress();
    return sum;
  }

  /** From now on no leg comes or goes. */
  async stopLegChanges(): Promise<void> {
    this.autoReAdd.stop();
    this.truncationWatcher.stop();
    await this.legManager.stop();
  }

  /**
   * No leg comes or goes any more. When the last request of a client has ended: flushes, marks a
   * mirror clean. The words are what went wrong, for the log; undefined: all is durable.
   */
  async shutDown(): Promise<string | undefined> {
    await this.stopLegChanges();
    await this.exported.beginShutdown();
    return describeShutdownError(await this.runner.drainAndStop());
  }

  /** Settled: closes the legs, as soon as they have ended all they were given. */
  async releaseLegs(): Promise<void> {
    await this.runner.waitUntilIdle();
    if (this.recordWriter !== null) await saveWriteStamps(this.getCurrentLegs, this.recordWriter);
    await this.inactive?.addedLegs.close();
    await this.getCurrentLegs.close();
  }

  /** Stop, and take back what making the device has made: its record, its new leg files. */
  async rollBackCreate(): Promise<void> {
    await this.shutDown();
    await this.runner.waitUntilIdle();
    await this.getCurrentLegs.rollBack();
    await this.recordWriter?.remove();
  }
}
