/**
 * The calls (rpc.ts) that operate on a device's snapshot layer. They run in the thread that performs
 * the device's I/O. A `ref` is the name or the ID of a checkpoint, which is a snapshot or a bookmark.
 */
import { ERRNO } from '../../../core/base/errno.ts';
import { hasRetention, type RetentionPolicy } from '../../../core/base/retention.ts';
import {
  NEARLY_FULL,
  type Checkpoint,
  type KeptSnapshot,
  type SnapshotResult,
  type SnapshotStatus,
  type TransferProgress,
  type UnreadableRanges,
} from '../../../core/base/snapshots.ts';
import { sectorsFloor, sectorsToBytes } from '../../../core/base/units.ts';
import { Extent } from '../../../core/block/extent.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import {
  appendRange,
  findRollbackTarget,
  snapshotError,
  type ByteRange,
  type SnapshotDiffReport,
  type SnapshotMount,
  type SnapshotSummary,
  type StoreUsage,
} from '../../../core/control/snapshots.ts';
import { BACKUP_LABEL } from '../../../core/control/transfers.ts';
import {
  isSnapshot,
  selectExpiredSnapshots,
  type CreateRequest,
} from '../../../core/snapshot/checkpoints.ts';
import type { GrowTarget, ShrinkRequest } from '../../../core/snapshot/grow.ts';
import type { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import type { FormatOptions } from '../../../core/snapshot/load.ts';
import type { Done } from '../../../core/snapshot/task.ts';
import type { BuiltDevice } from './build-device.ts';
import { checkIoNotSuspended } from './peer-loss.ts';
import { listSuspectRanges } from './store-repair.ts';
import { defineCall, type CallHandler, type RpcReply } from './call.ts';

export interface Creation {
  readonly created: Checkpoint;
  /** The snapshots that the request's retention rules have turned into bookmarks. */
  readonly removed: readonly string[];
}

/** One page of a diff covers at most this many chunks, so that it delays client I/O only briefly. */
const DIFF_PAGE_CHUNKS = 2 ** 16;

export const SNAPSHOT_CALLS = {
  /** Replies when the store has been loaded. Rejects if the store cannot be used. */
  'snapshot-wait': defineCall<null, null>(({ top }, _, reply) => {
    top.whenSettled(() => {
      if (top.failure === null) reply.done(null);
      else reply.reject(snapshotError(`open the snapshots of ${top.name}`, top.name, top.failure));
    });
  }),
  /** Returns the state of the store, or null if the device has no usable store. */
  'snapshot-status': defineCall<null, SnapshotStatus | null>(({ top }, _, reply) => {
    reply.done(top.layer?.getStatus() ?? null);
  }),
  'snapshot-mounts': defineCall<null, readonly SnapshotMount[]>(({ top }, _, reply) => {
    reply.done(top.reportMounts().mounts ?? []);
  }),
  'snapshot-list-kept': defineCall<null, readonly KeptSnapshot[]>(({ top }, _, reply) => {
    reply.done(top.layer?.listKept() ?? []);
  }),
  /** Returns the size of the regions that may hold data. */
  'count-written-bytes': defineCall<null, number>(({ mirror }, _, reply) => {
    let sectors = 0;
    for (let region = 0; mirror !== null && region < mirror.regions; region += 1)
      if (!mirror.dirtyLog.readsZeros(region)) sectors += mirror.regionSectors;
    reply.done(sectorsToBytes(sectors));
  }),
  /** Formats the part of the mirror behind the origin as an empty store. */
  'snapshot-format': defineCall<FormatOptions>(({ top }, format, reply) => {
    top.format(format, toReply(`add a snapshot store to ${top.name}`, top.name, reply));
  }),
  /** Returns the size in sectors that the mirror needs for this origin and store. */
  'snapshot-plan-growth': defineCall<GrowTarget & { storeSectors: number }, SnapshotResult<number>>(
    (parts, { originSectors, storeSectors, chunkBytes }, reply) => {
      reply.done(requireLayer(parts).planGrowth(originSectors, storeSectors, chunkBytes));
    },
  ),
  /** Divides a mirror that has grown between the origin and the store. */
  'snapshot-grow': operation<GrowTarget & { preallocate: boolean }>(
    (name) => `resize ${name}`,
    (layer, request, done, parts) => {
      layer.grow({ ...request, commitBoundary: moveBoundary(parts, request.originSectors) }, done);
    },
  ),
  /** Sets the size up to which the store grows automatically. */
  'snapshot-set-limit': operation<{ limitSectors: number }>(
    (name) => `limit the snapshot store of ${name}`,
    (layer, { limitSectors }, done) => layer.setLimit(limitSectors, done),
  ),
  /** Answers the layer's request for space, whether or not the store has grown. */
  'snapshot-answer-space': defineCall<null, null>(({ top }, _, reply) => {
    top.answerSpaceRequests();
    reply.done(null);
  }),
  /** Makes a store without snapshots end at `endSector`, so that the mirror can shrink. */
  'snapshot-shrink': operation<ShrinkRequest>(
    (name) => `resize ${name}`,
    (layer, request, done) => layer.shrink(request, done),
  ),
  /** Stops using a store without checkpoints, so that the mirror can shrink to the origin. */
  'snapshot-remove-store': operation<{ deallocate: boolean }>(
    (name) => `remove the snapshot store of ${name}`,
    (layer, { deallocate }, done, parts) => parts.top.removeLayer(layer, deallocate, done),
  ),
  'snapshot-create': operation<CreateRequest, Creation>(
    (name, request) => `create snapshot ${name}@${request.name}`,
    (layer, request, done, parts) =>
      layer.create(withBusyIds(parts, request), reportCreation(parts, done)),
  ),
  /** Returns the existing snapshots with this label that would expire if the checkpoints `added` were created. */
  'snapshot-list-expired': defineCall<
    { label: string; policy: RetentionPolicy; added: readonly CreateRequest[] },
    Checkpoint[]
  >((parts, { label, policy, added }, reply) => {
    const existing = parts.top.layer?.checkpoints ?? [];
    const list = [
      ...existing,
      ...added.map((entry) => ({ ...entry, kind: entry.kind ?? 'snapshot' })),
    ];
    const expired = selectExpiredSnapshots(list, label, withBusyIds(parts, policy));
    reply.done(existing.filter((entry) => expired.includes(entry)));
  }),
  /** Makes new writes wait for the checkpoint `id`, but at most `timeoutMs` (daemon/devices/snapshots/group.ts). */
  'snapshot-pause': defineCall<{ id: string; timeoutMs: number }, null>(
    ({ top }, { id, timeoutMs }, reply) => {
      top.pauseWrites(id, timeoutMs);
      reply.done(null);
    },
  ),
  /** Ends the pause without a checkpoint. */
  'snapshot-unpause': defineCall<{ id: string }, null>(({ top }, { id }, reply) => {
    top.resumeWrites(id);
    reply.done(null);
  }),
  /** Creates a checkpoint, and ends its pause. `isInTime` is false if the pause had already ended. */
  'snapshot-create-paused': operation<CreateRequest, { created: Checkpoint; isInTime: boolean }>(
    (name, request) => `create snapshot ${name}@${request.name}`,
    (layer, request, done, parts) => {
      let isInTime = false;
      const onCreated: Done<Checkpoint> = (result) => {
        if (result.ok) report(parts, 'snapshot-created', result.value);
        done(result.ok ? { ok: true, value: { created: result.value, isInTime } } : result);
      };
      layer.create(request, onCreated, () => {
        isInTime = parts.top.resumeWrites(request.id);
      });
    },
  ),
  'snapshot-hold': operation<{ ref: string; isHeld: boolean }, Checkpoint>(
    (name, { ref, isHeld }) => `${isHeld ? 'hold' : 'release'} ${name}@${ref}`,
    (layer, { ref, isHeld }, done, parts) => {
      const checkpoint = requireCheckpoint(parts, ref, isHeld ? 'hold' : 'release');
      if (isHeld && checkpoint.label === BACKUP_LABEL && isSnapshot(checkpoint)) {
        const reason = 'it lasts only as long as its backup. Create another snapshot';
        throw new ControlError('busy', `cannot hold ${layer.name}@${ref}: ${reason}`);
      }
      layer.setHeld(checkpoint.id, isHeld, (result) => {
        done(result.ok ? { ok: true, value: { ...checkpoint, isHeld } } : result);
      });
    },
  ),
  /** Records that a snapshot is mounted, or no longer is. Writes nothing if it is never dropped anyway. */
  'snapshot-set-mounted': operation<{ ref: string; isMounted: boolean }, Checkpoint>(
    (name, { ref, isMounted }) => `record the ${isMounted ? 'mount' : 'unmount'} of ${name}@${ref}`,
    (layer, { ref, isMounted }, done, parts) => {
      const checkpoint = requireCheckpoint(parts, ref, isMounted ? 'mount' : 'unmount');
      const onSet: Done<void> = (result) => {
        done(result.ok ? { ok: true, value: { ...checkpoint, isMounted } } : result);
      };
      if (checkpoint.purpose === undefined) done({ ok: true, value: checkpoint });
      else layer.setMounted(checkpoint.id, isMounted, onSet);
    },
  ),
  /** Turns the dropped snapshots into ordinary bookmarks, and returns their names. */
  'snapshot-acknowledge': operation<null, readonly string[]>(
    (name) => `acknowledge the dropped snapshots of ${name}`,
    (layer, _, done) => {
      const dropped = listDropped(layer);
      layer.acknowledgeDrops(
        dropped.map(({ id }) => id),
        (result) => {
          done(result.ok ? { ok: true, value: dropped.map(({ name }) => name) } : result);
        },
      );
    },
  ),
  /** Returns the checkpoint as it was. Without `force`, refuses a snapshot that has clients. */
  'snapshot-remove': operation<
    {
      ref: string;
      keepBookmark: boolean;
      force: boolean;
      /** Fails instead of deleting a bookmark. */
      onlySnapshot?: boolean | undefined;
    },
    Checkpoint
  >(
    (name, { ref }) => `remove ${name}@${ref}`,
    (layer, { ref, keepBookmark, force, onlySnapshot }, done, parts) => {
      const checkpoint = requireCheckpoint(parts, ref, 'remove');
      // The layer refuses a held snapshot, for which --force would be the wrong advice.
      if (listBusyIds(parts).includes(checkpoint.id) && !force && !checkpoint.isHeld) {
        const reason = 'clients are reading it. To remove it anyway, use --force';
        throw new ControlError('busy', `cannot remove ${layer.name}@${ref}: ${reason}`);
      }
      layer.remove(checkpoint.id, { keepBookmark, onlySnapshot }, (result) => {
        if (result.ok) report(parts, 'snapshot-removed', checkpoint);
        done(result.ok ? { ok: true, value: checkpoint } : result);
      });
    },
  ),
  /** Refuses a device that has clients. Clients that connect during the rollback wait for it. */
  'snapshot-rollback': operation<
    { ref: string; acceptDataLoss: boolean },
    { checkpoint: Checkpoint; unreadable: UnreadableRanges }
  >(
    (name, { ref }) => `roll back to ${name}@${ref}`,
    (layer, { ref, acceptDataLoss }, done, parts) => {
      const { top, exported } = parts;
      const checkpoint = requireCheckpoint(parts, ref, 'roll back to');
      if (exported.connections > 0) {
        const reason = 'clients are connected to the device. Disconnect them first';
        throw new ControlError('busy', `cannot roll back to ${top.name}@${ref}: ${reason}`);
      }
      top.hold();
      layer.rollback(
        checkpoint.id,
        (result) => {
          top.release();
          if (result.ok) report(parts, 'snapshot-rolled-back', checkpoint);
          done(result.ok ? { ok: true, value: { checkpoint, unreadable: result.value } } : result);
        },
        { force: acceptDataLoss, suspects: listSuspectRanges(parts) },
      );
    },
  ),
  /** Gives up an unfinished rollback or transfer. */
  'snapshot-abandon': operation<null>(
    (name) => `reopen ${name}`,
    (layer, _, done) => layer.clearIntent(done),
  ),
  /** Returns the IDs of the checkpoints since which the device has not been written. */
  'snapshot-list-current': defineCall<null, readonly string[]>(({ top: { layer } }, _, reply) => {
    const current = layer?.checkpoints.filter((checkpoint) => !layer.isWrittenSince(checkpoint));
    reply.done(current?.map(({ id }) => id) ?? []);
  }),
  /** Closes the device to clients and opens `DEVICE@incoming`. Refuses a device that has clients. */
  'incoming-begin': operation<{ pinnedRef: string | null }>(
    (name) => `overwrite ${name}`,
    (layer, request, done, { exported }) => {
      if (exported.connections > 0) {
        const reason = 'clients are connected. Disconnect them first';
        throw new ControlError('busy', `cannot overwrite ${layer.name}: ${reason}`);
      }
      layer.beginIncoming(request, done);
    },
  ),
  'incoming-unpin': operation<null>(
    (name) => `release the earlier state of ${name}`,
    (layer, _, done) => layer.unpin(done),
  ),
  'incoming-progress': operation<readonly TransferProgress[]>(
    (name) => `record the progress of the transfer into ${name}`,
    (layer, progress, done) => layer.saveProgress(progress, done),
  ),
  'incoming-commit': operation<CreateRequest, Creation>(
    (name) => `finish the transfer into ${name}`,
    (layer, request, done, parts) =>
      layer.commitIncoming(withBusyIds(parts, request), reportCreation(parts, done)),
  ),
  'snapshot-diff': defineCall<
    { from: string; to: string | null; offsetBytes: number },
    SnapshotDiffReport
  >((parts, request, reply) => {
    const from = requireCheckpoint(parts, request.from, 'compare');
    const to = request.to === null ? null : requireCheckpoint(parts, request.to, 'compare');
    reply.done(listChanges(requireLayer(parts), from, to, request.offsetBytes));
  }),
};

/**
 * Returns the handler for an operation that needs I/O. The handler refuses a mirror that waits for
 * a lost leg, and converts a failure to a ControlError.
 * @param describe returns the words that complete "cannot ..." for the device `name`
 */
function operation<A, V = void>(
  describe: (name: string, args: A) => string,
  run: (layer: SnapshotLayer, args: A, done: Done<V>, parts: BuiltDevice) => void,
): CallHandler<A, V> {
  return (parts, args, reply) => {
    const { name } = parts.top;
    checkIoNotSuspended(parts.mirror);
    run(requireLayer(parts), args, toReply(describe(name, args), name, reply), parts);
  };
}

/** Returns a function that records in the superblocks where the store begins, or with 0 that none does. */
function moveBoundary({ mirror }: BuiltDevice, originSectors: number) {
  return (onCommitted: (errno: number) => void): void => {
    if (mirror === null) onCommitted(ERRNO.EIO);
    else mirror.commitOriginSectors(originSectors, onCommitted);
  };
}

/** Returns the IDs of the snapshots in use. After a restart of the daemon, a mount may have no connection yet. */
function listBusyIds({ exported, top }: BuiltDevice): string[] {
  const read = (top.layer?.checkpoints ?? []).filter(
    ({ id }) =>
      exported.snapshots.connections > 0 && (exported.snapshots.find(id)?.connections ?? 0) > 0,
  );
  return [...read, ...top.listMounted()].map(({ id }) => id);
}

/** Keeps the request's retention from removing a snapshot that is mounted or otherwise being read. */
function withBusyIds<T extends RetentionPolicy>(parts: BuiltDevice, request: T): T {
  return hasRetention(request) ? { ...request, busyIds: listBusyIds(parts) } : request;
}

/** Returns the callback for a new checkpoint, which also reports the snapshots that expired. */
function reportCreation(parts: BuiltDevice, done: Done<Creation>): Done<Checkpoint> {
  const layer = requireLayer(parts);
  const before = layer.checkpoints.filter(isSnapshot);
  return (result) => {
    if (!result.ok) {
      done(result);
      return;
    }
    const created = result.value;
    const expired = before.filter(({ id, label }) => {
      const now = layer.find(id);
      return label === created.label && now?.kind === 'bookmark' && now.dropCause === null;
    });
    report(parts, 'snapshot-created', created);
    for (const snapshot of expired) report(parts, 'snapshot-removed', snapshot);
    done({ ok: true, value: { created, removed: expired.map(({ name }) => name) } });
  };
}

function toReply<V>(action: string, device: string, reply: RpcReply<V>): Done<V> {
  return (result) => {
    if (result.ok) reply.done(result.value);
    else reply.reject(snapshotError(action, device, result.failure));
  };
}

function requireLayer({ top }: BuiltDevice): SnapshotLayer {
  if (top.layer !== null) return top.layer;
  const hint = `To create one, run: dmio snapshot create ${shellQuote(top.name)}@NAME`;
  throw new ControlError('no-snapshot', `device ${top.name} has no snapshots. ${hint}`);
}

function requireCheckpoint(parts: BuiltDevice, ref: string, verb: string): Checkpoint {
  const { name } = parts.top;
  const checkpoint = requireLayer(parts).find(ref);
  if (checkpoint !== undefined) return checkpoint;
  throw snapshotError(`${verb} ${name}@${ref}`, name, { code: 'not-found', checkpoint: ref });
}

function listDropped({ checkpoints }: SnapshotLayer): Checkpoint[] {
  return checkpoints.filter(({ dropCause }) => dropCause !== null);
}

function report(
  { top }: BuiltDevice,
  kind: 'snapshot-created' | 'snapshot-removed' | 'snapshot-rolled-back',
  { id, name, label, kind: checkpoint }: Checkpoint,
): void {
  top.report({ kind, leg: null, id, name, label, checkpoint });
}

function listChanges(
  layer: SnapshotLayer,
  from: Checkpoint,
  to: Checkpoint | null,
  offsetBytes: number,
): SnapshotDiffReport {
  const sectors = Math.max(from.sectors, (to ?? layer).sectors);
  const pageBytes = DIFF_PAGE_CHUNKS * layer.getStatus().chunkBytes;
  const end = Math.min(sectors, sectorsFloor(offsetBytes + pageBytes));
  const extent = new Extent();
  const ranges: ByteRange[] = [];
  for (let sector = sectorsFloor(offsetBytes); sector < end; sector += extent.sectors) {
    layer.getChanges(from, to, sector, end - sector, extent);
    if (extent.flags === 0) continue;
    const start = sectorsToBytes(sector);
    const lengthBytes = sectorsToBytes(extent.sectors);
    appendRange(ranges, { offsetBytes: start, lengthBytes });
  }
  return {
    name: layer.name,
    from: from.name,
    to: to?.name ?? null,
    sizeBytes: sectorsToBytes(sectors),
    ranges,
    nextOffsetBytes: end < sectors ? sectorsToBytes(end) : null,
  };
}

/** Converts the layer's status to the figures that commands report. */
export function toStoreUsage(status: SnapshotStatus): StoreUsage {
  const { chunkBytes, capacityBytes, usedBytes, intent } = status;
  return {
    chunkBytes,
    storeBytes: sectorsToBytes(status.storeSectors),
    limitBytes: sectorsToBytes(status.limitSectors),
    capacityBytes,
    usedBytes,
    copiedBytes: status.copiedChunks * chunkBytes,
    pending: intent,
  };
}

/** Returns the snapshot part of a device's status, or null if the device has no usable store. */
export function getSnapshotSummary({ top }: BuiltDevice): SnapshotSummary | null {
  if (top.layer === null) return null;
  const { checkpoints } = top.layer;
  const snapshots = checkpoints.filter(isSnapshot);
  const count = snapshots.length;
  const { mounts } = top.reportMounts();
  const afterMounts = snapshots
    .slice(snapshots.findIndex(({ name }) => name === mounts?.at(-1)?.snapshot) + 1)
    .map(({ name, isHeld }) => ({ name, isHeld }));
  const newest = snapshots.findLast(({ label }) => label !== BACKUP_LABEL);
  const usage = toStoreUsage(top.layer.getStatus());
  const held = snapshots.filter(({ isHeld }) => isHeld).map(({ name }) => name);
  const isNearlyFull = usage.usedBytes >= usage.capacityBytes * NEARLY_FULL;
  const kept = isNearlyFull ? top.layer.listKept() : [];
  const target = snapshots.findIndex(({ name }) => name === findRollbackTarget(kept));
  const afterKept = snapshots.slice(target + 1).map(({ name }) => name);
  return {
    ...usage,
    count,
    bookmarks: checkpoints.length - count,
    newestTimeMs: checkpoints.at(-1)?.timeMs ?? null,
    newestBackupTimeMs: checkpoints.findLast(({ label }) => label === BACKUP_LABEL)?.timeMs ?? null,
    ...(newest && { ageSeconds: Math.max(0, Math.floor((Date.now() - newest.timeMs) / 1000)) }),
    dropped: listDropped(top.layer).map(({ name }) => name),
    droppedCount: top.droppedCount,
    ...(mounts && { mounts, afterMounts }),
    ...(top.layer.isGrowing && { isGrowing: true }),
    ...(held.length > 0 && { held }),
    ...(kept.length > 0 && { kept, afterKept }),
  };
}
