/*
 * The copy engine behind backup, restore and replication. It carries out the steps of plan.ts in
 * ascending order, with many requests in flight.
 *
 * The data of a request is received directly into one ring buffer, and is checksummed and written
 * from there. While copying continues, the target is flushed repeatedly and records the offset
 * below which all steps have completed. An interrupted transfer resumes from that offset.
 * The offset never passes a range that has been skipped as unreadable.
 */

import { setTimeout as sleep } from 'node:timers/promises';
import { ignore, isOperationalError } from '../../../core/base/expected-errors.ts';
import { allocateHashableMemory } from '../../../core/base/nh.ts';
import type { UnreadableRanges } from '../../../core/base/snapshots.ts';
import { ControlError } from '../../../core/control/error.ts';
import {
  describeUnreadable,
  RANGES_IN_ERROR,
  type ByteRange,
} from '../../../core/control/snapshots.ts';
import type { TransferProgressReport } from '../../../core/control/transfers.ts';
import {
  advanceState,
  beginState,
  BLOCK_BYTES,
  holdingState,
  MAX_UNREADABLE_RANGES,
  planTransfer,
  WINDOW_BYTES,
  type PlanOptions,
  type Step,
  type TargetState,
  type TransferSource,
  type TransferTarget,
} from './plan.ts';
import { addRange, coarsen, countBytes, getEnd, splitRange, subtract, unite } from './ranges.ts';

const MAX_REQUEST_BYTES = 2 ** 20;
/** The size of a request for zeros that the target's disks have to write. */
const SLOW_ZERO_BYTES = 32 * 2 ** 20;
const RING_BYTES = 16 * MAX_REQUEST_BYTES;
/** Even single blocks can fill the ring, so that only the amount of data decides the round trips. */
const MAX_REQUESTS = RING_BYTES / BLOCK_BYTES;
/**
 * Progress is saved after this much time or data, unless the previous save is still running.
 * Frequent flushes also let the target's disk work while the source is being read.
 */
const SAVE_INTERVAL = { MS: 1000, BYTES: 64 * 2 ** 20 } as const;
const REPORT_INTERVAL_MS = 250;
const ZEROS = new Uint8Array(MAX_REQUEST_BYTES);
/** With a bandwidth limit, one request, and any burst after a delay, lasts at most this long. */
const BURST_MS = 100;

export interface TransferOptions extends PlanOptions {
  /** Compares even the changed ranges, for a target on which each write costs space. */
  readonly skipsEqual?: boolean | undefined;
  /** Continues where the source is unreadable, and leaves the target as it is there. */
  readonly skipsUnreadable?: boolean | undefined;
  /** The limit on reads from the source. */
  readonly bytesPerSecond?: number | undefined;
  /** If given, the plan is computed twice, because the report needs the total in advance. */
  readonly onProgress?: ((progress: TransferProgressReport) => void) | undefined;
}

export interface TransferResult {
  readBytes: number;
  /** Passed to the target as data. */
  writtenBytes: number;
  zeroedBytes: number;
  /** Read from the target. */
  comparedBytes: number;
  /** Repaired by the `compare` option, where the tracking data reported no change. */
  mismatchedBytes: number;
  /** The part of `mismatchedBytes` that also failed the target's own checksums. */
  damagedBytes: number;
  /** Where the target may not hold the checkpoint: the skipped ranges, and the source's `missing`. */
  unreadable: UnreadableRanges;
}

/** The first read that the source could not satisfy. The caller adds the remedy. */
export class UnreadableError extends ControlError {
  readonly unreadable: UnreadableRanges;

  constructor(ranges: readonly ByteRange[]) {
    super('io', describeUnreadable(toUnreadable(ranges), RANGES_IN_ERROR));
    this.unreadable = toUnreadable(ranges);
  }
}

export function toUnreadable(ranges: readonly ByteRange[]): UnreadableRanges {
  return { ranges, totalBytes: countBytes(ranges) };
}

/**
 * Makes the target equal to the source, flushes the target, and records that it holds the source's
 * checkpoint. The target must be at least as large as the source.
 * @throws UnreadableError, or the first error of the source or the target, after trying to save the progress
 */
export async function transfer(
  source: TransferSource,
  target: TransferTarget,
  options: TransferOptions = {},
): Promise<TransferResult> {
  let totalBytes = 0;
  if (options.onProgress !== undefined) {
    for await (const steps of planTransfer(source, target, options))
      totalBytes += countBytes(
        steps.filter(({ action }) => action !== 'zero' || target.needsZeros),
      );
  }
  return new Transfer(source, target, options, totalBytes).run();
}

interface Request {
  readonly endBytes: number;
  /** The ring space that the request occupies, including any unused space at the ring's end. */
  readonly ringBytes: number;
  /** Never rejects. Resolves to false if the request failed. */
  readonly outcome: Promise<boolean>;
  hasSucceeded: boolean;
}

class Transfer {
  private readonly source: TransferSource;
  private readonly target: TransferTarget;
  private readonly options: TransferOptions;
  private readonly totalBytes: number;
  private readonly state: TargetState;
  private readonly ring = allocateHashableMemory(RING_BYTES);
  /** Receives the target's data for a comparison, at the same offsets as in `ring`. */
  private targetRing: Uint8Array | null = null;
  private ringOffset = 0;
  private usedRingBytes = 0;
  /** In ascending order. A request stays here until it and all earlier requests have succeeded. */
  private readonly requests: Request[] = [];
  /** All steps below this offset have completed. */
  private doneBytes = 0;
  private failure: { readonly error: unknown } | null = null;
  /** The first save, which waits until the source has delivered something to write. */
  private beginning: Promise<void> | null = null;
  private saving: Promise<void> | null = null;
  private hasFailedSave = false;
  private readonly startMs = performance.now();
  private lastSave = { timeMs: this.startMs, writtenBytes: 0 };
  private lastReportMs = this.startMs;
  private nextReadMs = this.startMs;
  private readonly result: TransferResult = {
    readBytes: 0,
    writtenBytes: 0,
    zeroedBytes: 0,
    comparedBytes: 0,
    mismatchedBytes: 0,
    damagedBytes: 0,
    unreadable: toUnreadable([]),
  };

  constructor(
    source: TransferSource,
    target: TransferTarget,
    options: TransferOptions,
    totalBytes: number,
  ) {
    this.source = source;
    this.target = target;
    this.options = options;
    this.totalBytes = totalBytes;
    this.state = beginState(target.state, source);
    this.addUnreadable(source.missing ?? []);
  }

  async run(): Promise<TransferResult> {
    const { source, target } = this;
    await this.startAll().catch((error: unknown) => this.fail(error));
    await Promise.all(this.requests.map(({ outcome }) => outcome));
    await this.saving;
    if (this.failure === null) {
      const { ranges } = this.result.unreadable;
      await target.saveState(holdingState(source.checkpoint.id, source.sizeBytes, ranges));
      return this.result;
    }
    // The first error is the one to report, even if the progress cannot be saved either.
    if (this.doneBytes > 0 && !this.hasFailedSave)
      await this.saveProgress().catch(ignore(isOperationalError));
    throw this.failure.error;
  }

  private async startAll(): Promise<void> {
    const { bytesPerSecond = Infinity } = this.options;
    const burstBlocks = Math.ceil((bytesPerSecond * BURST_MS) / 1000 / BLOCK_BYTES);
    const requestBytes = Math.min(MAX_REQUEST_BYTES, burstBlocks * BLOCK_BYTES);
    const { needsZeros = false } = this.target;
    const target = {
      state: this.state,
      needsZeros,
      listData: this.target.listData.bind(this.target),
    };
    // Slow zeros occupy ring space too, which limits their number in flight.
    const [zeroBytes, zeroRingBytes] = needsZeros
      ? [SLOW_ZERO_BYTES, MAX_REQUEST_BYTES]
      : [WINDOW_BYTES, 0];
    for await (const steps of planTransfer(this.source, target, this.options)) {
      for (const step of steps) {
        const hasData = step.action !== 'zero';
        for (const range of splitRange(step, hasData ? requestBytes : zeroBytes)) {
          if (hasData && bytesPerSecond !== Infinity)
            await this.pace((range.lengthBytes / bytesPerSecond) * 1000);
          await this.start(
            { ...range, action: step.action },
            hasData ? range.lengthBytes : zeroRingBytes,
          );
          if (this.failure !== null) return;
        }
      }
    }
  }

  /** Waits until the bandwidth limit allows a read that uses up `costMs` of the allowance. */
  private async pace(costMs: number): Promise<void> {
    const nowMs = performance.now();
    this.nextReadMs = Math.max(this.nextReadMs, nowMs - BURST_MS) + costMs;
    if (this.nextReadMs > nowMs) await sleep(this.nextReadMs - nowMs);
  }

  private async start(step: Step, bufferBytes: number): Promise<void> {
    const isWrapping = this.ringOffset + bufferBytes > RING_BYTES;
    const offset = isWrapping ? 0 : this.ringOffset;
    const ringBytes = bufferBytes + (isWrapping ? RING_BYTES - this.ringOffset : 0);
    while (this.requests.length === MAX_REQUESTS || this.usedRingBytes + ringBytes > RING_BYTES) {
      if ((await this.requests[0]?.outcome) !== true) return;
    }
    this.ringOffset = offset + bufferBytes;
    this.usedRingBytes += ringBytes;
    const outcome = this.perform(step, offset).then(
      () => {
        request.hasSucceeded = true;
        this.advance();
        return true;
      },
      (error: unknown) => {
        this.fail(error);
        return false;
      },
    );
    const request = { endBytes: getEnd(step), ringBytes, outcome, hasSucceeded: false };
    this.requests.push(request);
  }

  private async perform(step: Step, ringOffset: number): Promise<void> {
    const { source, target, result } = this;
    const { action, offsetBytes, lengthBytes } = step;
    if (action === 'zero') {
      await this.begin();
      await target.zero({ offsetBytes, lengthBytes });
      result.zeroedBytes += lengthBytes;
      return;
    }
    const data = this.ring.subarray(ringOffset, ringOffset + lengthBytes);
    const skipped = await source.read(data, offsetBytes);
    if (skipped.length > 0) {
      if (this.options.skipsUnreadable !== true) throw new UnreadableError(skipped);
      this.addUnreadable(skipped);
    }
    result.readBytes += lengthBytes;
    await this.begin();
    let needed = subtract([step], skipped);
    if (action !== 'copy' || this.options.skipsEqual === true) {
      this.targetRing ??= allocateHashableMemory(RING_BYTES);
      const present = this.targetRing.subarray(ringOffset, ringOffset + lengthBytes);
      const damaged = subtract(await target.read(present, offsetBytes), skipped);
      needed = unite(subtract(findDifferences(data, present, offsetBytes), skipped), damaged);
      result.comparedBytes += lengthBytes;
      if (action === 'check') {
        result.mismatchedBytes += countBytes(needed);
        result.damagedBytes += countBytes(damaged);
      }
      if (target.needsZeros === true) {
        const zeros = subtract(
          [step],
          findDifferences(data, ZEROS.subarray(0, lengthBytes), offsetBytes),
        );
        needed = unite(needed, subtract(zeros, skipped));
      }
    }
    for (const range of needed) {
      const start = range.offsetBytes - offsetBytes;
      await target.write(data.subarray(start, start + range.lengthBytes), range.offsetBytes);
      result.writtenBytes += range.lengthBytes;
    }
  }

  /** Records the checkpoint that is being copied, which must precede the first write. */
  private begin(): Promise<void> {
    return (this.beginning ??= this.target.saveState(this.state));
  }

  private saveProgress(): Promise<void> {
    const firstSkipped = this.result.unreadable.ranges[0]?.offsetBytes ?? Infinity;
    return this.target.saveState(advanceState(this.state, Math.min(this.doneBytes, firstSkipped)));
  }

  private addUnreadable(ranges: readonly ByteRange[]): void {
    const all = unite(this.result.unreadable.ranges, ranges);
    this.result.unreadable = toUnreadable(coarsen(all, MAX_UNREADABLE_RANGES));
  }

  private fail(error: unknown): void {
    this.failure ??= { error };
  }

  private advance(): void {
    for (let first = this.requests[0]; first?.hasSucceeded === true; first = this.requests[0]) {
      this.requests.shift();
      this.usedRingBytes -= first.ringBytes;
      this.doneBytes = first.endBytes;
    }
    const timeMs = performance.now();
    const { readBytes, writtenBytes, zeroedBytes } = this.result;
    const isDue =
      timeMs - this.lastSave.timeMs >= SAVE_INTERVAL.MS ||
      writtenBytes - this.lastSave.writtenBytes >= SAVE_INTERVAL.BYTES;
    if (isDue && this.saving === null && this.failure === null) {
      this.lastSave = { timeMs, writtenBytes };
      this.saving = this.saveProgress().then(
        () => void (this.saving = null),
        (error: unknown) => {
          // After a failed flush, the completed writes may be lost even if a later flush succeeds.
          this.hasFailedSave = true;
          this.fail(error);
        },
      );
    }
    if (timeMs - this.lastReportMs < REPORT_INTERVAL_MS) return;
    this.lastReportMs = timeMs;
    const { totalBytes } = this;
    const doneBytes = readBytes + (this.target.needsZeros === true ? zeroedBytes : 0);
    const bytesPerSecond = doneBytes === 0 ? null : (doneBytes * 1000) / (timeMs - this.startMs);
    const etaSeconds = bytesPerSecond && Math.max(0, totalBytes - doneBytes) / bytesPerSecond;
    this.options.onProgress?.({ doneBytes, totalBytes, bytesPerSecond, etaSeconds });
  }
}

function findDifferences(a: Uint8Array, b: Uint8Array, offsetBytes: number): ByteRange[] {
  const ranges: ByteRange[] = [];
  if (Buffer.compare(a, b) === 0) return ranges;
  for (let start = 0; start < a.length; start += BLOCK_BYTES) {
    const end = Math.min(a.length, start + BLOCK_BYTES);
    if (Buffer.compare(a.subarray(start, end), b.subarray(start, end)) !== 0)
      addRange(ranges, offsetBytes + start, offsetBytes + end);
  }
  return ranges;
}
