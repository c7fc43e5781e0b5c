import { assert } from '../../core/base/assert.ts';
import { allocateHashableMemory } from '../../core/base/nh.ts';
import { getBufferAddress, madviseDontFork, mapAnonymous, unmap, type Mapping } from './syscall.ts';

const SCRATCH_CHUNK_BYTES = 1024 * 1024;
/** struct iovec: address, length. */
export const IOVEC_BYTES = 16;

/** A small piece of mapped memory for what the kernel reads: iovecs, message headers. */
export interface ScratchBuffer {
  readonly address: number;
  readonly words: Uint32Array;
}

/** A mapping: page-aligned, at an address that never changes. */
export interface MappedBytes {
  readonly address: number;
  readonly bytes: Uint8Array;
}

/**
 * Memory the kernel may be told the address of. The arena is one mapping; other buffers (a region
 * copy's, the edges of an unaligned write) are ordinary typed arrays whose address is asked once.
 */
export class RingMemory {
  /** The arena's bytes: the page of nearly every bio vector. */
  readonly bytes: Uint8Array;
  private readonly address: number;
  private readonly addresses = new WeakMap<Uint8Array, number>();
  private readonly mappings: Mapping[] = [];
  private scratchChunk = this.map(SCRATCH_CHUNK_BYTES);
  private scratchUsed = 0;

  constructor(bytes: number) {
    this.bytes = allocateHashableMemory(bytes);
    this.address = getBufferAddress(this.bytes);
    madviseDontFork(this.address, bytes);
  }

  getAddress(page: Uint8Array): number {
    if (page === this.bytes) return this.address;
    const cached = this.addresses.get(page);
    if (cached !== undefined) return cached;
    // Below 64 bytes V8 keeps a typed array inside its heap, where it moves.
    assert(page.length > 64, 'a buffer for the kernel must be longer than 64 bytes');
    const address = getBufferAddress(page);
    this.addresses.set(page, address);
    return address;
  }

  /**
   * Makes `iovec` point at a piece of the page. Not by way of `getAddress`: a number above 2^31 that
   * is returned from a call may be boxed.
   */
  setIovec(iovec: Uint32Array, page: Uint8Array, offset: number, length: number): void {
    const address = (page === this.bytes ? this.address : this.getAddress(page)) + offset;
    const high = Math.floor(address / 4294967296);
    iovec[0] = address - high * 4294967296;
    iovec[1] = high;
    iovec[2] = length;
    iovec[3] = 0;
  }

  private map(bytes: number): Mapping {
    const mapping = mapAnonymous(bytes);
    this.mappings.push(mapping);
    return mapping;
  }

  /** Gives back all but the arena, which goes by itself. Whoever looks at the rest after this ends the process. */
  unmap(): void {
    for (const mapping of this.mappings) unmap(mapping);
  }

  /** Page-aligned memory of its own, for good. */
  allocatePages(bytes: number): MappedBytes {
    const { address, buffer } = this.map(bytes);
    return { address, bytes: new Uint8Array(buffer) };
  }

  /** `bytes` of mapped memory for good; a multiple of 16. */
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
