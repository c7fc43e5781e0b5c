/*
 * Tests the checksum of 4 KiB data blocks, which is based on the NH hash and implemented in
 * WebAssembly (core/base/nh.wat). The reference is a direct bigint implementation of the definition
 * in core/mirror/format.md. The value 0 is reserved for an unknown checksum, and 1 for a block of
 * zeros.
 */

import { readFileSync } from 'node:fs';
import wabt from 'wabt';
import {
  NH_WASM_HEX,
  NH_BYTES,
  allocateHashableMemory,
  computeBlockChecksum,
} from '../../../core/base/nh.ts';

const SOURCE = new URL('../../../../core/base/nh.wat', import.meta.url);

const MASK = (1n << 64n) - 1n;

/**
 * Returns the checksum of a block as core/mirror/format.md defines it. A block with the same NH
 * hash as zeros gives 1. Otherwise, the hash is mixed with the low 32 bits of `blockNumber` and
 * reduced to a 32-bit value of at least 2, which this function returns as a signed integer.
 */
function referenceChecksum(block: Uint8Array, blockNumber: number): number {
  const view = new DataView(block.buffer, block.byteOffset, NH_BYTES);
  const sum = computeNh((i) => view.getUint32(4 * i, true));
  if (sum === computeNh(() => 0)) return 1;
  let mixed = (sum + BigInt(blockNumber >>> 0) * 0x9e3779b97f4a7c15n) & MASK;
  mixed = ((mixed ^ (mixed >> 32n)) * 0xd6e8feb86659fd93n) & MASK;
  return Math.max(2, Number(mixed >> 32n)) | 0;
}

/** Returns the 64-bit NH hash of a block, whose 32-bit word number i is `readWord(i)`. */
function computeNh(readWord: (i: number) => number): bigint {
  const keyed = (i: number): bigint => BigInt((readWord(i) + computeKey(i)) >>> 0);
  let sum = 0n;
  for (let i = 0; i < NH_BYTES / 4; i += 1) if (i % 8 < 4) sum += keyed(i) * keyed(i + 4);
  return sum & MASK;
}

/** Returns the fixed key that is added to word number `i`. */
function computeKey(i: number): number {
  let key = i + 1;
  key = Math.imul(key ^ (key >>> 16), 0x85ebca6b);
  key = Math.imul(key ^ (key >>> 13), 0xc2b2ae35);
  return (key ^ (key >>> 16)) >>> 0;
}

const bytes = new Uint8Array(3 * NH_BYTES).map((_, i) => (i * 31 + (i >> 7) * 17) & 255);

it('embeds the compiled form of nh.wat', async () => {
  const { parseWat } = await wabt();
  const text = readFileSync(SOURCE, 'utf8');
  const { buffer } = parseWat('nh.wat', text, { simd: true }).toBinary({});
  // After a change to nh.wat, copy the expected value from the failure into NH_WASM_HEX.
  expect(NH_WASM_HEX).toBe(Buffer.from(buffer).toString('hex'));
});

describe('the checksum of a block', () => {
  it.each([0, 1, 512, 4096, 8192])(
    'matches the reference for a block at byte offset %i',
    (offset) => {
      const block = bytes.subarray(offset, offset + NH_BYTES);
      for (const blockNumber of [0, 1, 77, 2 ** 31, 2 ** 32 - 1, 2 ** 32 + 3]) {
        expect(computeBlockChecksum(bytes, offset, blockNumber)).toBe(
          referenceChecksum(block, blockNumber),
        );
      }
    },
  );

  it('is the same in WebAssembly memory as in an ordinary buffer', () => {
    const wasmMemory = allocateHashableMemory(bytes.length);
    wasmMemory.set(bytes);
    for (const offset of [0, 512, 8192]) {
      expect(computeBlockChecksum(wasmMemory, offset, 5)).toBe(
        computeBlockChecksum(bytes, offset, 5),
      );
      expect(computeBlockChecksum(wasmMemory.subarray(offset), 0, 5)).toBe(
        computeBlockChecksum(bytes, offset, 5),
      );
    }
  });

  it('is 1 for zeros at two different block numbers', () => {
    const zeros = new Uint8Array(NH_BYTES);
    expect([0, 9].map((blockNumber) => computeBlockChecksum(zeros, 0, blockNumber))).toEqual([
      1, 1,
    ]);
  });

  it('changes with every single-bit flip of a sample block', () => {
    const expected = computeBlockChecksum(bytes, 0, 3);
    const block = bytes.slice(0, NH_BYTES);
    const undetected: number[] = [];
    for (const [offset, byte] of bytes.subarray(0, NH_BYTES).entries()) {
      for (let bit = 1; bit < 256; bit *= 2) {
        block[offset] = byte ^ bit;
        if (computeBlockChecksum(block, 0, 3) === expected) undetected.push(8 * offset + bit);
      }
      block[offset] = byte;
    }
    expect(undetected).toEqual([]);
  });
});
