// Decides in which order a disk serves its requests, and how long each step takes. The model stores no
// data and has no clock. README.md in the parent directory lists what it leaves out.

export interface DiskKind {
  readonly label: string;
  readonly sizeBytes: number;
  readonly bytesPerMs: number;
  /** The fixed cost of a read or write. */
  readonly commandMs: number;
  /** The cost of a flush that follows a write, apart from writing back the cache. */
  readonly flushMs: number;
  /** The size of the write cache, or 0 if a write is as fast without one. */
  readonly cacheBytes: number;
  readonly isRotational: boolean;
  /** The cost of a discard, or null if the disk cannot discard. */
  readonly discardMs: number | null;
}

export const HARD_DISK: DiskKind = {
  label: 'Hard disk, 8 TB',
  sizeBytes: 8e12,
  bytesPerMs: 200_000,
  commandMs: 0.03,
  flushMs: 0.2,
  cacheBytes: 2 ** 26,
  isRotational: true,
  discardMs: null,
};

export const SATA_SSD: DiskKind = {
  label: 'SATA SSD, 2 TB',
  sizeBytes: 2e12,
  bytesPerMs: 520_000,
  commandMs: 0.07,
  flushMs: 2,
  cacheBytes: 0,
  isRotational: false,
  discardMs: 1,
};

export const DISK_KINDS = [HARD_DISK, SATA_SSD];

/** The number of requests among which a SATA disk can choose. */
const NCQ_DEPTH = 32;
/** With these three figures, a random access at 7,200 rpm takes 13 ms on average. */
const SHORTEST_SEEK_MS = 2;
const LONGEST_SEEK_MS = 15;
const HALF_ROTATION_MS = 60_000 / 7200 / 2;

interface Extent {
  readonly offsetBytes: number;
  readonly lengthBytes: number;
}

export interface DiskRequest extends Extent {
  readonly op: 'read' | 'write' | 'flush' | 'discard';
  readonly onDone: () => void;
}

/** One uninterrupted piece of work. `request` is null if the disk writes back its cache. */
interface Step {
  readonly durationMs: number;
  readonly request: DiskRequest | null;
}

/** A disk that does one thing at a time, and serves the request that is nearest to its head first. */
export class DiskModel {
  readonly kind: DiskKind;
  seeks = 0;
  flushes = 0;
  readBytes = 0;
  private queue: DiskRequest[] = [];
  private cache: Extent[] = [];
  private headBytes = 0;
  private hasUnflushedWrites = false;

  constructor(kind: DiskKind) {
    this.kind = kind;
  }

  enqueue(request: DiskRequest): void {
    this.queue.push(request);
  }

  /**
   * Starts the next step, or returns null if no request is waiting. The cache is written back only for
   * a flush, or for a write that does not fit.
   */
  startStep(): Step | null {
    const [first] = this.queue;
    if (first === undefined) return null;
    if (first.op === 'flush')
      return this.cache.length > 0
        ? this.transferNearest([], this.findWriteback())
        : this.flush(first);
    if (first.op === 'discard') return this.take(first, this.kind.discardMs ?? 0);
    const transfers = this.listQueuedTransfers();
    const write = transfers.find(({ op }) => op === 'write');
    if (write === undefined || this.kind.cacheBytes === 0)
      return this.transferNearest(transfers, []);
    const cachedBytes = this.cache.reduce((sum, { lengthBytes }) => sum + lengthBytes, 0);
    if (cachedBytes + write.lengthBytes > this.kind.cacheBytes) {
      const reads = transfers.filter(({ op }) => op === 'read');
      return this.transferNearest(reads, this.findWriteback());
    }
    this.cache.push(write);
    return this.take(write, this.kind.commandMs);
  }

  /** Returns the leading reads and writes. SATA cannot queue other commands, so none may be overtaken. */
  private listQueuedTransfers(): readonly DiskRequest[] {
    const queued = this.queue.slice(0, NCQ_DEPTH);
    const barrier = queued.findIndex(({ op }) => op === 'flush' || op === 'discard');
    return barrier < 0 ? queued : queued.slice(0, barrier);
  }

  /** Returns the next extent to write back. The head sweeps upward, so that adjacent writes need no seek. */
  private findWriteback(): readonly Extent[] {
    const sorted = this.cache.toSorted((a, b) => a.offsetBytes - b.offsetBytes);
    const ahead = sorted.filter(({ offsetBytes }) => offsetBytes >= this.headBytes);
    return (ahead.length > 0 ? ahead : sorted).slice(0, 1);
  }

  private flush(request: DiskRequest): Step {
    const durationMs = this.hasUnflushedWrites ? this.kind.flushMs : this.kind.commandMs;
    this.hasUnflushedWrites = false;
    this.flushes += 1;
    return this.take(request, durationMs);
  }

  private transferNearest(requests: readonly DiskRequest[], cached: readonly Extent[]): Step {
    const nearest = [...requests, ...cached].reduce((best, next) =>
      this.computePositioningMs(next) < this.computePositioningMs(best) ? next : best,
    );
    const positioningMs = this.computePositioningMs(nearest);
    if (positioningMs >= SHORTEST_SEEK_MS + HALF_ROTATION_MS) this.seeks += 1;
    this.headBytes = nearest.offsetBytes + nearest.lengthBytes;
    const durationMs = positioningMs + nearest.lengthBytes / this.kind.bytesPerMs;
    const request = requests.find((one) => one === nearest);
    if (request !== undefined) return this.take(request, this.kind.commandMs + durationMs);
    this.cache = this.cache.filter((extent) => extent !== nearest);
    return { durationMs, request: null };
  }

  /** Returns the time to reach an extent. A short gap ahead passes under the head without a seek. */
  private computePositioningMs({ offsetBytes }: Extent): number {
    const { isRotational, sizeBytes, bytesPerMs } = this.kind;
    if (!isRotational) return 0;
    const gapBytes = offsetBytes - this.headBytes;
    const stroke = Math.sqrt(Math.abs(gapBytes) / sizeBytes);
    const seekMs = SHORTEST_SEEK_MS + (LONGEST_SEEK_MS - SHORTEST_SEEK_MS) * stroke;
    return Math.min(seekMs + HALF_ROTATION_MS, gapBytes < 0 ? Infinity : gapBytes / bytesPerMs);
  }

  private take(request: DiskRequest, durationMs: number): Step {
    this.queue = this.queue.filter((other) => other !== request);
    if (request.op === 'write') this.hasUnflushedWrites = true;
    if (request.op === 'read') this.readBytes += request.lengthBytes;
    return { durationMs, request };
  }
}
