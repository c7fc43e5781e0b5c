/*
 * Manages the memory whose addresses an I/O thread passes to the kernel. io_uring uses these
 * addresses after the system call has returned, so the memory must be outside the V8 heap, where
 * the garbage collector could move it.
 */

import { assert } from '../../../core/base/assert.ts';
import { allocateHashableMemory } from '../../../core/base/nh.ts';
import { getBufferAddress, madviseDontFork, mapAnonymous, unmap, type Mapping } from './syscall.ts';

const SCRATCH_CHUNK_BYTES = 1024 * 1024;
/** The size of struct iovec: a 64-bit address and a 64-bit length. */
export const IOVEC_BYTES = 16;

/**
 * A small piece of mapped memory for structures that the kernel reads, such as iovecs and message
 * headers.
 */
export interface ScratchBuffer {
  readonly address: number;
  readonly words: Uint32Array;
}

/** Page-aligned memory at a fixed address. */
export interface MappedBytes {
  readonly address: number;
  readonly bytes: Uint8Array;
}

/** Looks up the address of each buffer once. */
export class AddressCache {
  private readonly addresses = new WeakMap<Uint8Array, number>();

  /** Returns the address of `page`, which must be longer than 64 bytes. */
  get(page: Uint8Array): number {
    const cached = this.addresses.get(page);
    if (cached !== undefined) return cached;
    // Reject a buffer of up to 64 bytes, because V8 stores such typed arrays inside its heap, where
    // they can move.
    assert(page.length > 64, 'a buffer for the kernel must be longer than 64 bytes');
    const address = getBufferAddress(page);
    this.addresses.set(page, address);
    return address;
  }
}

/** Fills the struct iovec at the start of `iovec`. */
export function storeIovec(iovec: Uint32Array, address: number, length: number): void {
  const high = Math.floor(address / 4294967296);
  iovec[0] = address - high * 4294967296;
  iovec[1] = high;
  iovec[2] = length;
  iovec[3] = 0;
}

/**
 * Allocates the memory of one ring and translates buffers to addresses. The arena, which holds the
 * payloads of client requests, is one large allocation. Other buffers, such as those of a resync or
 * of the partial blocks of an unaligned write, are ordinary typed arrays whose addresses are looked
 * up once and cached.
 */
export class RingMemory {
  /** The memory of the arena and the clients' receive buffers. Nearly all I/O uses this buffer. */
  readonly bytes: Uint8Array;
  private readonly address: number;
  private readonly addresses = new AddressCache();
  private readonly mappings: Mapping[] = [];
  private scratchChunk = this.map(SCRATCH_CHUNK_BYTES);
  private scratchUsed = 0;

  constructor(bytes: number) {
    this.bytes = allocateHashableMemory(bytes);
    this.address = getBufferAddress(this.bytes);
    madviseDontFork(this.address, bytes);
  }

  /** Returns the address of `page`, which can be any buffer longer than 64 bytes. */
  getAddress(page: Uint8Array): number {
    return page === this.bytes ? this.address : this.addresses.get(page);
  }

  /**
   * Points `iovec` at `length` bytes of `page`, starting at `offset`. The common case avoids
   * calling `getAddress`, because V8 may allocate a heap number for a return value above 2^31.
   */
  setIovec(iovec: Uint32Array, page: Uint8Array, offset: number, length: number): void {
    const address = (page === this.bytes ? this.address : this.getAddress(page)) + offset;
    storeIovec(iovec, address, length);
  }

  private map(bytes: number): Mapping {
    const mapping = mapAnonymous(bytes);
    this.mappings.push(mapping);
    return mapping;
  }

  /**
   * Unmaps all memory except `bytes`, which is garbage-collected. Any later access crashes the
   * process.
   */
  unmap(): void {
    for (const mapping of this.mappings) unmap(mapping);
  }

  allocatePages(bytes: number): MappedBytes {
    const { address, buffer } = this.map(bytes);
    return { address, bytes: new Uint8Array(buffer) };
  }

  /** Allocates a scratch buffer, which lasts until `unmap`. `bytes` must be a multiple of 16. */
  allocateScratch(bytes: number): ScratchBuffer {
    assert(
      bytes % 16 === 0 && bytes <= SCRATCH_CHUNK_BYTES,
      'the mapped memory allocation is misaligned or too large',
    );
    if (this.scratchUsed + bytes > SCRATCH_CHUNK_BYTES) {
      this.scratchChunk = this.map(SCRATCH_CHUNK_BYTES);
      this.scratchUsed = 0;
    }
    const offset = this.scratchUsed;
    this.scratchUsed += bytes;
    return {
      address: this.scratchChunk.address + offset,
      words: new Uint32Array(this.scratchChunk.buffer, offset, bytes / 4),
    };
  }
}
