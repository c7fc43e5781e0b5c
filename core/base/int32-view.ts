/*
 * Cached 32-bit views of byte buffers, so that hot loops can process four bytes at a time without
 * allocating a view on every call.
 */

const VIEWS = new WeakMap<Uint8Array, Int32Array>();

/**
 * Returns an Int32Array over the same memory as `bytes`, creating the view on first use. `bytes`
 * must start at a multiple of four bytes.
 */
export function getInt32View(bytes: Uint8Array): Int32Array {
  let words = VIEWS.get(bytes);
  if (words === undefined) {
    words = new Int32Array(bytes.buffer, bytes.byteOffset, bytes.byteLength >>> 2);
    VIEWS.set(bytes, words);
  }
  return words;
}
