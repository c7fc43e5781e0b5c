/*
 * The clients of the snapshot simulation: writers and readers of the origin, and readers of
 * snapshots. They use a few short ranges ("spots") that are spread over the extents of the era map,
 * so that requests often meet in one chunk.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import type { Prng } from '../../support/util/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { Extent, EXTENT_FLAG } from '../../../core/block/extent.ts';
import { hasData, opName, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { isKept } from '../../../core/snapshot/checkpoints.ts';
import type { Range } from '../../../core/snapshot/io.ts';
import type { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { SimFailure } from '../harness/failure.ts';
import { decodeSector, encodeSector, forEachSector } from '../model/content.ts';
import type { Observation, SnapshotModel } from './model.ts';

export const SPOT_SECTORS = 24;
const OPS = [REQ_OP.READ, REQ_OP.FLUSH, REQ_OP.WRITE_ZEROES, REQ_OP.DISCARD] as const;

/** Returns the device through which the origin can be reached now. */
export function getOpenDevice(layer: SnapshotLayer): BlockDevice {
  return layer.intent === null ? layer : layer.incoming;
}

/** Submits requests and checks their results against the model. */
export class Workload {
  /** The first sector of each spot. */
  readonly spots: number[] = [];
  /** The number of requests in flight to the origin. */
  inFlight = 0;
  /** The number of snapshot reads in flight. */
  viewReads = 0;
  /** True once all legs have failed at the same time, so that any request may fail. */
  mayFail = false;
  private readonly model: SnapshotModel;
  private readonly prng: Prng;
  private readonly log: (line: string) => void;
  /** The sectors of the origin with a request in flight. Requests never overlap. */
  private readonly busy = new Set<number>();
  /** The writes in flight. After a crash, these are the ones that a client would send again. */
  private readonly unanswered = new Set<Range>();
  private lastTag = 0;
  private isFlushing = false;

  constructor(model: SnapshotModel, prng: Prng, log: (line: string) => void) {
    this.model = model;
    this.prng = prng;
    this.log = log;
  }

  /** Forgets the requests that a crash has ended. */
  reset(): void {
    this.busy.clear();
    this.inFlight = 0;
    this.viewReads = 0;
    this.isFlushing = false;
    this.mayFail = false;
  }

  /** Submits a random request to the origin, or to the incoming transfer if there is one. */
  submitRandom(layer: SnapshotLayer): void {
    const op = this.prng.ratio(3, 4) ? REQ_OP.WRITE : this.prng.pick(OPS);
    if (op === REQ_OP.FLUSH) this.flush(getOpenDevice(layer));
    else this.submitToOrigin(layer, op, this.pickRange(layer));
  }

  /** Writes again to the range of the oldest write that a crash has interrupted, if there is one. */
  resend(layer: SnapshotLayer): void {
    const [oldest] = this.unanswered;
    this.unanswered.clear();
    if (oldest !== undefined) this.submitToOrigin(layer, REQ_OP.WRITE, oldest);
  }

  private submitToOrigin(layer: SnapshotLayer, op: ReqOp, request: Range): void {
    const { model } = this;
    const { sector, sectors } = request;
    const isIncoming = layer.intent !== null;
    const range = Array.from({ length: sectors }, (_, i) => sector + i);
    if (sectors === 0 || range.some((used) => this.busy.has(used))) return;
    for (const used of range) this.busy.add(used);
    const tag = op === REQ_OP.WRITE ? (this.lastTag += 1) : 0;
    if (op !== REQ_OP.READ) model.beginWrite(sector, sectors, tag);
    this.inFlight += 1;
    const hadKept = layer.checkpoints.some(isKept);
    if (op === REQ_OP.WRITE) this.unanswered.add(request);
    this.submit(getOpenDevice(layer), { op, sector, sectors, tag }, (errno, observation) => {
      this.inFlight -= 1;
      this.unanswered.delete(request);
      for (const used of range) this.busy.delete(used);
      if (errno === 0 && op === REQ_OP.READ)
        model.origin.observe(observation, 'origin', 'the origin');
      else if (errno === 0 && op !== REQ_OP.DISCARD) model.acknowledgeWrite(sector, sectors, tag);
      const isUnsupported = errno === ERRNO.EOPNOTSUPP && !hasData(op);
      // A transfer can run out of space, and fails instead of dropping snapshots.
      const isTransferError = isIncoming && (errno === ERRNO.ENOSPC || model.hasStoreFaults);
      const hasKept = op !== REQ_OP.READ && (hadKept || layer.checkpoints.some(isKept));
      const protectsSnapshot = hasKept && (errno === ERRNO.ENOSPC || model.hasStoreFaults);
      if (!isUnsupported && !isTransferError && !protectsSnapshot) this.checkErrno(op, errno);
    });
  }

  /** Reads from a snapshot, at a random range or at the whole spot that starts at `spot`. */
  readSnapshot(layer: SnapshotLayer, id: string, spot?: number): void {
    const view = layer.openView(id);
    if (view === undefined) return;
    const { sector, sectors } = this.pickRange(view, spot);
    if (sectors === 0) return;
    const extent = new Extent();
    view.getAllocation(sector, sectors, extent);
    const content = this.model.getContent(id);
    if ((extent.flags & EXTENT_FLAG.ZERO) !== 0) {
      const zeros = Array.from({ length: extent.sectors }, (_, i) => [sector + i, 0] as const);
      content.observe(new Map(zeros), 'snapshot', `the block status of ${view.name}`);
    }
    this.viewReads += 1;
    this.submit(view, { op: REQ_OP.READ, sector, sectors, tag: 0 }, (errno, observation) => {
      this.viewReads -= 1;
      if (errno === 0) content.observe(observation, 'snapshot', view.name);
      const mayBeLost = layer.find(id)?.kind !== 'snapshot' || this.model.hasStoreFaults;
      if (errno !== ERRNO.EIO || !mayBeLost) this.checkErrno(REQ_OP.READ, errno);
    });
  }

  /** Reads all spots of a snapshot. Does nothing for a bookmark. */
  readWholeSnapshot(layer: SnapshotLayer, id: string): void {
    for (const spot of this.spots) this.readSnapshot(layer, id, spot);
  }

  /** Reads all spots of `device`, and passes the result to `done`. No read may fail. */
  readSpots(device: BlockDevice, done: (observation: Observation) => void): void {
    const all = new Map<number, number>();
    const ranges = this.spots.map((spot) => this.pickRange(device, spot));
    for (const range of ranges.filter(({ sectors }) => sectors > 0)) {
      this.inFlight += 1;
      this.submit(device, { op: REQ_OP.READ, ...range, tag: 0 }, (errno, observation) => {
        if (errno !== 0) throw new SimFailure('errors', `a read after the start failed: ${errno}`);
        for (const [sector, tag] of observation) all.set(sector, tag);
        this.inFlight -= 1;
        if (this.inFlight === 0) done(all);
      });
    }
  }

  private flush(device: BlockDevice): void {
    if (this.isFlushing) return;
    this.isFlushing = true;
    this.inFlight += 1;
    const recording = this.model.beginRecording();
    this.submit(device, { op: REQ_OP.FLUSH, sector: 0, sectors: 0, tag: 0 }, (errno) => {
      this.isFlushing = false;
      this.inFlight -= 1;
      this.model.endRecording(recording, errno === 0);
      this.checkErrno(REQ_OP.FLUSH, errno);
    });
  }

  /** The mirror fails a read whose leg hangs with TIMED_OUT, which the NBD server would retry. */
  private checkErrno(op: ReqOp, errno: number): void {
    if (errno === 0 || this.mayFail || (op === REQ_OP.READ && errno === ERRNO.TIMED_OUT)) return;
    throw new SimFailure('errors', `a ${opName(op)} failed with errno ${errno}`);
  }

  /** Returns part of a random spot, or the whole given one. The range ends with the device. */
  private pickRange(device: BlockDevice, spot?: number): Range {
    const { prng } = this;
    const unit = device.limits.logicalBlockSize / SECTOR_SIZE;
    const offset = spot === undefined ? unit * prng.below(SPOT_SECTORS / unit) : 0;
    const sector = (spot ?? prng.pick(this.spots)) + offset;
    const wanted = spot === undefined ? unit * prng.between(1, prng.pick([1, 3, 24])) : Infinity;
    const sectors = Math.min(wanted, SPOT_SECTORS - offset, device.sectors - sector);
    return { sector, sectors: Math.max(0, sectors) };
  }

  private submit(
    device: BlockDevice,
    { op, sector, sectors, tag }: { op: ReqOp; sector: number; sectors: number; tag: number },
    done: (errno: number, observation: Observation) => void,
  ): void {
    const bio = Object.assign(new Bio(), { op, sector, sectors });
    const name = `${device.name} ${opName(op)} ${sector}+${sectors} tag ${tag}`;
    if (hasData(op)) {
      bio.setBuffer(new Uint8Array(sectors * SECTOR_SIZE).fill(0xee), 0, sectors * SECTOR_SIZE);
    }
    if (op === REQ_OP.WRITE) {
      forEachSector(bio, (words, offset, i) => encodeSector(words, offset, tag, sector + i));
    }
    bio.owner = {
      endIo: (): void => {
        const observation = new Map<number, number>();
        if (op === REQ_OP.READ) {
          forEachSector(bio, (words, offset, i) => {
            observation.set(sector + i, decodeSector(words, offset, sector + i));
          });
        }
        this.log(`end   ${name} errno ${bio.error}`);
        done(bio.error, observation);
      },
    };
    this.log(`begin ${name}`);
    device.submit(bio);
  }
}
