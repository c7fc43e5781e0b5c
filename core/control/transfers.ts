/*
 * The reports about transfers, which are backups and replications. A transfer runs in the `dmio`
 * process and reports its outcome to the daemon, so that status, metrics and alerts can show a
 * transfer that has failed or has stopped running. As in status.ts, the keys are a stable interface.
 */

import type { UnreadableRanges } from '../base/snapshots.ts';
import {
  buildOptions,
  listGivenOptions,
  NEW_DEVICE_OPTIONS,
  pickSafetyOptions,
  type GivenOptions,
} from './options.ts';

/**
 * The label of the snapshots that `dmio backup` takes. Such a snapshot becomes a bookmark when the
 * control connection that created it closes, or at the next start of the device.
 */
export const BACKUP_LABEL = 'dmio-backup';
/** The label of the snapshots that `dmio replicate` has received, to which retention applies. */
export const REPLICA_LABEL = 'replica';
/** The label of a replicated snapshot or a restore's bookmark if `--accept-data-loss` has skipped ranges. */
export const INCOMPLETE_LABEL = 'incomplete';
/** The labels of the snapshots that preserve what a restore or a forced replication has discarded. */
export const DISCARDED_LABELS = {
  RESTORE: 'before-restore',
  REPLICATE: 'before-replicate',
} as const;
export const BLOCK_SIZES = [512, 1024, 2048, 4096] as const;
/** Allows one nightly run to be late, or to take most of a day. */
export const DEFAULT_MAX_AGE_SECONDS = 2 * 86400;
export const TRANSFER_KINDS = ['backup', 'replication'] as const;
export const JOB_KINDS = ['snapshot', ...TRANSFER_KINDS] as const;

/** What the status needs to advise on a snapshot, backup or replication job. 1.0.0-rc.2 has stored neither field. */
export interface JobDetails {
  /** The command line that repeats the job. */
  readonly command?: string | undefined;
  /** The `ErrorCode` of the last failure. Absent if the run has ended without one, as after a kill. */
  readonly errorCode?: string | undefined;
}

/** What a copy of a device needs besides the data. */
export interface DeviceSettings {
  /** The logical block size, in which partition tables count. */
  readonly blockBytes: (typeof BLOCK_SIZES)[number];
  /** The safety options. */
  readonly options: GivenOptions;
}

export interface TransferKey {
  readonly kind: (typeof TRANSFER_KINDS)[number];
  /** The directory of a backup, or the URI of a replication's source. */
  readonly peer: string;
}

export interface TransferStatus extends Omit<TransferKey, 'peer'>, JobDetails {
  /** Null for a backup that this host knows only from the device's bookmarks. */
  readonly peer: string | null;
  /**
   * The time of the snapshot that the last successful run copied, or of the newest usable backup if that image was
   * found damaged or was removed. Null if there is no copy.
   */
  readonly dataTimeMs: number | null;
  /** The time since `dataTimeMs`, or else since the first attempt. For a replica, this is the lag. */
  readonly ageSeconds: number;
  /** Null if the transfer is never overdue. */
  readonly maxAgeSeconds: number | null;
  readonly overdue: boolean;
  /** Present while a run is in progress. */
  readonly isRunning?: true | undefined;
  /** The message of the last run that failed, or null if a run has succeeded since. */
  readonly error: string | null;
  /** For a backup, the mount point of the filesystem that the last successful run wrote to. */
  readonly mountPoint?: string | undefined;
  /** For the replication of a volume, the names and addresses under which its source may be found next. */
  readonly sourceHosts?: readonly string[] | undefined;
}

export interface TransferEventData extends Pick<TransferKey, 'peer'> {
  readonly kind: 'transfer-failed';
  readonly leg: null;
  readonly transfer: TransferKey['kind'];
  readonly error: string;
}

/** A scheduled job has failed, and no device has its name, so no status can show the failure. */
export interface OrphanJobEventData {
  readonly kind: 'job-without-device';
  readonly leg: null;
  readonly job: (typeof JOB_KINDS)[number];
}

/** The progress of a running transfer, counted in bytes read from the source. */
export interface TransferProgressReport {
  readonly doneBytes: number;
  readonly totalBytes: number;
  readonly bytesPerSecond: number | null;
  readonly etaSeconds: number | null;
}

export interface BackupReport {
  readonly name: string;
  readonly image: string;
  readonly snapshot: { readonly id: string; readonly name: string; readonly timeMs: number };
  readonly sizeBytes: number;
  /** False if there was no earlier backup or progress whose checkpoint the device knows. */
  readonly incremental: boolean;
  readonly resumed: boolean;
  /** True if the image shares its unchanged blocks with an earlier image. */
  readonly reflinked: boolean;
  readonly readBytes: number;
  /** The data from the device that was written to the image, including runs of zeros. */
  readonly writtenBytes: number;
  /** Zeroed in the image without being read. */
  readonly zeroedBytes: number;
  /** Copied from the previous image, on a filesystem without reflinks. */
  readonly copiedBytes: number;
  /** Compared between the device and the earlier content of the image. */
  readonly comparedBytes: number;
  /** Found to differ although no change was tracked, and repaired in the new image. */
  readonly mismatchedBytes: number;
  /** What `--accept-data-loss` has skipped. The copy may have wrong content there. */
  readonly unreadable: UnreadableRanges;
  /** The size of the snapshot store if the command had to add one, and otherwise null. */
  readonly addedStoreBytes: number | null;
  readonly durationMs: number;
  /** What the following backups will cost. Null unless this is the first image of its directory. */
  readonly forecast: {
    /** True on a filesystem with reflinks, where a further image takes only the space of the changes. */
    readonly sharesBlocks: boolean;
    /** The space that this image takes. */
    readonly imageBytes: number;
    /** The space that is left for further images, or null if the filesystem does not report it. */
    readonly spareBytes: number | null;
  } | null;
  /** The images that retention has removed. */
  readonly removed: readonly string[];
  readonly warnings: readonly string[];
}

/** One image in the result of `dmio backup ls`. `snapshot.timeMs` is the time of its content. */
export interface BackupInfo extends Pick<
  BackupReport,
  'name' | 'image' | 'snapshot' | 'sizeBytes'
> {
  /** The space of the image, including blocks that it shares with other images. */
  readonly allocatedBytes: number;
  readonly isHeld: boolean;
  /** True if the image has failed a check, and has not passed `dmio verify` since. */
  readonly isDamaged: boolean;
  /** True if the size or the modification time has changed since the backup. */
  readonly isModified: boolean;
  /** The ranges that `--accept-data-loss` has skipped. The image is incomplete if there are any. */
  readonly missing: UnreadableRanges['ranges'];
}

export interface RestoreReport extends Pick<
  BackupReport,
  'name' | 'snapshot' | 'sizeBytes' | 'unreadable' | 'durationMs' | 'warnings'
> {
  readonly image: string;
  readonly created: boolean;
  /** True if an interrupted transfer had left the device half written. */
  readonly resumed: boolean;
  /** The snapshot that holds the overwritten content, or null if there is none. */
  readonly previous: string | null;
  readonly readBytes: number;
  readonly writtenBytes: number;
  /** Zeroed in the device without being read. */
  readonly zeroedBytes: number;
}

/** The result of `dmio replicate`. `previous` is set only if `--force` has overwritten data. */
export interface ReplicationReport extends Omit<RestoreReport, 'image'> {
  /** The export of the source's snapshot, as DEVICE@NAME. */
  readonly source: string;
  /** True if there was nothing to transfer. The source can still have `newerBytes`. */
  readonly upToDate: boolean;
  /** What has been written on the source since the snapshot, or null if the source did not tell. */
  readonly newerBytes: number | null;
  /** The clients that have the source open for writing after the run, or null if the source did not tell. */
  readonly sourceWriters: number | null;
  /** False if the source knows no state that any part of the device holds. */
  readonly incremental: boolean;
  readonly comparedBytes: number;
  /** Found to differ although no change was tracked. Only a newly received snapshot is repaired. */
  readonly mismatchedBytes: number;
  /** The snapshots that retention has turned into bookmarks. */
  readonly removed: readonly string[];
}

/** Returns a phrase such as "backup to /backup/data". */
export function describeTransfer({ kind, peer }: Pick<TransferStatus, 'kind' | 'peer'>): string {
  if (peer === null) return kind;
  return `${kind} ${kind === 'backup' ? 'to' : 'from'} ${peer}`;
}

/**
 * Returns the fields that follow the identity in the NBD description of a snapshot, such as
 * " block-size=4096 verify-reads=false". Omits the values that a new mirror on files has anyway.
 */
export function formatSettings(blockBytes: number, options: GivenOptions): string {
  const initial: GivenOptions = NEW_DEVICE_OPTIONS.mirror;
  const fields = listGivenOptions(pickSafetyOptions(options))
    .filter((option) => options[option.key] !== (initial[option.key] ?? option.default))
    .map(({ key, name }) => ` ${name}=${String(options[key])}`);
  return (blockBytes === BLOCK_SIZES[0] ? '' : ` block-size=${blockBytes}`) + fields.join('');
}

/** Returns the field of a snapshot's NBD description that counts the writers of its device, if any. */
export function formatWriters(count: number): string {
  return count === 0 ? '' : ` writers=${count}`;
}

/** Reverses `formatWriters` for an untrusted description. */
export function parseWriters(description: string): number {
  return Number(/ writers=(\d{1,9})/.exec(description)?.[1] ?? 0);
}

/** Returns the field with which a forwarder refers a replication to the names of the serving host. */
export function formatServer(aliases: readonly string[]): string {
  return aliases.length === 0 ? '' : ` server=${aliases.join(',')}`;
}

/** Reverses `formatServer` for an untrusted description. */
export function parseServer(description: string): readonly string[] {
  return / server=([\w.:,-]+)/.exec(description)?.[1]?.split(',', 2) ?? [];
}

export const MAX_SOURCE_HOSTS = 16;

/** Returns the field of a snapshot's description that lists the hosts which could take over its volume. */
export function formatHosts(aliases: readonly string[]): string {
  return aliases.length === 0 ? '' : ` hosts=${aliases.slice(0, MAX_SOURCE_HOSTS).join(',')}`;
}

/** Reverses `formatHosts` for an untrusted description. */
export function parseHosts(description: string): string[] {
  const hosts = / hosts=([\w.:,-]+)/.exec(description)?.[1]?.split(',', MAX_SOURCE_HOSTS) ?? [];
  return hosts.filter((host) => host !== '');
}

/** Reverses `formatSettings` for an untrusted description. Ignores unknown fields and values. */
export function parseSettings(description: string): DeviceSettings {
  const fields = description.split(' ');
  const findValue = <T>(name: string, choices: readonly T[]): T | undefined =>
    choices.find((choice) => fields.includes(`${name}=${String(choice)}`));
  return {
    blockBytes: findValue('block-size', BLOCK_SIZES) ?? BLOCK_SIZES[0],
    options: buildOptions(({ name, type, superblockByte }) =>
      superblockByte === undefined ? undefined : findValue(name, type.choices ?? []),
    ),
  };
}
