/*
 * Builds the struct msghdr and iovec arrays for the socket of one NBD client (stream.ts). The
 * structures live in a scratch buffer with a fixed address, in this order: output msghdr, output
 * iovecs, input msghdr, input iovecs.
 */

import type { ReplyQueue } from '../../../core/export/reply-queue.ts';
import { IOVEC_BYTES, type RingMemory, type ScratchBuffer } from '../../host/data-path/memory.ts';

/** The maximum number of iovecs in one message. The kernel's limit (IOV_MAX) is 1024. */
const MAX_IOVECS = 256;
/** The space reserved for a struct msghdr, which needs 56 bytes. */
const MSGHDR_BYTES = 64;
/**
 * A message takes no further replies once it reaches this size. The daemon sees a client's progress
 * only when a send completes, so with larger messages it could mistake a slow reader for a stalled
 * one and disconnect it.
 */
const MAX_MESSAGE_BYTES = 1024 * 1024;
const INPUT_IOVECS = 2;
const TWO32 = 4294967296;

const OUTPUT_OFFSET = 0;
const OUTPUT_IOVECS_OFFSET = OUTPUT_OFFSET + MSGHDR_BYTES;
const INPUT_OFFSET = OUTPUT_IOVECS_OFFSET + MAX_IOVECS * IOVEC_BYTES;
const INPUT_IOVECS_OFFSET = INPUT_OFFSET + MSGHDR_BYTES;
export const MESSAGE_BUFFERS_BYTES = INPUT_IOVECS_OFFSET + INPUT_IOVECS * IOVEC_BYTES;

/**
 * Describes a client's outgoing and incoming messages to the kernel. The output message refers to
 * reply headers and payloads where they are, without copying. The input message receives the rest
 * of a large payload and the request header that follows.
 */
export class MessageBuffers {
  readonly outputAddress: number;
  /**
   * The argument for sendmsg(2), starting with its struct msghdr. `input` is the same for
   * recvmsg(2).
   */
  readonly output: Uint32Array;
  readonly input: Uint32Array;
  private readonly words: Uint32Array;
  private readonly memory: RingMemory;
  /** The number of bytes of the oldest reply that have already been sent. */
  private partialSentBytes = 0;

  constructor(scratch: ScratchBuffer, memory: RingMemory) {
    this.words = scratch.words;
    this.memory = memory;
    this.outputAddress = scratch.address + OUTPUT_OFFSET;
    this.output = scratch.words.subarray(OUTPUT_OFFSET / 4, INPUT_OFFSET / 4);
    this.input = scratch.words.subarray(INPUT_OFFSET / 4);
    this.initMsghdr(OUTPUT_OFFSET, scratch.address + OUTPUT_IOVECS_OFFSET, 0);
    this.initMsghdr(INPUT_OFFSET, scratch.address + INPUT_IOVECS_OFFSET, INPUT_IOVECS);
  }

  /**
   * Builds the output message from as many of the oldest unsent replies as fit, skipping any bytes
   * that were already sent. A payload of more than `MAX_MESSAGE_BYTES` is spread over several
   * messages. Returns the size of the message in bytes. The queue is not modified.
   */
  gather(replies: ReplyQueue): number {
    const headers = this.memory.getAddress(replies.headers);
    const arena = this.memory.getAddress(this.memory.bytes);
    const count = replies.length;
    let skip = this.partialSentBytes;
    let iovecCount = 0;
    let bytes = 0;
    let lastEnd = -1;
    for (
      let i = 0;
      i < count && iovecCount + 2 <= MAX_IOVECS && bytes < MAX_MESSAGE_BYTES;
      i += 1
    ) {
      const payload = replies.getPayloadBytes(i);
      const headBytes = replies.getHeaderBytes(i);
      if (skip < headBytes) {
        const header = headers + replies.getHeaderOffset(i);
        const length = headBytes - skip;
        // Extend the previous iovec if this header directly follows it in memory, as can happen
        // with consecutive replies without payload.
        if (header === lastEnd) this.extendIovec(iovecCount - 1, length);
        else {
          this.setIovec(OUTPUT_IOVECS_OFFSET, iovecCount, header + skip, length);
          iovecCount += 1;
        }
        bytes += length;
        lastEnd = header + headBytes;
        skip = 0;
      } else skip -= headBytes;
      if (payload > 0) {
        const address = arena + replies.getPayloadOffset(i) + skip;
        const length = payload - skip < MAX_MESSAGE_BYTES ? payload - skip : MAX_MESSAGE_BYTES;
        this.setIovec(OUTPUT_IOVECS_OFFSET, iovecCount, address, length);
        iovecCount += 1;
        bytes += length;
        skip = 0;
        lastEnd = -1;
      }
    }
    this.words[OUTPUT_OFFSET / 4 + 6] = iovecCount;
    return bytes;
  }

  /**
   * Records that `bytes` more bytes were sent, and returns the number of replies that are now fully
   * sent. The caller must remove those replies from the queue.
   */
  advance(replies: ReplyQueue, bytes: number): number {
    let remaining = bytes + this.partialSentBytes;
    let completed = 0;
    while (completed < replies.length) {
      const length = replies.getHeaderBytes(completed) + replies.getPayloadBytes(completed);
      if (remaining < length) break;
      remaining -= length;
      completed += 1;
    }
    this.partialSentBytes = remaining;
    return completed;
  }

  setInput(address: number, length: number, restAddress: number, restLength: number): void {
    this.setIovec(INPUT_IOVECS_OFFSET, 0, address, length);
    this.setIovec(INPUT_IOVECS_OFFSET, 1, restAddress, restLength);
  }

  private setIovec(iovecsOffset: number, index: number, address: number, length: number): void {
    const at = iovecsOffset / 4 + index * 4;
    const high = Math.floor(address / TWO32);
    this.words[at] = address - high * TWO32;
    this.words[at + 1] = high;
    this.words[at + 2] = length;
    this.words[at + 3] = 0;
  }

  private extendIovec(index: number, length: number): void {
    this.words[OUTPUT_IOVECS_OFFSET / 4 + index * 4 + 2]! += length;
  }

  /**
   * Initializes a struct msghdr. Words 4 and 5 are msg_iov, word 6 is msg_iovlen, and the rest is
   * zero.
   */
  private initMsghdr(msghdrOffset: number, iovecs: number, count: number): void {
    const words = this.words;
    const at = msghdrOffset / 4;
    const high = Math.floor(iovecs / TWO32);
    words.fill(0, at, at + MSGHDR_BYTES / 4);
    words[at + 4] = iovecs - high * TWO32;
    words[at + 5] = high;
    words[at + 6] = count;
  }
}
