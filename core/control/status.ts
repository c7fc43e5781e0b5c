/**
 * The result types of the control protocol, through which clients manage the dmiod software RAID 1
 * daemon. `dmio --json` prints these objects, so the keys are a stable interface: keys can be
 * added, but are never renamed. An unknown value is null. Each `*Report` is the result of the
 * command with the corresponding name (see `CommandResults` in commands.ts).
 */
import type { CorruptRanges, LegReason, MirrorReason, ScrubFailure } from '../base/reasons.ts';
import type { SnapshotFailure } from '../base/snapshots.ts';
import type {
  BitmapStatus,
  CacheCounts,
  IoCounts,
  LegErrors,
  LegState,
  MirrorLegStatus,
  MirrorScrubStatus,
  RegionsStatus,
  ResyncStatus,
  ZeroingStatus,
} from '../base/status.ts';
import type { CheckpointInfo, SnapshotSummary } from './snapshots.ts';
import type { JobDetails, TransferStatus } from './transfers.ts';
import { escapeControlChars, type ErrorCode } from './error.ts';
import type { Refusal } from './refusal.ts';
import type { OnPeerLoss } from './on-peer-loss.ts';
import type { DeviceOptions } from './options.ts';

export type {
  IoCounts,
  LegErrors,
  LegState,
  OpCounts,
  RegionsStatus,
  ResyncStatus,
  ScrubMismatch,
} from '../base/status.ts';

/**
 * A `degraded` mirror is serving I/O, but at least one leg is failed, missing or stale. The clients of
 * a `starting` device wait until its legs have been opened and its snapshot store has been loaded.
 */
export type DeviceState =
  'starting' | 'in-sync' | 'degraded' | 'resyncing' | 'suspended' | 'failed';

export const NO_LEG_ERRORS: LegErrors = { read: 0, write: 0, flush: 0, resync: 0 };

export interface ErrorInfo {
  readonly code: ErrorCode;
  readonly message: string;
  readonly refusal?: Refusal;
}

/** The automatic attempts to re-add a leg so far, and the error of the last attempt, even a manual one. */
export interface ReAddAttempts {
  readonly attempts: number;
  readonly lastError: ErrorInfo | null;
}

export type LegRecovery =
  /**
   * Only an operator re-adds the leg, because it was failed manually, automatic re-adds are off or have
   * all failed, or its path is unknown. `isUnconfirmed` means that the path is known only from metadata.
   * The daemon does not open such a path until an operator names it in a command.
   */
  | ({ readonly code: 'needs-re-add'; readonly isUnconfirmed?: true | undefined } & ReAddAttempts)
  /** The leg cannot be re-added, because the legs of the device are open read-only. */
  | { readonly code: 'read-only' }
  | ({ readonly code: 'retrying'; readonly inSeconds: number } & ReAddAttempts)
  /** The connection to a remote leg is down. The mirror may not have failed the leg yet. */
  | { readonly code: 'reconnecting'; readonly detail: string | null };

/** Why a device has failed or needs attention. See core/base/reasons.ts for the conventions. */
export type DeviceReason =
  | MirrorReason
  /**
   * No leg with the current data works. Unless `detail` says otherwise, writes fail on all in-sync legs.
   * `canAssemble` is true for a writable mirror, which `dmio assemble` can start again.
   */
  | {
      readonly code: 'all-legs-failed';
      readonly canAssemble: boolean;
      readonly detail?: string | undefined;
      readonly legs?: readonly string[] | undefined;
    }
  /** The file of a linear device was deleted or truncated. */
  | { readonly code: 'file-lost'; readonly leg: string; readonly loss: 'deleted' | 'truncated' }
  /** A forwarding device has no connection to a host that serves the mirror, so its clients wait. */
  | { readonly code: 'no-serving-host'; readonly detail: string; readonly legs: readonly string[] }
  /** The only in-sync legs are on peers that are not connected, so clients wait for them. */
  | { readonly code: 'awaiting-last-leg'; readonly legs: readonly string[] }
  /** The snapshot store cannot be opened, and no write may bypass it. */
  | { readonly code: 'snapshot-store-unusable'; readonly failure: SnapshotFailure }
  /** The device is starting, and its snapshots are not known yet. */
  | { readonly code: 'starting' }
  /** A rollback has failed, so the device holds a mixture of two states. */
  | { readonly code: 'rollback-unfinished' }
  /** An interrupted restore or replication has closed the device. `snapshot` has the earlier content. */
  | { readonly code: 'transfer-unfinished'; readonly snapshot: string | null }
  | { readonly code: 'start-failed'; readonly error: ErrorInfo }
  /** The thread that performs the device's I/O has crashed. */
  | { readonly code: 'data-plane-died' }
  /** The thread that performs the device's I/O does not answer queries. */
  | { readonly code: 'not-responding' };

export interface LegStatus extends Omit<MirrorLegStatus, 'outOfSyncBytes' | 'reason'> {
  /** The amount of data that must be resynced to this leg, or null if the device is not running. */
  readonly outOfSyncBytes: number | null;
  /**
   * A message that says when the daemon will try to re-add the leg, or why it will not. For a
   * remote leg that is still in the mirror, the message says that its server is currently
   * unreachable. Null if neither applies.
   */
  readonly note: string | null;
  /** The typed form of `note`. */
  readonly recovery: LegRecovery | null;
  /**
   * Explains why the leg is not in sync, or why an in-sync leg needs attention, for example because
   * it is slow. Null if there is no problem.
   */
  readonly reason: string | null;
  /** The typed form of `reason`. */
  readonly cause: LegReason | null;
  /**
   * Set for an active disk. A disk without a label is a plain image, which other systems can mount.
   * `no-room` means that the disk is too small to get a label.
   */
  readonly label?: 'present' | 'absent' | 'no-room' | undefined;
}

/** The running scrub, or the last scrub since the device was started. */
export interface ScrubStatus extends Omit<MirrorScrubStatus, 'reason'> {
  /** Explains why the scrub failed. Null in any other state. */
  readonly reason: string | null;
  /** The typed form of `reason`. */
  readonly cause: { readonly code: ScrubFailure } | null;
}

export interface Advice {
  /** What has happened, without a final period. The first sentence is also the subject of a mail. */
  readonly message: string;
  /** The words before ", run:", such as "To replace it". Null if `command` is. */
  readonly action: string | null;
  /** The command that ends the problem, if there is one. Words in capitals are placeholders. */
  readonly command: string | null;
  /** Set if the Cockpit page can offer a button. A command that needs judgment has none. */
  readonly remedy?:
    | 're-add'
    | 'replace'
    | 'add-leg'
    | 'resume'
    | 'resume-resync'
    | 'repair'
    | 'scrub'
    | 'acknowledge';
}

/** The events that remain as conditions (daemon/state/incident-log.ts), and the loss of their record. */
export const INCIDENT_KINDS = [
  'leg-repaired',
  'split-brain',
  'checkpoints-dropped',
  'snapshot-store-damaged',
  'snapshot-chunk-unreadable',
  'incidents-unreadable',
] as const;
type IncidentKind = (typeof INCIDENT_KINDS)[number];

export interface DeviceHistory {
  /** When the device was created or assembled on this host. */
  readonly sinceMs: number;
  readonly incidents: readonly {
    readonly kind: IncidentKind;
    readonly leg: string | null;
    readonly message: string;
  }[];
  /** The schedules whose last run has failed. */
  readonly failedSnapshots?:
    readonly ({ readonly label: string; readonly message: string } & JobDetails)[] | undefined;
}

/** One reason why a device is not healthy (problems.ts). */
export interface Condition extends Advice {
  /** docs/reference/codes.md defines the codes. */
  readonly code:
    | DeviceReason['code']
    | ('suspended' | 'awaiting-fence' | 'resyncing' | 'resync-paused')
    | ('split-brain' | 'leg-down' | 'single-leg' | 'leg-at-risk' | 'leg-slow' | 'legs-grown')
    | ('legs-differ' | 'leg-repaired' | 'scrub-overdue' | 'job-failed' | 'job-overdue')
    | ('attachment-io-errors' | 'attachment-disconnected' | 'attachment-missing')
    | ('snapshot-store-nearly-full' | 'snapshots-lost' | 'incidents-unreadable')
    | ('health-unknown' | 'access-rules-differ' | 'writers-revoked' | 'witness')
    | ('snapshot-store-full' | 'snapshot-store-blocked' | 'certificate-expiry');
  /** The word in the headline if this is the worst condition. docs/reference/glossary.md defines the words. */
  readonly health:
    | ('FAILED' | 'SUSPENDED' | 'DEGRADED' | 'STARTING')
    | ('RESYNCING' | 'INCONSISTENT' | 'CLOSED' | 'ATTENTION');
  /** `critical` means that the device is unusable or has lost its redundancy. `info` needs no action. */
  readonly severity: 'critical' | 'warning' | 'info';
  readonly leg: string | null;
  /** For a job, its `TransferStatus.peer` or the label of its snapshots. For a host's own certificate, that host. */
  readonly peer?: string | null;
}

/** The health of the worst condition. `ONLINE` is a device without conditions that is not a mirror. */
export type Health = Condition['health'] | 'HEALTHY' | 'ONLINE';

export interface DeviceStatus {
  readonly name: string;
  readonly sizeBytes: number | null;
  /** The kind of device. Null if the device record is unreadable. */
  readonly target: 'mirror' | 'linear' | 'forward' | null;
  /** The UUID of a mirror, which is the same on any host, including one that forwards to it. */
  readonly uuid: string | null;
  readonly readOnly: boolean;
  /** Where a mirror stores its metadata: `internal`, or `none` if it is read-only. Null for other devices. */
  readonly metadata: string | null;
  /** The leg that a linear device exports. `legs` lists only the legs of a mirror. */
  readonly leg?: string;
  readonly state: DeviceState;
  /** Everything that is wrong with the device, in the order in which to fix it. */
  readonly conditions: readonly Condition[];
  /** Whether this host serves the mirror or forwards its clients. Absent for other devices. */
  readonly role?: 'serve' | 'forward';
  /** The host to which a forwarding device sends its clients' requests. Absent for other devices. */
  readonly forward?: { readonly host: string; readonly uri: string };
  /**
   * Whether the mirror continues or suspends I/O when it loses a remote leg. Suspending prevents a
   * split brain, in which another host starts the same mirror from that leg.
   */
  readonly onPeerLoss: OnPeerLoss;
  /**
   * The legs whose metadata is no longer at their end, as after an interrupted `dmio resize`. Absent
   * if there are none.
   */
  readonly grownLegs?: readonly string[];
  /** Names the disks without a label, and how to give them one. This does not affect the health. */
  readonly labelAdvice?: Omit<Advice, 'remedy'>;
  /**
   * The space by which the snapshot store can grow on the legs as they are. Absent if the device has
   * no store, or if all legs are files, which dmiod extends.
   */
  readonly spareBytes?: number;
  /** The effective value of every option. A failed device reports those of its device record. */
  readonly options: DeviceOptions;
  /**
   * The lost remote legs for which I/O is suspended. The device stays `suspended` until these legs
   * return or an operator runs `dmio confirm-fenced`.
   */
  readonly waitsFor: readonly string[];
  /**
   * An opaque value for `dmio confirm-fenced --if-token`, which changes whenever a leg changes state
   * or the mirror restarts. Null unless the device is a running mirror.
   */
  readonly legStatesToken: string | null;
  /** The writer epoch with which a mirror claims legs that a dmiod exports. Null for other devices. */
  readonly epoch: number | null;
  /** The NBD URI under which clients reach the device, or null if there is none. */
  readonly uri: string | null;
  readonly connections: number;
  /** The number of writers that are expected to reconnect (`dmio clients`). Absent if there are none. */
  readonly expectedClients?: number;
  /** Each /dev/nbdN on this host that is connected to the device. */
  readonly attached: readonly string[];
  /** The mount points of the `attached` devices, in the daemon's mount namespace. */
  readonly mounts: readonly MountPoint[];
  readonly eventNr: number;
  /** The status of the device's regions, or null if the device is not a mirror. */
  readonly regions: RegionsStatus | null;
  /** Null unless the device is a running mirror with a persistent write-intent bitmap. */
  readonly bitmap: BitmapStatus | null;
  /** The progress of the current resync, or null if no resync is running. */
  readonly resync: ResyncStatus | null;
  /** Present while some of the `badBlocks` keep the resync from finishing: how many attempts have failed. */
  readonly failedResyncs?: number;
  /**
   * Present while new space is zeroed in the background. `doneBytes` is the part of the mirror that is zeroed
   * or written, and `paused` means that the work waits until every leg is in sync.
   */
  readonly zeroing?: ZeroingStatus;
  /** The progress or result of the most recent scrub, or null if no scrub has run. */
  readonly scrub: ScrubStatus | null;
  /** The fraction (0 to 1) of written data that has a valid checksum, or null without checksums. */
  readonly checksumCoverage: number | null;
  /** The ranges for which no leg has correct data. They are unreadable until they are overwritten. */
  readonly badBlocks: CorruptRanges['ranges'];
  /** The snapshots and the usage of their store, or null if the device has no store. */
  readonly snapshots: SnapshotSummary | null;
  /** The recurring backups of the device, and the replications into the device. */
  readonly transfers: readonly TransferStatus[];
  /**
   * One character for the state of each group of regions (see core/mirror/status.ts). Null
   * unless requested.
   */
  readonly regionMap: string | null;
  readonly legs: readonly LegStatus[];
  /** Explains why the device has failed or needs attention. Null if there is no such problem. */
  readonly reason: string | null;
  /** The typed form of `reason`. */
  readonly cause: DeviceReason | null;
}

export interface MountPoint {
  /** The /dev/nbdN that holds the filesystem. */
  readonly device: string;
  /** What is mounted: `device` itself, a partition, or a stacked device such as a logical volume. */
  readonly source: string;
  readonly path: string;
}

export interface StatusReport {
  /**
   * True if every device is redundant, meaning that any one leg could fail without affecting
   * clients.
   */
  readonly safe: boolean;
  readonly devices: readonly (DeviceStatus & { readonly safe: boolean; readonly health: Health })[];
}

export interface ListReport {
  readonly devices: readonly {
    readonly name: string;
    readonly sizeBytes: number | null;
    readonly target: string | null;
    readonly state: DeviceState;
    readonly health: Health;
    readonly uri: string | null;
  }[];
}

/** What keeps the daemon running when the host is out of memory (daemon/host/os/memory-lock.ts). */
export interface MemoryProtection {
  /** The size of the code that is locked in memory, or 0 if it could not be locked. */
  readonly lockedBytes: number;
  readonly isIoFlusher: boolean;
  readonly canBeSwapped: boolean;
  /** True if the cgroup has a memory.min, with which a new daemon can start. */
  readonly hasReserve: boolean;
  readonly canBeOomKilled: boolean;
  /** False if an attached device lacks a kernel setting that the daemon has made (daemon/nbd/attach/queue.ts). */
  readonly isWritebackProtected: boolean;
}

export interface VersionReport {
  readonly memory: MemoryProtection;
  readonly version: string;
  readonly protocol: number;
  readonly pid: number;
  /** The version of Node.js that runs the daemon. */
  readonly node: string;
  /** The I/O engine: `uring` (io_uring) or `node` (the I/O functions of Node.js). */
  readonly engine: string;
}

export interface CreateReport {
  readonly name: string;
  readonly sizeBytes: number;
  readonly uri: string | null;
  readonly createdLegs: readonly string[];
  readonly warnings?: readonly string[];
}

export interface AssembleReport {
  readonly name: string;
  readonly sizeBytes: number;
  readonly uri: string | null;
  readonly state: DeviceState;
  readonly waitsFor: readonly string[];
  readonly legs: readonly LegStatus[];
  /** The given legs that were skipped because they are not usable legs of this mirror. */
  readonly leftOut: readonly string[];
}

export interface MoveReport {
  readonly name: string;
  /** This host, which now serves the mirror. */
  readonly host: string;
  /** The host that served the mirror before, or null if the command had nothing to do. */
  readonly from: string | null;
  /** The time from the request for the mirror until this host served I/O. */
  readonly pausedMs: number;
}

export interface FailoverReport {
  /** The host that was declared lost. */
  readonly host: string;
  readonly volumes: readonly {
    readonly name: string;
    /** `unaffected` means that the lost host had no leg, role or writer in the volume. */
    readonly outcome: 'continued' | 'unaffected' | 'refused';
    /** The host that serves the volume now, or null after a refusal. */
    readonly server: string | null;
    readonly message: string;
  }[];
  /** Names the other hosts that have taken no part, and whose volumes are therefore not listed. */
  readonly warnings: readonly string[];
}

export interface ConfirmFencedReport {
  readonly name: string;
  /**
   * The lost legs that no longer keep I/O suspended, because this command confirmed that their
   * hosts are fenced. `waitsFor` lists the lost legs that still do.
   */
  readonly givenUp: readonly string[];
  readonly waitsFor: readonly string[];
}

export interface RemoveReport {
  readonly name: string;
  /** The legs of the mirror whose data is outdated or incomplete. */
  readonly notInSync: readonly { readonly leg: string; readonly state: LegState }[];
  /** Present if the server of a remote leg could not be told that the leg is no longer in use. */
  readonly warnings?: Warnings;
  /** Present if the final flush has failed or has not finished. The device is removed anyway. */
  readonly flushError?: string;
  /** Present with `--delete-legs`. */
  readonly deletedLegs?: readonly string[];
}

/** Returns a warning about the legs of a removed mirror that were not in sync. */
export function formatNotInSyncWarning(notInSync: RemoveReport['notInSync']): string {
  const legs = notInSync.map(({ leg, state }) => `${leg} (${state})`);
  return escapeControlChars(
    `these legs are not in sync, so do not use them as the source (--from) of a new mirror: ${legs.join(', ')}`,
  );
}

export interface WaitReport {
  readonly name: string;
  readonly state: DeviceState;
  readonly eventNr: number;
}

/** One line for each problem that did not prevent the command. */
type Warnings = readonly string[];

export interface SuspendReport {
  readonly name: string;
  readonly state: 'ACTIVE' | 'SUSPENDED';
}

export interface ResizeReport {
  readonly name: string;
  readonly sizeBytes: number;
  readonly beforeBytes: number;
  /** The size of the snapshot store, or null if the device has none. */
  readonly snapshotSpaceBytes: number | null;
  /** The size up to which a store on leg files grows automatically, or null if there is no store. */
  readonly snapshotLimitBytes: number | null;
  /** Each /dev/nbdN on this host that has the new size. */
  readonly attached: readonly string[];
  /** The number of connections that `reconnect` has closed. Absent without that argument. */
  readonly closedConnections?: number;
  readonly warnings: Warnings;
}

export interface SetReport {
  readonly name: string;
  /** The effective value of every option after the change. */
  readonly options: DeviceOptions;
  readonly warnings: Warnings;
}

export interface LegReport {
  readonly name: string;
  readonly leg: string;
  readonly index: number;
  readonly state: LegState;
  /** The amount of data that had to be resynced to the leg at the time of the change. */
  readonly outOfSyncBytes: number;
}

export interface LegAddReport extends LegReport {
  readonly warnings: Warnings;
  readonly isCreated: boolean;
  /** The leg that will be removed once this leg is in sync. */
  readonly replaces: string | null;
}

export interface LegRemoveReport {
  readonly name: string;
  readonly leg: string;
  /**
   * False if requests are still in flight on the leg. The daemon closes the leg when those requests
   * complete.
   */
  readonly isReleased: boolean;
  readonly warnings: Warnings;
}

export interface AttachReport {
  readonly device: string;
  readonly name: string;
  /** A problem that did not prevent the attachment, or null. */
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
    /**
     * The number of connections that are currently open, which can be lower than the number
     * requested.
     */
    readonly connections: number;
    readonly mounts: readonly string[];
    /**
     * True if the device was connected manually with nbd-client. Such an attachment does not
     * survive a restart of the daemon, and `detach` leaves it alone.
     */
    readonly byHand: boolean;
  }[];
}

export interface ScrubReport {
  readonly name: string;
  /**
   * The progress or result of the most recent scrub, or null if no scrub has run since the device
   * was started.
   */
  readonly scrub: ScrubStatus | null;
}

export interface ResyncReport {
  readonly name: string;
  readonly state: DeviceState;
  readonly resync: ResyncStatus | null;
  /** The rate limits of the resync. A null maximum means unlimited. */
  readonly minBytesPerSecond: number;
  readonly maxBytesPerSecond: number | null;
}

/** The I/O counters of a device since the device was started. */
export interface DeviceCounts {
  readonly name: string;
  /** The requests from clients. */
  readonly io: IoCounts;
  /** Absent for a device without checksums. */
  readonly checksumCache?: CacheCounts;
  /** The requests sent to each leg, including resync and scrub I/O. */
  readonly legs: readonly { readonly index: number; readonly leg: string; readonly io: IoCounts }[];
}

export interface StatsReport {
  /** The time of the sample, in milliseconds since the Unix epoch. */
  readonly timeMs: number;
  readonly devices: readonly DeviceCounts[];
}

/** Two time series of equal length, with the latest value last. */
export interface IoHistory {
  /** The combined read and write throughput, or null before the first sample of a new leg. */
  readonly bytesPerSecond: readonly (number | null)[];
  /** The mean latency of reads and writes, or null for an interval without any. */
  readonly latencyUs: readonly (number | null)[];
}

/**
 * The recent throughput and latency of a device and its legs, for the charts on the Cockpit web
 * page. All series cover the time since the device was started, up to one hour.
 */
export interface HistoryReport {
  readonly name: string;
  /**
   * The time of the latest sample, in milliseconds since the Unix epoch. Each sample covers
   * `everyMs`.
   */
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
  /** The details of each requested device that exists. */
  readonly details: readonly DeviceDetails[];
}

export interface DeviceDetails {
  readonly name: string;
  /** The same format as `DeviceStatus.regionMap`. */
  readonly map: string | null;
  /** The history of the device's recent I/O statistics, or null if the device is not running. */
  readonly history: HistoryReport | null;
  /** The snapshots and bookmarks, oldest first, or null if the device is not running. */
  readonly checkpoints: readonly CheckpointInfo[] | null;
  /** The most recent events, oldest first. */
  readonly events: readonly EventStatus[];
}

export interface EventStatus {
  /** The sequence number in the daemon's event log, which covers all devices. */
  readonly seq: number;
  /** The time in ISO 8601 format. */
  readonly time: string;
  readonly device: string;
  readonly eventNr: number;
  readonly kind: string;
  readonly leg: string | null;
  readonly message: string;
  /** The fields that are specific to this `kind` (see events.ts). */
  readonly details: Readonly<Record<string, unknown>>;
}

export interface EventsReport {
  readonly events: readonly EventStatus[];
  readonly lastSeq: number;
  /** The number of requested events that have already been dropped from the log. */
  readonly lost: number;
  /** True if the request named a device that no longer exists. */
  readonly isGone: boolean;
}

/** A finding of `dmiod --check-config` and `dmio doctor` about one URL of the witness. */
export interface WitnessCheck {
  /** `down` includes a wrong address, because that cannot be told from an outage. */
  readonly result: 'ok' | 'insecure' | 'down' | 'misconfigured';
  readonly message: string;
}
