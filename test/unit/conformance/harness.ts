/*
 * A harness that submits bios (block I/O requests) to a BlockDevice and verifies how they complete,
 * and assertion helpers for the contract checks.
 */

import { setImmediate as nextTurn } from 'node:timers/promises';
import type { Prng } from '../../support/util/prng.ts';
import { sectorsToBytes, SECTOR_SIZE } from '../../../core/base/units.ts';
import { Bio } from '../../../core/block/bio.ts';
import type { BioOwner, BioVec } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { REQ_FLAG } from '../../../core/block/op.ts';
import type { ReqOp } from '../../../core/block/op.ts';

/**
 * The number of extra event loop iterations after a drain, in which a duplicate completion can show
 * up.
 */
const EXTRA_TURNS = 3;

/** Thrown when a device breaks the BlockDevice contract. */
export class ContractViolation extends Error {
  override readonly name = 'ContractViolation';
}

/** A bio that counts its submissions and completions. */
export class TestBio extends Bio {
  submitCount = 0;
  completionCount = 0;
}

export interface BioFields {
  readonly op: ReqOp;
  readonly sector?: number;
  readonly sectors?: number;
  readonly flags?: number;
  /** A contiguous buffer that is at least as long as the transfer. */
  readonly bytes?: Uint8Array;
  /** A list of segments, as an alternative to `bytes`. */
  readonly vecs?: readonly BioVec[];
}

/**
 * Submits bios to a device, and checks that each completes exactly once, from the device's loop
 * (its completion queue) and never inside `submit`. The harness runs both that loop and the Node.js
 * event loop, so it works with any device.
 */
export class DeviceHarness implements BioOwner {
  readonly device: BlockDevice;
  /** The maximum duration of one `drain` call. This is a timeout, not a point in time. */
  private readonly deadlineMs: number;
  private readonly violations: string[] = [];
  private insideSubmit = false;
  /** The number of bios in flight. */
  pending = 0;

  constructor(device: BlockDevice, deadlineMs = 200_000) {
    this.device = device;
    this.deadlineMs = deadlineMs;
  }

  /** The logical block size in sectors. Valid ranges are aligned to it. */
  get blockSectors(): number {
    return this.device.limits.logicalBlockSize / SECTOR_SIZE;
  }

  /** Creates a bio that reports its completion to this harness. Does not submit it. */
  createBio({
    op,
    sector = 0,
    sectors = 0,
    flags = REQ_FLAG.NONE,
    bytes,
    vecs,
  }: BioFields): TestBio {
    const bio = new TestBio();
    bio.op = op;
    bio.flags = flags;
    bio.sector = sector;
    bio.sectors = sectors;
    bio.owner = this;
    if (bytes !== undefined) bio.setBuffer(bytes, 0, bytes.length);
    if (vecs !== undefined) {
      bio.vecs = vecs;
      bio.vecCount = vecs.length;
    }
    return bio;
  }

  /** Clears the bio's error, counts the bio as in flight, submits it and returns it. */
  submit(bio: TestBio): TestBio {
    bio.submitCount += 1;
    bio.error = 0;
    this.pending += 1;
    this.insideSubmit = true;
    try {
      this.device.submit(bio);
    } finally {
      this.insideSubmit = false;
    }
    return bio;
  }

  /**
   * The completion callback. Counts the completion, and records a violation for `drain` to throw if
   * the bio completed inside `submit`, outside the device's loop, or twice.
   * @throws ContractViolation if the bio is not a TestBio.
   */
  endIo(bio: Bio): void {
    if (!(bio instanceof TestBio))
      throw new ContractViolation('the device completed a bio that was never submitted');
    bio.completionCount += 1;
    if (this.insideSubmit) this.violations.push('a bio completed inside submit');
    else if (!this.device.loop.isRunning) this.violations.push('a bio completed outside the loop');
    if (bio.completionCount > bio.submitCount) this.violations.push('a bio completed twice');
    else this.pending -= 1;
  }

  /** Runs the device's loop once, then yields to the event loop so that real I/O can complete. */
  async turn(): Promise<void> {
    this.device.loop.run();
    await nextTurn();
  }

  /**
   * Runs both loops until all bios have completed, and then for EXTRA_TURNS more iterations.
   * @throws ContractViolation after `deadlineMs`, or if any completion so far broke the contract.
   */
  async drain(): Promise<void> {
    const startMs = performance.now();
    while (this.pending > 0) {
      await this.turn();
      if (performance.now() - startMs < this.deadlineMs) continue;
      throw new ContractViolation(
        `${this.pending} bios did not complete within ${this.deadlineMs} ms`,
      );
    }
    for (let i = 0; i < EXTRA_TURNS; i += 1) await this.turn();
    if (this.violations.length > 0) throw new ContractViolation(this.violations.join('; '));
  }

  /** Submits one bio, waits for it to complete, and returns its errno. */
  async run(fields: BioFields): Promise<number> {
    const bio = this.submit(this.createBio(fields));
    await this.drain();
    return bio.error;
  }

  /** Runs one bio, and throws ContractViolation unless it completes with `errno`. */
  async expectErrno(errno: number, label: string, fields: BioFields): Promise<void> {
    const actual = await this.run(fields);
    if (actual !== errno)
      throw new ContractViolation(`${label} completed with errno ${actual}, expected ${errno}`);
  }
}

/** Returns `sectors` of pseudorandom data, which a device is very unlikely to contain by chance. */
export function randomBytes(prng: Prng, sectors: number): Uint8Array {
  const words = new Uint32Array(sectorsToBytes(sectors) / 4);
  for (let i = 0; i < words.length; i += 1) words[i] = prng.u32();
  return new Uint8Array(words.buffer);
}

/** Throws ContractViolation if the arrays differ. The message starts with `label`. */
export function expectBytesEqual(actual: Uint8Array, expected: Uint8Array, label: string): void {
  if (Buffer.compare(actual, expected) === 0) return;
  if (actual.length !== expected.length)
    throw new ContractViolation(`${label}: ${actual.length} bytes`);
  const offset = actual.findIndex((byte, i) => byte !== expected[i]);
  throw new ContractViolation(
    `${label}: byte ${offset} of ${expected.length} is ${String(actual[offset])}, not ${String(expected[offset])}`,
  );
}

/** Throws ContractViolation unless every byte of `actual` equals `byte`. */
export function expectFilled(actual: Uint8Array, byte: number, label: string): void {
  expectBytesEqual(actual, new Uint8Array(actual.length).fill(byte), label);
}
