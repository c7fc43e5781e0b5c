// A snapshot layer on an in-memory disk, with synchronous wrappers for its operations and I/O.
import type {
  Checkpoint,
  SnapshotEvent,
  SnapshotFailure,
  SnapshotResult,
} from '../../../core/base/snapshots.ts';
import { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { Extent } from '../../../core/block/extent.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { CreateRequest } from '../../../core/snapshot/checkpoints.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { findEndSector } from '../../../core/snapshot/layout.ts';
import { SPACE_WAIT_MS } from '../../../core/snapshot/space.ts';
import type { SnapshotOptions } from '../../../core/snapshot/store.ts';
import type { Done } from '../../../core/snapshot/task.ts';
import { sendBio } from '../util/submit-bio.ts';
import { ManualClock } from './manual-clock.ts';
import { createManualLoop, runUntilIdle } from './manual-loop.ts';
import { MemoryDevice } from './memory-device.ts';

export const CHUNK_BYTES = 4096;
export const CHUNK_SECTORS = 8;

/** Returns a well-formed checkpoint ID that ends in the number `n`. */
export function makeId(n: number): string {
  return `00000000-0000-4000-8000-${String(n).padStart(12, '0')}`;
}

/** Starts an operation of the layer, and runs the loop until it is idle. */
export function runOperation<T>(loop: Loop, start: (done: Done<T>) => void): SnapshotResult<T> {
  const results: SnapshotResult<T>[] = [];
  start((result) => results.push(result));
  runUntilIdle(loop);
  if (results[0] === undefined || results.length > 1) throw new Error('expected one result');
  return results[0];
}

/** Returns the value of a successful result, and throws otherwise. */
export function unwrap<T>(result: SnapshotResult<T>): T {
  if (!result.ok) throw new Error(`the operation failed: ${JSON.stringify(result.failure)}`);
  return result.value;
}

/** Returns the options for a layer that has nothing to do with a clock or with events. */
export function makeOptions(lower: BlockDevice, originSectors: number): SnapshotOptions {
  return {
    lower,
    originSectors,
    clock: new ManualClock(),
    allocateBytes: (lengthBytes) => new Uint8Array(lengthBytes),
    randomU32: () => Math.floor(Math.random() * 2 ** 32),
    onEvent: () => undefined,
  };
}

/** A layer with 4 KiB chunks. Each chunk is filled with one byte value, which is 0 at first. */
export class SnapshotFixture {
  readonly loop = createManualLoop();
  clock = new ManualClock();
  readonly disk: MemoryDevice;
  readonly events: SnapshotEvent[] = [];
  originSectors: number;
  layer: SnapshotLayer;
  changeCount = 0;
  /** Takes effect with the next `reopen`. */
  extraOptions: Partial<SnapshotOptions> = {};
  private lastId = 0;

  /** `spareSectors` is space into which the disk can grow. */
  constructor({ chunks = 64, slots = 16, spareSectors = 0 } = {}) {
    this.originSectors = chunks * CHUNK_SECTORS;
    const geometry = { chunkSectors: CHUNK_SECTORS, maxOriginSectors: this.originSectors };
    const sectors = findEndSector({ ...geometry, endSector: 0 }, slots);
    this.disk = new MemoryDevice({ loop: this.loop, sectors: sectors + spareSectors });
    Object.assign(this.disk, { sectors });
    this.layer = this.run((done) => {
      SnapshotLayer.format(this.options, { chunkBytes: CHUNK_BYTES }, done);
    });
  }

  get options(): SnapshotOptions {
    return {
      ...makeOptions(this.disk, this.originSectors),
      clock: this.clock,
      onEvent: (event) => this.events.push(event),
      onChange: () => (this.changeCount += 1),
      ...this.extraOptions,
    };
  }

  /** Describes the checkpoints: the name of a snapshot, or `#` and the name of a bookmark. */
  get names(): string[] {
    return this.layer.checkpoints.map(({ kind, name }) =>
      kind === 'snapshot' ? name : `#${name}`,
    );
  }

  run<T = unknown>(start: (done: Done<T>) => void): T {
    return unwrap(runOperation(this.loop, start));
  }

  /** Runs an operation, and returns its failure, or null if it succeeds. */
  getFailure<T>(start: (done: Done<T>) => void): SnapshotFailure | null {
    const result = runOperation(this.loop, start);
    return result.ok ? null : result.failure;
  }

  /** Opens the layer again without closing it, as after `kill -9`. */
  reopen(): void {
    this.layer = this.run((done) => SnapshotLayer.open(this.options, done));
  }

  makeRequest(name: string, extra: Partial<CreateRequest> = {}): CreateRequest {
    this.lastId += 1;
    return { id: makeId(this.lastId), name, label: '', timeMs: 1_800_000_000_000, ...extra };
  }

  create(name: string, extra: Partial<CreateRequest> = {}): Checkpoint {
    return this.run((done) => this.layer.create(this.makeRequest(name, extra), done));
  }

  remove(ref: string, keepBookmark = true): void {
    this.run((done) => this.layer.remove(ref, { keepBookmark }, done));
  }

  /** Performs one request on whole chunks, and returns its errno. */
  submit(device: BlockDevice, op: ReqOp, chunk: number, bytes: Uint8Array): number {
    const bio = Object.assign(new Bio(), { op, sector: chunk * CHUNK_SECTORS });
    bio.sectors = bytes.length / 512;
    if (op === REQ_OP.READ || op === REQ_OP.WRITE) bio.setBuffer(bytes, 0, bytes.length);
    let errno = -1;
    bio.owner = { endIo: ({ error }) => (errno = error) };
    device.submit(bio);
    runUntilIdle(this.loop);
    return errno;
  }

  /** Fills `count` chunks with `value`, and returns the errno. */
  write(chunk: number, value: number, count = 1, device: BlockDevice = this.layer): number {
    return this.submit(
      device,
      REQ_OP.WRITE,
      chunk,
      new Uint8Array(count * CHUNK_BYTES).fill(value),
    );
  }

  /** Like `write`, but returns a list that receives the errno once the write has completed. */
  startWrite(chunk: number, value: number, count = 1): number[] {
    const results: number[] = [];
    const bytes = new Uint8Array(count * CHUNK_BYTES).fill(value);
    const request = { sector: chunk * CHUNK_SECTORS, bytes };
    sendBio(this.layer, REQ_OP.WRITE, request, (errno) => results.push(errno));
    runUntilIdle(this.loop);
    return results;
  }

  /** Like `write`, but lets the time pass for which a write waits for space. */
  writeOrWait(chunk: number, value: number, count = 1): number | undefined {
    const results = this.startWrite(chunk, value, count);
    if (results.length === 0) this.clock.advance(SPACE_WAIT_MS);
    runUntilIdle(this.loop);
    return results[0];
  }

  /** Returns the values of `count` chunks of a snapshot or device, or the errno of the read. */
  read(source: string | BlockDevice, chunk: number, count = 1): number[] | number {
    const device = typeof source === 'string' ? this.layer.openView(source) : source;
    if (device === undefined) throw new Error('there is no such snapshot');
    const bytes = new Uint8Array(count * CHUNK_BYTES).fill(0xee);
    const errno = this.submit(device, REQ_OP.READ, chunk, bytes);
    const getValue = (index: number): number => {
      const values = new Set(bytes.subarray(index * CHUNK_BYTES, (index + 1) * CHUNK_BYTES));
      return values.size === 1 ? Math.max(...values) : NaN;
    };
    return errno === 0 ? Array.from({ length: count }, (_, index) => getValue(index)) : errno;
  }

  /** Returns the chunks that the layer reports as changed. */
  listChanges(from: Checkpoint, to: Checkpoint | null = null): number[] {
    const chunks: number[] = [];
    const extent = new Extent();
    const end = Math.max(from.sectors, (to ?? this.layer).sectors);
    for (let sector = 0; sector < end; sector += extent.sectors) {
      this.layer.getChanges(from, to, sector, end - sector, extent);
      for (let i = 0; extent.flags === 1 && i < extent.sectors; i += CHUNK_SECTORS) {
        chunks.push((sector + i) / CHUNK_SECTORS);
      }
    }
    return chunks;
  }
}
