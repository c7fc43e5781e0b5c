/** What `status` and its sisters answer. Key names are CONTRACT section 4's; unknown is null. */
import type { LegReason, MirrorReason, ScrubFailure } from '../base/reasons.ts';
import { escapeControlChars, type ErrorCode } from './error.ts';
import type { Refusal } from './refusal.ts';
import type { OnPeerLoss } from './on-peer-loss.ts';

/** `degraded`: serving with fewer good legs. */
export type DeviceState = 'in-sync' | 'degraded' | 'resyncing' | 'suspended' | 'failed';

export type LegState = 'in-sync' | 'resyncing' | 'failed' | 'missing' | 'stale';

/** Failed requests of a leg, by kind. */
export interface LegErrors {
  readonly read: number;
  readonly write: number;
  readonly flush: number;
  readonly resync: number;
  /** Requests it was given up on for; left out: none. */
  readonly timeout?: number;
}

export const NO_LEG_ERRORS: LegErrors = { read: 0, write: 0, flush: 0, resync: 0 };

/** An error that is part of a status report. */
export interface ErrorInfo {
  readonly code: ErrorCode;
  readonly message: string;
  readonly refusal?: Refusal;
}

/** The automatic attempts to re-add a leg that have failed so far. */
export interface ReAddAttempts {
  readonly attempts: number;
  readonly lastError: ErrorInfo | null;
}

/** How a leg can return to the mirror. */
export type LegRecovery =
  /** The leg was failed manually, so only an operator re-adds it. */
  | { readonly code: 'needs-re-add' }
  /** The leg's path is unknown. */
  | { readonly code: 'needs-path' }
  /** No operator has given this path for this mirror, so the daemon does not open it. */
  | { readonly code: 'needs-confirmation' }
  | ({ readonly code: 'retrying'; readonly inSeconds: number } & ReAddAttempts)
  | ({ readonly code: 'gave-up' } & ReAddAttempts)
  /** The connection to a remote leg is down. The mirror may not have failed the leg yet. */
  | { readonly code: 'reconnecting'; readonly detail: string | null };

/** Why a device has failed or needs attention. See core/base/reasons.ts for the conventions. */
export type DeviceReason =
  | MirrorReason
  | { readonly code: 'record-unwritable'; readonly path: string; readonly detail: string }
  /** `canAssemble` is true if the legs carry superblocks, so that they can be assembled under new paths. */
  | { readonly code: 'all-legs-failed'; readonly canAssemble: boolean }
  /** A device without redundancy has lost a remote leg. */
  | {
      readonly code: 'remote-leg-unavailable';
      readonly leg: string;
      readonly detail: string;
      readonly connectError: string | null;
    }
  | { readonly code: 'start-failed'; readonly error: ErrorInfo }
  | { readonly code: 'data-plane-died' };

export interface LegStatus {
  readonly index: number;
  /** As the user named it. */
  readonly leg: string;
  readonly state: LegState;
  readonly errors: LegErrors;
  readonly outOfSyncBytes: number | null;
  /** Read only where no other leg is good. */
  readonly writeMostly: boolean;
  /** Taken out by an operator: it does not come back by itself. */
  readonly failedByHand: boolean;
  /** The leg that leaves when this one is in sync. */
  readonly replaces: string | null;
  /**
   * When it is tried again by itself, or why it is not; of one that is in, that its server cannot be reached now.
   * Null when there is nothing to say.
   */
  readonly note: string | null;
  /** The typed form of `note`. */
  readonly recovery: LegRecovery | null;
  /** Why it is not in sync, or slow, in words; null when there is nothing to say. */
  readonly reason: string | null;
  /** The typed form of `reason`. */
  readonly cause: LegReason | null;
  /** What a read takes lately, in microseconds; null: nobody knows. */
  readonly readLatencyUs: number | null;
  /** Others take much less time: reads go to them, and writes wait for this one. */
  readonly slow: boolean;
  /** Blocks of 4 KiB that it had lost, and has been given again: its checksums said so. */
  readonly healedBlocks: number;
}

export interface RegionsStatus {
  readonly sizeBytes: number;
  readonly total: number;
  readonly dirty: number;
  readonly outOfSync: number;
}

export interface ResyncStatus {
  readonly doneBytes: number;
  readonly totalBytes: number;
  readonly bytesPerSecond: number | null;
  readonly etaSeconds: number | null;
  /** By `resync --pause`: only what clients need at once is copied. */
  readonly paused: boolean;
}

/** The scrub that runs, or the last one since the device was started. Counts are of sectors. */
export interface ScrubStatus {
  readonly state: 'running' | 'stopped' | 'done' | 'failed';
  readonly reason: string | null;
  /** The typed form of `reason`. */
  readonly cause: { readonly code: ScrubFailure } | null;
  readonly repair: 'none' | 'majority' | 'from-leg';
  readonly fromLeg: number | null;
  readonly doneBytes: number;
  readonly totalBytes: number;
  readonly bytesPerSecond: number | null;
  readonly etaSeconds: number | null;
  /** When the last whole scrub ended, milliseconds since 1970; null: none has. */
  readonly atMs: number | null;
  /** In these legs differ, for all anybody knows: found, and not repaired. */
  readonly mismatchedBytes: number;
  /** Numbers of the legs that count in a repair by the majority. */
  readonly voters: readonly number[];
  /** Of what is done: not read, for they are holes on all legs. */
  readonly holeSectors: number;
  /** Of what is done: not compared, for only one leg has it. */
  readonly outOfSyncSectors: number;
  readonly mismatchedSectors: number;
  readonly repairedSectors: number;
  readonly unreadableSectors: number;
  /** Ranges found; `mismatches` lists the first thousand. */
  readonly mismatchedRanges: number;
  readonly mismatches: readonly ScrubMismatch[];
  readonly unreadable: readonly {
    readonly sector: number;
    readonly sectors: number;
    readonly leg: number;
  }[];
}

export interface ScrubMismatch {
  readonly sector: number;
  readonly sectors: number;
  /** Leg numbers; those of one list hold the same. The largest list first. */
  readonly groups: readonly (readonly number[])[];
  /** The leg that is right, by the checksums; left out: nobody knows. */
  readonly right?: number;
  /** The repair replaced the copy that matched the checksums, because the administrator forced another source. */
  readonly overridden?: true;
  readonly repaired: boolean;
}

export interface DeviceStatus {
  readonly name: string;
  readonly sizeBytes: number | null;
  /** The target's name; several are joined by `+`. Null: nobody can read the table. */
  readonly target: string | null;
  readonly state: DeviceState;
  readonly onPeerLoss: OnPeerLoss;
  /** Clients are held, and it is `suspended`, until these legs are back or given up. */
  readonly waitsFor: readonly string[];
  readonly uri: string | null;
  readonly connections: number;
  /** /dev/nbdN that this device is attached to on this machine. */
  readonly attached: readonly string[];
  /** Where those are mounted, as the daemon sees mounts. */
  readonly mounts: readonly MountPoint[];
  readonly eventNr: number;
  /** Null for targets without regions. */
  readonly regions: RegionsStatus | null;
  /** Null when none runs. */
  readonly resync: ResyncStatus | null;
  /** Null when none has run. */
  readonly scrub: ScrubStatus | null;
  /** One letter for so many regions, if it was asked for: x ? d . (core/mirror/status-map.ts). */
  readonly regionMap: string | null;
  readonly legs: readonly LegStatus[];
  /** Why it is `failed` or `degraded`, in words; null when there is nothing to say. */
  readonly reason: string | null;
  /** The typed form of `reason`. */
  readonly cause: DeviceReason | null;
}

interface MountPoint {
  /** /dev/nbdN */
  readonly device: string;
  readonly path: string;
}

export interface StatusReport {
  /** Of every device: any one leg may fail now, and clients notice nothing. */
  readonly safe: boolean;
  readonly devices: readonly (DeviceStatus & { readonly safe: boolean })[];
}

/** `table` and `status --dm`: the kernel's lines, one a target. */
export interface LinesReport {
  readonly devices: readonly { readonly name: string; readonly lines: readonly string[] }[];
}

/** `info`, after dmsetup. */
export interface DeviceInfo {
  readonly name: string;
  /** `FAILED`: known, but not assembled. */
  readonly state: 'ACTIVE' | 'SUSPENDED' | 'FAILED';
  /** `inactive`: one was reloaded and waits for `resume`. */
  readonly tables: readonly ('live' | 'inactive')[];
  readonly readOnly: boolean;
  readonly openCount: number;
  readonly eventNr: number;
  readonly targets: number;
  readonly sizeBytes: number | null;
  readonly uri: string | null;
  /** `create`: made by dmio, in the state directory; `config`: in the config file; `serve`: private. */
  readonly source: DeviceSource;
}

export const DEVICE_SOURCES = ['create', 'config', 'serve'] as const;
export type DeviceSource = (typeof DEVICE_SOURCES)[number];

export interface InfoReport {
  readonly devices: readonly DeviceInfo[];
}

export interface ListReport {
  readonly devices: readonly {
    readonly name: string;
    readonly sizeBytes: number | null;
    readonly target: string | null;
    readonly state: DeviceState;
    readonly uri: string | null;
  }[];
}

export interface TargetsReport {
  readonly targets: readonly {
    readonly name: string;
    readonly version: readonly [number, number, number];
  }[];
}

export interface DepsReport {
  readonly name: string;
  /** In the order of the table. */
  readonly deps: readonly string[];
}

export interface VersionReport {
  readonly version: string;
  readonly protocol: number;
  readonly pid: number;
  readonly node: string;
  /** What serves files: `node` (Node's fs). */
  readonly engine: string;
}

export interface CreateReport {
  readonly name: string;
  readonly sizeBytes: number;
  readonly uri: string | null;
  /** Leg files that did not exist before. */
  readonly createdLegs: readonly string[];
}

export interface AssembleReport {
  readonly name: string;
  readonly sizeBytes: number;
  readonly uri: string | null;
  readonly state: DeviceState;
  readonly onPeerLoss: OnPeerLoss;
  readonly waitsFor: readonly string[];
  readonly legs: readonly LegStatus[];
  /** Legs that were named and are none of the set. */
  readonly leftOut: readonly string[];
}

export interface ConfirmFencedReport {
  readonly name: string;
  /** Legs that were waited for until now, and those that still are. */
  readonly givenUp: readonly string[];
  readonly waitsFor: readonly string[];
}

export interface RemoveReport {
  readonly name: string;
  /** True when the config file names it too: it comes back at the next start. */
  readonly inConfig: boolean;
  /** Legs of a mirror that hold old data, or not all of it. */
  readonly notInSync: readonly { readonly leg: string; readonly state: LegState }[];
}

/** For who may make a mirror of them again: with most logs nobody else tells him. */
export function formatNotInSyncWarning(notInSync: RemoveReport['notInSync']): string {
  const legs = notInSync.map(({ leg, state }) => `${leg} (${state})`);
  return escapeControlChars(
    `these legs are not in sync, so do not use them as the source (first) leg of a new mirror: ${legs.join(', ')}`,
  );
}

export interface WaitReport {
  readonly name: string;
  readonly state: DeviceState;
  readonly eventNr: number;
}

/** What is not as it should be, as a config file that says otherwise, a line each. */
type Warnings = readonly string[];

/** `suspend`, `resume`, `reload`, `clear`. */
export interface TableChangeReport {
  readonly name: string;
  readonly state: 'ACTIVE' | 'SUSPENDED';
  readonly tables: readonly ('live' | 'inactive')[];
  readonly warnings: Warnings;
}

export interface ResizeReport {
  readonly name: string;
  readonly sizeBytes: number;
  readonly beforeBytes: number;
  /** The nbd devices of this machine that have it. */
  readonly attached: readonly string[];
  readonly warnings: Warnings;
}

export interface ChecksumsReport {
  readonly name: string;
  readonly checksums: 'on' | 'off';
  readonly warnings: Warnings;
}

export interface MessageReport {
  readonly name: string;
  /** What the target answers; empty: nothing. */
  readonly answer: string;
}

/** What has become of a leg. */
export interface LegReport {
  readonly name: string;
  readonly leg: string;
  readonly index: number;
  readonly state: LegState;
  /** What it had to be given when the change was made. */
  readonly outOfSyncBytes: number;
}

export interface LegReAddReport extends LegReport {
  readonly warnings: Warnings;
}

export interface LegAddReport extends LegReAddReport {
  /** The leg file did not exist before. */
  readonly isCreated: boolean;
  /** The leg that leaves when this one is in sync. */
  readonly replaces: string | null;
}

export interface LegRemoveReport {
  readonly name: string;
  readonly leg: string;
  /** False: requests are under way there; its file is let go when they have ended. */
  readonly isReleased: boolean;
  readonly warnings: Warnings;
}

export interface AttachReport {
  /** /dev/nbdN */
  readonly device: string;
  readonly name: string;
  /** What is not as it should be, although it is attached; null: all is well. */
  readonly warning: string | null;
}

export interface DetachReport {
  readonly detached: readonly string[];
}

export interface AttachedReport {
  readonly attached: readonly {
    readonly device: string;
    readonly name: string;
    readonly sizeBytes: number;
    /** Of those wanted, how many there are now. */
    readonly connections: number;
    readonly mounts: readonly string[];
    /** Somebody ran nbd-client: it does not survive a restart of the daemon, and `detach` leaves it. */
    readonly byHand: boolean;
  }[];
}

export interface ScrubReport {
  readonly name: string;
  /** Null: the device has never been scrubbed since it was started. */
  readonly scrub: ScrubStatus | null;
}

export interface ResyncReport {
  readonly name: string;
  readonly state: DeviceState;
  readonly resync: ResyncStatus | null;
  /** Bytes a second; null: no limit. */
  readonly minBytesPerSecond: number;
  readonly maxBytesPerSecond: number | null;
}

/** Latencies in microseconds; null where nothing was counted. */
export interface OpCounts {
  readonly requests: number;
  readonly errors: number;
  readonly bytes: number;
  readonly totalUs: number;
  readonly meanUs: number | null;
  readonly p50Us: number | null;
  readonly p99Us: number | null;
  readonly p999Us: number | null;
  readonly maxUs: number | null;
  /**
   * How many took up to so many microseconds, the quickest first; if it was asked for. The difference of two reports
   * has the percentiles of the time between them.
   */
  readonly latencies?: readonly (readonly [us: number, count: number])[];
}

export type IoCounts = Readonly<
  Record<'read' | 'write' | 'flush' | 'discard' | 'zeroes', OpCounts>
>;

/** Since the device was started. */
export interface DeviceCounts {
  readonly name: string;
  /** What clients asked. */
  readonly io: IoCounts;
  /** What each leg was asked, also by resync and scrub. */
  readonly legs: readonly { readonly index: number; readonly leg: string; readonly io: IoCounts }[];
}

export interface StatsReport {
  /** Milliseconds since 1970. */
  readonly timeMs: number;
  readonly devices: readonly DeviceCounts[];
}

/** The same number of values each, the latest last. */
export interface IoHistory {
  /** Read and written. */
  readonly bytesPerSecond: readonly number[];
  /** What a read or write took, on average; null: there was none. */
  readonly latencyUs: readonly (number | null)[];
}

export interface HistoryReport {
  readonly name: string;
  /** When the latest values were taken, milliseconds since 1970; each is of `everyMs`. */
  readonly timeMs: number;
  readonly everyMs: number;
  readonly io: IoHistory;
  readonly legs: readonly {
    readonly index: number;
    readonly leg: string;
    readonly io: IoHistory;
  }[];
}

export interface OverviewReport {
  readonly devices: readonly DeviceStatus[];
  /** Of the devices that were asked for and are there. */
  readonly details: readonly DeviceDetails[];
}

export interface DeviceDetails {
  readonly name: string;
  /** As `regionMap` of a status. */
  readonly map: string | null;
  /** Null: the device does not run. */
  readonly history: HistoryReport | null;
  /** The last ones, oldest first. */
  readonly events: readonly EventStatus[];
}

export interface EventStatus {
  /** The daemon's own count, over all devices. */
  readonly seq: number;
  /** ISO 8601. */
  readonly time: string;
  readonly device: string;
  /** The device's. */
  readonly eventNr: number;
  readonly kind: string;
  readonly leg: string | null;
  readonly message: string;
  /** The fields that `EventData` defines for this kind. Empty for an event stored by an older version. */
  readonly details: Readonly<Record<string, unknown>>;
}

export interface EventsReport {
  readonly events: readonly EventStatus[];
  /** The last event there is. */
  readonly lastSeq: number;
  /** Events that were asked for, but are too long ago. */
  readonly lost: number;
  /** The one device that was asked for is there no more. */
  readonly isGone: boolean;
}
