/*
 * Validates the status that a serving host reports for its volume. Every value that passes can be
 * formatted: texts and lists are bounded, amounts are not negative, and times fit in a `Date`.
 *
 * A newer host may send unknown keys, which are dropped, and unknown codes, which are kept because this
 * host only displays them. A key that was added after 1.0.0-rc.2 must be optional.
 */
import * as z from 'zod';

import type { CorruptRanges, LegReason } from '../../../core/base/reasons.ts';
import type { SnapshotIntent, StorePlace } from '../../../core/base/snapshots.ts';
import type { ResyncStatus, ZeroingStatus } from '../../../core/base/status.ts';
import { HEALTH_EXIT_CODES } from '../../../core/control/conditions.ts';
import { buildOptions, withDefaults } from '../../../core/control/options.ts';
import type { SnapshotSummary } from '../../../core/control/snapshots.ts';
import type {
  Condition,
  DeviceReason,
  DeviceStatus,
  ErrorInfo,
  LegErrors,
  LegRecovery,
  LegStatus,
  ScrubMismatch,
  ScrubStatus,
} from '../../../core/control/status.ts';
import type { TransferStatus } from '../../../core/control/transfers.ts';

/** These keys describe the forwarding host, so a peer has no say in them. */
type LocalKey =
  | ('name' | 'target' | 'role' | 'leg' | 'uri')
  | ('connections' | 'expectedClients' | 'attached' | 'mounts');
export type ServedStatus = Omit<DeviceStatus, LocalKey>;

/** An alert program receives a message in its environment, where Linux limits a variable to 128 KiB. */
export const peerText = z.string().max(8192);
export const MAX_PEER_ITEMS = 256;
const MAX_DATE_MS = 8.64e15;

const text = peerText;
const flag = z.boolean();
const mark = z.literal(true).optional();
const amount = z.number().min(0).max(Number.MAX_SAFE_INTEGER);
const time = z.number().min(-MAX_DATE_MS).max(MAX_DATE_MS);
const list = <T extends z.ZodType>(item: T) => z.array(item).max(MAX_PEER_ITEMS);

/** Returns a schema that copies exactly the keys of `T`. The compiler reports a key that `shape` lacks. */
export function fields<T>(shape: {
  readonly [K in keyof Required<T>]: z.ZodType<T[K]>;
}): z.ZodType<T> {
  return z.object(shape) as z.ZodType<T>;
}

/** Accepts the codes in `T`, and those of newer versions. */
export function code<T extends string>(): z.ZodType<T> {
  return z.string().regex(/^[a-z0-9-]{1,64}$/) as z.ZodType as z.ZodType<T>;
}

/** Copies the given fields of each listed code. Of any other object, only the code remains. */
function coded<T extends { readonly code: string }>(shapes: {
  readonly [One in T as keyof One extends 'code' ? never : One['code']]: {
    readonly [K in Exclude<keyof One, 'code'>]: z.ZodType<One[K]>;
  };
}): z.ZodType<T> {
  const listed = Object.entries<z.ZodRawShape>(shapes as Record<string, z.ZodRawShape>).map(
    ([name, shape]) => z.object({ code: z.literal(name), ...shape }),
  );
  const other = z.object({ code: code().refine((name) => !Object.hasOwn(shapes, name)) });
  return z.union([...listed, other]) as z.ZodType as z.ZodType<T>;
}

/** Drops a value that this host has no use for. */
const omitted = z
  .unknown()
  .transform(() => undefined)
  .optional();

const errorInfo = fields<ErrorInfo>({ code: code(), message: text, refusal: omitted });

const storePlace: z.ZodType<StorePlace | undefined> = z
  .union([
    z.object({ kind: z.enum(['metadata', 'free']) }),
    z.object({ kind: z.literal('snapshot'), snapshots: list(text), sector: amount }),
  ])
  .optional()
  .catch(undefined);

const ranges = z.array(
  fields<CorruptRanges['ranges'][number]>({
    firstSector: amount,
    sectors: amount,
    store: storePlace,
  }),
);

function defineLegReason(previous: z.ZodType<LegReason | null>): z.ZodType<LegReason | null> {
  return coded<LegReason>({
    'io-error': { operation: code(), errno: text },
    timeout: { timeoutMs: amount },
    'claimed-elsewhere': { detail: text },
    slow: {
      durationMs: amount,
      readsAvoided: flag,
      operation: code(),
      factor: amount,
      fasterLeg: text,
    },
    'failed-manually': { previous: previous.optional() },
    're-add-not-recorded': { errno: text },
    unavailable: { detail: text },
  }).nullable();
}

const deviceReason = coded<DeviceReason>({
  'taken-over': { leg: text, detail: text.nullable() },
  'unrecoverable-corruption': {
    ranges,
    hasMoreRanges: flag,
    inactiveLegs: list(text),
    hasConflict: mark,
  },
  'state-unwritable': { path: text, detail: text },
  'all-legs-failed': { canAssemble: flag, detail: text.optional(), legs: list(text).optional() },
  'file-lost': { leg: text, loss: code() },
  'no-serving-host': { detail: text, legs: list(text) },
  'awaiting-last-leg': { legs: list(text) },
  // The condition has the details of the failure as text.
  'snapshot-store-unusable': { failure: z.object({ code: code<'closed'>() }) },
  'transfer-unfinished': { snapshot: text.nullable() },
  'start-failed': { error: errorInfo },
});

const attempts = { attempts: amount, lastError: errorInfo.nullable() };

const legState = z.enum(['in-sync', 'resyncing', 'failed', 'missing', 'stale']);

const leg = fields<LegStatus>({
  index: amount,
  leg: text,
  state: legState,
  repairing: mark,
  errors: fields<LegErrors>({
    read: amount,
    write: amount,
    flush: amount,
    resync: amount,
    timeout: amount.optional(),
  }),
  outOfSyncBytes: amount.nullable(),
  writeMostly: flag,
  failedByHand: flag,
  replaces: text.nullable(),
  readLatencyUs: amount.nullable(),
  slow: flag,
  healedBlocks: amount,
  needsScrub: mark,
  noDiscards: z.enum(['unsupported', 'other-leg']).optional().catch(undefined),
  label: z.enum(['present', 'absent', 'no-room']).optional().catch(undefined),
  note: text.nullable(),
  recovery: coded<LegRecovery>({
    retrying: { inSeconds: amount, ...attempts },
    'needs-re-add': {
      attempts: amount.catch(0),
      lastError: attempts.lastError.catch(null),
      isUnconfirmed: mark,
    },
    reconnecting: { detail: text.nullable() },
  }).nullable(),
  reason: text.nullable(),
  cause: defineLegReason(defineLegReason(z.null().catch(null))),
});

const HEALTHS = Object.keys(HEALTH_EXIT_CODES) as Condition['health'][];

const condition = fields<Condition>({
  code: code(),
  health: z.enum(HEALTHS).catch('ATTENTION'),
  severity: z.enum(['critical', 'warning', 'info']).catch('warning'),
  leg: text.nullable(),
  peer: text.nullable().optional(),
  message: text,
  action: text.nullable(),
  command: text.nullable(),
  // A button of the Cockpit page would run its command on the wrong host.
  remedy: omitted,
});

const progress = {
  doneBytes: amount,
  totalBytes: amount,
  bytesPerSecond: amount.nullable(),
  etaSeconds: amount.nullable(),
};

const scrub = fields<ScrubStatus>({
  ...progress,
  state: z.enum(['running', 'stopped', 'done', 'failed']),
  reason: text.nullable(),
  cause: z.object({ code: code<NonNullable<ScrubStatus['cause']>['code']>() }).nullable(),
  incomplete: mark,
  incompleteAtMs: time.optional(),
  repair: code(),
  fromLeg: amount.nullable(),
  atMs: time.nullable(),
  mismatchedBytes: amount,
  voters: list(amount),
  holeSectors: amount,
  outOfSyncSectors: amount,
  mismatchedSectors: amount,
  repairedSectors: amount,
  unreadableSectors: amount,
  rewrittenSectors: amount.optional(),
  mismatchedRanges: amount,
  // Only the size of an answer limits the lists of ranges, of which just the first are displayed.
  mismatches: z.array(
    fields<ScrubMismatch>({
      sector: amount,
      sectors: amount,
      groups: list(list(amount)),
      right: amount.optional(),
      noCorrectCopy: mark,
      isConflict: mark,
      store: storePlace,
      repaired: flag,
    }),
  ),
  unreadable: z.array(z.object({ sector: amount, sectors: amount, leg: amount })),
});

const storeUsage = {
  chunkBytes: amount,
  storeBytes: amount,
  limitBytes: amount,
  capacityBytes: amount,
  usedBytes: amount,
  copiedBytes: amount,
  pending: fields<SnapshotIntent>({
    kind: z.enum(['rollback', 'incoming']),
    snapshotId: text.nullable(),
    progress: z.array(z.object({ endSector: amount, checkpointId: text })),
  }).nullable(),
};

const snapshots = fields<SnapshotSummary>({
  ...storeUsage,
  count: amount,
  bookmarks: amount,
  newestTimeMs: time.nullable(),
  newestBackupTimeMs: time.nullable(),
  ageSeconds: amount.optional(),
  dropped: z.array(text),
  droppedCount: amount,
  mounts: list(z.object({ snapshot: text, path: text })).optional(),
  afterMounts: z.array(z.object({ name: text, isHeld: flag })).optional(),
  isGrowing: flag.optional(),
  held: z.array(text).optional(),
  kept: z.array(z.object({ name: text, usedBytes: amount })).optional(),
  afterKept: z.array(text).optional(),
});

const transfer = fields<TransferStatus>({
  kind: code(),
  peer: text.nullable(),
  dataTimeMs: time.nullable(),
  ageSeconds: amount,
  maxAgeSeconds: amount.nullable(),
  overdue: flag,
  isRunning: mark,
  error: text.nullable(),
  errorCode: text.optional(),
  command: text.optional(),
  mountPoint: text.optional(),
  sourceHosts: list(text).optional(),
});

/** An option that the peer lacks, or whose value this version does not know, appears with its default. */
const options = z
  .record(z.string(), z.unknown())
  .transform((given) => withDefaults(buildOptions(({ key, type }) => type.parse(given[key]))));

const deviceState = z.enum(['starting', 'in-sync', 'degraded', 'resyncing', 'suspended', 'failed']);
const resync = fields<ResyncStatus>({ ...progress, paused: flag });

/** The parts of a status that the results of commands contain too (results.ts). */
export const PEER_SCHEMAS = {
  ...{ text, flag, amount, time, deviceState, legState },
  ...{ condition, options, resync, scrub, storeUsage },
};

/** The input is the `DeviceStatus` of the other host. */
export const servedStatusSchema = fields<ServedStatus>({
  uuid: text.nullable(),
  forward: z.object({ host: text, uri: text }).optional(),
  sizeBytes: amount.nullable(),
  readOnly: flag,
  metadata: text.nullable(),
  state: deviceState,
  conditions: list(condition),
  onPeerLoss: code(),
  grownLegs: list(text).optional(),
  labelAdvice: z
    .object({ message: text, action: text.nullable(), command: text.nullable() })
    .optional(),
  spareBytes: z.number().optional(),
  options,
  waitsFor: list(text),
  legStatesToken: text.nullable(),
  epoch: amount.nullable(),
  eventNr: amount,
  regions: z
    .object({ sizeBytes: amount, total: amount, dirty: amount, outOfSync: amount })
    .nullable(),
  bitmap: z.object({ dirtyBytes: amount, areaBytes: amount, misses: amount }).nullable(),
  resync: resync.nullable(),
  failedResyncs: amount.optional(),
  zeroing: fields<ZeroingStatus>({ ...progress, paused: flag, error: text.optional() }).optional(),
  scrub: scrub.nullable(),
  checksumCoverage: z.number().min(0).max(1).nullable(),
  badBlocks: ranges,
  snapshots: snapshots.nullable(),
  transfers: list(transfer),
  regionMap: text.nullable(),
  legs: list(leg),
  reason: text.nullable(),
  cause: deviceReason.nullable(),
}) as z.ZodType<ServedStatus, DeviceStatus>;
