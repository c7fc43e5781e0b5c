import type { Clock } from '../base/ports.ts';
import { sectorsFloor } from '../base/units.ts';
import { SPARE_SLOT_BYTES } from '../block/arena.ts';
import type { QueueLimits } from '../block/limits.ts';
import { REQ_OP, type ReqOp } from '../block/op.ts';
import { COMMAND } from '../nbd/proto.ts';

/** What zeros are written from when a device cannot zero by itself. Never written to. */
export const ZEROES = new Uint8Array(2 ** 18);
const ZEROES_SECTORS = sectorsFloor(ZEROES.length);

/** CACHE reads what it warms into this much memory, again and again. No more than a spare slot: it waits for nobody. */
export const CACHE_BYTES = SPARE_SLOT_BYTES;
const CACHE_SECTORS = sectorsFloor(CACHE_BYTES);

/** Longest bio for a command of the client's, in sectors. */
export function getMaxCommandSectors(type: number, op: ReqOp, limits: QueueLimits): number {
  const { maxSectors, maxDiscardSectors, maxWriteZeroesSectors } = limits;
  if (op === REQ_OP.DISCARD) return maxDiscardSectors;
  if (op === REQ_OP.WRITE_ZEROES) return maxWriteZeroesSectors;
  if (type === COMMAND.WRITE_ZEROES && maxSectors > ZEROES_SECTORS) return ZEROES_SECTORS;
  return type === COMMAND.CACHE && maxSectors > CACHE_SECTORS ? CACHE_SECTORS : maxSectors;
}

const MAX_BUDGET_SECTORS = sectorsFloor(2 ** 25);
const MIN_BUDGET_SECTORS = sectorsFloor(2 ** 22);
/** However much others have under way. */
const MIN_BIO_SECTORS = sectorsFloor(2 ** 20);
const FAST_MS = 100;
const SLOW_MS = 1000;

/**
 * How much is zeroed at once for long TRIMs and WRITE_ZEROES, of all clients together. They are of up to 4 GiB, a file
 * system sends many, and a device may have to write the zeros: a leg on a slow disk would be given up as one that
 * does not answer. So they go in pieces of what takes a second at most. Never longer ones: who answers at once may only
 * have taken note, and the next FLUSH writes them.
 */
export class ZeroingThrottle {
  private budgetSectors = MAX_BUDGET_SECTORS;
  private inFlightSectors = 0;
  private readonly clock: Clock | null;

  /** Without a clock pieces stay as they are. */
  constructor(clock: Clock | null) {
    this.clock = clock;
  }

  get nextBioSectors(): number {
    return Math.max(MIN_BIO_SECTORS, this.budgetSectors - this.inFlightSectors);
  }

  /** The time, for `ended`. */
  onSubmit(sectors: number): number {
    this.inFlightSectors += sectors;
    return this.clock?.nowMs() ?? 0;
  }

  onComplete(sectors: number, startedMs: number): void {
    this.inFlightSectors -= sectors;
    const latencyMs = this.clock === null ? FAST_MS : this.clock.nowMs() - startedMs;
    if (latencyMs > SLOW_MS)
      this.budgetSectors = Math.max(MIN_BUDGET_SECTORS, this.budgetSectors / 2);
    else if (latencyMs < FAST_MS)
      this.budgetSectors = Math.min(MAX_BUDGET_SECTORS, this.budgetSectors * 2);
  }
}
