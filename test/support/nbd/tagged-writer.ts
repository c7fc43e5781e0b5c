// A client that knows what it was told: every write carries a tag of its own, and of each place it is
// known which tags may be there: the acknowledged one, and those that went out after it.
import type { Prng } from '../../../core/base/prng.ts';
import { COMMAND, COMMAND_FLAG } from '../../../core/nbd/proto.ts';
import { encodeRequest } from './messages.ts';
import { RawClient } from './raw-client.ts';

/** No multiple of a sector: neighbours share sectors, and must not lose each other's bytes. */
const SLOT_BYTES = 1500;

/** Requests under way at once. */
const QUEUE_DEPTH = 16;

interface PendingWrite {
  readonly slot: number;
  readonly tag: number;
}

/** What may be on the device, over all clients and daemons that wrote to it. */
export class WriteOracle {
  readonly slotCount: number;
  /**
   * Slots that some writer has a request under way for. Of two requests at once only the device knows
   * which came last: answers on two connections may be read the other way round.
   */
  readonly busySlots = new Set<number>();
  private readonly allowedTags: Set<number>[];
  private lastTag = 0;

  constructor(bytes: number) {
    this.slotCount = Math.floor(bytes / SLOT_BYTES);
    this.allowedTags = Array.from({ length: this.slotCount }, () => new Set([0]));
  }

  nextTag(): number {
    this.lastTag += 1;
    return this.lastTag;
  }

  onIssued(slot: number, tag: number): void {
    this.allowedTags[slot]?.add(tag);
  }

  onAcknowledged(slot: number, tag: number): void {
    this.allowedTags[slot] = new Set([tag]);
  }

  /** What a client was shown is what the next one must see: where two tags were possible, one is left. */
  observe(image: Buffer): void {
    for (let slot = 0; slot < this.slotCount; slot += 1) {
      const offset = slot * SLOT_BYTES;
      const actualTag = image.readUInt32LE(offset);
      const isIntact = image.subarray(offset, offset + SLOT_BYTES).equals(makePayload(actualTag));
      if (isIntact && this.allowedTags[slot]?.has(actualTag) === true)
        this.allowedTags[slot] = new Set([actualTag]);
    }
  }

  /** The slots of an image that hold what they must not, in words. Empty is good. */
  findViolations(image: Buffer): readonly string[] {
    const violations: string[] = [];
    this.allowedTags.forEach((tags, slot) => {
      for (let offset = 0; offset < SLOT_BYTES; offset += 4) {
        const actualTag = image.readUInt32LE(slot * SLOT_BYTES + offset);
        if (tags.has(actualTag)) continue;
        violations.push(`slot ${slot}+${offset}: ${actualTag}, wanted ${[...tags].join(' or ')}`);
        break;
      }
    });
    return violations;
  }
}

/** Writes until the connection ends, or `stop`; one request a slot at a time. */
export class TaggedWriter {
  acknowledged = 0;
  /** Errors the server answered with, by NBD number. */
  readonly errors = new Map<number, number>();
  private readonly client: RawClient;
  private readonly oracle: WriteOracle;
  private readonly prng: Prng;
  private readonly inFlight = new Map<number, PendingWrite>();
  private cookie = 0;
  private isStopping = false;
  private hasFinished = false;
  private runPromise: Promise<void> = Promise.resolve();

  private constructor(client: RawClient, oracle: WriteOracle, prng: Prng) {
    this.client = client;
    this.oracle = oracle;
    this.prng = prng;
  }

  static async start(
    socket: string,
    name: string,
    oracle: WriteOracle,
    prng: Prng,
  ): Promise<TaggedWriter> {
    const client = await RawClient.open({ kind: 'unix', path: socket }, name);
    const writer = new TaggedWriter(client, oracle, prng);
    writer.runPromise = writer.run().finally(() => {
      writer.hasFinished = true;
    });
    return writer;
  }

  /** The server is gone, or all is answered after `stop`. */
  get isFinished(): boolean {
    return this.hasFinished;
  }

  /** Fulfilled when every request is answered, or the server is gone. */
  async stop(): Promise<void> {
    this.isStopping = true;
    await this.runPromise;
    // What was under way with a server that is gone is there or not, and others may try again.
    for (const { slot } of this.inFlight.values()) this.oracle.busySlots.delete(slot);
    this.client.socket.destroy();
  }

  private async run(): Promise<void> {
    for (let i = 0; i < QUEUE_DEPTH; i += 1) this.sendOne();
    while (this.inFlight.size > 0) {
      try {
        const { error, cookieLow } = await this.client.readReply();
        this.onReply(cookieLow, error);
      } catch {
        return; // The connection has ended; what was in flight may be there or not.
      }
      if (!this.isStopping) this.sendOne();
    }
  }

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
      offset: slot * SLOT_BYTES,
      length: SLOT_BYTES,
    };
    this.client.send(
      isWriteZeroes ? encodeRequest(fields) : encodeRequest(fields, makePayload(tag)),
    );
  }

  private onReply(cookie: number, error: number): void {
    const pending = this.inFlight.get(cookie);
    if (pending === undefined) throw new Error(`a reply to nothing: ${cookie}`);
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

function makePayload(tag: number): Uint8Array {
  const bytes = Buffer.alloc(SLOT_BYTES);
  for (let offset = 0; offset < SLOT_BYTES; offset += 4) bytes.writeUInt32LE(tag, offset);
  return bytes;
}
