/** The sum of a block of data: NH of RFC 4418, six times as fast as a CRC-32. In words: core/mirror/format.md. */

/** What is summed: 4 KiB. */
export const NH_BYTES = 4096;

/** nh.wat, compiled. After a change test/unit/core/nh.test.ts prints it anew. */
export const NH_WASM_HEX =
  '0061736d0100000001070160027f7f017f020d01016d066d656d6f7279020001030201000707010373756d00000a' +
  'c70101c40103017f047b017e03402000fd0004002002fd000400fdae0121032000fd0004102002fd000410fdae01' +
  '2104200520032004fdde01fdce012105200620032004fddf01fdce012106200041206a2100200241206a21022002' +
  '418020490d000b20052006fdce0121052005fd1d002005fd1d017c2107200742819be0dd83d9c2baf30051044041' +
  '010f0b20072001ad4295f8a9fa97b7de9b9e7f7e7c210720072007422088854293fbe7b286d7bff4567e21072007' +
  '422088a721004102200020004102491b0b';

/** The little of WebAssembly that is used here: TypeScript has it among the types of browsers only. */
declare const WebAssembly: {
  Memory: new (limits: { initial: number; maximum: number }) => { readonly buffer: ArrayBuffer };
  Module: new (code: Uint8Array) => object;
  Instance: new (
    module: object,
    imports: object,
  ) => { readonly exports: { readonly sum: HashFunction } };
};

const WASM_PAGE_BYTES = 65536;
/** In the memory of a summer: its keys, room for a block that lies elsewhere, and the memory it was made for. */
const SCRATCH_OFFSET = NH_BYTES;
const DATA_OFFSET = WASM_PAGE_BYTES;

type HashFunction = (at: number, block: number) => number;

interface Hasher {
  readonly sum: HashFunction;
  readonly memory: Uint8Array;
}

/** By what it was made for. */
const hashers = new WeakMap<ArrayBufferLike, Hasher>();
let module: object | null = null;
let fallbackHasher: Hasher | null = null;

/** Zeroed memory that begins at a page. Blocks in it are summed where they lie; others are copied first. */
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

/** As good as drawn by lot: what MurmurHash3 ends with, of 1, 2, 3... */
function deriveKey(i: number): number {
  let key = i + 1;
  key = Math.imul(key ^ (key >>> 16), 0x85ebca6b);
  key = Math.imul(key ^ (key >>> 13), 0xc2b2ae35);
  return key ^ (key >>> 16);
}

/** The page that was asked for last: nearly always that of all payload. */
let cachedBuffer: Uint8Array | null = null;
let hasher: Hasher | null = null;
/** Where it begins in the memory of `summer`; -1: it lies elsewhere. */
let cachedBufferOffset = -1;

/**
 * Of the 4096 bytes that begin `at` in `bytes`, as block number `block` (modulo 2^32). Each number gives another sum:
 * what went astray is seen. 1: all are zero, in any block. 0 never. Two contents have the same sum once in 2^32.
 */
export function computeBlockChecksum(bytes: Uint8Array, at: number, block: number): number {
  if (bytes !== cachedBuffer || hasher === null) hasher = selectHasher(bytes);
  if (cachedBufferOffset >= 0) return hasher.sum(cachedBufferOffset + at, block) >>> 0;
  hasher.memory.set(bytes.subarray(at, at + NH_BYTES), SCRATCH_OFFSET);
  return hasher.sum(SCRATCH_OFFSET, block) >>> 0;
}

function selectHasher(bytes: Uint8Array): Hasher {
  const own = hashers.get(bytes.buffer);
  cachedBuffer = bytes;
  cachedBufferOffset = own === undefined ? -1 : bytes.byteOffset;
  return own ?? (fallbackHasher ??= createHasher(0));
}
