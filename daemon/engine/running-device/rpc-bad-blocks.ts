/**
 * The call (rpc.ts) for `dmio zero-bad-blocks`. The zeros take the path of a client's write, so that
 * snapshots and the next incremental backup see the change. The caller holds the clients, because a block
 * that one of them overwrote between the read and the write would otherwise lose its new content.
 */
import { sectorsToBytes } from '../../../core/base/units.ts';
import { REQ_FLAG } from '../../../core/block/op.ts';
import type { Task } from '../../../core/block/task.ts';
import { ControlError } from '../../../core/control/error.ts';
import { snapshotError } from '../../../core/control/snapshots.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { DeviceIo, IoBuffer } from '../../../core/snapshot/io.ts';
import { attempt, runTask } from '../../../core/snapshot/task.ts';
import { allocateAligned } from '../../host/os/aligned-memory.ts';
import type { BuiltDevice } from './build-device.ts';
import { defineCall } from './call.ts';
import { requireMirror } from './rpc-legs.ts';
import { getBadBlockSectors, listBadRanges } from './store-repair.ts';

/** After this time, a call finishes its block and lets the clients run. */
const MAX_HOLD_MS = 1000;

export interface ZeroingStep {
  readonly zeroedSectors: number;
  /** Where the next call must continue, or null at the end. */
  readonly nextSector: number | null;
}

export const BAD_BLOCK_CALLS = {
  /** Overwrites the bad blocks from `firstSector` on with zeros, unless they can be read after all. */
  'zero-bad-blocks': defineCall<{ firstSector: number }, ZeroingStep>((parts, args, reply) => {
    const { name, loop } = requireMirror(parts);
    runTask(loop, zeroBadBlocks(parts, args.firstSector), (result) => {
      if (!result.ok)
        reply.reject(snapshotError(`zero the bad blocks of ${name}`, name, result.failure));
      else if (result.value instanceof ControlError) reply.reject(result.value);
      else reply.done(result.value);
    });
  }),
};

function* zeroBadBlocks(parts: BuiltDevice, firstSector: number): Task<ZeroingStep | ControlError> {
  const { top, suspendable } = parts;
  const mirror = requireMirror(parts);
  const ofOrigin = new DeviceIo(top.layer ?? suspendable, allocateAligned);
  const ofStore = new DeviceIo(suspendable, allocateAligned);
  const blockSectors = getBadBlockSectors(mirror);
  const content = new IoBuffer(allocateAligned, sectorsToBytes(blockSectors));
  const zeros = new IoBuffer(allocateAligned, sectorsToBytes(blockSectors));
  const deadlineMs = mirror.clock.nowMs() + MAX_HOLD_MS;
  let zeroedSectors = 0;
  let sector = firstSector;
  for (const range of listBadRanges(parts)) {
    const end = findEndOfDamage(mirror, range.firstSector + range.sectors);
    for (sector = Math.max(sector, range.firstSector); sector < end; sector += blockSectors) {
      if (mirror.clock.nowMs() > deadlineMs) return { zeroedSectors, nextSector: sector };
      const place = top.layer?.findPlace(sector);
      const io = place === undefined ? ofOrigin : ofStore;
      const sectors = Math.min(blockSectors, end - sector);
      // The layer rewrites its metadata and its free space by itself.
      const isData = place === undefined || place.kind === 'snapshot';
      if (!isData || (yield* attempt(io.read(sector, sectors, content))).ok) continue;
      yield* io.write([{ sector, sectors }], [zeros], REQ_FLAG.FUA);
      zeroedSectors += sectors;
      // If even the zeros cannot be read, the fault is not in the blocks, and no more may be overwritten.
      if (showsBadBlocks(mirror, sector) && !(yield* attempt(io.read(sector, sectors, content))).ok)
        return createUnreadableZerosError(mirror.name, sector);
    }
  }
  mirror.resync.obstacles.clear();
  mirror.scrub.pass.findings.forgetLostRanges();
  mirror.resync.retryNow();
  return { zeroedSectors, nextSector: null };
}

function createUnreadableZerosError(name: string, sector: number): ControlError {
  return new ControlError(
    'io',
    `the bad block of ${name} at sector ${sector} has been overwritten with zeros, but no leg can read it even now, ` +
      'so no further block was changed. Check the cables, and replace the disks if they are at fault',
  );
}

/** Extends a bad range to the end of its region if the resync has given up there, and may not have read the rest. */
function findEndOfDamage(mirror: MirrorDevice, knownEnd: number): number {
  const region = mirror.sectorToRegion(knownEnd - 1);
  return mirror.resync.obstacles.has(region) && showsBadBlocks(mirror, knownEnd - 1)
    ? Math.min(mirror.sectors, (region + 1) * mirror.regionSectors)
    : knownEnd;
}

/** Returns false in an inconsistent region, where even a good block is unreadable until the resync succeeds (I6). */
function showsBadBlocks(mirror: MirrorDevice, sector: number): boolean {
  return !mirror.regionStates.inconsistent.test(mirror.sectorToRegion(sector));
}
