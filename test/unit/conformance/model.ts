/*
 * The model-based check of BlockDevice, dmiod's interface for submitting bios (block I/O requests).
 * It applies the same random I/O to a device and to a byte array (the model), and throws
 * ContractViolation if they differ.
 */

import type { Prng } from '../../support/util/prng.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { ReqOp } from '../../../core/block/op.ts';
import { expectBytesEqual, randomBytes, ContractViolation } from './harness.ts';
import type { DeviceHarness, TestBio } from './harness.ts';

const STEPS = 1500;
const MAX_IN_FLIGHT = 24;
/** The maximum length of a bio, in logical blocks. */
const MAX_BLOCKS = 24;

/** A bio in flight. For a READ, `expected` is the model's data at the time of submission. */
interface InFlightBio {
  readonly bio: TestBio;
  readonly bytes: Uint8Array;
  readonly expected: Uint8Array | undefined;
}

/**
 * Zeroes the whole device, runs random concurrent bios, and compares every read and the final
 * contents with the model. A bio that would race with one in flight (they overlap and are not both
 * reads) is skipped, so that there is always exactly one correct result.
 */
export async function checkModel(harness: DeviceHarness, prng: Prng): Promise<void> {
  const { device, blockSectors: block } = harness;
  const blocks = Math.floor(device.sectors / block);
  const model = new Uint8Array(sectorsToBytes(blocks * block));
  await transferAll(harness, model, REQ_OP.WRITE);
  let inFlight: InFlightBio[] = [];
  for (let step = 0; step < STEPS; step += 1) {
    const first = prng.below(blocks);
    const count = prng.between(1, Math.min(MAX_BLOCKS, blocks - first));
    const op = pickOp(harness, prng);
    const [sector, sectors] = [first * block, count * block];
    const hasConflict = inFlight.some(({ bio }) => conflicts(bio, op, sector, sectors));
    if (!hasConflict) inFlight.push(submit(harness, prng, model, op, sector, sectors));
    if (hasConflict || inFlight.length >= MAX_IN_FLIGHT) await harness.turn();
    inFlight = inFlight.filter((entry) => !verifyIfComplete(entry));
  }
  await harness.drain();
  for (const entry of inFlight) verifyIfComplete(entry);
  const read = new Uint8Array(model.length);
  await transferAll(harness, read, REQ_OP.READ);
  expectBytesEqual(read, model, 'the final contents of the device');
}

/**
 * Picks a random operation: mostly READ or WRITE, and FLUSH, DISCARD and WRITE_ZEROES with 5% each.
 * WRITE replaces an operation that the device does not support. It also replaces a DISCARD that
 * need not zero the range, because the model could not predict the data.
 */
function pickOp(harness: DeviceHarness, prng: Prng): ReqOp {
  const { maxDiscardSectors, maxWriteZeroesSectors, discardZeroes } = harness.device.limits;
  const roll = prng.below(20);
  if (roll === 0) return REQ_OP.FLUSH;
  if (roll === 1 && maxDiscardSectors > 0 && discardZeroes) return REQ_OP.DISCARD;
  if (roll === 2 && maxWriteZeroesSectors > 0) return REQ_OP.WRITE_ZEROES;
  return roll < 11 ? REQ_OP.WRITE : REQ_OP.READ;
}

/**
 * Returns whether the operation overlaps `bio` and one of them modifies data. FLUSH never
 * conflicts.
 */
function conflicts(bio: TestBio, op: ReqOp, sector: number, sectors: number): boolean {
  if (bio.op === REQ_OP.FLUSH || op === REQ_OP.FLUSH) return false;
  if (bio.op === REQ_OP.READ && op === REQ_OP.READ) return false;
  return bio.sector < sector + sectors && sector < bio.sector + bio.sectors;
}

/**
 * Applies the operation to the model and submits it to the device. A WRITE gets random data, and
 * one in eight operations other than READ gets FUA.
 */
function submit(
  harness: DeviceHarness,
  prng: Prng,
  model: Uint8Array,
  op: ReqOp,
  sector: number,
  sectors: number,
): InFlightBio {
  const [from, to] = [sectorsToBytes(sector), sectorsToBytes(sector + sectors)];
  const flags = prng.ratio(1, 8) && op !== REQ_OP.READ ? REQ_FLAG.FUA : REQ_FLAG.NONE;
  const bytes = op === REQ_OP.WRITE ? randomBytes(prng, sectors) : new Uint8Array(to - from);
  const expected = op === REQ_OP.READ ? model.slice(from, to) : undefined;
  if (op === REQ_OP.WRITE) model.set(bytes, from);
  if (op === REQ_OP.DISCARD || op === REQ_OP.WRITE_ZEROES) model.fill(0, from, to);
  const hasMemory = op === REQ_OP.READ || op === REQ_OP.WRITE;
  const range = op === REQ_OP.FLUSH ? {} : { sector, sectors };
  const bio = harness.createBio({ op, flags, ...range, ...(hasMemory ? { bytes } : {}) });
  return { bio: harness.submit(bio), bytes, expected };
}

/**
 * Returns false if the bio is still in flight, and true if it has succeeded.
 * @throws ContractViolation if the bio failed, or if a READ returned the wrong data.
 */
function verifyIfComplete({ bio, bytes, expected }: InFlightBio): boolean {
  if (bio.completionCount === 0) return false;
  if (bio.error !== 0)
    throw new ContractViolation(`op ${bio.op} at ${bio.sector}: errno ${bio.error}`);
  if (expected !== undefined)
    expectBytesEqual(bytes, expected, `READ of ${bio.sectors} at ${bio.sector}`);
  return true;
}

/** Reads or writes all of `bytes` from sector 0, in bios of at most `maxSectors`. */
async function transferAll(harness: DeviceHarness, bytes: Uint8Array, op: ReqOp): Promise<void> {
  const { maxSectors } = harness.device.limits;
  const sectors = bytes.length / sectorsToBytes(1);
  for (let sector = 0; sector < sectors; sector += maxSectors) {
    const count = Math.min(maxSectors, sectors - sector);
    const part = bytes.subarray(sectorsToBytes(sector), sectorsToBytes(sector + count));
    await harness.expectErrno(0, `op ${op} at ${sector}`, {
      op,
      sector,
      sectors: count,
      bytes: part,
    });
  }
}
