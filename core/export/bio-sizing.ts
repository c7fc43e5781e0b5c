/*
 * Decides how large the bios are into which the NBD server splits a client's request (request.ts).
 * A bio must respect the device's queue limits and the size of its buffer, and a bio that zeroes or
 * discards must not run long enough to look like a hung device.
 */

import type { Clock } from '../base/ports.ts';
import { sectorsFloor } from '../base/units.ts';
import { SPARE_SLOT_BYTES } from '../block/arena.ts';
import type { QueueLimits } from '../block/limits.ts';
import { REQ_OP, type ReqOp } from '../block/op.ts';
import { COMMAND } from '../nbd/proto.ts';

/** A shared 256 KiB source buffer for devices that do not support WRITE_ZEROES. Never modify it. */
export const ZEROES = new Uint8Array(2 ** 18);
const ZEROES_SECTORS = sectorsFloor(ZEROES.length);

/**
 * Size of the scratch buffer into which an NBD CACHE request repeatedly reads, in order to warm the
 * device's cache. The size equals that of the spare buffer that is reserved for each connection, so
 * CACHE never has to wait for memory that other connections hold.
 */
export const CACHE_BYTES = SPARE_SLOT_BYTES;
const CACHE_SECTORS = sectorsFloor(CACHE_BYTES);

/**
 * Returns the largest bio, in sectors, with which the block operation `op` can carry out the NBD
 * command `type`. This is the device's limit for `op`, capped by the buffer size in two cases: a
 * WRITE_ZEROES that is emulated by writing the ZEROES buffer, and a CACHE, which reads into its
 * scratch buffer.
 */
export function getMaxCommandSectors(type: number, op: ReqOp, limits: QueueLimits): number {
  const { maxSectors, maxDiscardSectors, maxWriteZeroesSectors } = limits;
  if (op === REQ_OP.DISCARD) return maxDiscardSectors;
  if (op === REQ_OP.WRITE_ZEROES) return maxWriteZeroesSectors;
  if (type === COMMAND.WRITE_ZEROES && maxSectors > ZEROES_SECTORS) return ZEROES_SECTORS;
  return type === COMMAND.CACHE && maxSectors > CACHE_SECTORS ? CACHE_SECTORS : maxSectors;
}

const MAX_BUDGET_SECTORS = sectorsFloor(2 ** 25);
const MIN_BUDGET_SECTORS = sectorsFloor(2 ** 22);
/** The minimum bio size, which applies even if other requests have used up the whole budget. */
const MIN_BIO_SECTORS = sectorsFloor(2 ** 20);
/** A bio that completes faster than this doubles the budget. */
const FAST_MS = 100;
/** A bio that takes longer than this halves the budget. */
const SLOW_MS = 1000;

/**
 * Limits how many sectors of large TRIM and WRITE_ZEROES requests are in flight on one export,
 * across all clients.
 *
 * Such a request can cover 4 GiB, a filesystem sends many of them, and the device may have to write
 * the zeros. Without a limit, a mirror would time out a slow but healthy leg and mark it as failed.
 * The throttle therefore adapts a budget of 4 to 32 MiB, with the aim that each bio completes
 * within a second. The upper bound applies even to a fast device, because the device may merely
 * have cached the zeroing and left the work to the next FLUSH.
 */
export class ZeroingThrottle {
  private budgetSectors = MAX_BUDGET_SECTORS;
  private inFlightSectors = 0;
  private readonly clock: Clock | null;

  /** If `clock` is null, the budget stays at its maximum. */
  constructor(clock: Clock | null) {
    this.clock = clock;
  }

  /** The maximum size of the next bio: the unused part of the budget, but at least 1 MiB. */
  get nextBioSectors(): number {
    return Math.max(MIN_BIO_SECTORS, this.budgetSectors - this.inFlightSectors);
  }

  onSubmit(sectors: number): number {
    this.inFlightSectors += sectors;
    return this.clock?.nowMs() ?? 0;
  }

  /** Counts a bio as completed, and adapts the budget to the bio's latency. */
  onComplete(sectors: number, startedMs: number): void {
    this.inFlightSectors -= sectors;
    const latencyMs = this.clock === null ? FAST_MS : this.clock.nowMs() - startedMs;
    if (latencyMs > SLOW_MS)
      this.budgetSectors = Math.max(MIN_BUDGET_SECTORS, this.budgetSectors / 2);
    else if (latencyMs < FAST_MS)
      this.budgetSectors = Math.min(MAX_BUDGET_SECTORS, this.budgetSectors * 2);
  }
}
