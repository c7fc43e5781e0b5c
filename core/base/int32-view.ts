const VIEWS = new WeakMap<Uint8Array, Int32Array>();

/** The same memory, four bytes at a time: `bytes` begins where a word does. Made once for each. */
export function getInt32View(bytes: Uint8Array): Int32Array {
  let words = VIEWS.get(bytes);
  if (words === undefined) {
    words = new Int32Array(bytes.buffer, bytes.byteOffset, bytes.byteLength >>> 2);
    VIEWS.set(bytes, words);
  }
  return words;
}
