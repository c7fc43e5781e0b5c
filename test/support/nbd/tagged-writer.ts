// Detects lost writes across daemon crashes and leg failures. The device is divided into slots of
// equal size. Each write fills one slot with copies of a unique 32-bit number, its tag. Tag 0
// stands for zeros.
//
// The oracle tracks which tags each slot may contain: the tag of the last acknowledged write, and
// the tags of later writes that failed or were never answered. Such a write may be torn, so a slot
// may contain a mixture of its allowed tags. Any other content is a violation.
import { setTimeout as sleep } from 'node:timers/promises';

import type { Prng } from '../util/prng.ts';
import { COMMAND, COMMAND_FLAG } from '../../../core/nbd/proto.ts';
import { encodeRequest } from './messages.ts';
import { ConnectionClosedError, RawClient } from './raw-client.ts';

/**
 * The default is deliberately not a multiple of the sector size, so that neighboring slots share sectors and a
 * faulty read-modify-write destroys a neighbor's bytes.
 */
const SLOT_BYTES = 1500;

interface Load {
  /** The number of requests that the writer keeps in flight. */
  readonly queueDepth: number;
  /** The pause after each reply. */
  readonly intervalMs: number;
}

const FULL_LOAD: Load = { queueDepth: 16, intervalMs: 0 };

interface PendingWrite {
  readonly slot: number;
  readonly tag: number;
}

/**
 * Tracks the allowed content of an initially zeroed device, across all writers and daemon restarts.
 */
export class WriteOracle {
  readonly slotBytes: number;
  readonly slotCount: number;
  /**
   * The slots with a write in flight. Writers avoid these slots, because the order of the replies
   * on two connections does not reveal which of two concurrent writes reached the device last.
   */
  readonly busySlots = new Set<number>();
  private readonly allowedTags: Set<number>[];
  private lastTag = 0;

  constructor(bytes: number, slotBytes = SLOT_BYTES) {
    this.slotBytes = slotBytes;
    this.slotCount = Math.floor(bytes / this.slotBytes);
    this.allowedTags = Array.from({ length: this.slotCount }, () => new Set([0]));
  }

  nextTag(): number {
    this.lastTag += 1;
    return this.lastTag;
  }

  /**
   * Adds `tag` to the slot's allowed tags, because a write that has been sent may reach the device.
   */
  onIssued(slot: number, tag: number): void {
    this.allowedTags[slot]?.add(tag);
  }

  /** Makes `tag` the only allowed tag of the slot. */
  onAcknowledged(slot: number, tag: number): void {
    this.allowedTags[slot] = new Set([tag]);
  }

  /**
   * Records an image of the device that a client has read. If a slot is entirely filled with one of
   * its allowed tags, only that tag remains allowed, because later reads must return the same data.
   * The allowed tags of all other slots stay unchanged.
   */
  observe(image: Buffer): void {
    for (let slot = 0; slot < this.slotCount; slot += 1) {
      const offset = slot * this.slotBytes;
      const actualTag = image.readUInt32LE(offset);
      const isIntact = image
        .subarray(offset, offset + this.slotBytes)
        .equals(makePayload(actualTag, this.slotBytes));
      if (isIntact && this.allowedTags[slot]?.has(actualTag) === true)
        this.allowedTags[slot] = new Set([actualTag]);
    }
  }

  /** Returns one message for each slot of the image that contains a tag that is not allowed. */
  findViolations(image: Buffer): readonly string[] {
    const violations: string[] = [];
    this.allowedTags.forEach((tags, slot) => {
      for (let offset = 0; offset < this.slotBytes; offset += 4) {
        const actualTag = image.readUInt32LE(slot * this.slotBytes + offset);
        if (tags.has(actualTag)) continue;
        violations.push(`slot ${slot}+${offset}: ${actualTag}, wanted ${[...tags].join(' or ')}`);
        break;
      }
    });
    return violations;
  }
}

/** An NBD client that writes to random slots until `stop` is called or the connection closes. */
export class TaggedWriter {
  /** The number of successful writes. */
  acknowledged = 0;
  /** The number of error replies for each NBD error number. */
  readonly errors = new Map<number, number>();
  private readonly client: RawClient;
  private readonly oracle: WriteOracle;
  private readonly prng: Prng;
  private readonly inFlight = new Map<number, PendingWrite>();
  private cookie = 0;
  private isStopping = false;
  private hasFinished = false;
  private failure: Error | null = null;
  private runPromise: Promise<void> = Promise.resolve();

  private constructor(client: RawClient, oracle: WriteOracle, prng: Prng) {
    this.client = client;
    this.oracle = oracle;
    this.prng = prng;
  }

  /** Connects to the export `name` on a Unix socket and starts writing. */
  static async start(
    socket: string,
    name: string,
    oracle: WriteOracle,
    prng: Prng,
    load = FULL_LOAD,
  ): Promise<TaggedWriter> {
    const client = await RawClient.open({ kind: 'unix', path: socket }, name);
    const writer = new TaggedWriter(client, oracle, prng);
    writer.runPromise = writer.run(load);
    return writer;
  }

  /**
   * True once the connection has closed, a reply was invalid, or all requests have been answered
   * after `stop`.
   */
  get isFinished(): boolean {
    return this.hasFinished;
  }

  /**
   * Stops writing, waits for the remaining replies or the end of the connection, and disconnects.
   * @throws Error if the server has sent an invalid reply.
   */
  async stop(): Promise<void> {
    this.isStopping = true;
    await this.runPromise;
    // Release the slots of unanswered writes for other writers. The tags of those writes stay
    // allowed.
    for (const { slot } of this.inFlight.values()) this.oracle.busySlots.delete(slot);
    this.client.socket.destroy();
    if (this.failure !== null) throw this.failure;
  }

  /**
   * Keeps `queueDepth` writes in flight until `stop` is called, and then waits for the remaining
   * replies. A closed connection ends the run without an error, because tests kill the daemon on
   * purpose. Any other error, such as an invalid reply, is saved for `stop` to throw.
   */
  private async run({ queueDepth, intervalMs }: Load): Promise<void> {
    try {
      for (let i = 0; i < queueDepth; i += 1) this.sendOne();
      while (this.inFlight.size > 0) {
        const { error, cookieLow } = await this.client.readReply();
        this.onReply(cookieLow, error);
        if (intervalMs > 0) await sleep(intervalMs);
        if (!this.isStopping) this.sendOne();
      }
    } catch (error) {
      if (!(error instanceof ConnectionClosedError)) this.failure = error as Error;
    }
    this.hasFinished = true;
  }

  /**
   * Sends a WRITE, or sometimes a WRITE_ZEROES, to a random slot that is not busy, occasionally
   * with FUA. Marks the slot as busy and reports the tag to the oracle.
   */
  private sendOne(): void {
    let slot = this.prng.below(this.oracle.slotCount);
    while (this.oracle.busySlots.has(slot)) slot = this.prng.below(this.oracle.slotCount);
    this.oracle.busySlots.add(slot);
    const isWriteZeroes = this.prng.ratio(1, 8);
    const tag = isWriteZeroes ? 0 : this.oracle.nextTag();
    this.cookie += 1;
    this.inFlight.set(this.cookie, { slot, tag });
    this.oracle.onIssued(slot, tag);
    const fields = {
      type: isWriteZeroes ? COMMAND.WRITE_ZEROES : COMMAND.WRITE,
      cookie: this.cookie,
      flags: this.prng.ratio(1, 50) ? COMMAND_FLAG.FUA : 0,
      offset: slot * this.oracle.slotBytes,
      length: this.oracle.slotBytes,
    };
    this.client.send(
      isWriteZeroes
        ? encodeRequest(fields)
        : encodeRequest(fields, makePayload(tag, this.oracle.slotBytes)),
    );
  }

  /**
   * Releases the slot of the answered write. Counts an error in `errors`, or counts a success and
   * reports it to the oracle.
   * @throws Error if no write in flight has this cookie.
   */
  private onReply(cookie: number, error: number): void {
    const pending = this.inFlight.get(cookie);
    if (pending === undefined)
      throw new Error(`received a reply with the unknown cookie ${cookie}`);
    this.inFlight.delete(cookie);
    this.oracle.busySlots.delete(pending.slot);
    if (error !== 0) {
      this.errors.set(error, (this.errors.get(error) ?? 0) + 1);
      return;
    }
    this.acknowledged += 1;
    this.oracle.onAcknowledged(pending.slot, pending.tag);
  }
}

/** Returns the content of a slot that holds `tag`. */
function makePayload(tag: number, slotBytes: number): Uint8Array {
  const bytes = Buffer.alloc(slotBytes);
  for (let offset = 0; offset < slotBytes; offset += 4) bytes.writeUInt32LE(tag, offset);
  return bytes;
}
