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
import type { DeviceIdentity, DeviceRecorder } from '../state/device-record.ts';
import { RemoteLeg } from '../remote/leg.ts';
import { CutLegs } from './manage/truncation-watch.ts';
import type { LegChanges } from './manage/commands.ts';
import type { LegReturn } from './manage/auto-re-add.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import { printedTable } from '../table/print.ts';
import { settleProblem, type Runner } from '../runtime/runner.ts';
import { recordRests } from './checks/external-writes.ts';
import { isNativeTable, pathsOf, readTable } from '../table/table.ts';
import type { BuildContext } from './context.ts';
import type { Next } from './reconfigure/reload-leg-states.ts';
import type { Marked } from './checks/foreign-metadata.ts';
import { describeDeviceReason, deviceReasonFields } from '../../core/control/device-text.ts';
import { describeLegRecovery, legReasonFields } from '../../core/control/leg-text.ts';

/** A table that waits for `resume`. */
export interface InactiveTable extends Next {
  readonly identity: DeviceIdentity;
  /** Those the live table does not have open. */
  readonly added: OpenLegs;
  /** Those of them that carry metadata of another set: until the table is live. */
  readonly marked: readonly Marked[];
  /** The set with the native log that is there: it stays as it is. */
  readonly isSameSet: boolean;
  /** As it was loaded in: devices may stand on this one by then. */
  readonly context: BuildContext;
}

export interface DeviceParts {
  readonly identity: DeviceIdentity;
  readonly exported: ServedExport;
  readonly runner: Runner;
  readonly legs: OpenLegs;
  readonly changes: LegChanges;
  readonly legReturn: LegReturn;
  /** Null: a private daemon remembers nothing. */
  readonly recorder: DeviceRecorder | null;
  readonly log: Log;
}

export class Device {
  readonly name: string;
  readonly source: DeviceSource;
  readonly exported: ServedExport;
  readonly changes: LegChanges;
  readonly runner: Runner;
  readonly recorder: DeviceRecorder | null;
  readonly legs: OpenLegs;
  /** Of the live table; legs of a mirror may have come and gone since. */
  identity: DeviceIdentity;
  /** Checked and waiting for `resume`. */
  inactive: InactiveTable | null = null;
  isSuspended = false;
  /** Suspended with `--noflush`. */
  isUnflushed = false;
  /** The device that stands on this one. */
  holder: string | null = null;
  /** Suspended, and its record may name another table than the live one. */
  isInDoubt = false;
  /** Suspended, and no bio goes on before this has gone well: the live set is not what its legs say. */
  unfinished: (() => Promise<void>) | null = null;
  readonly log: Log;
  private readonly legReturn: LegReturn;
  private readonly cutLegs: CutLegs;

  constructor(parts: DeviceParts) {
    this.name = parts.identity.name;
    this.source = parts.identity.source;
    this.identity = parts.identity;
    this.log = parts.log;
    this.exported = parts.exported;
    this.runner = parts.runner;
    this.legs = parts.legs;
    this.changes = parts.changes;
    this.legReturn = parts.legReturn;
    this.recorder = parts.recorder;
    if (this.recorder !== null) {
      this.recorder.onHealth = (problem) => {
        if (problem !== null)
          parts.log.error({ device: this.name }, describeDeviceReason(problem, this.name));
        else parts.log.info({ device: this.name }, 'the device record is writable again');
      };
    }
    this.cutLegs = new CutLegs(this.name, this.runner, () => this.legs, parts.log);
    this.changes.lookFirst = () => this.cutLegs.look();
    this.changes.isLoaded = (leg) => this.inactive?.added.isOpen(leg) === true;
  }

  /** Its legs carry metadata. */
  get isNative(): boolean {
    return isNativeTable(this.identity.table.join('\n'));
  }

  get connections(): number {
    return this.exported.connections;
  }

  async status(uri: string | null, cells: number): Promise<DeviceStatus> {
    const snapshot = await this.runner.call('snapshot', { cells });
    const { sizeBytes, targets, state, reason, eventNr, regions, resync, scrub, regionMap, legs } =
      snapshot;
    const lost = { code: 'all-legs-failed', canAssemble: this.isNative } as const;
    const failure = reason === null ? lost : this.withConnectError(reason);
    const warning = regions === null ? null : reason;
    const cause = this.recorder?.problem ?? (state === 'failed' ? failure : warning);
    return {
      name: this.name,
      sizeBytes,
      target: [...new Set(targets)].join('+'),
      state,
      onPeerLoss: snapshot.onPeerLoss,
      waitsFor: snapshot.waitsFor,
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
    const isLate = this.legs.missing.has(leg) && this.changes.isServing(leg);
    const recovery = this.findRecovery(status);
    return {
      ...status,
      ...legReasonFields(isLate ? { code: 'started-late' } : status.cause),
      note: recovery === null ? null : describeLegRecovery(recovery, this.name, leg),
      recovery,
    };
  }

  /** An idle mirror does not notice a lost connection at once, so the connection is checked here. */
  private findRecovery(leg: LegStatus): LegRecovery | null {
    const device = this.legs.devices.get(leg.leg);
    const recovery = this.legReturn.recoveryOf(leg);
    if (recovery !== null || !(device instanceof RemoteLeg) || device.isConnected) return recovery;
    return { code: 'reconnecting', detail: device.obstacle };
  }

  /** Adds why a remote leg cannot be connected, which the data plane does not know. */
  private withConnectError(reason: DeviceReason): DeviceReason {
    if (reason.code !== 'remote-leg-unavailable') return reason;
    const remotes = [...this.legs.devices.values()].filter((leg) => leg instanceof RemoteLeg);
    const remote = remotes.find(({ name }) => name === reason.leg);
    return { ...reason, connectError: remote?.obstacle ?? null };
  }

  async info(uri: string | null): Promise<DeviceInfo> {
    const { sizeBytes, targets, eventNr } = await this.runner.call('snapshot', null);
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
    return (await this.runner.call('snapshot', null)).tableLines;
  }

  /** For whoever makes the device again of it. */
  async printedTable(): Promise<readonly string[]> {
    const { tableLines, legs, regions } = await this.runner.call('snapshot', null);
    const inSync = legs.filter(({ state }) => state === 'in-sync').map(({ leg }) => leg);
    const areEqual = inSync.length === legs.length && regions?.outOfSync === 0;
    return printedTable(tableLines, { inSync, areEqual });
  }

  /** The kernel's: `START LEN TARGET STATUS...`. */
  async statusLines(): Promise<readonly string[]> {
    return (await this.runner.call('snapshot', null)).statusLines;
  }

  /** Every device of the table, in its order. */
  async deps(): Promise<readonly string[]> {
    const lines = await this.tableLines();
    return [...new Set(pathsOf(readTable(lines.join('\n'))))];
  }

  heard(event: MirrorEvent): void {
    this.changes.heard(event);
    if (event.kind === 'device-failed') this.legReturn.stop();
    else this.legReturn.wake();
  }

  /** Grows while the files of its legs are being written (`BlockDevice.progress`). */
  progress(): number {
    let sum = 0;
    for (const leg of this.legs.devices.values())
      sum += leg instanceof RemoteLeg ? 0 : leg.progress();
    return sum;
  }

  /** From now on no leg comes or goes. */
  async endChanges(): Promise<void> {
    this.legReturn.stop();
    this.cutLegs.stop();
    await this.changes.stop();
  }

  /**
   * No leg comes or goes any more. When the last request of a client has ended: flushes, marks a
   * mirror clean. The words are what went wrong, for the log; undefined: all is durable.
   */
  async settle(): Promise<string | undefined> {
    await this.endChanges();
    await this.exported.beginShutdown();
    return settleProblem(await this.runner.settle());
  }

  /** Settled: closes the legs, as soon as they have ended all they were given. */
  async letGo(): Promise<void> {
    await this.runner.leave();
    if (this.recorder !== null) await recordRests(this.legs, this.recorder);
    await this.inactive?.added.close();
    await this.legs.close();
  }

  /** Stop, and take back what making the device has made: its record, its new leg files. */
  async abandon(): Promise<void> {
    await this.settle();
    await this.runner.leave();
    await this.legs.undo();
    await this.recorder?.remove();
  }
}
