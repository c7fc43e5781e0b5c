/**
 * Declares each command of the control protocol (messages.ts) once: its arguments, its result, the
 * devices that accept it, and its lock. The types of the clients and of the handlers in
 * daemon/service/commands derive from this table, and the daemon's dispatcher enforces it.
 *
 * Most commands correspond to the `dmio` subcommand of the same name. The argument `name` is the
 * name of a device, and omitting an optional name selects all devices. A command accepts an existing
 * leg by name or by index. The schemas check only the structure. The daemon checks the values,
 * because their validity depends on the state of the host.
 */
import * as z from 'zod';
import type { ClientsReport } from './clients.ts';
import { ControlError } from './error.ts';
import { isPeerLeg } from './leg-name.ts';
import type { OwnerReport } from './owner.ts';
import type {
  IncomingReport,
  SnapshotCreateReport,
  SnapshotDiffReport,
  SnapshotListReport,
  SnapshotRemoveReport,
  SnapshotReport,
  SnapshotRollbackReport,
} from './snapshots.ts';
import { BLOCK_SIZES, MAX_SOURCE_HOSTS, TRANSFER_KINDS } from './transfers.ts';
import { formatZodError } from './reply.ts';
import type {
  Condition,
  ConfirmFencedReport,
  AssembleReport,
  AttachedReport,
  AttachReport,
  CreateReport,
  EventsReport,
  FailoverReport,
  OverviewReport,
  DetachReport,
  LegAddReport,
  LegRemoveReport,
  LegReport,
  ListReport,
  MoveReport,
  RemoveReport,
  ResyncReport,
  ScrubReport,
  SetReport,
  StatsReport,
  StatusReport,
  ResizeReport,
  SuspendReport,
  VersionReport,
  WitnessCheck,
  WaitReport,
} from './status.ts';
import { optionsSchema } from './option-schema.ts';
import { MAX_STORE_PERCENT } from './snapshots.ts';

/**
 * - `mirror`: a writable mirror.
 * - `linear`: a single exported leg.
 * - `forward`: a device that passes its clients' requests to the host that serves the mirror.
 * - `read-only`: any device whose legs are open read-only. The layers below would report a change
 *   as successful without writing it.
 */
export type DeviceKind = 'mirror' | 'linear' | 'forward' | 'read-only';

/** What an operation requires of a device. A forwarder or a device that has failed satisfies no rule. */
export interface Rule {
  /** Completes "cannot ... NAME". */
  readonly verb: string;
  readonly states: readonly ('active' | 'suspended' | 'taken-over')[];
  readonly kinds: readonly DeviceKind[];
  /**
   * `name` excludes the other operations that create, remove or reconfigure the device, and fails
   * with `busy` instead of waiting. `name-and-legs` also waits for its turn among the leg changes.
   */
  readonly lock?: 'name' | 'name-and-legs';
  /** True if the snapshot store must have been loaded and be able to do I/O. */
  readonly needsStore?: boolean;
}

const ACTIVE = ['active'] as const;
const OWNED = ['active', 'suspended'] as const;
const RUNNING = [...OWNED, 'taken-over'] as const;

const MIRROR = ['mirror'] as const;
const ANY_KIND = [...MIRROR, 'linear', 'read-only'] as const;

function rule(verb: string, states: Rule['states'], kinds: Rule['kinds']): Rule {
  return { verb, states, kinds };
}

function storeRule(verb: string): Rule {
  return { ...rule(verb, ACTIVE, MIRROR), needsStore: true };
}

// The rules that the daemon also applies outside its dispatcher.
export const MAY_TAKE_SNAPSHOT = storeRule('take a snapshot of');
export const MAY_ACKNOWLEDGE = rule('acknowledge the warnings of', OWNED, ANY_KIND);
export const MAY_ACKNOWLEDGE_DROPS = storeRule('acknowledge the dropped snapshots of');
export const MAY_RE_ADD = rule('re-add a leg to', OWNED, MIRROR);
/** For the step of a longer command that changes the size or the content of a device. */
export const MAY_MODIFY: Rule = { ...rule('modify', ACTIVE, MIRROR), lock: 'name' };

type PerArgs<A, T> = T | ((args: A) => T);

interface Declaration<A, R> {
  /** Only carries the type of the result. */
  readonly result: readonly R[];
  /** If present, the handler receives the running device `name`, which satisfies this rule. */
  readonly requires?: PerArgs<A, Rule>;
  /** True if the command does not wait for devices that are starting. */
  readonly isImmediate?: PerArgs<A, boolean>;
  /** True if the status socket accepts the command, which must neither change nor open anything. */
  readonly isPublic?: boolean;
  /**
   * True if a forwarding host has the serving host run the command. The arguments must not name a path or
   * a URI other than that of a peer, and the effect must not depend on the control connection.
   */
  readonly isRelayed?: PerArgs<A, boolean>;
}

type Parsed<S extends z.ZodRawShape> = z.infer<z.ZodObject<S, z.core.$strict>>;
type Declared<S extends z.ZodRawShape, R> = Declaration<Parsed<S>, R> & { readonly args: S };

// eslint-disable-next-line @typescript-eslint/no-unnecessary-type-parameters -- The caller names the result type.
function returns<R>(): readonly R[] {
  return [];
}

function command<S extends z.ZodRawShape, R>(
  declared: Declared<S, R> & { readonly requires: unknown; readonly isRelayed: unknown },
): Declared<S, R> & { readonly requires: unknown; readonly isRelayed: unknown };
function command<S extends z.ZodRawShape, R>(
  declared: Declared<S, R> & { readonly isRelayed: unknown },
): Declared<S, R> & { readonly isRelayed: unknown };
function command<S extends z.ZodRawShape, R>(
  declared: Declared<S, R> & { readonly requires: unknown },
): Declared<S, R> & { readonly requires: unknown };
function command<S extends z.ZodRawShape, R>(declared: Declared<S, R>): Declared<S, R>;
function command(declared: object): object {
  return declared;
}

/** Returns true if each leg is omitted, or is named in a way that means the same on every host. */
function arePortable(...legs: readonly (string | undefined)[]): boolean {
  return legs.every((leg) => leg === undefined || isPeerLeg(leg) || /^\d+$/.test(leg));
}

const bytes = z.int().nonnegative();
/** The rules of base/retention.ts. They turn the other snapshots with the same label into bookmarks. */
const retentionArgs = {
  keep: z.int().optional(),
  keepHourly: z.int().optional(),
  keepDaily: z.int().optional(),
  keepWeekly: z.int().optional(),
  keepMonthly: z.int().optional(),
};
const storeArgs = {
  /** The size of the snapshot store, which follows the device's data on each leg. */
  snapshotSpaceBytes: bytes.optional(),
  /** The same as a percentage of the device's size. */
  snapshotSpacePercent: z.number().positive().max(MAX_STORE_PERCENT).optional(),
  /** The size up to which the store grows automatically. */
  snapshotLimitBytes: bytes.optional(),
  /** The unit in which a new store preserves data and tracks changes. */
  chunkSizeBytes: bytes.optional(),
};
const newLegArgs = {
  writeMostly: z.boolean().optional(),
  /** Accepts a leg that contains other data, which is overwritten. */
  force: z.boolean().optional(),
  /** Creates the leg file with the required size if the file does not exist. */
  create: z.boolean().optional(),
};

const snapshotArgs = {
  name: z.string(),
  /** The default consists of the label and the time. */
  snapshot: z.string().optional(),
  label: z.string().optional(),
  ...retentionArgs,
  /** Creates a bookmark instead of a snapshot. */
  bookmark: z.boolean().optional(),
  /** Unless `snapshot` is given, creates nothing if the newest one with the label is still current. */
  ifChanged: z.boolean().optional(),
};

const deviceArgs = {
  /** The writer epoch with which the mirror claims legs that a dmiod exports. */
  epoch: z.int().positive().optional(),
  /** The legs that are read only if no other leg can serve the read. */
  writeMostly: z.array(z.string()).optional(),
  readOnly: z.boolean().optional(),
  options: optionsSchema.optional(),
};

const JOB_ARGS = {
  /** The command line that repeats the job. */
  command: z.string().optional(),
  /** Leaves an earlier failure of the same job in place, because that one says more. */
  isFallback: z.boolean().optional(),
};

const COMMANDS = {
  // Devices.

  create: command({
    args: {
      name: z.string(),
      /** The legs of a new mirror. Exactly one of `mirror`, `linear` and `forward` must be given. */
      mirror: z.array(z.string()).optional(),
      /** The single leg to export. */
      linear: z.string().optional(),
      /** The peers that get a leg, each as HOST for a new file or as HOST/DEVICE. */
      on: z.array(z.string()).min(1).optional(),
      /** The URI of a mirror on another host, to which the device forwards its clients. */
      forward: z.string().optional(),
      sizeBytes: bytes.optional(),
      /** The amount of data that one bit of the write-intent bitmap covers. */
      regionSizeBytes: bytes.optional(),
      /** Neither zeroes nor copies the legs, because they are known to be identical. */
      assumeClean: z.boolean().optional(),
      ...deviceArgs,
      ...storeArgs,
      /** The logical block size of a new mirror. The default depends on the legs. */
      blockBytes: z.literal(BLOCK_SIZES).optional(),
      /** The leg in `mirror` whose data is kept. It becomes the first leg. */
      from: z.string().optional(),
      /** Permits overwriting legs that contain data. */
      force: z.boolean().optional(),
      /** With `force`, overwrites even a mirror. For a program that repeats its own interrupted creation. */
      replacesMirror: z.boolean().optional(),
    },
    result: returns<CreateReport>(),
  }),
  /** Starts an existing mirror from its metadata, as `mdadm --assemble` does. */
  assemble: command({
    args: {
      legs: z.array(z.string()),
      /** The default is the name stored in the mirror's metadata. */
      name: z.string().optional(),
      /** Skips legs that are damaged or do not belong to the mirror, instead of failing. */
      force: z.boolean().optional(),
      /** Starts a mirror that this host has no record of although an in-sync leg is absent. */
      degraded: z.boolean().optional(),
      /** The leg whose content becomes the mirror's. All other legs get a full resync. */
      adopt: z.string().optional(),
      /** If false, accepts metadata however much memory it needs. */
      limitsMemory: z.boolean().optional(),
      ...deviceArgs,
    },
    result: returns<AssembleReport>(),
  }),
  /** With `force`, removes the device even if it is attached to a /dev/nbdN or has clients. */
  remove: command({
    args: { name: z.string(), force: z.boolean().optional(), deleteLegs: z.boolean().optional() },
    result: returns<RemoveReport>(),
  }),
  /** Moves the mirror of a forwarding device to this host. */
  move: command({
    args: {
      name: z.string(),
    },
    result: returns<MoveReport>(),
  }),
  /** Continues all volumes of the remaining peers without `host`, or only the volume `volume`. */
  failover: command({
    args: {
      host: z.string(),
      volume: z.string().optional(),
      acceptDataLoss: z.boolean().optional(),
    },
    result: returns<FailoverReport>(),
  }),
  /**
   * If `flush` is false (`--noflush`), requests in flight complete, but the legs are not flushed and
   * background I/O continues.
   */
  suspend: command({
    args: { name: z.string(), flush: z.boolean().optional() },
    result: returns<SuspendReport>(),
    requires: { ...rule('suspend', OWNED, ANY_KIND), lock: 'name-and-legs' },
    isRelayed: true,
  }),
  /** Resumes I/O, or starts a device that has failed. */
  resume: command({
    args: { name: z.string() },
    result: returns<SuspendReport>(),
    isRelayed: true,
  }),
  /** Grows the device to `sizeBytes`, or by default to the largest size that the legs allow. */
  resize: command({
    args: {
      name: z.string(),
      sizeBytes: z.int().positive().optional(),
      /** Closes the connections of NBD clients afterward, so that they learn the size when they reconnect. */
      reconnect: z.boolean().optional(),
      ...storeArgs,
    },
    result: returns<ResizeReport>(),
    requires: { ...rule('resize', ACTIVE, ['mirror', 'linear']), lock: 'name' },
    isRelayed: true,
  }),
  set: command({
    args: { name: z.string(), options: optionsSchema },
    result: returns<SetReport>(),
    requires: ({ options }) => ({
      ...(Object.keys(options).every((key) => key === 'resyncMinRate' || key === 'resyncMaxRate')
        ? rule('change the resync rates of', OWNED, MIRROR)
        : rule('change the options of', ACTIVE, ['mirror', 'linear', 'read-only'])),
      lock: 'name-and-legs',
    }),
    isRelayed: true,
  }),

  // Legs.

  'leg-add': command({
    args: { name: z.string(), leg: z.string(), ...newLegArgs },
    result: returns<LegAddReport>(),
    requires: rule('add a leg to', OWNED, MIRROR),
    isRelayed: ({ leg }) => isPeerLeg(leg),
  }),
  /** Overwrites the blocks that no in-sync leg can supply with zeros. */
  'zero-bad-blocks': command({
    args: { name: z.string() },
    result: returns<{ readonly name: string; readonly zeroedBytes: number }>(),
    requires: { ...storeRule('zero the bad blocks of'), lock: 'name' },
  }),
  /** Starts, stops or queries a scrub, which compares the in-sync legs of a mirror. */
  scrub: command({
    args: {
      name: z.string(),
      action: z.enum(['start', 'stop', 'show']),
      /**
       * How to handle a mismatch. `none` only reports it. `checksums`, the default, keeps the data that
       * matches the checksums. `majority` otherwise keeps the data that most legs have. `from-leg` copies
       * from the leg that `from` names.
       */
      repair: z.enum(['none', 'checksums', 'majority', 'from-leg']).optional(),
      from: z.string().optional(),
      /** Copy from the leg `from` also where no leg matches the checksum. */
      acceptDataLoss: z.boolean().optional(),
      /** Starts from the beginning instead of continuing a stopped scrub. */
      anew: z.boolean().optional(),
    },
    result: returns<ScrubReport>(),
    requires: ({ action, repair }) => {
      if (repair === 'majority' || repair === 'from-leg') return rule('repair', ACTIVE, MIRROR);
      return rule('scrub', action === 'start' ? ACTIVE : RUNNING, ['mirror', 'read-only']);
    },
    isRelayed: ({ from }) => arePortable(from),
  }),
  /**
   * Controls the resync, which starts automatically when a leg is out of sync. `start` resumes a
   * paused resync and retries the regions that could not be read.
   */
  resync: command({
    args: { name: z.string(), action: z.enum(['start', 'pause']) },
    result: returns<ResyncReport>(),
    requires: rule('resync', OWNED, MIRROR),
    isRelayed: true,
  }),
  /**
   * Resumes a mirror that suspended I/O after losing a remote leg. The operator thereby confirms
   * that the leg's host is fenced and cannot start the mirror too. Without `legs`, this applies to
   * every leg that the mirror is waiting for.
   */
  'confirm-fenced': command({
    args: {
      name: z.string(),
      legs: z.array(z.string()).optional(),
      /** Refuses the command unless the mirror's status still has this `legStatesToken`. */
      ifToken: z.string().optional(),
    },
    result: returns<ConfirmFencedReport>(),
    requires: rule('confirm fencing for', OWNED, MIRROR),
  }),
  'leg-fail': command({
    args: { name: z.string(), leg: z.string() },
    result: returns<LegReport>(),
    requires: rule('fail a leg of', OWNED, MIRROR),
    isRelayed: ({ leg }) => arePortable(leg),
  }),
  'leg-remove': command({
    args: { name: z.string(), leg: z.string() },
    result: returns<LegRemoveReport>(),
    requires: rule('remove a leg from', OWNED, MIRROR),
    isRelayed: ({ leg }) => arePortable(leg),
  }),
  'leg-re-add': command({
    args: {
      name: z.string(),
      leg: z.string(),
      create: z.boolean().optional(),
      force: z.boolean().optional(),
    },
    result: returns<LegReport>(),
    requires: MAY_RE_ADD,
    isRelayed: ({ leg }) => arePortable(leg),
  }),
  'leg-replace': command({
    args: {
      name: z.string(),
      /** The leg to remove once the new leg, `leg`, is in sync. */
      old: z.string(),
      leg: z.string(),
      ...newLegArgs,
    },
    result: returns<LegAddReport>(),
    requires: rule('replace a leg of', OWNED, MIRROR),
    isRelayed: ({ old, leg }) => arePortable(old) && isPeerLeg(leg),
  }),

  // Clients and other hosts.

  /** Reports which mirrors use the exports of this daemon as legs. */
  owner: command({ args: { name: z.string().optional() }, result: returns<OwnerReport>() }),
  /** Takes an export away from the mirror that owns it. */
  'clear-owner': command({
    args: {
      name: z.string(),
      /** Disconnects the mirror if it is still connected. */
      force: z.boolean().optional(),
      /** Forgets that the leg is outdated. */
      acceptDataLoss: z.boolean().optional(),
      /** Also deletes the stored writer epoch. The device may already have been removed. */
      resetEpoch: z.boolean().optional(),
    },
    result: returns<OwnerReport>(),
  }),
  /**
   * Reports the clients of a device. `admit-one` first lets a second writer into an exclusive device, and `forget`
   * first forgets the clients that are expected to reconnect.
   */
  clients: command({
    args: {
      name: z.string(),
      action: z.enum(['list', 'admit-one', 'forget']).optional(),
    },
    result: returns<ClientsReport>(),
    isRelayed: ({ action }) => action !== 'admit-one',
  }),
  /** Connects the device to the kernel's nbd driver on this host. */
  attach: command({
    args: {
      name: z.string(),
      /** The /dev/nbdN to use. The default is the first free one from /dev/nbd100 on. */
      device: z.string().optional(),
      readOnly: z.boolean().optional(),
      connections: z.int(),
      /** The time after which the kernel resends a request that has had no reply. */
      timeoutSeconds: z.int().optional(),
      /** How long I/O waits for a stopped daemon to return before failing. */
      deadSeconds: z.int().optional(),
    },
    result: returns<AttachReport>(),
  }),
  /** `target` is the name of a device or a /dev/nbdN. */
  detach: command({
    args: { target: z.string(), force: z.boolean().optional() },
    result: returns<DetachReport>(),
    isImmediate: true,
  }),
  /** Erases the superblock of a `peer://` leg, which only the daemon can reach. Returns its mirror's name. */
  'zero-superblock': command({
    args: { leg: z.string().startsWith('peer://'), force: z.boolean() },
    result: returns<string | null>(),
  }),
  /** Ends all work with other hosts until the daemon restarts, because the network is about to stop. */
  'leave-peers': command({
    args: {},
    result: returns<{ readonly warnings: readonly string[] }>(),
    isImmediate: true,
  }),
  /** Lists each /dev/nbdN that is connected to one of the daemon's devices. */
  attached: command({
    args: {},
    result: returns<AttachedReport>(),
    isPublic: true,
    isImmediate: true,
  }),

  // Snapshots and transfers.

  /** In these commands, `snapshot`, `from` and `to` are the name or the ID of a checkpoint. */
  'snapshot-create': command({
    args: {
      ...snapshotArgs,
      /** Uses the label BACKUP_LABEL, so that the snapshot lasts only as long as this connection. */
      forBackup: z.boolean().optional(),
    },
    result: returns<SnapshotCreateReport>(),
    requires: MAY_TAKE_SNAPSHOT,
    isRelayed: ({ forBackup }) => forBackup !== true,
  }),
  /** Returns what `snapshot-create` would remove, and changes nothing. */
  'snapshot-preview': command({
    args: snapshotArgs,
    result: returns<Pick<SnapshotCreateReport, 'name' | 'isUnchanged' | 'removed'>>(),
    requires: MAY_TAKE_SNAPSHOT,
    isRelayed: true,
  }),
  /** Captures several devices at one point in time. After a failure, none of the snapshots remains. */
  'snapshot-create-group': command({
    args: {
      members: z
        .array(z.strictObject({ name: z.string(), snapshot: z.string().optional() }))
        .min(1),
      label: z.string().optional(),
      ...retentionArgs,
      bookmark: z.boolean().optional(),
      ifChanged: z.boolean().optional(),
    },
    result: returns<{ readonly snapshots: readonly SnapshotCreateReport[] }>(),
    isRelayed: true,
  }),
  'snapshot-hold': command({
    args: {
      name: z.string(),
      snapshot: z.string(),
      isHeld: z.boolean(),
      /** Leaves the hold as it is, and records a mount or unmount, which only decides about drops. */
      forMount: z.boolean().optional(),
    },
    result: returns<SnapshotReport>(),
    requires: storeRule('hold or release a snapshot of'),
    isRelayed: true,
  }),
  /** Removes the dropped snapshots from the status. Their bookmarks remain. */
  acknowledge: command({
    args: { name: z.string() },
    result: returns<{ readonly name: string; readonly acknowledged: readonly Condition[] }>(),
    isRelayed: true,
  }),
  /** Records that a scheduled snapshot has failed. Does nothing unless the device belongs to this host. */
  'snapshot-failed': command({
    args: {
      name: z.string(),
      label: z.string(),
      error: z.string(),
      errorCode: z.string().optional(),
      ...JOB_ARGS,
    },
    result: returns<null>(),
    isImmediate: true,
  }),
  'snapshot-ls': command({
    args: { name: z.string().optional() },
    result: returns<SnapshotListReport>(),
    isPublic: true,
    isRelayed: true,
  }),
  'snapshot-remove': command({
    args: {
      name: z.string(),
      snapshot: z.string(),
      /** The default is true. */
      keepBookmark: z.boolean().optional(),
      /** Fails instead of deleting a bookmark. */
      onlySnapshot: z.boolean().optional(),
      /** Removes a snapshot even if clients are reading it. */
      force: z.boolean().optional(),
    },
    result: returns<SnapshotRemoveReport>(),
    requires: storeRule('remove a snapshot of'),
    isRelayed: true,
  }),
  'snapshot-rollback': command({
    args: {
      name: z.string(),
      snapshot: z.string(),
      acceptDataLoss: z.boolean().optional(),
    },
    result: returns<SnapshotRollbackReport>(),
    requires: { ...storeRule('roll back'), lock: 'name' },
    isRelayed: true,
  }),
  /** Gives up an unfinished rollback or incoming transfer. */
  'snapshot-abandon': command({
    args: { name: z.string() },
    result: returns<{ readonly name: string; readonly wasPending: boolean }>(),
    requires: { ...storeRule('reopen'), lock: 'name' },
    isRelayed: true,
  }),
  /** Returns the page of changed ranges at `offsetBytes`. `to` defaults to the live device. */
  'snapshot-diff': command({
    args: {
      name: z.string(),
      from: z.string(),
      to: z.string().optional(),
      offsetBytes: bytes.multipleOf(512).optional(),
    },
    result: returns<SnapshotDiffReport>(),
    requires: rule('compare snapshots of', RUNNING, ['mirror', 'read-only']),
    isRelayed: true,
  }),
  /** Records the outcome of a backup of the device, or of a replication into the device. */
  'transfer-report': command({
    args: {
      name: z.string(),
      kind: z.enum(TRANSFER_KINDS),
      peer: z.string(),
      /** Null means that the transfer is never overdue. If omitted, the limit stays as it is. */
      maxAgeSeconds: z.int().positive().nullable().optional(),
      /** If omitted, the hosts stay as they are. */
      sourceHosts: z.array(z.string()).max(MAX_SOURCE_HOSTS).optional(),
      ...JOB_ARGS,
      isScheduled: z.boolean().optional(),
      outcome: z.discriminatedUnion('code', [
        z.strictObject({ code: z.enum(['started', 'forgotten']) }),
        z.strictObject({
          code: z.literal('succeeded'),
          dataTimeMs: z.int().nonnegative(),
          mountPoint: z.string().optional(),
        }),
        /** Describes the directory of a backup after a command has checked or removed images. */
        z.strictObject({
          code: z.literal('listed'),
          /** The content time of the newest usable image, or null if there is none. */
          dataTimeMs: z.int().nonnegative().nullable(),
          /** Why a newer image may no longer count. */
          loss: z.enum(['damaged', 'removed']).nullable(),
        }),
        z.strictObject({
          code: z.literal('failed'),
          error: z.string(),
          errorCode: z.string().optional(),
          /** True if this run has reported `started`. */
          hasStarted: z.boolean().optional(),
        }),
      ]),
    },
    result: returns<{ readonly name: string }>(),
  }),
  /**
   * Reserves the device for a restore or replication, until `incoming-close` or the end of this
   * connection. The other `incoming-*` commands must use the same connection.
   */
  'incoming-open': command({
    args: { name: z.string() },
    result: returns<IncomingReport>(),
    requires: storeRule('overwrite'),
  }),
  /** Closes the device to clients, unless an unfinished transfer has already done so. */
  'incoming-begin': command({
    args: {
      name: z.string(),
      /** A smaller device is grown to this size. */
      sizeBytes: bytes,
      /** The label of the snapshot to create if none holds the present content. Null discards it. */
      preserveAs: z.string().nullable(),
    },
    result: returns<IncomingReport>(),
    requires: rule('overwrite', ACTIVE, MIRROR),
  }),
  /** Enlarges the store by at least `bytes`, if its limit and the filesystems allow that. */
  'incoming-grow-store': command({
    args: { name: z.string(), bytes: z.int().positive() },
    result: returns<IncomingReport>(),
    requires: rule('overwrite', ACTIVE, MIRROR),
  }),
  /** Turns all snapshots into bookmarks, including the one that holds the earlier content. */
  'incoming-drop-snapshots': command({
    args: { name: z.string() },
    result: returns<IncomingReport>(),
    requires: rule('overwrite', OWNED, MIRROR),
  }),
  /** Flushes the device, and then stores `progress`. Must precede the first write. */
  'incoming-progress': command({
    args: {
      name: z.string(),
      progress: z.array(z.strictObject({ endSector: z.int(), checkpointId: z.string() })).min(1),
    },
    result: returns<{ readonly name: string }>(),
    requires: rule('overwrite', OWNED, MIRROR),
  }),
  /** Records the received content as a checkpoint, and opens the device to clients. */
  'incoming-commit': command({
    args: {
      name: z.string(),
      checkpoint: z.strictObject({
        id: z.string(),
        name: z.string(),
        label: z.string(),
        timeMs: z.int(),
      }),
      kind: z.enum(['snapshot', 'bookmark']),
      ...retentionArgs,
    },
    result: returns<Pick<SnapshotCreateReport, 'name' | 'snapshot' | 'removed'>>(),
    requires: rule('overwrite', OWNED, MIRROR),
  }),
  /** Returns what `incoming-begin` and `incoming-commit` would remove, and changes nothing. */
  'incoming-preview': command({
    args: {
      name: z.string(),
      preserveAs: z.string().nullable(),
      label: z.string(),
      timeMs: z.int(),
      ...retentionArgs,
    },
    result: returns<Pick<SnapshotCreateReport, 'name' | 'removed'>>(),
    requires: rule('overwrite', OWNED, MIRROR),
  }),
  'incoming-close': command({
    args: { name: z.string() },
    result: returns<{ readonly name: string }>(),
    requires: rule('overwrite', RUNNING, MIRROR),
  }),

  // Reports.

  ls: command({ args: {}, result: returns<ListReport>(), isPublic: true, isImmediate: true }),
  /**
   * With `cells`, the result includes `regionMap`, a string of at most `cells` characters. Each
   * character shows the synchronization state of one part of the mirror.
   */
  status: command({
    args: {
      name: z.string().optional(),
      cells: z.int().min(0).max(4096).optional(),
      /** Waits for devices that are starting. A command that acts on the status needs this. */
      waitForStart: z.boolean().optional(),
    },
    result: returns<StatusReport>(),
    isImmediate: ({ waitForStart }) => waitForStart !== true,
    isPublic: true,
  }),
  version: command({
    args: {},
    result: returns<VersionReport>(),
    isPublic: true,
    isImmediate: true,
  }),
  /** Tries out each URL of the witness from inside the daemon's sandbox, for `dmio doctor`. */
  'check-witness': command({
    args: {},
    result: returns<{ readonly checks: readonly WitnessCheck[] }>(),
    isImmediate: true,
  }),
  wait: command({
    args: {
      name: z.string(),
      /**
       * Selects what the command waits for. With `eventNr`, the device's event counter
       * must exceed this value. With `isStarted`, the device must be running. With neither
       * key, the device must be in sync.
       */
      eventNr: z.int().nonnegative().optional(),
      isStarted: z.boolean().optional(),
      timeoutMs: z.int().nonnegative().optional(),
    },
    result: returns<WaitReport>(),
    isImmediate: true,
    isPublic: true,
  }),
  /** With `latencies`, the result also includes the latency histograms. */
  stats: command({
    args: { name: z.string().optional(), latencies: z.boolean().optional() },
    result: returns<StatsReport>(),
    isPublic: true,
    isImmediate: ({ name }) => name === undefined,
  }),
  /**
   * Returns everything that the Cockpit web page shows: the status of all devices, and details of
   * the devices named in `open`.
   */
  overview: command({
    args: { open: z.array(z.string()).max(1024) },
    result: returns<OverviewReport>(),
    isImmediate: true,
  }),
  events: command({
    args: {
      name: z.string().optional(),
      /** Returns only events with a greater sequence number. The default is all retained events. */
      after: z.int().nonnegative().optional(),
      /** If there is no such event yet, waits up to this long for one. */
      waitMs: z.int().nonnegative().max(3_600_000).optional(),
    },
    result: returns<EventsReport>(),
    isImmediate: true,
    isPublic: true,
  }),
};

type Commands = typeof COMMANDS;
export type CommandName = keyof Commands;
export type CommandArgs<C extends CommandName> = Parsed<Commands[C]['args']>;
export type CommandResults = { [C in CommandName]: Commands[C]['result'][number] };
/** The commands that have a rule. */
export type DeviceCommandName = {
  [C in CommandName]: Commands[C] extends { requires: unknown } ? C : never;
}[CommandName];

export type RelayedCommandName = {
  [C in CommandName]: Commands[C] extends { isRelayed: unknown } ? C : never;
}[CommandName];

export const COMMAND_NAMES: readonly string[] = Object.keys(COMMANDS);

export function isCommand(name: string): name is CommandName {
  return Object.hasOwn(COMMANDS, name);
}

/** Returns true if the status socket accepts the command. */
export function isPublicCommand(name: CommandName): boolean {
  return COMMANDS[name].isPublic === true;
}

/** zod compiles a schema at its first use, so each is kept. */
const schemas = new Map<CommandName, z.ZodType>();

/**
 * Validates the arguments of a command, and returns them with what the command requires.
 * @throws ControlError with code `bad-request` if a key is unknown, missing or of the wrong type
 */
export function parseCommand<C extends CommandName>(
  name: C,
  input: Readonly<Record<string, unknown>>,
): { args: CommandArgs<C>; requires: Rule | undefined; isImmediate: boolean; isRelayed: boolean } {
  // TypeScript cannot infer that one name selects both the schema and the functions.
  const declared = COMMANDS[name] as Declaration<unknown, unknown> & { args: z.ZodRawShape };
  const schema = schemas.get(name) ?? z.strictObject(declared.args);
  schemas.set(name, schema);
  const parsed = schema.safeParse(input);
  if (!parsed.success)
    throw new ControlError('bad-request', `${name}: ${formatZodError(parsed.error)}`);
  const args = parsed.data as CommandArgs<C>;
  const { requires, isImmediate = false, isRelayed = false } = declared;
  return {
    args,
    requires: typeof requires === 'function' ? requires(args) : requires,
    isImmediate: typeof isImmediate === 'function' ? isImmediate(args) : isImmediate,
    isRelayed: typeof isRelayed === 'function' ? isRelayed(args) : isRelayed,
  };
}
