/*
 * The checksum of a 4 KiB data block. It is based on NH, the hash function inside UMAC (RFC 4418),
 * which runs about six times as fast as CRC-32 here. core/mirror/format.md specifies the algorithm,
 * and nh.wat implements it with WebAssembly SIMD instructions.
 *
 * WebAssembly code can read only its own linear memory. `allocateHashableMemory` therefore places
 * payload buffers inside such a memory, so that their blocks can be hashed in place. A block in any
 * other buffer is first copied to a scratch area.
 */

export const NH_BYTES = 4096;

/**
 * The compiled form of nh.wat. If nh.wat changes, test/unit/core/nh.test.ts prints the new value.
 */
export const NH_WASM_HEX =
  '0061736d0100000001070160027f7f017f020d01016d066d656d6f7279020001030201000707010373756d00000a' +
  'c70101c40103017f047b017e03402000fd0004002002fd000400fdae0121032000fd0004102002fd000410fdae01' +
  '2104200520032004fdde01fdce012105200620032004fddf01fdce012106200041206a2100200241206a21022002' +
  '418020490d000b20052006fdce0121052005fd1d002005fd1d017c2107200742819be0dd83d9c2baf30051044041' +
  '010f0b20072001ad4295f8a9fa97b7de9b9e7f7e7c210720072007422088854293fbe7b286d7bff4567e21072007' +
  '422088a721004102200020004102491b0b';

/**
 * The parts of the WebAssembly API used here. TypeScript declares them only in its browser
 * libraries.
 */
declare const WebAssembly: {
  Memory: new (limits: { initial: number; maximum: number }) => { readonly buffer: ArrayBuffer };
  Module: new (code: Uint8Array) => object;
  Instance: new (
    module: object,
    imports: object,
  ) => { readonly exports: { readonly sum: HashFunction } };
};

const WASM_PAGE_BYTES = 65536;
/**
 * Offsets in the linear memory of each WebAssembly instance. The memory holds NH's 4 KiB key at
 * offset 0, the scratch area at SCRATCH_OFFSET, and the buffer that `allocateHashableMemory`
 * returns at DATA_OFFSET.
 */
const SCRATCH_OFFSET = NH_BYTES;
const DATA_OFFSET = WASM_PAGE_BYTES;

/**
 * Returns the checksum of the 4 KiB at offset `at` of the hasher's memory, mixed with the block
 * number `block`.
 */
type HashFunction = (at: number, block: number) => number;

/** One instance of the WebAssembly module, with a view of the instance's whole memory. */
interface Hasher {
  readonly sum: HashFunction;
  readonly memory: Uint8Array;
}

const hashers = new WeakMap<ArrayBufferLike, Hasher>();
let module: object | null = null;
let fallbackHasher: Hasher | null = null;

/**
 * Returns a zeroed, page-aligned buffer whose blocks `computeBlockChecksum` can hash without
 * copying.
 */
export function allocateHashableMemory(lengthBytes: number): Uint8Array {
  return createHasher(lengthBytes).memory.subarray(DATA_OFFSET, DATA_OFFSET + lengthBytes);
}

function createHasher(lengthBytes: number): Hasher {
  const pages = Math.ceil((DATA_OFFSET + lengthBytes) / WASM_PAGE_BYTES);
  const memory = new WebAssembly.Memory({ initial: pages, maximum: pages });
  new Uint32Array(memory.buffer, 0, NH_BYTES / 4).forEach((_, i, keys) => (keys[i] = deriveKey(i)));
  module ??= new WebAssembly.Module(
    Uint8Array.from({ length: NH_WASM_HEX.length / 2 }, (_, i) =>
      parseInt(NH_WASM_HEX.slice(2 * i, 2 * i + 2), 16),
    ),
  );
  const { sum } = new WebAssembly.Instance(module, { m: { memory } }).exports;
  const hasher = { sum, memory: new Uint8Array(memory.buffer) };
  hashers.set(memory.buffer, hasher);
  return hasher;
}

/**
 * Returns word `i` of the fixed pseudorandom key, which is the MurmurHash3 finalizer applied to i +
 * 1.
 */
function deriveKey(i: number): number {
  let key = i + 1;
  key = Math.imul(key ^ (key >>> 16), 0x85ebca6b);
  key = Math.imul(key ^ (key >>> 13), 0xc2b2ae35);
  return key ^ (key >>> 16);
}

/**
 * The most recently hashed buffer. Caching one lookup is enough, because nearly all payloads are in
 * the same buffer.
 */
let cachedBuffer: Uint8Array | null = null;
let hasher: Hasher | null = null;
/**
 * The offset of `cachedBuffer` in the memory of `hasher`, or -1 if the buffer is outside that
 * memory.
 */
let cachedBufferOffset = -1;

/**
 * Returns the 32-bit checksum of the 4096 bytes at offset `at` of `bytes`. The block number (modulo
 * 2^32) is mixed in, so that data written to the wrong place fails verification.
 *
 * An all-zero block has the checksum 1 for every block number, and the result is never 0. Two
 * different blocks have the same checksum with a probability of about 2^-32.
 *
 * The result is a signed integer. V8 passes signed 32-bit integers between functions directly, but
 * allocates a heap number for an unsigned value of 2^31 or more unless it inlines the call.
 */
export function computeBlockChecksum(bytes: Uint8Array, at: number, block: number): number {
  if (bytes !== cachedBuffer || hasher === null) hasher = selectHasher(bytes);
  if (cachedBufferOffset >= 0) return hasher.sum(cachedBufferOffset + at, block);
  hasher.memory.set(bytes.subarray(at, at + NH_BYTES), SCRATCH_OFFSET);
  return hasher.sum(SCRATCH_OFFSET, block);
}

/**
 * Returns the hasher whose memory contains `bytes`. For any other buffer, returns a shared hasher,
 * to whose scratch area the caller must copy the block. Remembers the result for `cachedBuffer`.
 */
function selectHasher(bytes: Uint8Array): Hasher {
  const own = hashers.get(bytes.buffer);
  cachedBuffer = bytes;
  cachedBufferOffset = own === undefined ? -1 : bytes.byteOffset;
  return own ?? (fallbackHasher ??= createHasher(0));
}
