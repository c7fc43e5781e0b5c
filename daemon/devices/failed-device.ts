/** A device that is known but could not be assembled: it serves nobody, and says why. */
import { bytesOfSectors } from '../../core/base/units.ts';
import type {
  DeviceInfo,
  DeviceReason,
  DeviceSource,
  DeviceStatus,
  LegStatus,
} from '../../core/control/status.ts';
import { ControlError, EXIT } from '../../core/control/error.ts';
import type { TableSpec } from '../../core/dm/parse.ts';
import type { LegRecord } from '../../core/mirror/superblock/update.ts';
import type { DeviceRecord } from '../state/device-record.ts';
import { reasonOf, toErrorInfo } from '../os/system-error.ts';
import { printedTable } from '../table/print.ts';
import { pathsOf, readTable } from '../table/table.ts';
import { describeDeviceReason } from '../../core/control/device-text.ts';
import { legReasonFields } from '../../core/control/leg-text.ts';

/** Legs that are not there, by path, with the reason. */
type Absent = ReadonlyMap<string, string>;

/** Why a device did not start, and which legs it missed then. */
export class StartError extends ControlError {
  readonly absent: Absent;

  constructor(error: unknown, absent: Absent) {
    const { code, message, refusal } = toErrorInfo(error);
    super(code, message, refusal);
    this.absent = absent;
  }
}

/** Legs that are not there are why the device is failed; the device itself is there. */
export function stillFailed(name: string, error: unknown): ControlError {
  const isRefusal = error instanceof ControlError && error.exit === EXIT.REFUSED;
  const code = isRefusal ? error.code : 'io';
  return new ControlError(
    code,
    `device ${name} has failed: ${reasonOf(error)}`,
    toErrorInfo(error).refusal,
  );
}

export class FailedDevice {
  readonly name: string;
  readonly source: DeviceSource;
  readonly reason: string;
  readonly eventNr = 0;
  /** There is a file of it in the state directory, readable or not. */
  readonly isOnRecord: boolean;
  readonly record: DeviceRecord | null;
  /** It served, and its legs are not free before this process ends. */
  readonly hasDied: boolean;
  /** Another host has its legs: only an operator takes them back. */
  readonly isTakenOver: boolean;
  /** For who may do something about it. */
  readonly reasonAndWay: string;
  private readonly cause: DeviceReason;
  private readonly absent: Absent;
  private readonly spec: TableSpec | null;

  constructor(
    name: string,
    source: DeviceSource,
    error: unknown,
    record: DeviceRecord | null,
    isOnRecord: boolean,
    hasDied = false,
  ) {
    this.name = name;
    this.source = source;
    this.reason = reasonOf(error);
    this.absent = error instanceof StartError ? error.absent : new Map();
    this.record = record;
    this.isOnRecord = isOnRecord;
    this.hasDied = hasDied;
    this.isTakenOver = error instanceof ControlError && error.code === 'taken-over';
    this.cause = hasDied
      ? { code: 'data-plane-died' }
      : { code: 'start-failed', error: toErrorInfo(error) };
    this.reasonAndWay = describeDeviceReason(this.cause, name);
    this.spec = record === null ? null : specOf(record);
  }

  status(): DeviceStatus {
    return {
      name: this.name,
      sizeBytes: this.sizeBytes(),
      target: this.targetNames(),
      state: 'failed',
      onPeerLoss: this.record?.onPeerLoss ?? 'continue',
      waitsFor: [],
      uri: null,
      connections: 0,
      attached: [],
      mounts: [],
      eventNr: this.eventNr,
      regions: null,
      resync: null,
      scrub: null,
      regionMap: null,
      legs: this.record?.mirror?.legs.map((leg, i) => legStatus(leg, i, this.absent)) ?? [],
      reason: this.reasonAndWay,
      cause: this.cause,
    };
  }

  info(): DeviceInfo {
    return {
      name: this.name,
      state: 'FAILED',
      tables: [],
      readOnly: this.record?.readOnly ?? false,
      openCount: 0,
      eventNr: this.eventNr,
      targets: this.spec?.lines.length ?? 0,
      sizeBytes: this.sizeBytes(),
      uri: null,
      source: this.source,
    };
  }

  deps(): readonly string[] {
    return this.spec === null ? [] : [...new Set(pathsOf(this.spec))];
  }

  printedTable(): readonly string[] {
    if (this.record === null || this.spec === null) return this.record?.table ?? [];
    const { table, mirror } = this.record;
    const inSync = mirror?.legs.filter(({ state }) => state === 'in-sync') ?? [];
    const areEqual = mirror?.clean === true && inSync.length === mirror.legs.length;
    return printedTable(table, { inSync: inSync.map(({ path }) => path), areEqual });
  }

  statusLines(): readonly string[] {
    return [];
  }

  private sizeBytes(): number | null {
    return this.spec === null ? null : bytesOfSectors(this.spec.sectors);
  }

  private targetNames(): string | null {
    if (this.spec === null) return null;
    return [...new Set(this.spec.lines.map(({ spec }) => spec.type.name))].join('+');
  }
}

/** Null for a record whose lines this version cannot read. */
function specOf(record: DeviceRecord): TableSpec | null {
  try {
    return readTable(record.table.join('\n'));
  } catch {
    return null;
  }
}

/** Missing, or as recorded; nobody has looked at the legs since. */
function legStatus(leg: LegRecord, index: number, absent: Absent): LegStatus {
  const { path, errors, writeMostly, failedByHand } = leg;
  const absence = absent.get(path);
  const state = absence === undefined ? leg.state : 'missing';
  const unknown = {
    replaces: null,
    note: null,
    recovery: null,
    readLatencyUs: null,
    slow: false,
    healedBlocks: 0,
  };
  const flags = { writeMostly, failedByHand, ...unknown };
  const reason = legReasonFields(
    absence === undefined ? leg.reason : { code: 'unavailable', detail: absence },
  );
  return { index, leg: path, state, errors, outOfSyncBytes: null, ...reason, ...flags };
}
